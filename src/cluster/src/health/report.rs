//! The report that nodes exchange with every heartbeat.

use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_broker::Shortage;
use nightjar_store::{Allowance, ProgressMark};
use std::collections::BTreeSet;

/// A node's report of its own health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthReport {
    /// The nodes that do not answer the sender's heartbeats.
    pub(crate) suspected_nodes: BTreeSet<NodeId>,
    pub(crate) led_groups: BTreeSet<ShardId>,
    /// The sender's system clock.
    pub(crate) system_clock: Wall,
    /// Whether the sender is draining and has no clients left.
    pub(crate) has_no_clients_left: bool,
    /// Whether the sender is a witness, which only votes and stores data.
    pub(crate) is_witness: bool,
    /// The cluster time, if the sender knows it.
    pub(crate) cluster_time: Option<ReportedClusterTime>,
    pub(crate) lacks_lease: bool,
    /// The way in which the sender has recently been a slow leader, if any.
    pub(crate) slowness: Option<LeaderSlowness>,
    /// The duration of the sender's recent or running disk sync, in milliseconds. `u32::MAX` if its store cannot be
    /// written.
    pub(crate) sync_ms: u32,
    /// The extra time that other nodes get to replicate a large entry from the sender, in milliseconds.
    pub(crate) large_entry_ms: u16,
    pub(crate) condition: ServingCondition,
    pub(crate) storage: StorageReport,
}

/// The state of the sender's store. The default is that of a node that reports none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StorageReport {
    /// What the sender's disk allows publishers to write.
    pub(crate) allowance: Allowance,
    /// The size of the sender's live data.
    pub(crate) data_bytes: u64,
    /// The sender's progress, or 0 until it knows that it has lost nothing.
    pub(crate) progress: ProgressMark,
    /// The highest progress that the receiver has reported to the sender.
    pub(crate) receiver_progress: ProgressMark,
}

/// The cluster time, as reported by a node that has served clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportedClusterTime {
    pub(crate) now: Wall,
    /// The size of a recent forward jump of the time, in milliseconds. Deadlines that the jump skipped are not treated
    /// as expired yet.
    pub(crate) untrusted_jump_ms: u64,
}

/// The problems that keep a node from serving clients. These problems change more slowly than the state of the node's
/// lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServingCondition {
    /// Whether the node has had no lease for a while, or is denied one.
    pub(crate) lacks_quorum: bool,
    /// The shards in which batches that the node has proposed are overdue.
    pub(crate) late_shards: BTreeSet<ShardId>,
    /// Whether the node's checkpoints have recently caused backpressure.
    pub(crate) checkpoints_lag: bool,
    /// Whether the node's publishers have been blocked for seconds.
    pub(crate) blocks_publishers: bool,
    /// The kind of work that the node rejects for lack of memory or disk space.
    pub(crate) shortage: Shortage,
    /// Whether the node's disk is so full that streams and dead letters should stop growing.
    pub(crate) is_disk_short: bool,
}

impl ServingCondition {
    /// Whether batches that the node has proposed are overdue in any shard.
    pub(crate) fn has_overdue_batches(&self) -> bool {
        !self.late_shards.is_empty()
    }

    /// Whether the node can acknowledge its clients' messages without delay.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.lacks_quorum && !self.has_overdue_batches() && !self.checkpoints_lag
    }
}

/// The ways in which a leader can be slow, from mildest to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderSlowness {
    /// Other nodes' proposals to the leader are overdue. The cause may instead be those nodes' own links, which becomes
    /// apparent once one of those nodes leads.
    Awaited,
    /// The leader commits its entries slowly.
    Commits,
    /// The leader's round trips to most voters are too long to keep leases alive. Followers can measure round trips
    /// too, so a node has this slowness only while the latency lasts.
    Distant,
}
