//! The timeouts of the cluster, except those for the transport and for batching. Plain numbers are milliseconds.

use nightjar_proposals::{LEASE_MS, RENEWAL_INTERVAL_MS};
use std::time::Duration;

/// The interval for polling a condition that a client is waiting for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause before a failed request is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// The interval of all periodic checks. It is independent of the heartbeat interval.
pub(crate) const PERIODIC_CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The timeout for a request that needs no disk access.
pub(crate) const QUICK_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The default timeout for a request to another node.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for one attempt to commit or to catch up.
pub(crate) const SINGLE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a commit on slow disks, including retries.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for an operation with several steps: a join, an eviction or a reload.
pub(crate) const MULTI_STEP_OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// A node is not ready once it has had no lease, or a shard has had no leader, for this long. A normal election is
/// shorter.
pub(crate) const UNREADY_AFTER_MS: u64 = 1_500;
/// The duration after which a symptom counts as a fault. Symptoms are a late commit, long round trips, lagging
/// checkpoints and a closed port.
pub(crate) const FAULT_AFTER_MS: u64 = 2_000;
/// How long a node must be silent before another node can take over its sessions. A process that has not run for this
/// long therefore counts as paused.
pub(crate) const TAKEOVER_AFTER_MS: u64 = 1_000;
/// The duration after which a disk sync, or catching up after a pause, counts as hung.
pub(crate) const HUNG_AFTER_MS: u64 = 5_000;
/// How long a change in a node's health must last before voters and preferred leaders are adjusted to it. A normal
/// restart is shorter, and so changes nothing.
pub(crate) const STABLE_AFTER_MS: u64 = 10_000;
/// How long a node that was a slow leader stays the last choice in elections.
pub(crate) const SLOW_LEADER_DEMOTION_MS: u64 = 600_000;
/// The round-trip time at which a leader can hardly keep leases alive, because a renewal takes two round trips.
pub(crate) const LONG_ROUND_TRIP_MS: u64 = LEASE_MS / 3;

/// The timeouts, in milliseconds, that depend on the settings and on the current load.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timeouts {
    /// The interval between heartbeats (`cluster.heartbeat`).
    pub(crate) heartbeat_interval_ms: u64,
    /// How long clients stay connected to a node without a lease (`cluster.grace_period`).
    pub(crate) grace_period_ms: u64,
    /// The time allowed for a replicated write, given the slowest disk.
    pub(crate) write_timeout_ms: u64,
    /// The time allowed for an election.
    pub(crate) election_timeout_ms: u64,
    /// The time allowed for a leadership transfer.
    pub(crate) leadership_transfer_timeout_ms: u64,
    /// The extra time allowed while large log entries are being replicated.
    pub(crate) large_entry_allowance_ms: u64,
}

impl Timeouts {
    /// The time without a heartbeat after which a node is suspected to be down, and other nodes take over the groups
    /// that it leads.
    pub(crate) fn suspect_after_ms(self) -> u64 {
        3 * self.heartbeat_interval_ms
    }

    /// The commit time at which a leader counts as slow. It exceeds the time to detect a dead follower, so that the
    /// leader is not blamed for one.
    pub(crate) fn slow_commit_ms(self) -> u64 {
        FAULT_AFTER_MS.max(self.suspect_after_ms() + 2 * self.heartbeat_interval_ms) + self.load_allowance_ms()
    }

    /// How long a batch may be pending before its node stops renewing its lease.
    pub(crate) fn stalled_after_ms(self) -> u64 {
        2 * UNREADY_AFTER_MS + self.load_allowance_ms()
    }

    /// How long a batch may be pending before its node reports it as overdue. This is shorter than the time until a
    /// stall, so that nodes with the same problem learn of each other before they stop renewing their leases.
    pub(crate) fn late_after_ms(self) -> u64 {
        self.stalled_after_ms() / 2
    }

    /// The time without a lease after which a node disconnects its clients. It is extended on slow disks, where
    /// elections take longer.
    pub(crate) fn redirect_after_ms(self) -> u64 {
        self.grace_period_ms + 2 * self.write_timeout_ms
    }

    /// The time without a lease after which the cluster declares a node's process dead, and publishes the wills of its
    /// clients.
    pub(crate) fn fence_after_ms(self, has_exited: bool) -> u64 {
        if has_exited { FAULT_AFTER_MS } else { self.redirect_after_ms() }
    }

    /// The time without a lease after which a node's process is declared dead if one of its clients has connected to
    /// another node.
    pub(crate) fn takeover_after_ms(is_disconnected: bool) -> u64 {
        if is_disconnected { 2 * RENEWAL_INTERVAL_MS } else { TAKEOVER_AFTER_MS }
    }

    /// How long two nodes must be unable to reach each other before one of them is certain to have disconnected its
    /// clients.
    pub(crate) fn partitioned_after_ms(self) -> u64 {
        self.suspect_after_ms() + UNREADY_AFTER_MS + LEASE_MS + self.redirect_after_ms()
    }

    /// The longest time that a session waits for its forwarded messages to reach other nodes. This timeout expires only
    /// on a very slow link.
    pub(crate) fn max_forward_wait_ms(self) -> u64 {
        self.partitioned_after_ms() + HUNG_AFTER_MS
    }

    fn load_allowance_ms(self) -> u64 {
        2 * self.write_timeout_ms + self.large_entry_allowance_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_moves_before_clients_are_disconnected() {
        for (write, grace_period) in [(0, 5_000), (0, 15_000), (4_000, 5_000), (10_000, 300_000)] {
            let timeouts = Timeouts {
                heartbeat_interval_ms: 400,
                grace_period_ms: grace_period,
                write_timeout_ms: write,
                ..Timeouts::default()
            };
            let order = [
                LEASE_MS,
                Timeouts::takeover_after_ms(false),
                timeouts.suspect_after_ms(),
                timeouts.late_after_ms(),
                timeouts.slow_commit_ms(),
                timeouts.stalled_after_ms(),
                timeouts.redirect_after_ms(),
                timeouts.suspect_after_ms() + timeouts.fence_after_ms(false),
                timeouts.partitioned_after_ms(),
                timeouts.max_forward_wait_ms(),
            ];
            assert!(order.is_sorted_by(|earlier, later| earlier < later), "{order:?}");
            assert!(
                Timeouts::takeover_after_ms(true) < LEASE_MS
                    && timeouts.fence_after_ms(true) < timeouts.redirect_after_ms()
            );
        }
    }
}
