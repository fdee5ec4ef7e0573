//! Removes the messages that a bridge intentionally does not forward. They are counted, but not kept as dead letters.

use crate::commit::ensure_ledger;
use crate::consumer::Consumer;
use crate::outbound::flush;
use crate::{Broker, Handle};
use nightjar_base::{QueueId, ShardId};
use nightjar_shard::{Op, Reason};

fn build_discard_ops(
    broker: &Broker,
    (shard, queue): QueueId,
    reason: Reason,
    sequences: Vec<u64>,
) -> Vec<(ShardId, Op)> {
    let mut ops = Vec::new();
    let op = match ensure_ledger(broker, shard, &mut ops) {
        true => Op::Discard { queue, reason, sequences },
        false => Op::RemoveEntries { session: queue, sequences },
    };
    ops.push((shard, op));
    ops
}

impl Consumer {
    /// Removes messages from the queue like [`Self::acknowledge`], but counts them as discarded.
    pub fn discard(&self, reason: Reason, sequences: Vec<u64>) {
        if !sequences.is_empty() {
            self.remove(build_discard_ops(&self.broker, self.queue, reason, sequences));
        }
    }
}

impl Handle {
    /// Removes the messages that an MQTT bridge has filtered out. If the process dies before the removal is durable,
    /// the bridge filters them out again.
    pub fn discard_filtered(&self, client_id: &str, sequences: Vec<u64>) {
        if let Some(queue) = self.queue_id(client_id).filter(|_| !sequences.is_empty()) {
            self.broker.store.submit_unsynced(&mut build_discard_ops(&self.broker, queue, Reason::Filtered, sequences));
            flush::flush();
        }
    }
}
