//! Detects that this node is a slow leader: heartbeats get through, but its entries or other nodes' proposals are
//! delayed. The node reports this, and a faster voter takes over.
//!
//! The node stays marked as slow for a long time, so its groups do not return at once. If all links are slow, each
//! voter is tried and the last one remains leader.

use crate::health::report::LeaderSlowness;
use crate::health::timeouts::{SLOW_LEADER_DEMOTION_MS, Timeouts};
use crate::health::view::HealthView;
use crate::raft::Members;
use crate::safeguard::Safeguard;
use nightjar_base::{ShardId, Tick};
use std::collections::BTreeMap;

/// Whether so many nodes report overdue proposals to `shard` that its leader, this node, is the likely cause.
pub(crate) fn has_late_proposers(view: &HealthView, shard: ShardId) -> bool {
    let followers = || {
        view.reachable_peer_reports().map(|(_, report)| &report.condition).filter(|condition| !condition.lacks_quorum)
    };
    is_majority_late(
        followers().filter(|condition| condition.late_shards.contains(&shard)).count(),
        followers().count(),
    )
}

/// Whether the `late` nodes, whose proposals are overdue, are a majority of the `followers`. A minority or a single
/// node may just have a slow uplink.
pub(crate) fn is_majority_late(late: usize, followers: usize) -> bool {
    late > 1 && late * 2 > followers
}

/// Whether the other voters could commit without this node. A voter counts as available if this node receives anything
/// from it, because this node's own requests may be too slow to get an answer.
pub(crate) fn can_others_commit_alone(view: &HealthView, members: &Members, timeouts: Timeouts) -> bool {
    view.is_voter_majority(members, |_, node| {
        let is_heard = node.silence_ms.is_some_and(|silence| silence < timeouts.suspect_after_ms());
        is_heard && !node.is_disconnected && !node.has_hung_disk()
    })
}

/// Whether this node reaches a majority only over links with high latency.
pub(crate) fn has_high_latency_to_majority(view: &HealthView, members: &Members) -> bool {
    view.can_commit(members, None)
        && !view.is_voter_majority(members, |_, node| node.is_reachable && !node.has_high_latency)
        && Safeguard::ReplaceDistantLeader.is_on()
}

/// How far the log of a group that this node leads has been written and applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderLogProgress {
    pub(crate) group: ShardId,
    pub(crate) last_index: u64,
    pub(crate) applied_index: u64,
    /// Whether most other nodes report that their proposals to this group are late.
    pub(crate) has_late_proposers: bool,
}

/// A log entry that this leader has appended but not yet applied.
#[derive(Clone, Copy, Debug)]
struct PendingEntry {
    index: u64,
    pending_since: Tick,
    /// The longest commit timeout that applied while the entry was pending. The current timeout can shrink when the
    /// extension for a large entry expires.
    timeout_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct SlowLeaderDetector {
    pending_entries: BTreeMap<ShardId, PendingEntry>,
    /// For each group, the time since which other nodes have reported late proposals.
    proposals_late_since: BTreeMap<ShardId, Tick>,
    detected_at: BTreeMap<LeaderSlowness, Tick>,
}

impl SlowLeaderDetector {
    /// Checks the logs of the groups that this node leads and another node could lead. Call it several times a second.
    ///
    /// This node counts as slow if an entry does not commit within `timeout_ms`, or if other nodes report overdue
    /// proposals for half as long. Shorter delays are tolerated, because those nodes may have been waiting for an
    /// election.
    pub(crate) fn check_log_progress(&mut self, logs: &[LeaderLogProgress], timeout_ms: u64, now: Tick) {
        let late = logs.iter().filter(|log| log.has_late_proposers && Safeguard::ReplaceAwaitedLeader.is_on());
        self.proposals_late_since =
            late.map(|log| (log.group, self.proposals_late_since.get(&log.group).copied().unwrap_or(now))).collect();
        let awaited = |log: &LeaderLogProgress| {
            let known = self.pending_entries.get(&log.group).filter(|entry| log.applied_index < entry.index);
            let entry =
                known.copied().unwrap_or(PendingEntry { index: log.last_index, pending_since: now, timeout_ms });
            (log.group, PendingEntry { timeout_ms: entry.timeout_ms.max(timeout_ms), ..entry })
        };
        self.pending_entries = logs.iter().filter(|log| log.applied_index < log.last_index).map(awaited).collect();
        if self.pending_entries.values().any(|entry| now.since(entry.pending_since) >= entry.timeout_ms) {
            self.detected_at.insert(LeaderSlowness::Commits, now);
        }
        if self.proposals_late_since.values().any(|since| now.since(*since) >= timeout_ms / 2) {
            self.detected_at.insert(LeaderSlowness::Awaited, now);
        }
    }

