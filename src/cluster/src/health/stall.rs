//! Detects stalls. A node whose submissions are stuck stops renewing its lease until they are applied.
//!
//! Submissions complete in order, so a stuck submission delays every later acknowledgement on its node. It also delays
//! SUBACKs on all nodes, which wait for every lease holder.
//!
//! ```text
//! a batch waits for three seconds ─┬─► its shard has no leader, or none with a majority ─┬─► stalled
//!                                  ├─► the disks of most of its voters hang ─────────────┤
//!                                  ├─► this node leads it, and most voters are behind ───┤
//!                                  └─► another node leads it, and few others are late ───┤
//! checkpoints lag for two seconds, and those of a majority have not for a while ─────────┘
//! ```
//! If the leader or most nodes are late too, then the leader or all disks are slow, and redirecting clients would not
//! help. The slow leader is replaced instead.

use crate::health::slow_leader::is_majority_late;
use crate::health::timeouts::{FAULT_AFTER_MS, STABLE_AFTER_MS};
use crate::health::view::HealthView;
use crate::raft::Members;
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, Tick};

/// The reason why a node stops renewing its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StallReason {
    Submissions,
    Checkpoints,
    /// The node has lost entries or votes.
    Repair,
}

/// Tracks when this node's checkpoints caused backpressure.
#[derive(Debug, Default)]
pub(crate) struct CheckpointLag {
    lagging_since: Option<Tick>,
    last_lagged_at: Option<Tick>,
}

impl CheckpointLag {
    /// Records whether checkpoints currently lag. Returns whether they have lagged for `FAULT_AFTER_MS` without a break.
    pub(crate) fn record_and_check_sustained(&mut self, lags: bool, now: Tick) -> bool {
        self.lagging_since = lags.then(|| self.lagging_since.unwrap_or(now));
        self.last_lagged_at = if lags { Some(now) } else { self.last_lagged_at };
        self.lagging_since.is_some_and(|since| now.since(since) >= FAULT_AFTER_MS)
    }

    /// Whether checkpoints have lagged recently. Recent lag counts because overloaded nodes do not all lag at the same
    /// moment.
    pub(crate) fn has_lagged_recently(&self, now: Tick) -> bool {
        self.last_lagged_at.is_some_and(|last| now.since(last) < 3 * STABLE_AFTER_MS)
    }
}

/// Whether hung disks keep a group from committing.
pub(crate) fn is_blocked_by_disks(view: &HealthView, members: &Members) -> bool {
    view.nodes_with_hung_disks().iter().any(|node| members.voters.contains(&node.0))
        && !view.can_commit(members, None)
        && Safeguard::NoticeHangingMajority.is_on()
}

/// Whether an overdue batch for a group means that this node should stop renewing its lease.
pub(crate) fn should_stop_renewing_lease(view: &HealthView, leader: Option<NodeId>, members: &Members) -> bool {
    match leader.filter(|leader| view.can_lead(*leader, members) && !is_blocked_by_disks(view, members)) {
        None => true,
        Some(leader) if leader == view.own_id => !view.is_voter_majority(members, |id, node| {
            id == leader || node.condition().is_some_and(|condition| !condition.lacks_quorum)
        }),
        Some(leader) => {
            let late =
                view.reachable_peer_reports().filter(|(_, report)| report.condition.has_overdue_batches()).count();
            let is_shared = view.node(leader).report.condition.has_overdue_batches()
                || is_majority_late(late + 1, view.reachable_peer_reports().count());
            !is_shared
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_lag_must_be_continuous_and_is_remembered() {
        let mut lag = CheckpointLag::default();
        assert!(!lag.has_lagged_recently(Tick(0)));
        let samples = [(true, 0), (false, 1_900), (true, 2_000), (true, 3_999), (true, 4_000), (false, 4_400)];
        assert_eq!(
            samples.map(|(lags, now)| lag.record_and_check_sustained(lags, Tick(now))),
            [false, false, false, false, true, false]
        );
        assert!(
            lag.has_lagged_recently(Tick(3_999 + 3 * STABLE_AFTER_MS))
                && !lag.has_lagged_recently(Tick(4_000 + 3 * STABLE_AFTER_MS))
        );
    }
}
