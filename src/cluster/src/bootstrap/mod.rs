//! Forms, joins and rejoins a cluster, in whatever order nodes are started.
//!
//! ```text
//! the data folder names the cluster ────────────────────────────────────────┐
//! a known node belongs to one ─► ask it to join ────────────────────────────┤
//! all first members are up, new, and see each other ─► one forms a cluster ─┴─► groups run ─► registered ─► clients
//! ```

pub(crate) mod discovery;
pub(crate) mod identity;
pub(crate) mod moved_nodes;
pub(crate) mod recover;
pub(crate) mod rejoin;
mod replacement;

use crate::bootstrap::identity::ClusterIdentity;
use crate::cluster_time;
use crate::control_group;
use crate::failure_detector::heartbeats;
use crate::health::stall::Stall;
use crate::health::timeouts::{CHECK_INTERVAL, POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::local_routes;
use crate::member::{Member, RunningCluster};
use crate::raft::{Groups, GroupsConfig, initial_state};
use crate::reconcile;
use crate::reconcile::drain;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::{Replicator, ReplicatorState};
use crate::request_handler::RequestHandler;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{
    CallError, ConnectionClass, GrpcNetwork, Network, RpcClient, RpcSettings, Security, registered_version,
};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_broker::ClusterHandle as _;
use nightjar_control::{self as control, ControlOp, Node, Stage};
use nightjar_platform::{net, task};
use nightjar_store::{RecoveredStore, Replication};
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The connections of other nodes that wait to be accepted.
const BACKLOG: i32 = 128;
const LEFT: &str = "this node has left the cluster or was replaced: use an empty data directory to join as a new node";

/// Opens the cluster port, forms or finds the cluster, and serves clients.
pub(crate) async fn run(member: Arc<Member>, opened: RecoveredStore) -> io::Result<()> {
    let listener = net::bind(member.settings.listen, false, BACKLOG)?;
    let (me, handler) = (member.own_peer(), Arc::new(RequestHandler(Arc::clone(&member))));
    let network = {
        let (security, opened_network) = &mut *member.security.lock();
        let network: Arc<dyn Network> =
            Arc::new(GrpcNetwork::start(listener, me, security.clone(), RpcSettings::default(), handler));
        *opened_network = Some(Arc::downgrade(&network));
        network
    };
    tracing::info!(address = %member.settings.listen, node = %member.node, "cluster port is open");
    run_with_network(member, network, opened).await
}

/// The same on a network that is already open.
pub(crate) async fn run_with_network(
    member: Arc<Member>,
    network: Arc<dyn Network>,
    opened: RecoveredStore,
) -> io::Result<()> {
    let identity = member.identity.lock().clone();
    let identity = match identity {
        Some(identity) => identity,
        None => discovery::find_cluster(&member, &*network).await?,
    };
    rejoin::log_set_aside(&member.settings.folder);
    let _tasks = start_running(&member, Arc::clone(&network), opened, &identity).await?;
    let _search = task::spawn_owned(moved_nodes::search(Arc::clone(&member), network));
    register_node(&member, &identity).await?;
    serve(&member).await
}

/// Starts the groups, the replicator, the barriers and the failure detector.
async fn start_running(
    member: &Arc<Member>,
    network: Arc<dyn Network>,
    opened: RecoveredStore,
    identity: &ClusterIdentity,
) -> io::Result<Vec<task::AbortOnDrop>> {
    let (node, shards) = (member.node, member.store.shard_count());
    let Some(broker) = member.broker() else { return Err(io::Error::other("the cluster member has no broker")) };
    let wake = Arc::new(Notify::new());
    let waker = Arc::clone(&wake);
    let has_standalone_data = identity.founder && opened.has_state();
    let replication = Replication {
        control: Arc::clone(&member.control) as _,
        submitted: Box::new(move || waker.notify_one()),
        most_held: member.settings.max_cached_log_bytes,
        founding: has_standalone_data.then(|| initial_state(node)),
    };
    let started = opened.start_replica(broker.effect_applier(), replication);
    let (store, applier, proposals) = started.map_err(io::Error::other)?;
    let (control, clock) = (Arc::clone(&member.control), member.clock.clone());
    let control_listener = Arc::new(Weak::clone(&member.myself));
    let replicator_state =
        ReplicatorState::new(member.incarnation(), shards, proposals, control, control_listener, wake, clock);
    let rpc_client = Arc::clone(&network) as Arc<dyn RpcClient>;
    let config = GroupsConfig {
        store: store.clone(),
        applier: Arc::new(Mutex::new(applier)),
        apply_handler: Arc::clone(&replicator_state) as _,
        rpc_client: Arc::clone(&rpc_client),
        control_timing: member.settings.timing,
        shard_timing: member.settings.timing.for_shards(),
    };
    let groups = Arc::new(Groups::start(config).await.map_err(io::Error::other)?);
    for group in groups.all() {
        group.campaign_if_alone().await.map_err(io::Error::other)?;
    }
    let replicator = Replicator::new(
        node,
        Arc::clone(&replicator_state),
        store.clone(),
        Arc::clone(&groups),
        Arc::clone(&rpc_client),
    );
    let barriers = Barriers::new(
        node,
        store,
        Arc::clone(&groups),
        rpc_client,
        member.clock.clone(),
        Arc::clone(&replicator_state),
    );
    let mut tasks =
        vec![task::spawn_owned(Arc::clone(&replicator).run()), task::spawn_owned(Arc::clone(&barriers).run())];
    network.set_cluster(identity.name().into());
    network.set_peers(&identity.nodes);
    let running = RunningCluster { network, groups, replicator, barriers, replicator_state };
    if member.running.set(running).is_err() {
        return Err(io::Error::other("the cluster member has already started"));
    }
    tasks.push(task::spawn_owned(heartbeats::run(Arc::clone(member))));
    Ok(tasks)
}

/// Forms the cluster if this node is the founder. Then registers this process with the control group.
async fn register_node(member: &Arc<Member>, identity: &ClusterIdentity) -> io::Result<()> {
    let Some(running) = member.running.get() else { return Ok(()) };
    if identity.founder && member.control.lock().settings().is_none() {
        let alone = [member.node].into();
        for group in running.groups.all() {
            group.initialize(&alone).await.map_err(io::Error::other)?;
        }
    }
    let (mut is_logged, mut caught_up, version) = (false, false, member.settings.protocol);
    loop {
        let (is_formed, registered, cluster_protocol, admitted) = {
            let control = member.control.lock();
            let registered = control.node(member.node).map(|node| (node.stage(), node.incarnation()));
            (
                control.settings().is_some(),
                registered,
                control.protocol(),
                control.admits(registered_version(version, control.protocol())),
            )
        };
        // What is committed from here on carries the time. A node that was removed is not told it.
        let is_member = registered.is_some_and(|(stage, _)| stage != Stage::Gone) && admitted.is_ok();
        if (is_member || !is_formed && identity.founder) && !cluster_time::knows_time_soon(member).await {
            if was_removed(member, running, identity).await {
                return Err(io::Error::other(LEFT));
            }
            continue;
        }
        let (registration, now) = (member.registration(), member.clock.now());
        let op = match registered {
            Some((Stage::Gone, _)) => return Err(io::Error::other(LEFT)),
            Some((_, incarnation)) if incarnation == Some(registration.incarnation) => return Ok(()),
            Some(_) => match admitted {
                Ok(()) => ControlOp::NodeStarted { start: registration, now },
                // A cluster never returns to an older protocol version, but it may have raised it while this node was
                // down.
                Err(why) if caught_up || cluster_protocol > version => {
                    return Err(io::Error::other(format!("this binary is incompatible with the cluster: {why}")));
                }
                Err(_) => {
                    caught_up = running.barriers.read_barrier(running.groups.control().id()).await;
                    continue;
                }
            },
            None if is_formed || !identity.founder => {
                // This node's replica does not know yet that it has joined. If it was removed since, no node sends it
                // more.
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::info!("waiting for the cluster's state");
                }
                if was_removed(member, running, identity).await {
                    return Err(io::Error::other(LEFT));
                }
                task::sleep(CHECK_INTERVAL / 2).await;
                continue;
            }
            None => {
                let (cluster, shards) = (identity.cluster, member.store.shard_count());
                let settings = control::Settings { cluster, shards, replicas: member.settings.replicas };
                ControlOp::Form { settings, protocol: version, members: vec![registration], now }
            }
        };
        // This node's replica may not know yet that it was removed.
        if !control_group::commit(member, &op).await && was_removed(member, running, identity).await {
            return Err(io::Error::other(LEFT));
        }
    }
}

