//! Starts a [`Member`]: builds the parts that need the Raft groups, lowest layer first, and starts their tasks.

use crate::bootstrap::moved_nodes::MovedNodeSearch;
use crate::bootstrap::readiness::ReadinessLoop;
use crate::bootstrap::registration::ProcessRegistrar;
use crate::bootstrap::{migration, rejoin};
use crate::cluster_time::{ClusterTime, LatestRecordedTime};
use crate::control_group::ControlClient;
use crate::eviction::Evictor;
use crate::failure_detector::FailureDetector;
use crate::failure_detector::monitor::HealthMonitor;
use crate::forwarding::sender::ForwardSender;
use crate::identity::ClusterIdentity;
use crate::local_node::LocalNode;
use crate::local_routes;
use crate::member::Member;
use crate::member::control_effects::ControlEffects;
use crate::node_down::Fencer;
use crate::peer_addresses::PeerAddresses;
use crate::raft::{Groups, GroupsConfig, LogTrust, initial_state};
use crate::reconcile::Reconciler;
use crate::reconcile::drain::Drain;
use crate::repair::Repair;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::{ControlListener, Replicator, ReplicatorState};
use crate::rpc::{Network, RpcClient};
use nightjar_broker::Broker;
use nightjar_platform::task;
use nightjar_shard::OLDEST_SERVED_PROTOCOL;
use nightjar_store::{RecoveredStore, Replication};
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The components that exist once the node has found its cluster. Only the `member` module uses this struct; each task
/// gets just the components that it needs.
pub(crate) struct RunningCluster {
    pub(super) broker: Arc<Broker>,
    pub(super) network: Arc<dyn Network>,
    pub(crate) groups: Arc<Groups>,
    pub(super) replicator_state: Arc<ReplicatorState>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) control: Arc<ControlClient>,
    pub(super) peer_addresses: Arc<PeerAddresses>,
    pub(super) time: Arc<ClusterTime>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(super) failure_detector: Arc<FailureDetector>,
    pub(super) forward_sender: Arc<ForwardSender>,
    pub(super) fencer: Arc<Fencer>,
    pub(super) evictor: Arc<Evictor>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) repair: Repair,
}

impl Member {
    /// Finds or forms the cluster, starts all tasks, and serves clients. Dropping the future stops the tasks.
    pub(crate) async fn run_with_network(&self, network: Arc<dyn Network>, opened: RecoveredStore) -> io::Result<()> {
        let identity = self.identity.lock().clone();
        let store = &self.node.store;
        // No other node can remember a node that joins for the first time.
        let is_new_node = identity.is_none() && !store.is_incomplete();
        let trust = if is_new_node {
            LogTrust::default()
        } else {
            LogTrust::after_restart(store.progress(), store.is_incomplete())
        };
        let mut identity = match identity {
            Some(identity) => identity,
            None => self.discovery.find_cluster(&*network).await?,
        };
        // A founder that has lost its data must not form the cluster again.
        identity.founder &= identity.nodes.keys().all(|node| *node == self.node.id);
        rejoin::log_quarantined_data(&self.node.settings.folder);

        let broker = self.broker.get().ok_or_else(|| io::Error::other("the cluster member has no broker"))?;
        let drain = Arc::new(Drain::new(Arc::clone(&self.node), Arc::clone(broker), self.options().drain_delay));
        let recorded_time = Arc::default();
        let listener = Arc::new(ControlEffects {
            member: Weak::clone(&self.weak_self),
            broker: Arc::clone(broker),
            drain: Arc::clone(&drain),
            recorded_time: Arc::clone(&recorded_time),
        });
        // Forming a cluster from existing data, such as a restored backup, must not finalize its upgrade.
        let newest = self.node.settings.protocol;
        let is_new = opened.is_unused() && !opened.has_state();
        let initial_protocol =
            if is_new { newest } else { self.node.store.active_protocol().clamp(OLDEST_SERVED_PROTOCOL, newest) };
        let (groups, replicator_state) =
            start_groups(&self.node, broker, Arc::clone(&network) as _, (opened, trust), identity.founder, listener)
                .await?;
        let running = self.assemble_running_cluster(broker, network, groups, replicator_state, recorded_time);
        let mut tasks = vec![
            task::spawn_owned(Arc::clone(&running.replicator).run()),
            task::spawn_owned(Arc::clone(&running.barriers).run()),
            task::spawn_owned(Arc::clone(broker).watch_slow_subscribers()),
        ];
        running.network.set_cluster(identity.name().into());
        running.network.set_peers(&identity.nodes);
        let running = self.running.set(running).ok().and(self.running.get());
        let running = running.ok_or_else(|| io::Error::other("the cluster member has already started"))?;
        tasks.push(task::spawn_owned(Arc::clone(&running.failure_detector).run()));

        let search = MovedNodeSearch {
            node: Arc::clone(&self.node),
            rpc_client: Arc::clone(&running.network) as _,
            discovery: Arc::clone(&self.discovery),
            health: Arc::clone(&running.health),
            peer_addresses: Arc::clone(&running.peer_addresses),
        };
        let _search = task::spawn_owned(search.run(identity.cluster, self.readiness()));
        let serve = async {
            self.register_process(running, &identity, initial_protocol).await?;
            self.serve_clients(running, drain).await
        };
        tokio::select! {
            biased;
            Err(error) = running.repair.run() => Err(error),
            result = serve => result,
        }
    }

