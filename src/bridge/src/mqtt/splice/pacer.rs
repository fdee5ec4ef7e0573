//! Paces the topics that the remote refuses temporarily, without closing the connection or delaying other topics.
//!
//! A refused message stays in this broker's queue, unacknowledged, and later messages of its topic wait behind it. Only
//! their packet identifiers are kept here, so the send window bounds the memory. After a delay the topic restarts with
//! one message in flight, and each accepted message allows one more.

use nightjar_base::{Tick, millis};
use nightjar_config::internal::Bridge;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// After this many consecutive refusals on a topic, its message is suspected of being at fault, if the remote has
/// accepted other topics meanwhile.
const REFUSALS_BEFORE_SUSPICION: u32 = 8;

/// Identifies an outgoing message without holding its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutgoingMessage {
    pub(crate) packet_id: u16,
    /// The hash of the local topic.
    pub(super) topic: u64,
    /// The message's position among the outgoing messages of this connection.
    pub(super) send_order: u64,
    pub(super) retain: bool,
}

/// A topic whose messages are delayed, after a refusal or by `retained_interval`.
#[derive(Debug, Default)]
struct ThrottledTopic {
    /// The delayed messages, sorted by `send_order`.
    waiting: VecDeque<OutgoingMessage>,
    in_flight: usize,
    /// How many messages of this topic may be in flight.
    window: usize,
    resume_at: Tick,
    /// The time under which the topic is listed in the pacer's `schedule`, if it is listed.
    due_at: Option<Tick>,
    /// Refused attempts since the remote last accepted a message of this topic.
    refusals: u32,
    /// The time of the first of the consecutive refusals, and how many messages the remote had accepted by then.
    first_refusal: (Tick, u64),
    /// The `send_order` of the topic's newest retained message.
    newest_retained_order: u64,
}

impl ThrottledTopic {
    fn push(&mut self, message: OutgoingMessage) {
        self.waiting.insert(self.waiting.partition_point(|waiting| waiting.send_order < message.send_order), message);
        self.record_retained(message);
    }

    fn record_retained(&mut self, message: OutgoingMessage) {
        if message.retain {
            self.newest_retained_order = self.newest_retained_order.max(message.send_order);
        }
    }
}

/// Delays the outgoing messages of throttled topics on one connection.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// The packet identifier of a message on which an earlier connection failed. If the remote refuses it, the
    /// connection ends, so that the failure counts against that message.
    pub(crate) suspect_packet_id: Option<u16>,
    retry_base_ms: u64,
    retry_cap_ms: u64,
    ack_timeout_ms: u64,
    /// The minimum time between retained messages on one topic; 0 for none.
    retained_interval_ms: u64,
    topics: HashMap<u64, ThrottledTopic>,
    /// When each topic may send its next message, unless it waits for an acknowledgement.
    schedule: BTreeSet<(Tick, u64)>,
    /// When the next retained message may be sent, by topic, and the same entries in order of expiry.
    next_retained_at: HashMap<u64, Tick>,
    retained_expiry: VecDeque<(Tick, u64)>,
    accepted_count: u64,
}

impl Pacer {
    pub(crate) fn new(bridge: &Bridge) -> Self {
        Self {
            retry_base_ms: millis(bridge.retry_base),
            retry_cap_ms: millis(bridge.retry_cap),
            ack_timeout_ms: millis(bridge.ack_timeout),
            retained_interval_ms: bridge.retained_interval.map_or(0, millis),
            ..Self::default()
        }
    }

    /// Holds a new message if it must wait. Returns whether the message is held.
    #[inline]
    pub(super) fn hold_if_needed(&mut self, message: OutgoingMessage, now: Tick) -> bool {
        if self.topics.is_empty() && self.next_retained_at.is_empty() {
            return false;
        }
        let is_early = message.retain && self.next_retained_at.get(&message.topic).is_some_and(|until| now < *until);
        if !is_early && !self.topics.contains_key(&message.topic) {
            return false;
        }
        let unlimited = || ThrottledTopic { window: usize::MAX, ..ThrottledTopic::default() };
        self.topics.entry(message.topic).or_insert_with(unlimited).push(message);
        self.reschedule(message.topic);
        true
    }