    /// Records that this node has high latency to most voters. The latency may hover around the limit, so the node
    /// keeps the mildest [`LeaderSlowness`] for a while afterwards.
    pub(crate) fn record_high_latency(&mut self, now: Tick) {
        self.detected_at.insert(LeaderSlowness::Awaited, now);
    }

    /// This node's worst recent slowness as a leader.
    pub(crate) fn slowness(&self, now: Tick) -> Option<LeaderSlowness> {
        self.detected_at
            .iter()
            .filter(|(_, at)| now.since(**at) < SLOW_LEADER_DEMOTION_MS)
            .map(|(slowness, _)| *slowness)
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_whether_slow(
        leader: &mut SlowLeaderDetector,
        (applied, last): (u64, u64),
        added_ms: u64,
        now: u64,
    ) -> bool {
        leader.check_log_progress(
            &[LeaderLogProgress {
                group: ShardId(0),
                last_index: last,
                applied_index: applied,
                has_late_proposers: false,
            }],
            2_000 + added_ms,
            Tick(now),
        );
        leader.slowness(Tick(now)) == Some(LeaderSlowness::Commits)
    }

    #[test]
    fn a_busy_leader_is_not_slow() {
        let mut leader = SlowLeaderDetector::default();
        // Each entry takes a second, and one is always pending.
        assert!((1_000..20_000).step_by(400).all(|now| !check_whether_slow(&mut leader, (now - 1_000, now), 0, now)));
    }

    #[test]
    fn one_late_entry_makes_a_slow_leader_for_a_while() {
        let mut leader = SlowLeaderDetector::default();
        assert!(
            !check_whether_slow(&mut leader, (3, 9), 0, 100) && !check_whether_slow(&mut leader, (8, 12), 0, 2_099)
        );
        assert!(check_whether_slow(&mut leader, (8, 12), 0, 2_100), "those before it do not count");
        assert!(check_whether_slow(&mut leader, (12, 12), 0, 2_099 + SLOW_LEADER_DEMOTION_MS));
        assert!(!check_whether_slow(&mut leader, (12, 12), 0, 2_100 + SLOW_LEADER_DEMOTION_MS));
    }

    #[test]
    fn an_entry_keeps_its_extended_timeout() {
        let mut leader = SlowLeaderDetector::default();
        assert!(!check_whether_slow(&mut leader, (0, 1), 0, 0) && !check_whether_slow(&mut leader, (0, 1), 5_000, 400));
        assert!(
            !check_whether_slow(&mut leader, (0, 1), 0, 6_999) && check_whether_slow(&mut leader, (0, 1), 0, 7_000)
        );
    }

    #[test]
    fn a_leader_is_slow_when_others_stay_late() {
        let mut leader = SlowLeaderDetector::default();
        let samples = [(false, 0), (true, 5_400), (false, 6_000), (true, 6_400), (true, 7_399), (true, 7_400)];
        let verdicts = samples.map(|(has_late_proposers, now)| {
            leader.check_log_progress(
                &[LeaderLogProgress { group: ShardId(0), last_index: 1, applied_index: 1, has_late_proposers }],
                2_000,
                Tick(now),
            );
            leader.slowness(Tick(now)) == Some(LeaderSlowness::Awaited)
        });
        assert_eq!(verdicts, [false, false, false, false, false, true]);
    }

    #[test]
    fn the_commit_timer_restarts_when_a_group_was_not_observed() {
        let mut leader = SlowLeaderDetector::default();
        assert!(!check_whether_slow(&mut leader, (0, 1), 0, 0));
        leader.check_log_progress(&[], 2_000, Tick(1_000));
        assert!(!check_whether_slow(&mut leader, (0, 1), 0, 9_000));
    }
}
