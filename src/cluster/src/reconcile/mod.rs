//! The reconcile loop, which moves the cluster towards its desired state.
//!
//! Every node runs a pass every 400 ms. The control group's leader marks silent nodes as down and updates the
//! placement. Each shard's leader changes its voters and detaches the sessions of dead processes, which triggers their
//! wills.

pub(crate) mod bridge_assignment;
pub(crate) mod drain;
mod leader_balancer;
mod orphaned_sessions;
mod voters;

use crate::control_group::ControlClient;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::absent_nodes::AbsentNodes;
use crate::health::timeouts::PERIODIC_CHECK_INTERVAL;
use crate::local_node::LocalNode;
use crate::node_down::Fencer;
use crate::peer_addresses::PeerAddresses;
use crate::raft::{Group, Groups};
use crate::reconcile::bridge_assignment::Bridges;
use crate::reconcile::leader_balancer::LeaderBalancer;
use crate::replication::barrier::Barriers;
use crate::rpc::version_to_register;
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, ShardId};
use nightjar_control::{ControlOp, Node, Stage};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The timeout of a membership change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The components that the reconcile loop uses.
pub(crate) struct Reconciler {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) control: Arc<ControlClient>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) fencer: Arc<Fencer>,
    pub(crate) peer_addresses: Arc<PeerAddresses>,
    pub(crate) bridges: Arc<Bridges>,
    /// Wakes the reconcile loop before its next regular pass.
    pub(crate) wake: Arc<Notify>,
}

impl Reconciler {
    /// Runs the reconcile loop, until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let in_progress = Arc::default();
        let mut led_before = BTreeSet::new();
        let mut balancer = LeaderBalancer::default();
        let mut absent_nodes = AbsentNodes::default();
        let mut poll = task::interval(PERIODIC_CHECK_INTERVAL);
        loop {
            tokio::select! {
                () = self.wake.notified() => {}
                _ = poll.tick() => {}
            }
            self.peer_addresses.update_network_and_identity();
            self.mark_self_up().await;
            self.bridges.report_to_control_group(&self.control).await;
            let mut absent = self.health.health_snapshot().nodes_with_hung_disks();
            absent.retain(|_| Safeguard::MoveVotesOfHanging.is_on());
            absent.extend(self.control.state().down_members().map(Node::id));
            let mut long_absent = absent_nodes.track_long_absences(&absent, self.node.clock.tick());
            long_absent.retain(|_| Safeguard::MoveVotes.is_on());
            if self.groups.control().leads() {
                self.reconcile_nodes(&long_absent).await;
            }
            self.start_membership_changes(&in_progress);
            let led_shards = self.groups.shards().filter(|group| group.leads()).map(|group| group.id()).collect();
            orphaned_sessions::detach_orphaned_sessions(&self.node, &led_shards, &led_before);
            led_before = led_shards;
            balancer.rebalance(&self.node, &self.groups, &self.health);
        }
    }

    /// Starts a task that adjusts the voters of each group that this node leads, unless the group's previous task is
    /// still `in_progress`.
    fn start_membership_changes(self: &Arc<Self>, in_progress: &Arc<Mutex<BTreeSet<ShardId>>>) {
        for group in self.groups.all().filter(|group| group.leads()) {
            if !in_progress.lock().insert(group.id()) {
                continue;
            }
            let this = Arc::clone(self);
            let group = Arc::clone(group);
            let in_progress = Arc::clone(in_progress);
            drop(task::spawn(async move {
                let change = voters::reconcile_group_members(&this.node, &this.groups, &this.health, &group);
                // After a failure, the next pass of the loop tries again. Without the timeout, a group that has lost
                // its quorum would block forever.
                match task::timeout(MEMBERSHIP_CHANGE_TIMEOUT, change).await {
                    Ok(Err(error)) => tracing::debug!(%error, "cannot change group membership now"),
                    Err(_) => tracing::debug!(group = group.id().0, "group membership change timed out"),
                    Ok(Ok(())) => {}
                }
                in_progress.lock().remove(&group.id());
            }));
        }
    }

    /// Marks this node as up once it has caught up after joining. Also registers this process again if the control
    /// state records a different process for this node, or if the cluster's protocol was raised so that this node can
    /// register a newer version.
    async fn mark_self_up(&self) {
        let current = {
            let control = self.control.state();
            let is_behind =
                |node: &Node| node.version() < version_to_register(self.node.settings.protocol, control.protocol());
            control.node(self.node.id).map(|node| (node.stage(), node.incarnation(), is_behind(node)))
        };
        let id = self.node.id;
        let incarnation = self.node.incarnation();
        let now = self.node.clock.now();
        match current {
            Some((Stage::Gone, ..)) | None => {}
            Some((_, registered, is_behind)) if registered != Some(incarnation) || is_behind => {
                let start = self.node.registration();
                self.control.commit(&ControlOp::NodeStarted { start, now }).await;
            }
            Some((Stage::Joining, ..)) => {
                let is_member = |group: &Arc<Group>| group.members().contains(id.0);
                if self.groups.all().all(is_member) && self.barriers.read_barrier_all().await {
                    self.control.commit(&ControlOp::NodeUp { id, incarnation, now }).await;
                }
            }
            _ => {}
        }
    }

    /// Marks unresponsive nodes as down, and replaces the `long_absent` nodes as voters.
    /// Runs on the control group's leader.
    async fn reconcile_nodes(&self, long_absent: &BTreeSet<NodeId>) {
        self.fencer.mark_silent_nodes().await;
        let witnesses = self.health.health_snapshot().witnesses();
        let wanted_placement = {
            let control = self.control.state();
            control
                .settings()
                .map(|_| control.plan(long_absent, &witnesses))
                .filter(|wanted_placement| wanted_placement != control.placement())
        };
        if let Some(placement) = wanted_placement.filter(|wanted_placement| !wanted_placement.control.is_empty()) {
            self.control.commit(&ControlOp::PlacementSet { placement }).await;
        }
    }

    /// Transfers all leaderships and marks this node as down before it stops, so that the others need not detect its exit.
    pub(crate) async fn announce_shutdown(&self) {
        leader_balancer::transfer_all_leaderships(&self.node, &self.groups, &self.health).await;
        // Once `NodeDown` is committed, no other node waits for this node, so it must stop acknowledging messages
        // first.
        self.barriers.release_lease();
        let op =
            ControlOp::NodeDown { id: self.node.id, incarnation: self.node.incarnation(), now: self.node.clock.now() };
        self.control.commit(&op).await;
    }
}
