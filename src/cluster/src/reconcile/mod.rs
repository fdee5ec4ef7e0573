//! Reconcile loop: compares the cluster with what it should be, and corrects it.
//!
//! Each node looks after its own part every 400 ms. The leader of the control group marks silent nodes as down and updates the
//! placement; the leader of each other group changes its voters and detaches the sessions of dead processes, which makes their
//! wills due.

pub(crate) mod bridge_assignment;
pub(crate) mod drain;
pub(crate) mod leader_balancer;
pub(crate) mod node_down;
pub(crate) mod stalled_followers;

use crate::bootstrap::identity::ClusterIdentity;
use crate::control_group;
use crate::failure_detector::snapshot;
use crate::health::absent_nodes::AbsentNodes;
use crate::health::timeouts::{ATTEMPT_TIMEOUT, CHECK_INTERVAL};
use crate::member::{Member, RunningCluster};
use crate::raft::{Group, GroupError};
use crate::reconcile::leader_balancer::LeaderBalancer;
use crate::rpc::registered_version;
use crate::safeguard::Safeguard;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::{ControlOp, Node, Stage};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time for a change of members.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for which a removed node stays connected, in milliseconds, so that it learns of its removal. It gets no
/// lease any more, and its last one ends within this time.
const SHUTDOWN_GRACE_MS: u64 = 3_000;

/// Whether a node was removed just now. The clocks of two nodes may differ by any time.
fn is_shutting_down(node: &Node, now: Wall) -> bool {
    node.stage() == Stage::Gone && now.0.abs_diff(node.since().0) < SHUTDOWN_GRACE_MS
}

/// Runs the reconcile loop, until the task is dropped.
pub(crate) async fn run(member: Arc<Member>) {
    let in_progress: Arc<Mutex<BTreeSet<ShardId>>> = Arc::default();
    let (mut led_before, mut balancer) = (BTreeSet::new(), LeaderBalancer::default());
    let mut absent_nodes = AbsentNodes::default();
    let mut poll = task::interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            () = member.nodes_changed.notified() => {}
            _ = poll.tick() => {}
        }
        let Some(running) = member.running.get() else { continue };
        update_peers(&member);
        mark_self_up(&member).await;
        bridge_assignment::publish(&member).await;
        let mut absent = snapshot::view(&member).hung_nodes();
        absent.retain(|_| Safeguard::MoveVotesOfHanging.is_on());
        absent.extend(member.control.lock().down_members().map(Node::id));
        let mut away = absent_nodes.observe(&absent, member.clock.tick());
        away.retain(|_| Safeguard::MoveVotes.is_on());
        if running.groups.control().leads() {
            reconcile_nodes(&member, &away).await;
        }
        for group in running.groups.all().filter(|group| group.leads()) {
            if in_progress.lock().insert(group.id()) {
                let (member, group, busy) = (Arc::clone(&member), Arc::clone(group), Arc::clone(&in_progress));
                drop(task::spawn(async move {
                    // The next pass tries again. Without the timeout, a group that has lost its quorum would block this
                    // for ever.
                    match task::timeout(RECONCILE_TIMEOUT, reconcile_voters(&member, &group)).await {
                        Ok(Err(error)) => tracing::debug!(%error, "cannot change group membership now"),
                        Err(_) => tracing::debug!(group = group.id().0, "group membership change timed out"),
                        Ok(Ok(())) => {}
                    }
                    busy.lock().remove(&group.id());
                }));
            }
        }
        let leads: BTreeSet<ShardId> = running.groups.shards().filter(|of| of.leads()).map(|of| of.id()).collect();
        detach_orphaned_sessions(&member, &leads, &led_before);
        led_before = leads;
        balancer.rebalance(&member, running);
    }
}