    /// Records that a message was sent.
    #[inline]
    pub(super) fn record_sent(&mut self, message: OutgoingMessage, now: Tick) {
        if self.retained_interval_ms == 0 || !message.retain {
            return;
        }
        while let Some((until, topic)) = self.retained_expiry.pop_front_if(|(until, _)| *until <= now) {
            if self.next_retained_at.get(&topic) == Some(&until) {
                self.next_retained_at.remove(&topic);
            }
        }
        let until = now.plus_millis(self.retained_interval_ms);
        self.next_retained_at.insert(message.topic, until);
        self.retained_expiry.push_back((until, message.topic));
        self.reschedule(message.topic);
    }

    /// Records that a message is no longer in flight, which widens its topic's window.
    #[inline]
    pub(super) fn record_finished(&mut self, message: OutgoingMessage) {
        self.accepted_count += 1;
        self.suspect_packet_id.take_if(|suspect| *suspect == message.packet_id);
        if self.topics.is_empty() {
            return;
        }
        let Some(topic) = self.topics.get_mut(&message.topic) else { return };
        (topic.in_flight, topic.window) = (topic.in_flight.saturating_sub(1), topic.window.saturating_add(1));
        topic.refusals = 0;
        if topic.waiting.is_empty() {
            self.topics.remove(&message.topic);
        }
        self.reschedule(message.topic);
    }

    /// Schedules a refused message for a retry. `in_flight` has the other unacknowledged messages. Returns false if
    /// waiting has not helped, so that the connection should end and the next one test the message.
    pub(super) fn schedule_retry(
        &mut self,
        message: OutgoingMessage,
        in_flight: impl Iterator<Item = OutgoingMessage>,
        now: Tick,
    ) -> bool {
        let topic = self.topics.entry(message.topic).or_insert_with(|| {
            let mut topic = ThrottledTopic { in_flight: 1, ..ThrottledTopic::default() };
            for other in in_flight.filter(|other| other.topic == message.topic) {
                topic.in_flight += 1;
                topic.record_retained(other);
            }
            topic
        });
        topic.push(message);
        (topic.in_flight, topic.window) = (topic.in_flight.saturating_sub(1), 1);
        // Messages that were in flight together count as one refused attempt.
        if now >= topic.resume_at {
            if topic.refusals == 0 {
                topic.first_refusal = (now, self.accepted_count);
            }
            topic.resume_at =
                now.plus_millis(self.retry_base_ms.saturating_mul(1 << topic.refusals.min(20)).min(self.retry_cap_ms));
            topic.refusals += 1;
        }
        let (since, accepted) = topic.first_refusal;
        let is_singled_out = topic.refusals >= REFUSALS_BEFORE_SUSPICION && self.accepted_count > accepted;
        let has_timed_out = topic.refusals > 1 && now.since(since) >= self.ack_timeout_ms;
        self.reschedule(message.topic);
        !(is_singled_out || has_timed_out || self.suspect_packet_id == Some(message.packet_id))
    }

    /// Takes a delayed message that may be sent now. A superseded retained message loses its retain flag: it then need
    /// not wait for `retained_interval`, and cannot overwrite a newer message that overtook it.
    pub(super) fn take_due_message(&mut self, now: Tick) -> Option<OutgoingMessage> {
        let &(_, key) = self.schedule.first().filter(|(at, _)| *at <= now)?;
        let topic = self.topics.get_mut(&key)?;
        let mut message = topic.waiting.pop_front()?;
        message.retain &= message.send_order >= topic.newest_retained_order;
        topic.in_flight += 1;
        self.reschedule(key);
        Some(message)
    }

    /// The packet identifier of the waiting message whose topic was refused most often in a row, and that count.
    pub(crate) fn most_refused_message(&self) -> Option<(u16, u32)> {
        let waiting = self.topics.values().filter_map(|topic| Some((topic.waiting.front()?.packet_id, topic.refusals)));
        waiting.max_by_key(|(_, refusals)| *refusals)
    }

    /// When the next delayed message may be sent. Topics that wait for an acknowledgement are not considered.
    #[inline]
    pub(super) fn next_due_at(&self) -> Option<Tick> {
        self.schedule.first().map(|(at, _)| *at)
    }