    /// Builds the components that depend on the Raft groups, without starting any task.
    fn assemble_running_cluster(
        &self,
        broker: &Arc<Broker>,
        network: Arc<dyn Network>,
        groups: Arc<Groups>,
        replicator_state: Arc<ReplicatorState>,
        recorded_time: Arc<LatestRecordedTime>,
    ) -> RunningCluster {
        let node = &self.node;
        let rpc_client = Arc::clone(&network) as Arc<dyn RpcClient>;
        let replicator =
            Replicator::new(node.id, replicator_state.clone(), node.store.clone(), groups.clone(), rpc_client.clone());
        let barriers = Barriers::new(
            node.id,
            node.store.clone(),
            groups.clone(),
            rpc_client.clone(),
            node.clock.clone(),
            replicator_state.clone(),
        );
        let control = Arc::new(ControlClient {
            node: node.clone(),
            rpc_client: rpc_client.clone(),
            groups: groups.clone(),
            barriers: barriers.clone(),
            replicator_state: replicator_state.clone(),
        });
        let peer_addresses = Arc::new(PeerAddresses::new(node.clone(), self.identity.clone(), network.clone()));
        let health = Arc::new(HealthMonitor::new(
            node.clone(),
            self.options(),
            broker.clone(),
            groups.clone(),
            barriers.clone(),
            replicator_state.clone(),
        ));
        let time = Arc::new(ClusterTime::new(
            node.clone(),
            broker.clone(),
            self.identity.clone(),
            groups.control().clone(),
            health.shared_peers(),
            recorded_time,
        ));
        let failure_detector = Arc::new(FailureDetector::new(health.clone(), time.clone(), rpc_client.clone()));
        let forward_sender = Arc::new(ForwardSender {
            node: node.clone(),
            rpc_client: rpc_client.clone(),
            barriers: barriers.clone(),
            replicator_state: replicator_state.clone(),
            health: health.clone(),
        });
        let fencer = Arc::new(Fencer::new(
            node.clone(),
            network.clone(),
            groups.clone(),
            barriers.clone(),
            control.clone(),
            health.clone(),
        ));
        let evictor = Arc::new(Evictor {
            node: node.clone(),
            rpc_client,
            barriers: barriers.clone(),
            replicator_state: replicator_state.clone(),
            health: health.clone(),
            fencer: fencer.clone(),
        });
        let reconciler = Arc::new(Reconciler {
            node: node.clone(),
            groups: groups.clone(),
            barriers: barriers.clone(),
            control: control.clone(),
            health: health.clone(),
            fencer: fencer.clone(),
            peer_addresses: peer_addresses.clone(),
            bridges: self.bridges.clone(),
            wake: self.wake_reconciler.clone(),
        });
        RunningCluster {
            repair: Repair::new(node.clone(), self.identity.clone(), network.clone(), groups.clone(), health.clone()),
            broker: broker.clone(),
            network,
            groups,
            replicator_state,
            replicator,
            barriers,
            control,
            peer_addresses,
            time,
            health,
            failure_detector,
            forward_sender,
            fencer,
            evictor,
            reconciler,
        }
    }

