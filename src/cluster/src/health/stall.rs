//! A node whose submissions are stuck asks for no lease until they are applied.
//!
//! Submissions complete in order. So one that is stuck delays every later acknowledgement of its node. It also delays the SUBACKs
//! of all nodes, which wait for every lease holder.
//!
//! ```text
//! a batch waits for three seconds ─┬─► its shard has no leader, or none with a majority ─┬─► stalled
//!                                  ├─► the disks of most of its voters hang ─────────────┤
//!                                  ├─► this node leads it, and most voters are behind ───┤
//!                                  └─► another node leads it, and few others are late ───┤
//! checkpoints lag for two seconds, and those of another node have not for a while ───────┘
//! ```
//! If the leader or most nodes are late too, the leader or all disks are slow, and clients would gain nothing elsewhere. A
//! leader that they wait for is replaced.

use crate::health::slow_leader::are_most;
use crate::health::timeouts::{STABLE_MS, SUSTAINED_MS};
use crate::health::view::View;
use crate::raft::Members;
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, Tick};

/// Why a node asks for no lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    Submissions,
    Checkpoints,
}

/// When the checkpoints of this node caused backpressure.
#[derive(Debug, Default)]
pub(crate) struct CheckpointLag {
    since: Option<Tick>,
    last: Option<Tick>,
}

impl CheckpointLag {
    /// Records whether they do now. Returns whether they have for too long.
    pub(crate) fn observe(&mut self, lags: bool, now: Tick) -> bool {
        self.since = lags.then(|| self.since.unwrap_or(now));
        self.last = if lags { Some(now) } else { self.last };
        self.since.is_some_and(|since| now.since(since) >= SUSTAINED_MS)
    }

    /// Whether they have lagged recently. If all nodes are overloaded, their checkpoints take turns.
    pub(crate) fn is_recent(&self, now: Tick) -> bool {
        self.last.is_some_and(|last| now.since(last) < 3 * STABLE_MS)
    }
}

/// Whether hung disks keep a group from committing.
pub(crate) fn is_blocked_by_disks(view: &View, members: &Members) -> bool {
    view.hung_nodes().iter().any(|node| members.voters.contains(&node.0))
        && !view.can_commit(members, None)
        && Safeguard::NoticeHangingMajority.is_on()
}

/// Whether an overdue batch for a group stalls this node. Older nodes do not report whether they are late.
pub(crate) fn is_stuck(view: &View, leader: Option<NodeId>, members: &Members, is_lateness_reported: bool) -> bool {
    match leader.filter(|leader| view.can_lead(*leader, members) && !is_blocked_by_disks(view, members)) {
        None => true,
        Some(leader) if leader == view.own => !view.is_majority(members, |id, node| {
            id == leader || node.condition().is_some_and(|condition| !condition.lacks_quorum)
        }),
        Some(leader) => {
            let late = view.reports().filter(|(_, report)| report.condition.is_late()).count();
            let is_shared = view.node(leader).report.condition.is_late() || are_most(late + 1, view.reports().count());
            is_lateness_reported && !is_shared
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_lag_for_too_long_without_a_break_and_that_is_remembered() {
        let mut lag = CheckpointLag::default();
        assert!(!lag.is_recent(Tick(0)));
        let seen = [(true, 0), (false, 1_900), (true, 2_000), (true, 3_999), (true, 4_000), (false, 4_400)];
        assert_eq!(seen.map(|(lags, now)| lag.observe(lags, Tick(now))), [false, false, false, false, true, false]);
        assert!(lag.is_recent(Tick(3_999 + 3 * STABLE_MS)) && !lag.is_recent(Tick(4_000 + 3 * STABLE_MS)));
    }
}
