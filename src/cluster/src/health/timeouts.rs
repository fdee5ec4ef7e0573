//! The timeouts of the cluster, except those for the transport and for batching. Plain numbers are milliseconds.

use nightjar_proposals::{LEASE_MS, RENEWAL_INTERVAL_MS};
use std::time::Duration;

/// The interval for polling something that a client waits for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause before a failed request is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// The interval of all periodic checks, however rare heartbeats are.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The timeout for a request that needs no disk access.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for any other request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for one attempt to commit or to catch up.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a commit on slow disks, including retries.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for an operation with several steps: a join, an eviction or a reload.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// A node is not ready when it has had no lease, or a shard no leader, for this long. An election takes less.
pub(crate) const UNREADY_MS: u64 = 1_500;
/// A symptom that lasts this long is a fault: a late commit, long round trips, lagging checkpoints, a closed port.
pub(crate) const SUSTAINED_MS: u64 = 2_000;
/// How long a node must be silent before another node can take over its sessions. A process that has not run for this
/// long therefore counts as paused.
pub(crate) const TAKEOVER_MS: u64 = 1_000;
/// A sync that takes this long counts as hung, and so does catching up after a pause.
pub(crate) const HUNG_MS: u64 = 5_000;
/// A change that lasts this long is stable, so voters and preferred leaders are adjusted to it. A restart takes less.
pub(crate) const STABLE_MS: u64 = 10_000;
/// How long a slow leader stays the last choice.
pub(crate) const DEMOTION_MS: u64 = 600_000;
/// The round trip at which a leader can hardly keep leases alive: a renewal takes two.
pub(crate) const LONG_ROUND_TRIP_MS: u64 = LEASE_MS / 3;

/// The deadlines that depend on settings and on load.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timeouts {
    /// `cluster.heartbeat`.
    pub(crate) heartbeat: u64,
    /// `cluster.grace_period`.
    pub(crate) grace_period: u64,
    /// The longest time for a replicated write, an election and a leadership transfer, given the slowest disk.
    pub(crate) write: u64,
    pub(crate) election: u64,
    pub(crate) transfer: u64,
    /// The additional time for the large entries in transit.
    pub(crate) large_entry: u64,
}

impl Timeouts {
    /// The silence after which a node is suspected, and loses its leaderships.
    pub(crate) fn suspect(self) -> u64 {
        3 * self.heartbeat
    }

    /// The commit time that makes a leader slow. Silent followers must be suspected first.
    pub(crate) fn slow_commit(self) -> u64 {
        SUSTAINED_MS.max(self.suspect() + 2 * self.heartbeat) + self.load()
    }

    /// How long a batch may be pending before its node stops renewing its lease.
    pub(crate) fn stalled(self) -> u64 {
        2 * UNREADY_MS + self.load()
    }

    /// How long a batch may be pending before its node reports it as late. Nodes with the same problem thus learn of
    /// each other before they stall.
    pub(crate) fn late(self) -> u64 {
        self.stalled() / 2
    }

    /// The time without a lease after which a node disconnects its clients. Elections on slow disks take longer.
    pub(crate) fn grace(self) -> u64 {
        self.grace_period + 2 * self.write
    }

    /// The time without a lease after which the others fence a node, and publish the wills of its clients.
    pub(crate) fn fence(self, has_exited: bool) -> u64 {
        if has_exited { SUSTAINED_MS } else { self.grace() }
    }

    /// The time without a lease after which a node is fenced if one of its clients has connected to another node.
    pub(crate) fn takeover(is_disconnected: bool) -> u64 {
        if is_disconnected { 2 * RENEWAL_INTERVAL_MS } else { TAKEOVER_MS }
    }

    /// The silence between two nodes after which one of them has disconnected its clients.
    pub(crate) fn partitioned(self) -> u64 {
        self.suspect() + UNREADY_MS + LEASE_MS + self.grace()
    }

    /// The longest time that a session waits for its live messages to reach other nodes. It only runs out on a very slow link.
    pub(crate) fn forwarded(self) -> u64 {
        self.partitioned() + HUNG_MS
    }

    fn load(self) -> u64 {
        2 * self.write + self.large_entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_moves_before_clients_are_disconnected() {
        for (write, grace_period) in [(0, 5_000), (0, 15_000), (4_000, 5_000), (10_000, 300_000)] {
            let timeouts = Timeouts { heartbeat: 400, grace_period, write, ..Timeouts::default() };
            let order = [
                LEASE_MS,
                Timeouts::takeover(false),
                timeouts.suspect(),
                timeouts.late(),
                timeouts.slow_commit(),
                timeouts.stalled(),
                timeouts.grace(),
                timeouts.suspect() + timeouts.fence(false),
                timeouts.partitioned(),
                timeouts.forwarded(),
            ];
            assert!(order.is_sorted_by(|earlier, later| earlier < later), "{order:?}");
            assert!(Timeouts::takeover(true) < LEASE_MS && timeouts.fence(true) < timeouts.grace());
        }
    }
}
