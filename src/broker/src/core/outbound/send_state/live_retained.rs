//! Remembers the messages that were retained during a replay of retained messages, and that the client has received
//! live.

use crate::core::outbound::send_state::SendState;
use nightjar_base::Position;
use nightjar_mqtt::Message;
use nightjar_store::Store;
use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

/// The number of messages at which a batch of recorded messages is full. A full batch is forgotten once the store has
/// applied its messages.
const MAX_BATCH_MESSAGES: usize = 4096;
/// The total size of topics and payloads at which a batch of recorded messages is full.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// The maximum number of batches of recorded messages that may wait for the store.
const MAX_UNAPPLIED_BATCHES: usize = 16;

/// The retained messages that a client received live during a replay. The newest message of each topic supersedes an
/// older one that the replay reads. A message is kept until the store has applied it, because replays then find it in
/// the store.
#[derive(Default)]
pub(crate) struct RetainedMessagesSentLive {
    newer_batch: HashMap<Arc<str>, Arc<Message>>,
    newer_batch_bytes: usize,
    older_batch: HashMap<Arc<str>, Arc<Message>>,
    /// Once the store has applied this position, it has all messages in `older_batch`.
    older_batch_position: Position,
}

impl RetainedMessagesSentLive {
    /// Records a message that is already submitted to `store`. `reading` means that a replay has read a page and not
    /// sent it yet. Returns false if too many messages are still waiting for the store.
    pub(crate) fn record(&mut self, message: &Arc<Message>, store: &Store, reading: bool) -> bool {
        self.record_with_store_positions(message, reading, || store.applied(), || store.submitted())
    }

    fn record_with_store_positions(
        &mut self,
        message: &Arc<Message>,
        reading: bool,
        applied: impl FnOnce() -> Position,
        submitted: impl FnOnce() -> Position,
    ) -> bool {
        self.newer_batch_bytes += message.topic_bytes().len() + message.payload().len();
        self.newer_batch.insert(message.topic().into(), Arc::clone(message));
        if (self.newer_batch.len() >= MAX_BATCH_MESSAGES || self.newer_batch_bytes >= MAX_BATCH_BYTES)
            && !reading
            && applied() >= self.older_batch_position
        {
            self.older_batch = mem::take(&mut self.newer_batch);
            self.newer_batch_bytes = 0;
            self.older_batch_position = submitted();
        }
        self.newer_batch.len() < MAX_UNAPPLIED_BATCHES * MAX_BATCH_MESSAGES
            && self.newer_batch_bytes < MAX_UNAPPLIED_BATCHES * MAX_BATCH_BYTES
    }

    pub(crate) fn get(&self, topic: &str) -> Option<&Arc<Message>> {
        self.newer_batch.get(topic).or_else(|| self.older_batch.get(topic))
    }
}

impl SendState {
    /// Whether a message on `topic` was delivered live during a replay.
    pub(crate) fn was_sent_live(&self, topic: &str) -> bool {
        self.retained_sent_live.as_ref().is_some_and(|live| live.get(topic).is_some())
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
        let mut live = RetainedMessagesSentLive::default();
        for number in 0..20 * MAX_BATCH_MESSAGES as u64 {
            let kept = live.record_with_store_positions(
                &message(&format!("t/{number}")),
                false,
                || Position(number),
                || Position(number + 9),
            );
            assert!(kept && live.newer_batch.len() + live.older_batch.len() <= 2 * MAX_BATCH_MESSAGES);
            assert!(live.get(&format!("t/{}", number.saturating_sub(9))).is_some(), "the store may not have it yet");
        }
    }

    #[test]
    fn messages_are_kept_while_a_page_is_open_or_the_store_lags() {
        let mut live = RetainedMessagesSentLive::default();
        let mut number = 0;
        while live.record_with_store_positions(
            &message(&format!("t/{number}")),
            true,
            || Position(u64::MAX),
            || Position(0),
        ) {
            number += 1;
        }
        assert!(live.get("t/0").is_some() && number < MAX_UNAPPLIED_BATCHES * MAX_BATCH_MESSAGES);
        let mut live = RetainedMessagesSentLive::default();
        while live.record_with_store_positions(&message("t/same"), false, || Position(0), || Position(1)) {}
        assert!(live.get("t/same").is_some());
    }
}
