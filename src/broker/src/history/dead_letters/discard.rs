//! Removes the messages that a bridge intentionally does not forward. They are counted, but not kept as dead letters.

use crate::core::consumer::Consumer;
use crate::core::outbound::flush;
use crate::history::HistoryHandle;
use nightjar_shard::{Op, Reason};

impl Consumer {
    /// Removes messages from the queue like [`Self::acknowledge`], but counts them as discarded.
    pub fn discard(&self, reason: Reason, sequences: Vec<u64>) {
        if !sequences.is_empty() {
            let (shard, queue) = self.queue;
            self.remove(vec![(shard, Op::Discard { queue, reason, sequences })]);
        }
    }
}

impl HistoryHandle {
    /// Removes the messages that an MQTT bridge has filtered out. If the process dies before the removal is durable,
    /// the bridge filters them out again.
    pub fn discard_filtered(&self, client_id: &str, sequences: Vec<u64>) {
        if let Some((shard, queue)) = self.queue_id(client_id).filter(|_| !sequences.is_empty()) {
            self.broker
                .store
                .submit_unsynced(&mut vec![(shard, Op::Discard { queue, reason: Reason::Filtered, sequences })]);
            flush::flush();
        }
    }
}
