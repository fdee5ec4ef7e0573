//! Log retention for members that lag.

use crate::raft::snapshot_sender::SnapshotOffers;
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_store::GroupLog;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Decides which entries of a group's log may be purged.
///
/// The newest entries are kept unless the caller asks to purge them. Older entries are kept if they follow a snapshot
/// that is being sent, or if a running member needs them to catch up. Otherwise that member would need one snapshot
/// after another. The store limits retention: see [`GroupLog::too_long_up_to`].
pub(super) struct LogRetention {
    pub(super) log: GroupLog,
    /// The number of newest checkpointed entries that are kept, unless `up_to` asks to purge them.
    pub(super) min_kept_entries: u64,
    pub(super) snapshot_offers: Arc<SnapshotOffers>,
    /// The nodes that are up. Shared by all groups.
    pub(super) up_nodes: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl LogRetention {
    /// Returns the last index that may be purged, given a checkpoint at the index `checkpointed`. `up_to` allows
    /// purging even the newest entries up to that index. `members` has each member's last replicated index.
    pub(super) fn last_purgeable_index(
        &self,
        checkpointed: u64,
        up_to: Option<u64>,
        members: impl Iterator<Item = (NodeId, u64)>,
    ) -> u64 {
        let unneeded = checkpointed.saturating_sub(self.min_kept_entries).max(up_to.unwrap_or(0));
        let purged = self.log.state().purged.index;
        // Keep no entries for a member that needs entries that are already purged, because that member will get a
        // snapshot anyway. The index of a member that has just returned is 0 until the leader has probed its log.
        let catching_up = {
            let up_nodes = self.up_nodes.lock();
            let running = members.filter(|(node, _)| up_nodes.contains(node));
            running.map(|(_, index)| if index == 0 { purged } else { index }).filter(|index| *index >= purged).min()
        };
        let offered = self.snapshot_offers.offered_index();
        let needed_after = offered.into_iter().chain(catching_up).min().unwrap_or(u64::MAX);
        if unneeded <= needed_after || !Safeguard::KeepLog.is_on() {
            return unneeded;
        }
        let last = unneeded.min(self.log.too_long_up_to()).max(needed_after);
        if offered.is_some_and(|offered| offered < last) {
            self.snapshot_offers.withdraw();
        }
        last
    }
}
