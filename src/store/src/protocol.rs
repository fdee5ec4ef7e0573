//! The active protocol version, which decides what the store writes.

use crate::Store;
use crate::core::Core;
use nightjar_base::{Position, ShardId};
use nightjar_shard::{NEWEST_PROTOCOL, Op};
use std::sync::atomic::Ordering;

impl Core {
    pub(crate) fn active_protocol(&self) -> u16 {
        self.active_protocol.load(Ordering::Acquire)
    }

    pub(crate) fn raise_protocol(&self, version: u16) {
        if version > self.active_protocol() {
            // A node cannot write a format that it does not know, even if its cluster has moved on.
            self.active_protocol.fetch_max(version.min(NEWEST_PROTOCOL), Ordering::AcqRel);
        }
    }

    /// Whether `op` may be submitted now.
    pub(crate) fn allows(&self, op: &Op) -> bool {
        op.min_protocol() <= self.active_protocol() || matches!(op, Op::ActivateProtocol { .. })
    }
}

impl Store {
    /// The newest protocol version that the journal, a shard or the control group records. It never decreases.
    #[must_use]
    pub fn active_protocol(&self) -> u16 {
        self.core.active_protocol()
    }

    /// Activates the newest protocol version in every shard, after which older releases reject the data. Returns the
    /// position of the submission, or `None` if all shards already have that version.
    #[must_use]
    pub fn activate_newest_protocol(&self) -> Option<Position> {
        let older = (0..self.shard_count()).map(ShardId).filter(|shard| self.lock(*shard).protocol() < NEWEST_PROTOCOL);
        let mut ops: Vec<_> = older.map(|shard| (shard, Op::ActivateProtocol { version: NEWEST_PROTOCOL })).collect();
        (!ops.is_empty()).then(|| self.submit(&mut ops, None))
    }
}
