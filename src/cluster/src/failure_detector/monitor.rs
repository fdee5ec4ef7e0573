//! Collects heartbeats, lease state and disk timings as inputs for the decisions in [`crate::health`].

use crate::health::leadership::GroupHealth;
use crate::health::peers::PeerTracker;
use crate::health::report::{HealthReport, LeaderSlowness, ServingCondition};
use crate::health::serving::{LeaseLoss, ServingState};
use crate::health::slow_leader::{self, SlowLeaderDetector};
use crate::health::stall::CheckpointLag;
use crate::health::timeouts::{Timeouts, UNREADY_AFTER_MS};
use crate::health::view::HealthView;
use crate::local_node::LocalNode;
use crate::raft::{Group, Groups};
use crate::replication::barrier::Barriers;
use crate::replication::replicator::ReplicatorState;
use crate::settings::MemberOptions;
use nightjar_base::{NodeId, Tick, millis};
use nightjar_broker::{Broker, Shortage};
use nightjar_control::Control;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Provides snapshots of the health of all nodes, and timeouts that are scaled to the current disk speed and load.
pub(crate) struct HealthMonitor {
    pub(super) node: Arc<LocalNode>,
    options: MemberOptions,
    pub(super) broker: Arc<Broker>,
    pub(super) groups: Arc<Groups>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) replicator_state: Arc<ReplicatorState>,
    pub(super) peers: Arc<Mutex<PeerTracker>>,
    pub(super) slow_leader: Mutex<SlowLeaderDetector>,
    pub(super) checkpoint_lag: Mutex<CheckpointLag>,
    /// The time since which some shard has had no leader that can commit.
    pub(super) leaderless_since: Mutex<Option<Tick>>,
}

impl HealthMonitor {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        options: MemberOptions,
        broker: Arc<Broker>,
        groups: Arc<Groups>,
        barriers: Arc<Barriers>,
        replicator_state: Arc<ReplicatorState>,
    ) -> Self {
        Self {
            peers: Arc::new(Mutex::new(new_peer_tracker(&node))),
            node,
            options,
            broker,
            groups,
            barriers,
            replicator_state,
            slow_leader: Mutex::default(),
            checkpoint_lag: Mutex::default(),
            leaderless_since: Mutex::default(),
        }
    }

    /// The shared record of the heartbeats received from other nodes, which includes their clocks.
    pub(crate) fn shared_peers(&self) -> Arc<Mutex<PeerTracker>> {
        Arc::clone(&self.peers)
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            heartbeat_interval_ms: millis(self.node.settings.timing.heartbeat),
            grace_period_ms: millis(self.options.grace_period),
            write_timeout_ms: millis(self.groups.replicated_write_timeout()),
            election_timeout_ms: millis(self.groups.election_time_allowed()),
            leadership_transfer_timeout_ms: millis(self.groups.leadership_transfer_timeout()),
            large_entry_allowance_ms: self.replicator_state.large_entries.allowance_ms(self.node.clock.tick()),
        }
    }

    fn serving_state(&self) -> ServingState {
        let now = self.node.clock.tick();
        let lost_at = match &*self.replicator_state.lease.lock() {
            lease if lease.is_held(now) => return ServingState::Serving,
            lease => lease.held_until(),
        };
        let loss = LeaseLoss {
            elapsed_ms: lost_at.map(|lost_at| now.since(lost_at)),
            is_denied: self.barriers.lease_denial_reason().is_some(),
            ms_since_resume: self.replicator_state.pause_detector.ms_since_resume(now),
        };
        loss.serving_state(self.timeouts())
    }

    /// Whether this node holds its lease, or lost it so recently that it still counts as ready.
    pub(crate) fn has_quorum(&self) -> bool {
        self.serving_state() < ServingState::Unready
    }

    /// Whether this node has been without a lease for so long that it redirects its clients.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.serving_state() == ServingState::Redirecting
    }

    /// Whether some shard has had no working leader for a while.
    pub(crate) fn has_leaderless_shard(&self) -> bool {
        let now = self.node.clock.tick();
        self.leaderless_since.lock().is_some_and(|since| now.since(since) >= UNREADY_AFTER_MS)
    }

    /// The nodes that do not answer this node's heartbeats.
    pub(crate) fn suspected_nodes(&self) -> BTreeSet<NodeId> {
        self.peers.lock().suspected_nodes(self.node.clock.tick())
    }

    /// The milliseconds for which either direction between this node and `peer` has been silent.
    pub(crate) fn silent_ms(&self, peer: NodeId) -> u64 {
        self.peers.lock().silent_ms(peer, self.node.clock.tick())
    }

    /// Takes a snapshot of the health of all nodes. The caller may hold the lock of the control state.
    pub(crate) fn health_snapshot(&self) -> HealthView {
        let now = self.node.clock.tick();
        let mut own = base_health_report(&self.node, self.options, Some(&self.broker), self.serving_state());
        own.slowness = self.slow_leader.lock().slowness(now);
        own.condition.checkpoints_lag = self.checkpoint_lag.lock().has_lagged_recently(now);
        let mut view = self.peers.lock().view(own, now);
        if slow_leader::has_high_latency_to_majority(&view, &self.groups.control().members()) {
            view.node_mut(self.node.id).report.slowness = Some(LeaderSlowness::Distant);
        }
        view
    }
}

/// Builds the health snapshot for a node whose Raft groups have not started. Such a node has no lease, and has heard
/// from no other node.
pub(crate) fn initial_health_snapshot(node: &LocalNode, options: MemberOptions, broker: Option<&Broker>) -> HealthView {
    new_peer_tracker(node).view(base_health_report(node, options, broker, ServingState::Redirecting), node.clock.tick())
}

pub(crate) fn group_health<'a>(view: &'a HealthView, control: &'a Control, group: &Group) -> GroupHealth<'a> {
    GroupHealth { view, control, id: group.id(), leadership: group.leadership(), members: group.members() }
}

fn new_peer_tracker(node: &LocalNode) -> PeerTracker {
    let timeouts = Timeouts { heartbeat_interval_ms: millis(node.settings.timing.heartbeat), ..Timeouts::default() };
    PeerTracker::new(node.id, timeouts.suspect_after_ms())
}

/// Builds the part of this node's health report that does not depend on the periodic checks.
fn base_health_report(
    node: &LocalNode,
    options: MemberOptions,
    broker: Option<&Broker>,
    state: ServingState,
) -> HealthReport {
    // Report a store that cannot be written as a hung disk, by giving it the maximum sync time.
    let sync_ms = u32::try_from(node.store.recent_sync_millis()).ok().filter(|_| node.store.is_writable());
    HealthReport {
        is_witness: options.is_witness,
        lacks_lease: state != ServingState::Serving,
        sync_ms: sync_ms.unwrap_or(u32::MAX),
        condition: ServingCondition {
            lacks_quorum: state >= ServingState::Unready,
            shortage: broker.map_or(Shortage::None, Broker::shortage),
            is_disk_short: broker.is_some_and(Broker::is_disk_short),
            ..ServingCondition::default()
        },
        ..HealthReport::default()
    }
}
