//! Finds out that this node is a slow leader: its heartbeats pass while its entries hardly do, as behind a very slow uplink, or
//! the proposals of others hardly reach it. All nodes would wait for it. It says so in its reports, and the other voters
//! elect one of themselves.
//!
//! It keeps that mark for long. So it does not get its groups back at once, and where all links are slow, each voter is tried
//! and the last one stays. Only one that is less slow takes over.
//!
//! Pure: callers pass the time.

use crate::safeguard::Safeguard;
use nightjar_base::{ShardId, Tick};
use std::collections::BTreeMap;

/// The time for which a node counts as a slow leader, in milliseconds.
pub(super) const REMEMBERED_MS: u64 = 600_000;

/// How a leader is slow; the worse comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Slowness {
    /// Other nodes wait for it. Their own links may be the cause, which shows when they lead.
    Awaited,
    /// Its entries are committed late.
    Commits,
    /// Round trips to most voters are too long for leases. That shows whether it leads or not, so it counts only while it lasts.
    Distant,
}

/// The log of a group that this node leads.
#[derive(Clone, Copy, Debug)]
pub(super) struct LedLog {
    pub(super) group: ShardId,
    pub(super) last: u64,
    pub(super) applied: u64,
    /// Whether the proposals of most other nodes have waited for half of their time.
    pub(super) is_awaited: bool,
}

/// An entry that is not committed yet.
#[derive(Clone, Copy, Debug)]
struct AwaitedEntry {
    index: u64,
    since: Tick,
    /// The most time that it was given: that for a large entry ends by itself.
    patience_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct SlowLeader {
    awaited: BTreeMap<ShardId, AwaitedEntry>,
    /// Since when other nodes are late in each group.
    late_since: BTreeMap<ShardId, Tick>,
    found_at: BTreeMap<Slowness, Tick>,
}

impl SlowLeader {
    /// Looks at the logs of the groups that this node leads and others could. An entry has `patience_ms` milliseconds, and other
    /// nodes may be late for half of that: they may have waited for an election. Call it several times a second.
    pub(super) fn observe(&mut self, logs: &[LedLog], patience_ms: u64, now: Tick) {
        let late = logs.iter().filter(|log| log.is_awaited && Safeguard::ReplaceAwaitedLeader.is_on());
        self.late_since =
            late.map(|log| (log.group, self.late_since.get(&log.group).copied().unwrap_or(now))).collect();
        let awaited = |log: &LedLog| {
            let known = self.awaited.get(&log.group).filter(|entry| log.applied < entry.index);
            let entry = known.copied().unwrap_or(AwaitedEntry { index: log.last, since: now, patience_ms });
            (log.group, AwaitedEntry { patience_ms: entry.patience_ms.max(patience_ms), ..entry })
        };
        self.awaited = logs.iter().filter(|log| log.applied < log.last).map(awaited).collect();
        if self.awaited.values().any(|entry| now.since(entry.since) >= entry.patience_ms) {
            self.found_at.insert(Slowness::Commits, now);
        }
        if self.late_since.values().any(|since| now.since(*since) >= patience_ms / 2) {
            self.found_at.insert(Slowness::Awaited, now);
        }
    }

    /// How this node has been a slow leader of late, at worst.
    pub(super) fn slowness(&self, now: Tick) -> Option<Slowness> {
        self.found_at.iter().filter(|(_, at)| now.since(**at) < REMEMBERED_MS).map(|(slowness, _)| *slowness).max()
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
        assert!(is_slow(&mut leader, (12, 12), 0, 2_099 + REMEMBERED_MS));
        assert!(!is_slow(&mut leader, (12, 12), 0, 2_100 + REMEMBERED_MS));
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
