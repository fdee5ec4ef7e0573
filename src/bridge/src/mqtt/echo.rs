//! Recognizes messages that a remote sends back because it does not support No Local.

use nightjar_base::Tick;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

/// How many sent messages are remembered to recognize their echoes. Beyond that, the oldest are forgotten early.
const MAX_REMEMBERED_MESSAGES: usize = 65_536;

/// Remembers the topic and payload of sent messages for some time. A message that the remote sends back within this
/// time is dropped, once for each time it was sent.
#[derive(Debug)]
pub(super) struct EchoDetector {
    window_ms: u64,
    hasher: RandomState,
    /// The send times, oldest first, of messages whose echo has not arrived. The key is a hash of topic and payload.
    send_times: HashMap<u64, VecDeque<Tick>>,
    send_order: VecDeque<(Tick, u64)>,
}

impl EchoDetector {
    /// Creates a detector that remembers sent messages for `window` milliseconds.
    pub(super) fn new(window: u64) -> Self {
        Self { window_ms: window, hasher: RandomState::new(), send_times: HashMap::new(), send_order: VecDeque::new() }
    }

    pub(super) fn record_sent(&mut self, topic: &str, payload: &[u8], now: Tick) {
        self.remove_expired(now);
        let key = self.hasher.hash_one((topic, payload));
        self.send_times.entry(key).or_default().push_back(now);
        self.send_order.push_back((now, key));
    }

    /// Returns whether this message is the echo of a sent message. If so, that message matches no further echo.
    pub(super) fn consume_echo(&mut self, topic: &str, payload: &[u8], now: Tick) -> bool {
        self.remove_expired(now);
        let key = self.hasher.hash_one((topic, payload));
        self.remove_oldest(key)
    }

    fn remove_oldest(&mut self, key: u64) -> bool {
        let Some(times) = self.send_times.get_mut(&key) else { return false };
        times.pop_front();
        if times.is_empty() {
            self.send_times.remove(&key);
        }
        true
    }

    fn remove_expired(&mut self, now: Tick) {
        while let Some((at, key)) = self.send_order.front().copied() {
            if now.since(at) < self.window_ms && self.send_order.len() < MAX_REMEMBERED_MESSAGES {
                break;
            }
            self.send_order.pop_front();
            // The entry has already been removed if its echo was received.
            if self.send_times.get(&key).and_then(VecDeque::front) == Some(&at) {
                self.remove_oldest(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sent_message_has_one_echo_within_the_window() {
        let mut echoes = EchoDetector::new(100);
        echoes.record_sent("a", b"1", Tick(0));
        echoes.record_sent("a", b"1", Tick(10));
        assert!(!echoes.consume_echo("a", b"2", Tick(20)));
        assert!(!echoes.consume_echo("b", b"1", Tick(20)));
        assert!(echoes.consume_echo("a", b"1", Tick(20)));
        assert!(echoes.consume_echo("a", b"1", Tick(20)));
        assert!(!echoes.consume_echo("a", b"1", Tick(20)));
        echoes.record_sent("a", b"1", Tick(200));
        assert!(!echoes.consume_echo("a", b"1", Tick(300)));
        echoes.record_sent("a", b"1", Tick(400));
        assert!(echoes.consume_echo("a", b"1", Tick(410)));
        echoes.record_sent("a", b"1", Tick(450));
        assert!(echoes.consume_echo("a", b"1", Tick(505)), "expiry of an echoed message keeps the later one");
    }

    #[test]
    fn memory_of_sent_messages_is_bounded() {
        let mut echoes = EchoDetector::new(1_000);
        for number in 0..MAX_REMEMBERED_MESSAGES + 10 {
            echoes.record_sent(&number.to_string(), b"", Tick(0));
        }
        assert!(
            echoes.send_order.len() <= MAX_REMEMBERED_MESSAGES && echoes.send_times.len() <= MAX_REMEMBERED_MESSAGES
        );
        assert!(!echoes.consume_echo("0", b"", Tick(1)));
        assert!(echoes.consume_echo(&(MAX_REMEMBERED_MESSAGES + 9).to_string(), b"", Tick(1)));
    }
}
