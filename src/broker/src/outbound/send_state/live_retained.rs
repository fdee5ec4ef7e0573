//! Messages that were retained during a replay, and reached the client live.

use crate::outbound::send_state::SendState;
use nightjar_base::Position;
use nightjar_mqtt::Message;
use nightjar_store::Store;
use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

/// The number of messages, and their total size, at which a batch of recorded messages is full. A full batch is
/// forgotten once the store has applied it.
const BATCH_MESSAGES: usize = 4096;
const BATCH_BYTES: usize = 1024 * 1024;
/// The maximum number of batches of recorded messages that may wait for the store.
const MAX_BATCHES: usize = 16;

/// The retained messages that a client received live during a replay. The newest message of each topic supersedes an
/// older one that the replay reads. A message is kept until the store has applied it, because replays then find it
/// there.
#[derive(Default)]
pub(crate) struct LiveRetained {
    newer: HashMap<Arc<str>, Arc<Message>>,
    bytes: usize,
    older: HashMap<Arc<str>, Arc<Message>>,
    /// Once this position is applied, the store has all messages in `older`.
    until: Position,
}

impl LiveRetained {
    /// Records a message that is already submitted to `store`. `reading` means that a replay has read a page and not
    /// sent it yet. Returns false if too many messages are still waiting for the store.
    pub(crate) fn record(&mut self, message: &Arc<Message>, store: &Store, reading: bool) -> bool {
        self.record_at(message, reading, || store.applied(), || store.submitted())
    }

    fn record_at(
        &mut self,
        message: &Arc<Message>,
        reading: bool,
        applied: impl FnOnce() -> Position,
        submitted: impl FnOnce() -> Position,
    ) -> bool {
        self.bytes += message.topic_bytes().len() + message.payload().len();
        self.newer.insert(message.topic().into(), Arc::clone(message));
        if (self.newer.len() >= BATCH_MESSAGES || self.bytes >= BATCH_BYTES) && !reading && applied() >= self.until {
            self.older = mem::take(&mut self.newer);
            self.bytes = 0;
            self.until = submitted();
        }
        self.newer.len() < MAX_BATCHES * BATCH_MESSAGES && self.bytes < MAX_BATCHES * BATCH_BYTES
    }

    pub(crate) fn get(&self, topic: &str) -> Option<&Arc<Message>> {
        self.newer.get(topic).or_else(|| self.older.get(topic))
    }
}

impl SendState {
    /// Whether a message on `topic` was delivered live during a replay.
    pub(crate) fn was_sent_live(&self, topic: &str) -> bool {
        self.live_retained.as_ref().is_some_and(|live| live.get(topic).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(topic: &str) -> Arc<Message> {
        Arc::new(Message::new(topic, &[], b"new"))
    }

    #[test]
    fn applied_messages_are_forgotten() {
        let mut live = LiveRetained::default();
        for number in 0..20 * BATCH_MESSAGES as u64 {
            let kept =
                live.record_at(&message(&format!("t/{number}")), false, || Position(number), || Position(number + 9));
            assert!(kept && live.newer.len() + live.older.len() <= 2 * BATCH_MESSAGES);
            assert!(live.get(&format!("t/{}", number.saturating_sub(9))).is_some(), "the store may not have it yet");
        }
    }

    #[test]
    fn messages_are_kept_while_a_page_is_open_or_the_store_lags() {
        let mut live = LiveRetained::default();
        let mut number = 0;
        while live.record_at(&message(&format!("t/{number}")), true, || Position(u64::MAX), || Position(0)) {
            number += 1;
        }
        assert!(live.get("t/0").is_some() && number < MAX_BATCHES * BATCH_MESSAGES);
        let mut live = LiveRetained::default();
        while live.record_at(&message("t/same"), false, || Position(0), || Position(1)) {}
        assert!(live.get("t/same").is_some());
    }
}
