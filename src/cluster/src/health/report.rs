//! The report that nodes exchange with every heartbeat.

use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_broker::Shortage;
use std::collections::BTreeSet;

/// The protocol version since which a report has more than clock, unreachable nodes, led groups, `is_emptied` and
/// `is_witness`.
pub(crate) const REPORTED_SINCE_PROTOCOL: u16 = 3;
/// The same for [`Condition::blocks_publishers`].
pub(crate) const BLOCKING_REPORTED_SINCE_PROTOCOL: u16 = 5;

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthReport {
    /// The nodes that it suspects.
    pub(crate) unreachable: BTreeSet<NodeId>,
    pub(crate) led_groups: BTreeSet<ShardId>,
    /// The clock of its machine.
    pub(crate) clock: Wall,
    /// Whether it is being drained, and has no client left.
    pub(crate) is_emptied: bool,
    /// Whether it only votes and stores data.
    pub(crate) is_witness: bool,
    /// The time of the cluster, if it knows that.
    pub(crate) time: Option<SharedTime>,
    pub(crate) lacks_lease: bool,
    /// How it has recently been a slow leader.
    pub(crate) slowness: Option<Slowness>,
    /// The duration of its last sync, in milliseconds.
    pub(crate) sync_ms: u32,
    /// The additional time that others get for a large entry that it proposes, in milliseconds.
    pub(crate) large_entry_ms: u16,
    pub(crate) condition: Condition,
}

/// The cluster time, as reported by a node that has served clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedTime {
    pub(crate) now: Wall,
    /// The size of a recent forward jump, in milliseconds. Deadlines that the jump skipped have not expired yet.
    pub(crate) untrusted_ms: u64,
}

/// What keeps a node from serving clients. Unlike the lease, none of it changes from one moment to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Whether it has had no lease for a while, or is denied one.
    pub(crate) lacks_quorum: bool,
    /// The shards in which its batches are late.
    pub(crate) late_shards: BTreeSet<ShardId>,
    /// Whether its checkpoints have recently caused backpressure.
    pub(crate) checkpoints_lag: bool,
    /// Whether its publishers have been blocked for seconds.
    pub(crate) blocks_publishers: bool,
    /// What it refuses for lack of memory or disk space.
    pub(crate) shortage: Shortage,
}

impl Condition {
    /// Whether its batches are late in any shard.
    pub(crate) fn is_late(&self) -> bool {
        !self.late_shards.is_empty()
    }

    /// Whether the node acknowledges without delay.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.lacks_quorum && !self.is_late() && !self.checkpoints_lag
    }
}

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
