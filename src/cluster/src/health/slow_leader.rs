//! Detects that this node is a slow leader: its heartbeats pass, but its entries or the proposals of others hardly do. It reports
//! that, and a voter that is less slow takes over.
//!
//! The node keeps that mark for long. So it does not get its groups back at once. If all links are slow, each voter is tried and
//! the last one stays.

use crate::health::report::Slowness;
use crate::health::timeouts::{DEMOTION_MS, Timeouts};
use crate::health::view::View;
use crate::raft::Members;
use crate::safeguard::Safeguard;
use nightjar_base::{ShardId, Tick};
use std::collections::BTreeMap;

/// Whether so many nodes are late in `shard` that its leader, this node, is the likely cause.
pub(crate) fn is_awaited(view: &View, shard: ShardId) -> bool {
    let followers = || view.reports().map(|(_, report)| &report.condition).filter(|condition| !condition.lacks_quorum);
    are_most(followers().filter(|condition| condition.late_shards.contains(&shard)).count(), followers().count())
}

/// Whether the `late` nodes are most of a leader's `followers`. Fewer, or a single one, may have slow uplinks.
pub(crate) fn are_most(late: usize, followers: usize) -> bool {
    late > 1 && late * 2 > followers
}

/// Whether the other voters could commit without this node. Hearing them is enough: its own requests may be too slow.
pub(crate) fn is_replaceable(view: &View, members: &Members, timeouts: Timeouts) -> bool {
    view.is_majority(members, |_, node| {
        let is_heard = node.silence_ms.is_some_and(|silence| silence < timeouts.suspect());
        is_heard && !node.is_disconnected && !node.has_hung_disk()
    })
}

/// Whether this node reaches a majority only over links with high latency.
pub(crate) fn is_distant(view: &View, members: &Members) -> bool {
    view.can_commit(members, None)
        && !view.is_majority(members, |_, node| node.is_reached && !node.has_high_latency)
        && Safeguard::ReplaceDistantLeader.is_on()
}

/// The log of a group that this node leads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LedLog {
    pub(crate) group: ShardId,
    pub(crate) last: u64,
    pub(crate) applied: u64,
    /// Whether the proposals of most other nodes have waited for half of their time.
    pub(crate) is_awaited: bool,
}

/// An entry that is not committed yet.
#[derive(Clone, Copy, Debug)]
struct AwaitedEntry {
    index: u64,
    since: Tick,
    /// The most time that it was given: that for a large entry ends by itself.
    timeout_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct SlowLeader {
    awaited: BTreeMap<ShardId, AwaitedEntry>,
    /// Since when other nodes are late in each group.
    late_since: BTreeMap<ShardId, Tick>,
    found_at: BTreeMap<Slowness, Tick>,
}

impl SlowLeader {
    /// Looks at the logs of the groups that this node leads and others could. An entry has `timeout_ms` milliseconds, and other
    /// nodes may be late for half of that: they may have waited for an election. Call it several times a second.
    pub(crate) fn observe(&mut self, logs: &[LedLog], timeout_ms: u64, now: Tick) {
        let late = logs.iter().filter(|log| log.is_awaited && Safeguard::ReplaceAwaitedLeader.is_on());
        self.late_since =
            late.map(|log| (log.group, self.late_since.get(&log.group).copied().unwrap_or(now))).collect();
        let awaited = |log: &LedLog| {
            let known = self.awaited.get(&log.group).filter(|entry| log.applied < entry.index);
            let entry = known.copied().unwrap_or(AwaitedEntry { index: log.last, since: now, timeout_ms });
            (log.group, AwaitedEntry { timeout_ms: entry.timeout_ms.max(timeout_ms), ..entry })
        };
        self.awaited = logs.iter().filter(|log| log.applied < log.last).map(awaited).collect();
        if self.awaited.values().any(|entry| now.since(entry.since) >= entry.timeout_ms) {
            self.found_at.insert(Slowness::Commits, now);
        }
        if self.late_since.values().any(|since| now.since(*since) >= timeout_ms / 2) {
            self.found_at.insert(Slowness::Awaited, now);
        }
    }

    /// Records that this node is distant. Its round trips may be just at the limit, so it keeps the mildest mark afterwards.
    pub(crate) fn record_distant(&mut self, now: Tick) {
        self.found_at.insert(Slowness::Awaited, now);
    }

    /// How this node has recently been a slow leader, at worst.
    pub(crate) fn slowness(&self, now: Tick) -> Option<Slowness> {
        self.found_at.iter().filter(|(_, at)| now.since(**at) < DEMOTION_MS).map(|(slowness, _)| *slowness).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_slow(leader: &mut SlowLeader, (applied, last): (u64, u64), added_ms: u64, now: u64) -> bool {
        leader.observe(&[LedLog { group: ShardId(0), last, applied, is_awaited: false }], 2_000 + added_ms, Tick(now));
        leader.slowness(Tick(now)) == Some(Slowness::Commits)
    }

    #[test]
    fn a_busy_leader_is_not_slow() {
        let mut leader = SlowLeader::default();
        // Each entry takes a second, and there is always one that waits.
        assert!((1_000..20_000).step_by(400).all(|now| !is_slow(&mut leader, (now - 1_000, now), 0, now)));
    }

    #[test]
    fn one_late_entry_makes_a_slow_leader_for_a_while() {
        let mut leader = SlowLeader::default();
        assert!(!is_slow(&mut leader, (3, 9), 0, 100) && !is_slow(&mut leader, (8, 12), 0, 2_099));
        assert!(is_slow(&mut leader, (8, 12), 0, 2_100), "those before it do not count");
        assert!(is_slow(&mut leader, (12, 12), 0, 2_099 + DEMOTION_MS));
        assert!(!is_slow(&mut leader, (12, 12), 0, 2_100 + DEMOTION_MS));
    }

    #[test]
    fn an_entry_keeps_the_time_that_was_added_for_it() {
        let mut leader = SlowLeader::default();
        assert!(!is_slow(&mut leader, (0, 1), 0, 0) && !is_slow(&mut leader, (0, 1), 5_000, 400));
        assert!(!is_slow(&mut leader, (0, 1), 0, 6_999) && is_slow(&mut leader, (0, 1), 0, 7_000));
    }

    #[test]
    fn a_leader_is_slow_when_others_stay_late() {
        let mut leader = SlowLeader::default();
        let seen = [(false, 0), (true, 5_400), (false, 6_000), (true, 6_400), (true, 7_399), (true, 7_400)];
        let is_slow = seen.map(|(is_awaited, now)| {
            leader.observe(&[LedLog { group: ShardId(0), last: 1, applied: 1, is_awaited }], 2_000, Tick(now));
            leader.slowness(Tick(now)) == Some(Slowness::Awaited)
        });
        assert_eq!(is_slow, [false, false, false, false, false, true]);
    }

    #[test]
    fn the_wait_begins_anew_after_no_other_node_could_lead() {
        let mut leader = SlowLeader::default();
        assert!(!is_slow(&mut leader, (0, 1), 0, 0));
        leader.observe(&[], 2_000, Tick(1_000));
        assert!(!is_slow(&mut leader, (0, 1), 0, 9_000));
    }
}