/// Connects to all nodes of the cluster, and saves their addresses in the data folder.
pub(crate) fn update_peers(member: &Arc<Member>) {
    let addresses = {
        let (control, now) = (member.control.lock(), member.clock.now());
        let reachable = control.nodes().filter(|node| node.stage() != Stage::Gone || is_shutting_down(node, now));
        let mut addresses: BTreeMap<NodeId, String> =
            reachable.map(|node| (node.id(), node.address().to_string())).collect();
        member.moved_nodes.lock().correct(&mut addresses);
        addresses
    };
    let Some(running) = member.running.get().filter(|_| addresses.contains_key(&member.node)) else { return };
    let mut identity = member.identity.lock();
    let own = Some((member.node, member.store.shard_count()));
    let is_known = |identity: &&mut ClusterIdentity| identity.nodes == addresses && identity.own == own;
    let Some(identity) = identity.as_mut().filter(|identity| !is_known(identity)) else { return };
    running.network.set_peers(&addresses);
    (identity.own, identity.nodes) = (own, addresses);
    drop(task::spawn(save_identity(Arc::clone(member))));
}

async fn save_identity(member: Arc<Member>) {
    let save = move || {
        // Whoever writes last has read last.
        let _writing = member.identity_file.lock();
        let identity = member.identity.lock().clone();
        identity.map_or(Ok(()), |identity| identity.write(&member.settings.folder))
    };
    if let Err(error) = task::blocking("identity", save).await.flatten() {
        tracing::error!(%error, "cannot save the node list in the data directory");
    }
}

/// Marks this node as up when it has caught up after joining. Registers it again if the cluster knows another incarnation
/// of it, or has raised its protocol to where this program can say that it speaks the next version too.
async fn mark_self_up(member: &Arc<Member>) {
    let Some(running) = member.running.get() else { return };
    let current = {
        let control = member.control.lock();
        let is_behind = |node: &Node| node.version() < registered_version(member.settings.protocol, control.protocol());
        control.node(member.node).map(|node| (node.stage(), node.incarnation(), is_behind(node)))
    };
    let (id, incarnation, now) = (member.node, member.incarnation(), member.clock.now());
    match current {
        Some((Stage::Gone, ..)) | None => {}
        Some((_, of, is_behind)) if of != Some(incarnation) || is_behind => {
            let start = member.registration();
            control_group::commit(member, &ControlOp::NodeStarted { start, now }).await;
        }
        Some((Stage::Joining, ..)) => {
            let is_member = |group: &Arc<Group>| group.members().contains(id.0);
            if running.groups.all().all(is_member) && running.barriers.read_barrier_all().await {
                control_group::commit(member, &ControlOp::NodeUp { id, incarnation, now }).await;
            }
        }
        _ => {}
    }
}

/// As the leader of the control group: marks silent nodes as down, updates the placement, which gives the votes of nodes that
/// stay `away` to others, and raises the protocol version when all nodes understand it.
async fn reconcile_nodes(member: &Arc<Member>, away: &BTreeSet<NodeId>) {
    let Some(running) = member.running.get() else { return };
    node_down::mark_silent_nodes(member, running).await;
    let witnesses = snapshot::view(member).witnesses();
    let (wanted_placement, next_protocol) = {
        let control = member.control.lock();
        let wanted_placement = control
            .settings()
            .map(|_| control.plan_with_witnesses(away, &witnesses))
            .filter(|wanted_placement| wanted_placement != control.placement());
        (wanted_placement, control.next_protocol())
    };
    if let Some(placement) = wanted_placement.filter(|wanted_placement| !wanted_placement.control.is_empty()) {
        control_group::commit(member, &ControlOp::PlacementSet { placement }).await;
    }
    if let Some(to) = next_protocol
        && control_group::commit(member, &ControlOp::ProtocolRaised { to }).await
        && member.control.lock().protocol() == to
    {
        tracing::info!(version = to, "all nodes are upgraded: switching to a newer cluster protocol version");
    }
}

