//! Removes the messages that a bridge does not forward by design. They are counted, but not kept.

use super::ensure_enabled;
use crate::consumer::{Consumer, QueueId};
use crate::outbound::flush;
use crate::{Broker, Handle};
use nightjar_base::ShardId;
use nightjar_shard::internal::{Op, Reason};

fn discard_ops(broker: &Broker, (shard, queue): QueueId, reason: Reason, sequences: Vec<u64>) -> Vec<(ShardId, Op)> {
    let mut ops = Vec::new();
    let op = match ensure_enabled(broker, shard, &mut ops) {
        true => Op::Discard { queue, reason, sequences },
        false => Op::RemoveEntries { session: queue, sequences },
    };
    ops.push((shard, op));
    ops
}

impl Consumer {
    /// Like [`Self::acknowledge`], for messages that are counted as discarded.
    pub fn discard(&self, reason: Reason, sequences: Vec<u64>) {
        if !sequences.is_empty() {
            self.remove(discard_ops(&self.broker, self.queue, reason, sequences));
        }
    }
}

impl Handle {
    /// Removes messages that an MQTT bridge has filtered. They are filtered again if the process dies before a sync.
    #[doc(hidden)]
    pub fn discard_filtered(&self, client_id: &str, sequences: Vec<u64>) {
        if let Some(queue) = self.queue_id(client_id).filter(|_| !sequences.is_empty()) {
            self.broker.store.submit_ops_unsynced(&mut discard_ops(&self.broker, queue, Reason::Filtered, sequences));
            flush::flush();
        }
    }
}
