//! Who follows: a node that has applied what was committed a second ago.
//!
//! Each node names the entries that it has applied with every renewal of its lease. Whatever one node has applied is
//! committed, so the grantor learns from all of them what the others must have, whoever leads a group.
//!
//! Slow is not dead: where commits take long because most disks are slow, a node has as much more time.
//!
//! Pure: callers pass the time.

use nightjar_base::Tick;
use std::collections::VecDeque;

/// The time for a node to apply what is committed, in milliseconds, beside what two commits take. One that needs longer gets no
/// lease.
const FOLLOW_WITHIN_MS: u64 = 1_000;
/// The longest time that slow commits add, in milliseconds.
const MAX_ADDED_MS: u64 = 9_000;
/// The time between two samples, in milliseconds.
const SAMPLE_INTERVAL_MS: u64 = 100;
/// The time for which a slow commit counts after a node has last named it, in milliseconds.
const SLOW_COMMIT_COUNTS_MS: u64 = 1_000;

/// What was committed in each group, now and a moment ago.
#[derive(Debug, Default)]
pub(crate) struct CommitHistory {
    /// The last entry of each group that any node has applied, in the order of the groups.
    committed: Vec<u64>,
    /// Earlier states of it, oldest first. At most one is older than a node may ever be behind.
    samples: VecDeque<(Tick, Vec<u64>)>,
    /// The time that commits take, in milliseconds: the longest of late, and when a node named it.
    commit_ms: u64,
    commit_named_at: Tick,
}

impl CommitHistory {
    /// Records what a node has applied, which is the last entry of each group, in their order; and how long the commits take that
    /// it leads.
    pub(crate) fn record(&mut self, applied: &[u64], commit_ms: u32, now: Tick) {
        if u64::from(commit_ms) >= self.commit_ms || now.since(self.commit_named_at) >= SLOW_COMMIT_COUNTS_MS {
            (self.commit_ms, self.commit_named_at) = (commit_ms.into(), now);
        }
        self.committed.resize(self.committed.len().max(applied.len()), 0);
        self.committed.iter_mut().zip(applied).for_each(|(committed, applied)| *committed = (*committed).max(*applied));
        if self.samples.back().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL_MS) {
            self.samples.push_back((now, self.committed.clone()));
        }
        while self.samples.get(1).is_some_and(|(at, _)| now.since(*at) >= FOLLOW_WITHIN_MS + MAX_ADDED_MS) {
            self.samples.pop_front();
        }
    }

    /// Whether a node that has applied this lacks nothing that was committed a second ago. Nothing is known of a node that does
    /// not say what it has applied, so it counts as following.
    pub(crate) fn is_followed_by(&self, applied: &[u64], now: Tick) -> bool {
        let within_ms = FOLLOW_WITHIN_MS + (2 * self.commit_ms).min(MAX_ADDED_MS);
        let due = self.samples.iter().rfind(|(at, _)| now.since(*at) >= within_ms);
        due.is_none_or(|(_, committed)| committed.iter().zip(applied).all(|(committed, applied)| applied >= committed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_follows_that_has_what_was_committed_a_second_ago() {
        let mut history = CommitHistory::default();
        assert!(history.is_followed_by(&[0, 0], Tick(5_000)), "nothing is known yet");
        history.record(&[7, 1], 0, Tick(5_000));
        assert!(history.is_followed_by(&[6, 1], Tick(5_000 + FOLLOW_WITHIN_MS - 1)));
        let late = Tick(5_000 + FOLLOW_WITHIN_MS);
        assert!(!history.is_followed_by(&[6, 1], late) && !history.is_followed_by(&[9, 0], late));
        assert!(history.is_followed_by(&[7, 1], late) && history.is_followed_by(&[], late));
    }

    #[test]
    fn under_load_a_node_may_lag_by_a_second_and_by_what_commits_take() {
        // One entry is committed each millisecond, and the node applies it after `lag`.
        for (commit_ms, lag, follows) in
            [(3, 0, true), (3, 800, true), (3, 1_300, false), (1_500, 3_000, true), (1_500, 5_000, false)]
        {
            let mut history = CommitHistory::default();
            for now in (10_000..30_000).step_by(75) {
                // Only one of the nodes leads.
                history.record(&[now], commit_ms, Tick(now));
                history.record(&[now - lag], 0, Tick(now));
                assert!(history.samples.len() < 103, "{}", history.samples.len());
                if now > 20_000 {
                    assert_eq!(history.is_followed_by(&[now - lag], Tick(now)), follows, "{commit_ms} {lag} at {now}");
                }
            }
        }
    }

    #[test]
    fn a_node_that_is_stuck_does_not_follow_whatever_the_others_say_of_commits() {
        let mut history = CommitHistory::default();
        for (now, commit_ms) in (0..60_000).step_by(19).zip([4_000, 0, 0, 0].into_iter().cycle()) {
            history.record(&[now + 1], commit_ms, Tick(now));
            assert_eq!(history.is_followed_by(&[0], Tick(now)), now < 9_000, "at {now}");
        }
        history.record(&[70_000], 0, Tick(61_000));
        assert!(!history.is_followed_by(&[58_000], Tick(61_000)), "commits are fast again");
    }

    #[test]
    fn what_one_node_has_applied_is_committed_for_all() {
        let mut history = CommitHistory::default();
        history.record(&[3, 0], 0, Tick(0));
        history.record(&[0, 4], 0, Tick(10));
        history.record(&[1, 1], 0, Tick(100));
        let late = Tick(100 + FOLLOW_WITHIN_MS);
        history.record(&[3, 3], 0, late);
        assert!(!history.is_followed_by(&[3, 3], late) && history.is_followed_by(&[3, 4], late));
    }
}