    async fn register_process(
        &self,
        running: &RunningCluster,
        identity: &ClusterIdentity,
        initial_protocol: u16,
    ) -> io::Result<()> {
        let RunningCluster { network, groups, control, time, .. } = running;
        ProcessRegistrar { node: &self.node, identity, rpc_client: &**network, groups, control, time, initial_protocol }
            .run()
            .await
    }

    /// Starts the tasks that need a registered process, and serves clients while this node holds its lease.
    async fn serve_clients(&self, running: &RunningCluster, drain: Arc<Drain>) -> io::Result<()> {
        let RunningCluster { broker, barriers, control, time, health, reconciler, .. } = running;
        // Choose the cluster time again: only after registering has this node applied all members and timestamps that
        // the cluster has recorded.
        time.choose_time_again().await;
        let _tasks = [
            task::spawn_owned(local_routes::run_route_publisher(
                Arc::clone(&self.routes),
                Arc::clone(&self.node),
                Arc::clone(control),
            )),
            task::spawn_owned(Arc::clone(reconciler).run()),
            task::spawn_owned(migration::run(Arc::clone(&self.node), Arc::clone(control), Arc::clone(barriers))),
            task::spawn_owned(drain.run(Arc::clone(health))),
        ];
        let is_witness = self.options().is_witness;
        ReadinessLoop { node: &self.node, is_witness, broker, barriers, health, time }.run(&self.ready).await
    }
}

/// Starts the store as a replica, and the Raft groups on it.
async fn start_groups(
    node: &LocalNode,
    broker: &Arc<Broker>,
    rpc_client: Arc<dyn RpcClient>,
    (opened, trust): (RecoveredStore, LogTrust),
    is_founder: bool,
    listener: Arc<dyn ControlListener>,
) -> io::Result<(Arc<Groups>, Arc<ReplicatorState>)> {
    let wake = Arc::new(Notify::new());
    let waker = Arc::clone(&wake);
    let has_standalone_data = is_founder && opened.has_state();
    let replication = Replication {
        control: Arc::clone(&node.control) as _,
        submitted: Box::new(move || waker.notify_one()),
        most_held: node.settings.max_cached_log_bytes,
        founding: has_standalone_data.then(|| initial_state(node.id)),
    };
    let started = opened.start_replica(broker.effect_applier(), replication);
    let (store, applier, submissions) = started.map_err(io::Error::other)?;
    let replicator_state = ReplicatorState::new(
        node.shared_incarnation(),
        store.shard_count(),
        submissions,
        Arc::clone(&node.control),
        listener,
        wake,
        node.clock.clone(),
    );
    let config = GroupsConfig {
        store,
        applier: Arc::new(Mutex::new(applier)),
        apply_handler: Arc::clone(&replicator_state) as _,
        rpc_client,
        control_timing: node.settings.timing,
        shard_timing: node.settings.timing.for_shards(),
        trust: Arc::new(trust),
    };
    let groups = Arc::new(Groups::start(config).await.map_err(io::Error::other)?);
    for group in groups.all() {
        group.campaign_if_alone().await.map_err(io::Error::other)?;
    }
    Ok((groups, replicator_state))
}
