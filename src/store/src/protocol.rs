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

    fn shards_below(&self, version: u16) -> impl Iterator<Item = ShardId> {
        (0..self.shard_count()).map(ShardId).filter(move |shard| {
            let shard = self.lock(*shard);
            shard.protocol() < version || !shard.has_ledger()
        })
    }

    /// Whether every shard has applied [`Self::activate_protocol`] with `version` or a newer one.
    #[must_use]
    pub fn has_activated(&self, version: u16) -> bool {
        self.shards_below(version).next().is_none()
    }

    /// Enables the ledger and activates `version` in every shard, after which releases without that version reject the
    /// data. Returns the position of the submission, or `None` if no shard needs it.
    pub fn activate_protocol(&self, version: u16) -> Option<Position> {
        let activate = |shard| [(shard, Op::EnableLedger), (shard, Op::ActivateProtocol { version })];
        let mut ops: Vec<_> = self.shards_below(version).flat_map(activate).collect();
        (!ops.is_empty()).then(|| self.submit(&mut ops, None))
    }
}
