//! How much of a group's log is kept for members that lack it.

use crate::raft::snapshot_sender::SnapshotOffers;
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_store::GroupLog;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Decides which entries may be dropped.
///
/// The newest ones stay in any case. Older ones stay as long as they are behind a snapshot that is being sent, or a member
/// that is up is catching up with them: it would need a snapshot otherwise, and the next one after that. The store limits
/// this: see [`GroupLog::too_long_up_to`].
pub(super) struct KeptLog {
    pub(super) log: GroupLog,
    /// The number of entries that stay in any case.
    pub(super) newest_entries: u64,
    pub(super) snapshot_offers: Arc<SnapshotOffers>,
    /// The nodes that are up. Shared by all groups.
    pub(super) up_nodes: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl KeptLog {
    /// The last entry that may be dropped, if the tables contain all up to `checkpointed`. With `up_to`, entries up to that
    /// index need not stay for being new. `members` have the log up to these indexes.
    pub(super) fn last_unneeded(
        &self,
        checkpointed: u64,
        up_to: Option<u64>,
        members: impl Iterator<Item = (NodeId, u64)>,
    ) -> u64 {
        let unneeded = checkpointed.saturating_sub(self.newest_entries).max(up_to.unwrap_or(0));
        let purged = self.log.state().purged.index;
        // Those that lack what was dropped get a snapshot.
        let catching_up = {
            let up_nodes = self.up_nodes.lock();
            members.filter(|(node, index)| *index >= purged && up_nodes.contains(node)).map(|(_, index)| index).min()
        };
        let offered = self.snapshot_offers.offered_index();
        let needed_after = offered.into_iter().chain(catching_up).min().unwrap_or(u64::MAX);
        if unneeded <= needed_after || !Safeguard::KeepLog.is_on() {
            return unneeded;
        }
        let last = unneeded.min(self.log.too_long_up_to()).max(needed_after);
        if offered.is_some_and(|offered| offered < last) {
            self.snapshot_offers.end();
        }
        last
    }
}