/// Whether another node knows that this one was removed: it refuses a lease then.
async fn was_removed(member: &Member, running: &RunningCluster, identity: &ClusterIdentity) -> bool {
    let incarnation = Bytes::copy_from_slice(&member.incarnation().0.to_le_bytes());
    let asked = identity.nodes.keys().filter(|node| **node != member.node).map(|&node| {
        let request = ClusterRequest::RenewLease.to_group(running.groups.control().id(), incarnation.clone());
        running.network.call(node, ConnectionClass::Bulk, request, REQUEST_TIMEOUT)
    });
    let answers = join_all(asked).await;
    let is_removed = |error: &CallError| matches!(error, CallError::Refused(why) if why.code == error_code::REMOVED);
    answers.iter().any(|answer| answer.as_ref().is_err_and(is_removed))
}

/// See [`Member::secure`].
pub(crate) fn secure(member: &Member, security: Security) {
    // A node that has not found its cluster yet may need the new certificate to join it.
    let (current, network) = &mut *member.security.lock();
    if let (Security::Tls(_), Security::Tls(_)) = (&*current, &security) {
        *current = security.clone();
        if let Some(network) = network.as_ref().and_then(Weak::upgrade) {
            network.secure(security);
        }
    }
}

/// Serves clients while this node holds its lease.
async fn serve(member: &Arc<Member>) -> io::Result<()> {
    let Some(running) = member.running.get() else { return Ok(()) };
    // Only now this node has applied all nodes and times that the cluster has recorded.
    cluster_time::choose_time_again(member).await;
    let _tasks = [
        task::spawn_owned(local_routes::publish(Arc::clone(member))),
        task::spawn_owned(reconcile::run(Arc::clone(member))),
        task::spawn_owned(drain::run(Arc::clone(member))),
    ];
    let (mut was_ready, mut has_served) = (false, false);
    loop {
        let stage = member.control.lock().node(member.node).map(Node::stage);
        let active = stage.is_some_and(|stage| stage != Stage::Joining);
        // Operations carry the time of the cluster, so it must be known first.
        let in_time = member.time.is_known();
        let in_touch = active && in_time && if was_ready { member.has_quorum() } else { member.may_acknowledge() };
        if in_touch && !was_ready {
            let activity = if member.is_witness() { "acting as a witness" } else { "serving clients" };
            tracing::info!("gained quorum: {activity}");
            if let Some(broker) = member.broker() {
                // A standalone node may have left sessions attached.
                broker.recover_after_restart().await;
            }
        }
        if was_ready && !in_touch {
            tracing::warn!(
                "lost quorum: QoS 1 and 2 messages are delayed; if this continues, clients are redirected to other nodes"
            );
        }
        was_ready = in_touch;
        if in_touch {
            has_served = true;
            member.time.record_served();
        }
        member.ready.send_replace(in_touch && stage != Some(Stage::Draining));
        if has_served
            && member.has_lost_quorum()
            && let Some(broker) = member.broker()
        {
            broker.send_elsewhere(
                running.barriers.denial().is_some() || running.barriers.stall() == Some(Stall::Checkpoints),
            );
        }
        if member.control.lock().node(member.node).is_some_and(|node| node.stage() == Stage::Gone) {
            return Err(io::Error::other(LEFT));
        }
        task::sleep(if has_served { CHECK_INTERVAL } else { POLL_INTERVAL }).await;
    }
}
