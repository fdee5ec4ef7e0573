//! The recent messages of a topic that an operator is watching.

use nightjar_base::{Tick, Wall};
use nightjar_mqtt::QoS;
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of messages in one topic's history.
const MAX_HISTORY_MESSAGES: usize = 1_000;
const MAX_HISTORY_PAYLOAD_BYTES: usize = 1 << 20;
/// The maximum number of payload bytes that are recorded per message. A longer payload is truncated.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 256 << 10;

/// One recorded message.
#[derive(Clone, Debug)]
pub(crate) struct RecordedMessage {
    pub(crate) client_id: Arc<str>,
    pub(crate) at: Wall,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    /// The size of the whole payload.
    pub(crate) full_payload_bytes: usize,
    pub(crate) payload: Arc<[u8]>,
}

#[derive(Debug)]
pub(crate) struct TopicHistory {
    pub(crate) topic: Box<str>,
    /// When an operator last requested this history.
    pub(crate) requested_at: Tick,
    pub(crate) started_at: Tick,
    pub(crate) last_evicted_message: Option<(u64, Wall)>,
    /// The messages with their sequence numbers, oldest first.
    messages: VecDeque<(u64, RecordedMessage)>,
    total_payload_bytes: usize,
}

impl TopicHistory {
    pub(crate) fn new(topic: &str, now: Tick) -> Self {
        Self {
            topic: topic.into(),
            requested_at: now,
            started_at: now,
            last_evicted_message: None,
            messages: VecDeque::new(),
            total_payload_bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, message: RecordedMessage) {
        // A sequence number is at least the time in microseconds, so that a reader's position stays valid when the
        // history is started again.
        let next = self.messages.back().map_or(0, |(sequence, _)| sequence + 1);
        self.total_payload_bytes += message.payload.len();
        self.messages.push_back((next.max(message.at.0.saturating_mul(1_000)), message));
        while self.messages.len() > MAX_HISTORY_MESSAGES || self.total_payload_bytes > MAX_HISTORY_PAYLOAD_BYTES {
            let Some((sequence, oldest)) = self.messages.pop_front() else { break };
            self.total_payload_bytes -= oldest.payload.len();
            self.last_evicted_message = Some((sequence, oldest.at));
        }
    }

    /// The messages that follow the sequence number `after`.
    pub(crate) fn messages_after(&self, after: u64) -> Vec<(u64, RecordedMessage)> {
        self.messages.iter().filter(|(sequence, _)| *sequence > after).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(at: u64, bytes: usize) -> RecordedMessage {
        let payload = vec![0; bytes].into();
        RecordedMessage {
            client_id: "c".into(),
            at: Wall(at),
            qos: QoS::AtMostOnce,
            retain: false,
            full_payload_bytes: bytes,
            payload,
        }
    }

    #[test]
    fn the_oldest_messages_are_dropped_at_either_limit() {
        let mut history = TopicHistory::new("t", Tick(0));
        (1..=3 * MAX_HISTORY_MESSAGES as u64).for_each(|at| history.push(message(at, 1)));
        let kept = history.messages_after(0);
        assert_eq!((kept.len(), kept[0].1.at), (MAX_HISTORY_MESSAGES, Wall(2 * MAX_HISTORY_MESSAGES as u64 + 1)));
        (0..10).for_each(|_| history.push(message(5_000, MAX_PAYLOAD_BYTES)));
        assert_eq!(
            (history.messages_after(0).len(), history.total_payload_bytes),
            (MAX_HISTORY_PAYLOAD_BYTES / MAX_PAYLOAD_BYTES, MAX_HISTORY_PAYLOAD_BYTES)
        );
    }

    #[test]
    fn a_reader_gets_each_message_once_even_if_the_clock_steps_back() {
        let mut history = TopicHistory::new("t", Tick(0));
        let mut position = 0;
        for at in [7, 7, 3, 8] {
            history.push(message(at, 1));
            let [(sequence, message)] = &history.messages_after(position)[..] else {
                panic!("expected one new message")
            };
            assert_eq!(message.at, Wall(at));
            position = *sequence;
        }
    }
}