/// As the leader of a group: adds missing nodes as learners, and changes the voters to those of the placement.
async fn reconcile_voters(member: &Arc<Member>, group: &Arc<Group>) -> Result<(), GroupError> {
    let (nodes, up, wanted_voters, shutting_down) = {
        let (control, now) = (member.control.lock(), member.clock.now());
        let parting: BTreeSet<NodeId> =
            control.nodes().filter(|node| is_shutting_down(node, now)).map(Node::id).collect();
        let nodes: BTreeSet<NodeId> = control.members().map(Node::id).collect();
        let up: BTreeSet<NodeId> =
            control.members().filter(|node| node.incarnation().is_some()).map(Node::id).collect();
        let wanted_voters = control.placement().of(group.id()).to_vec();
        (nodes, up, wanted_voters.into_iter().collect::<BTreeSet<_>>(), parting)
    };
    if group.members().is_joint && Safeguard::FinishJoint.is_on() {
        // The leader that began this change has died, or has given up. This is refused until the first step is committed.
        group.finish_change_of_voters().await?;
    }
    let members = group.members();
    if members.is_joint || nodes.is_empty() || !nodes.contains(&member.node) {
        return Ok(());
    }
    for node in nodes.iter().filter(|node| !members.contains(node.0) && up.contains(node)) {
        group.add_learner(*node, false).await?;
    }
    let voters: BTreeSet<NodeId> = members.voters.iter().copied().map(NodeId).collect();
    let current = members.voters.iter().chain(&members.learners).copied().map(NodeId);
    let removed: BTreeSet<NodeId> =
        current.filter(|node| !nodes.contains(node) && !shutting_down.contains(node)).collect();
    let wanted_voters = if wanted_voters.is_empty() { voters.clone() } else { wanted_voters };
    if wanted_voters == voters && removed.is_empty() {
        return Ok(());
    }
    let timeout = ATTEMPT_TIMEOUT + member.running.get().map_or(Duration::ZERO, |of| 2 * of.groups.write_time());
    for node in wanted_voters.difference(&voters) {
        // A voter that lags is no replica: the group would bear one loss less.
        let wait = Safeguard::CatchUpBeforeVoting.is_on();
        let caught_up = up.contains(node) && task::timeout(timeout, group.add_learner(*node, wait)).await == Ok(Ok(()));
        if !caught_up {
            return Ok(());
        }
    }
    // A change cannot be taken back, and ends only if most of the new voters agree. One that has just died is still placed.
    let view = snapshot::view(member);
    let responding = wanted_voters.iter().filter(|node| view.node(**node).is_reached);
    if responding.count() * 2 <= wanted_voters.len() {
        return Ok(());
    }
    group.change_voters(&wanted_voters, &removed).await
}

/// As the leader of a shard: fences incarnations that have ended, which detaches the sessions whose connections they had.
fn detach_orphaned_sessions(member: &Arc<Member>, leads: &BTreeSet<ShardId>, led_before: &BTreeSet<ShardId>) {
    let (fenced, latest): (Vec<IncarnationId>, Vec<IncarnationId>) = {
        let control = member.control.lock();
        let fenced = control.nodes().flat_map(|node| node.past_incarnations().iter().copied()).collect();
        (fenced, control.members().filter_map(|node| node.past_incarnations().last().copied()).collect())
    };
    for &shard in leads {
        let is_new = !led_before.contains(&shard);
        let incarnations: BTreeSet<IncarnationId> = {
            let store = member.store.lock(shard);
            let proposed = fenced.iter().filter(|incarnation| store.proposed(incarnation.0) > 0).copied();
            let mut incarnations: BTreeSet<IncarnationId> = proposed.collect();
            // These may still run, and bring their first batch for this shard when they are back.
            incarnations.extend(latest.iter().filter(|incarnation| !store.is_fenced(incarnation.0)));
            if is_new {
                // The former leader may have gone before it did this.
                let attached = store.connected_sessions().map(|session| IncarnationId(session.incarnation()));
                incarnations.extend(attached.filter(|incarnation| fenced.contains(incarnation)));
            }
            incarnations
        };
        for incarnation in incarnations {
            member.fence(incarnation, std::iter::once(shard));
        }
    }
}

/// Before this process stops: transfers all leaderships, and marks the node as down, so that the others need not detect
/// it.
pub(crate) async fn announce_shutdown(member: &Member, running: &RunningCluster) {
    leader_balancer::transfer_all(member, running).await;
    // From the next operation on, no node waits for this one.
    running.barriers.give_up_lease();
    let (id, incarnation, now) = (member.node, member.incarnation(), member.clock.now());
    control_group::commit(member, &ControlOp::NodeDown { id, incarnation, now }).await;
}