    fn reschedule(&mut self, key: u64) {
        let Some(topic) = self.topics.get_mut(&key) else { return };
        let due_at = topic.waiting.front().filter(|_| topic.in_flight < topic.window).map(|first| {
            let is_retained = first.retain && first.send_order >= topic.newest_retained_order;
            let interval_end = self.next_retained_at.get(&key).filter(|_| is_retained);
            interval_end.map_or(topic.resume_at, |until| topic.resume_at.max(*until))
        });
        if let Some(previous) = std::mem::replace(&mut topic.due_at, due_at) {
            self.schedule.remove(&(previous, key));
        }
        self.schedule.extend(due_at.map(|at| (at, key)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::{empty, from_fn};
    use std::time::Duration;

    fn outgoing_message(topic: u64, packet_id: u16, retain: bool) -> OutgoingMessage {
        OutgoingMessage { packet_id, topic, send_order: packet_id.into(), retain }
    }

    fn take_due_messages(pacer: &mut Pacer, now: u64) -> Vec<(u16, bool)> {
        from_fn(|| pacer.take_due_message(Tick(now))).map(|message| (message.packet_id, message.retain)).collect()
    }

    #[test]
    fn a_refused_topic_restarts_in_order_with_a_growing_window() {
        let mut pacer = Pacer::new(&Bridge::default());
        assert!(pacer.schedule_retry(
            outgoing_message(7, 1, false),
            [outgoing_message(7, 2, false)].into_iter(),
            Tick(0)
        ));
        assert!(
            pacer.hold_if_needed(outgoing_message(7, 3, false), Tick(0))
                && !pacer.hold_if_needed(outgoing_message(8, 4, false), Tick(0))
        );
        assert!(pacer.schedule_retry(outgoing_message(7, 2, false), empty(), Tick(1)));
        assert_eq!((take_due_messages(&mut pacer, 999), pacer.next_due_at()), (vec![], Some(Tick(1_000))));
        assert_eq!((take_due_messages(&mut pacer, 1_000), pacer.next_due_at()), (vec![(1, false)], None));
        pacer.record_finished(outgoing_message(7, 1, false));
        assert_eq!(take_due_messages(&mut pacer, 1_001), [(2, false), (3, false)]);
        pacer.record_finished(outgoing_message(7, 2, false));
        assert!(!pacer.hold_if_needed(outgoing_message(7, 5, false), Tick(1_002)));
    }

    #[test]
    fn only_the_newest_retained_message_waits_for_the_interval() {
        let mut pacer = Pacer::new(&Bridge { retained_interval: Some(Duration::from_secs(1)), ..Bridge::default() });
        pacer.record_sent(outgoing_message(7, 1, true), Tick(0));
        assert!((2..=4).all(|packet_id| pacer.hold_if_needed(outgoing_message(7, packet_id, true), Tick(0))));
        assert!(!pacer.hold_if_needed(outgoing_message(8, 5, true), Tick(0)));
        assert_eq!(take_due_messages(&mut pacer, 0), [(2, false), (3, false)]);
        assert_eq!(
            (take_due_messages(&mut pacer, 999), take_due_messages(&mut pacer, 1_000)),
            (vec![], vec![(4, true)])
        );
        pacer.record_sent(outgoing_message(9, 6, true), Tick(1_000));
        assert_eq!(pacer.next_retained_at.len(), 1, "expired intervals are forgotten");
    }

    #[test]
    fn a_retry_does_not_overwrite_a_value_that_overtook_it() {
        let mut pacer = Pacer::new(&Bridge::default());
        pacer.schedule_retry(outgoing_message(7, 1, true), [outgoing_message(7, 2, true)].into_iter(), Tick(0));
        pacer.record_finished(outgoing_message(7, 2, true));
        assert_eq!(take_due_messages(&mut pacer, 1_000), [(1, false)]);
    }

    #[test]
    fn retries_end_at_the_timeout_or_when_only_this_topic_is_refused() {
        let retries = |accepts_others: bool| {
            let mut pacer = Pacer::new(&Bridge { retry_cap: Duration::from_secs(1), ..Bridge::default() });
            let retry = |second: &u64| {
                if accepts_others {
                    pacer.record_finished(outgoing_message(8, 2, false));
                }
                pacer.take_due_message(Tick(second * 1_000));
                pacer.schedule_retry(outgoing_message(7, 1, false), empty(), Tick(second * 1_000))
            };
            (0..).take_while(retry).count()
        };
        assert_eq!((retries(true), retries(false)), (7, 60));
    }
}
