//! Decides whether a node is caught up, which means that it has applied everything that was committed a second ago.
//!
//! Each node reports its applied indexes with every lease renewal. An entry that any node has applied is committed, so
//! the grantor learns the commit index of every group, regardless of which node leads it.
//!
//! If commits are slow because most disks are slow, nodes get correspondingly more time to catch up.
//!
//! This module does no I/O and reads no clock: callers pass the time.

use nightjar_base::Tick;
use std::collections::VecDeque;

/// The time that a node may take to apply a committed entry, in addition to the duration of two commits. A node that
/// takes longer is denied its lease.
const MAX_LAG_MS: u64 = 1_000;
/// The maximum time that is added to [`MAX_LAG_MS`] when commits are slow.
const MAX_EXTRA_LAG_MS: u64 = 9_000;
/// The time between two samples of the commit indexes, in milliseconds.
const SAMPLE_INTERVAL_MS: u64 = 100;
/// How long a reported commit latency stays in effect before a lower report can replace it.
const COMMIT_LATENCY_WINDOW_MS: u64 = 1_000;

/// The current and recent commit indexes of all Raft groups.
#[derive(Debug, Default)]
pub(crate) struct CommitHistory {
    /// For each Raft group, the highest log index that any node has applied.
    commit_indexes: Vec<u64>,
    /// Earlier values of `commit_indexes`, oldest first. At most one is older than the maximum allowed lag.
    commit_index_samples: VecDeque<(Tick, Vec<u64>)>,
    /// The highest commit latency that a node has recently reported, in milliseconds.
    commit_latency_ms: u64,
    /// When `commit_latency_ms` was reported.
    commit_reported_at: Tick,
}

impl CommitHistory {
    /// Records a node's applied index for each group, and the commit latency of the groups that the node leads.
    pub(crate) fn record_node_report(&mut self, applied: &[u64], commit_ms: u32, now: Tick) {
        if u64::from(commit_ms) >= self.commit_latency_ms
            || now.since(self.commit_reported_at) >= COMMIT_LATENCY_WINDOW_MS
        {
            (self.commit_latency_ms, self.commit_reported_at) = (commit_ms.into(), now);
        }
        self.commit_indexes.resize(self.commit_indexes.len().max(applied.len()), 0);
        self.commit_indexes
            .iter_mut()
            .zip(applied)
            .for_each(|(committed, applied)| *committed = (*committed).max(*applied));
        if self.commit_index_samples.back().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL_MS) {
            self.commit_index_samples.push_back((now, self.commit_indexes.clone()));
        }
        while self.commit_index_samples.get(1).is_some_and(|(at, _)| now.since(*at) >= MAX_LAG_MS + MAX_EXTRA_LAG_MS) {
            self.commit_index_samples.pop_front();
        }
    }

    /// Whether a node with these applied indexes is within the allowed lag. A node that reports no indexes counts as
    /// caught up.
    pub(crate) fn is_caught_up(&self, applied: &[u64], now: Tick) -> bool {
        let within_ms = MAX_LAG_MS + (2 * self.commit_latency_ms).min(MAX_EXTRA_LAG_MS);
        let due = self.commit_index_samples.iter().rfind(|(at, _)| now.since(*at) >= within_ms);
        due.is_none_or(|(_, committed)| committed.iter().zip(applied).all(|(committed, applied)| applied >= committed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_caught_up_with_entries_committed_a_second_ago() {
        let mut history = CommitHistory::default();
        assert!(history.is_caught_up(&[0, 0], Tick(5_000)), "nothing is known yet");
        history.record_node_report(&[7, 1], 0, Tick(5_000));
        assert!(history.is_caught_up(&[6, 1], Tick(5_000 + MAX_LAG_MS - 1)));
        let late = Tick(5_000 + MAX_LAG_MS);
        assert!(!history.is_caught_up(&[6, 1], late) && !history.is_caught_up(&[9, 0], late));
        assert!(history.is_caught_up(&[7, 1], late) && history.is_caught_up(&[], late));
    }

    #[test]
    fn the_allowed_lag_grows_with_commit_latency() {
        // One entry is committed each millisecond, and the node applies it after `lag`.
        for (commit_ms, lag, is_caught_up) in
            [(3, 0, true), (3, 800, true), (3, 1_300, false), (1_500, 3_000, true), (1_500, 5_000, false)]
        {
            let mut history = CommitHistory::default();
            for now in (10_000..30_000).step_by(75) {
                // Only the leader reports a commit latency.
                history.record_node_report(&[now], commit_ms, Tick(now));
                history.record_node_report(&[now - lag], 0, Tick(now));
                assert!(history.commit_index_samples.len() < 103, "{}", history.commit_index_samples.len());
                if now > 20_000 {
                    assert_eq!(
                        history.is_caught_up(&[now - lag], Tick(now)),
                        is_caught_up,
                        "{commit_ms} {lag} at {now}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_stuck_node_falls_behind_despite_slow_commits() {
        let mut history = CommitHistory::default();
        for (now, commit_ms) in (0..60_000).step_by(19).zip([4_000, 0, 0, 0].into_iter().cycle()) {
            history.record_node_report(&[now + 1], commit_ms, Tick(now));
            assert_eq!(history.is_caught_up(&[0], Tick(now)), now < 9_000, "at {now}");
        }
        history.record_node_report(&[70_000], 0, Tick(61_000));
        assert!(!history.is_caught_up(&[58_000], Tick(61_000)), "commits are fast again");
    }

    #[test]
    fn an_entry_applied_by_any_node_counts_as_committed() {
        let mut history = CommitHistory::default();
        history.record_node_report(&[3, 0], 0, Tick(0));
        history.record_node_report(&[0, 4], 0, Tick(10));
        history.record_node_report(&[1, 1], 0, Tick(100));
        let late = Tick(100 + MAX_LAG_MS);
        history.record_node_report(&[3, 3], 0, late);
        assert!(!history.is_caught_up(&[3, 3], late) && history.is_caught_up(&[3, 4], late));
    }
}
