//! This node as a member of its cluster.
//!
//! ```text
//! broker ─ ClusterHandle ─► Member ─► RunningCluster: network, groups, replicator, barriers   (on the cluster's thread)
//!    ▲                        ▲ ▲
//!    └─ forwarded messages, ──┘ └─ ControlListener: committed control operations
//!       evictions               └─ RequestHandler: requests of other nodes
//! ```

use super::raft::{Groups, RaftTiming};
use crate::bootstrap::identity::ClusterIdentity;
use crate::bootstrap::moved_nodes::MovedNodes;
use crate::cluster_time::ClusterTime;
use crate::failure_detector::FailureDetector;
use crate::forwarding::ForwardPeer;
use crate::operator::commands::OperatorRequests;
use crate::operator::queries::Queries;
use crate::operator::reload::Reloader;
use crate::reconcile::bridge_assignment::Bridges;
use crate::reconcile::node_down::DownRequests;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::{ControlListener, Replicator, ReplicatorState};
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, Network, Peer, Security, registered_version};
use crate::{bootstrap, reconcile};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_base::{ClientId, IncarnationId, NodeId, ShardId};
use nightjar_broker::{Broker, ClusterHandle as _};
use nightjar_control::{Control, ControlEffect, ControlOp, Node, NodeRegistration};
use nightjar_platform::clock::Clock;
use nightjar_platform::{entropy, task};
use nightjar_proposals::{ForwardDedup, LocalRoutes};
use nightjar_shard::Op;
use nightjar_store::{RecoveredStore, Store, StoreError};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The bytes of log entries that all groups together hold in memory. Older entries are read from the journal.
pub const MAX_CACHED_LOG_BYTES: usize = 64 << 20;

/// The time for an answer of another node.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time to commit something while disks are slow.
pub(super) const SLOW_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time without a lease after which a node counts as cut off, in milliseconds. Until then it only holds its
/// acknowledgements back.
const QUORUM_PATIENCE_MS: u64 = 1_500;
/// The time after which a node that was to close a client's connection may be dead.
const EVICTION_PATIENCE: Duration = Duration::from_millis(50);
/// The longest wait for another node to close a client's connection, in milliseconds: two slow commits.
const EVICTION_TIMEOUT_MS: u64 = 20_000;
/// The longest time to commit a control operation, in milliseconds.
const COMMIT_TIMEOUT_MS: u64 = 10_000;

/// The configuration of this node and its cluster.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The address to listen on for other nodes.
    pub listen: SocketAddr,
    /// The address (`host:port`) by which the other nodes reach this one.
    pub address: Arc<str>,
    /// The name of this node.
    pub name: Arc<str>,
    /// The address (`host:port`) that clients are given to reach this node.
    pub client_address: Option<Arc<str>>,
    /// The nodes that form the cluster.
    pub initial_members: InitialMembers,
    /// The number of voters of each shard.
    pub replicas: u8,
    /// The security of the connections between nodes.
    pub security: Security,
    /// The timing of heartbeats and elections.
    pub timing: RaftTiming,
    /// The bytes of log entries that are held in memory: [`MAX_CACHED_LOG_BYTES`], except in tests.
    pub max_cached_log_bytes: usize,
    /// The data folder.
    pub folder: PathBuf,
    /// The protocol version of this program: [`PROTOCOL`](super::PROTOCOL), except in tests.
    pub protocol: u16,
}

/// The first members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialMembers {
    /// The nodes with these addresses (`host:port`), this one among them.
    Listed(Vec<String>),
    /// The nodes that a DNS name lists.
    Dns {
        /// The name with a port: `host:port`.
        name: String,
        /// The number of nodes.
        count: usize,
    },
    /// An operator says which cluster to join, or to form one.
    ByOperator,
}

/// The parts that exist once the node knows its cluster.
pub(super) struct RunningCluster {
    pub(super) network: Arc<dyn Network>,
    pub(super) groups: Arc<Groups>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) replicator_state: Arc<ReplicatorState>,
}

/// This node as a member of its cluster: the state that all tasks of the crate share.
///
/// Created before the node knows its cluster. [`run`](Self::run) finds or forms it, and sets `running`. Until then,
/// requests of other nodes are refused.
pub struct Member {
    pub(super) node: NodeId,
    pub(super) settings: ClusterSettings,
    pub(super) clock: Clock,
    pub(super) store: Store,
    pub(super) control: Arc<Mutex<Control>>,
    /// The incarnation until `running` is set; from then on, `replicator_state` has it.
    pub(super) incarnation: AtomicU64,
    /// Whether the folder has data of a standalone node.
    pub(super) has_state: bool,
    pub(super) identity: Mutex<Option<ClusterIdentity>>,
    /// Held while the identity is written.
    pub(super) identity_file: Mutex<()>,
    pub(super) running: OnceLock<RunningCluster>,
    broker: OnceLock<Arc<Broker>>,
    pub(super) local_routes: Mutex<LocalRoutes>,
    pub(super) local_routes_changed: Notify,
    /// The version of `local_routes` up to which everything is committed.
    pub(super) published_version: watch::Sender<u64>,
    /// The forward queues of all processes of other nodes, each with the task that sends it.
    pub(super) forward_peers: Mutex<HashMap<IncarnationId, (Arc<ForwardPeer>, task::AbortOnDrop)>>,
    pub(super) forward_dedup: Mutex<ForwardDedup>,
    /// Notified when nodes joined, changed or left, or incarnations were fenced.
    pub(super) nodes_changed: Notify,
    /// Whether this node serves clients.
    pub(super) ready: watch::Sender<bool>,
    pub(super) stopping: watch::Sender<bool>,
    pub(super) myself: Weak<Self>,
    pub(super) bridges: Bridges,
    /// The first members that this node has found, for the others to compare.
    pub(super) visible_members: Mutex<Vec<NodeId>>,
    /// Processes that this node wants to be marked as down.
    pub(super) down_requests: DownRequests,
    /// Where nodes are that have moved, until the control group knows it.
    pub(super) moved_nodes: Mutex<MovedNodes>,
    /// The requests of operators to this node.
    pub(super) operator_requests: OperatorRequests,
    pub(crate) reloader: Reloader,
    pub(crate) queries: Queries,
    /// Detects nodes that do not respond.
    pub(super) failure_detector: FailureDetector,
    /// Whether this process has the time of the cluster.
    pub(super) time: ClusterTime,
}

impl Member {
    /// The member for a node with this store.
    ///
    /// # Errors
    /// When the control state in the store, or the cluster identity in the folder, cannot be read.
    pub fn new(opened: &RecoveredStore, settings: ClusterSettings, clock: Clock) -> Result<Arc<Self>, StoreError> {
        let store = opened.store().clone();
        let control = Control::load(store.shard_count(), store.tables()).map_err(|error| store.store_error(error))?;
        let identity = ClusterIdentity::read(&settings.folder)?;
        Ok(Arc::new_cyclic(|myself| Self {
            myself: Weak::clone(myself),
            node: NodeId(store.node()),
            failure_detector: FailureDetector::new(NodeId(store.node()), settings.timing.heartbeat),
            settings,
            clock,
            store,
            control: Arc::new(Mutex::new(control)),
            incarnation: AtomicU64::new(entropy::u64()),
            has_state: opened.has_state(),
            identity: Mutex::new(identity),
            identity_file: Mutex::default(),
            running: OnceLock::new(),
            broker: OnceLock::new(),
            local_routes: Mutex::default(),
            local_routes_changed: Notify::new(),
            published_version: watch::Sender::new(0),
            forward_peers: Mutex::default(),
            forward_dedup: Mutex::default(),
            nodes_changed: Notify::new(),
            ready: watch::Sender::new(false),
            bridges: Bridges::default(),
            stopping: watch::Sender::new(false),
            visible_members: Mutex::default(),
            moved_nodes: Mutex::default(),
            down_requests: DownRequests::default(),
            operator_requests: OperatorRequests::default(),
            time: ClusterTime::default(),
            reloader: Reloader::default(),
            queries: Queries::default(),
        }))
    }

    /// Runs the member on the calling thread, until [`Self::stop`].
    ///
    /// # Errors
    /// When the cluster port cannot be opened, or the store does not start.
    pub fn run(self: &Arc<Self>, opened: RecoveredStore, broker: &Arc<Broker>) -> std::io::Result<()> {
        self.set_broker(broker);
        nightjar_broker::Handle::new(Arc::clone(broker)).enter_thread();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(self.run_until_stopped(bootstrap::run(Arc::clone(self), opened)))
    }

    /// Sets the broker whose clients this node serves.
    pub(super) fn set_broker(&self, broker: &Arc<Broker>) {
        // Only the caller sets it, and only once.
        let _ = self.broker.set(Arc::clone(broker));
    }

    /// Runs `task` until it ends or [`Self::stop`] is called, then leaves the cluster in order.
    pub(super) async fn run_until_stopped(
        &self,
        task: impl Future<Output = std::io::Result<()>>,
    ) -> std::io::Result<()> {
        let mut stopped = self.stopping.subscribe();
        let result = tokio::select! {
            result = task => result,
            _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
        };
        self.shut_down().await;
        result
    }

    /// Stops the member. What was submitted before is committed first, if the cluster responds in time.
    pub fn stop(&self) {
        if self.running.get().is_some() && self.may_acknowledge() {
            // If this times out, nothing of it was acknowledged.
            self.store.wait_idle_blocking(REQUEST_TIMEOUT);
        }
        self.stopping.send_replace(true);
    }

    async fn shut_down(&self) {
        self.ready.send_replace(false);
        self.forward_peers.lock().clear();
        if let Some(running) = self.running.get() {
            // This fails without a quorum. The other nodes detect the end of this one then.
            let _ = task::timeout(REQUEST_TIMEOUT, reconcile::announce_shutdown(self, running)).await;
            running.groups.stop().await;
            running.network.stop();
        }
    }

    /// Whether this node serves clients, and changes of that.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Whether a majority of the cluster answers this node, or did so a moment ago. Not if this node was refused a lease: others
    /// have theirs.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let has_quorum = |running: &RunningCluster| {
            running.barriers.had_quorum(QUORUM_PATIENCE_MS)
                && (running.barriers.denial().is_none() || running.barriers.may_acknowledge())
        };
        self.running.get().is_some_and(has_quorum)
    }

    pub(super) fn broker(&self) -> Option<&Arc<Broker>> {
        self.broker.get()
    }

    /// The identity of this process for the control group.
    pub(super) fn registration(&self) -> NodeRegistration {
        let ClusterSettings { name, address, client_address: hint, .. } = &self.settings;
        let (id, incarnation) = (self.node, self.incarnation());
        let (name, address, hint) = (Arc::clone(name), Arc::clone(address), hint.clone());
        let version = registered_version(self.settings.protocol, self.control.lock().protocol());
        NodeRegistration { id, incarnation, name, address, client_address: hint, version }
    }

    pub(super) fn own_peer(&self) -> Peer {
        let NodeRegistration { id: node, incarnation, name, address, .. } = self.registration();
        Peer { node, incarnation, name, address, version: self.settings.protocol }
    }

    /// Commits `op` in the control group, and waits until it is applied on this node. False if that takes too long.
    pub(super) async fn commit_control_op(&self, op: &ControlOp) -> bool {
        let (Some(running), Ok(bytes)) = (self.running.get(), op.encode()) else { return false };
        let (bytes, begin) = (Bytes::from(bytes), self.clock.tick());
        let control = running.groups.control();
        while self.clock.tick().since(begin) < COMMIT_TIMEOUT_MS {
            let leadership = control.leadership();
            if let Some(index) = self.propose(running, &bytes).await {
                self.wait_applied(running, index).await;
                return true;
            }
            // A new leader is asked at once.
            let _ = task::timeout(RETRY_INTERVAL, control.leadership_changed(leadership)).await;
        }
        false
    }

    async fn propose(&self, running: &RunningCluster, bytes: &Bytes) -> Option<u64> {
        let control = running.groups.control();
        let leader = control.leader()?;
        if leader == self.node {
            return control.propose(bytes.clone()).await.ok().map(|point| point.index);
        }
        let request = ClusterRequest::ProposeControl.to_group(control.id(), bytes.clone());
        let answer = running.network.call(leader, ConnectionClass::Bulk, request, REQUEST_TIMEOUT).await.ok()?;
        answer.clone().try_get_u64_le().ok()
    }

    pub(super) async fn wait_applied(&self, running: &RunningCluster, index: u64) {
        let mut applied = running.replicator_state.applied_signal();
        while self.store.visible_index(running.groups.control().id()) < index {
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Fences `incarnation`, which is dead, in these shards: its sessions are detached, and its late batches are
    /// ignored.
    pub(super) fn fence(
        &self,
        incarnation: IncarnationId,
        shards: impl Iterator<Item = ShardId>,
    ) -> nightjar_base::Position {
        let now = self.clock.now();
        let mut ops = shards.map(|shard| (shard, Op::DetachIncarnation { incarnation: incarnation.0, now })).collect();
        self.store.submit(&mut ops, None)
    }

    /// Publishes the filters of this node's transient subscribers, until the task is dropped.
    pub(super) async fn publish_local_routes(self: Arc<Self>) {
        loop {
            let incarnation = self.incarnation();
            let (op, now) = {
                let local = self.local_routes.lock();
                (local.next_op(incarnation), local.version())
            };
            let Some((op, version)) = op else {
                self.published_version.send_replace(now);
                self.local_routes_changed.notified().await;
                continue;
            };
            // The control group refuses the routes of a process that it does not know. A fenced process registers its
            // new incarnation first.
            if self.control.lock().node_of(incarnation).is_none() {
                task::sleep(RETRY_INTERVAL).await;
                continue;
            }
            let was_taken = self.commit_control_op(&op).await && self.control.lock().node_of(incarnation).is_some();
            if was_taken && self.incarnation() == incarnation {
                self.local_routes.lock().committed(&op);
                if let Some(version) = version {
                    self.published_version.send_replace(version);
                }
            }
        }
    }

    /// Has the process `incarnation` close a client's connection. Returns when nothing of the connection can arrive any
    /// more; false if that takes too long.
    pub(super) async fn evict_from(
        self: Arc<Self>,
        incarnation: IncarnationId,
        client_id: ClientId,
        epoch: u64,
    ) -> bool {
        let Some(running) = self.running.get() else { return false };
        let begin = self.clock.tick();
        let mut payload = BytesMut::new();
        payload.put_u64_le(incarnation.0);
        payload.put_u64_le(epoch);
        payload.extend_from_slice(client_id.as_bytes());
        let payload = payload.freeze();
        while self.clock.tick().since(begin) < EVICTION_TIMEOUT_MS {
            if !self.can_tell_whether_down(running, incarnation).await {
                continue;
            }
            let Some(node) = self.control.lock().node_of(incarnation).map(Node::id) else {
                let shards = (0..self.store.shard_count()).map(ShardId);
                let fenced = self.fence(incarnation, shards);
                return task::timeout(SLOW_COMMIT_TIMEOUT, self.store.wait(fenced)).await.is_ok();
            };
            let request = ClusterRequest::Evict.to_node(payload.clone());
            let mut answer = running.network.call(node, ConnectionClass::Bulk, request, REQUEST_TIMEOUT);
            // A node that lives closes a connection in less time.
            let early = task::timeout(EVICTION_PATIENCE, &mut answer).await;
            if let Ok(Ok(_)) = early {
                return running.barriers.read_barrier(self.store.shard_of(&client_id)).await;
            }
            let is_closed = async {
                if early.is_ok() || answer.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = is_closed => return running.barriers.read_barrier(self.store.shard_of(&client_id)).await,
                () = self.wait_until_detached(running, &client_id, epoch) => return true,
                () = self.wait_until_down(incarnation) => {}
                () = task::sleep(REQUEST_TIMEOUT) => {}
            }
        }
        false
    }

    /// Returns when this node has applied the end of a client's connection `epoch`. On slow disks that takes longer than anybody
    /// waits for an answer.
    async fn wait_until_detached(&self, running: &RunningCluster, client_id: &ClientId, epoch: u64) {
        let (mut applied, shard) = (running.replicator_state.applied_signal(), self.store.shard_of(client_id));
        let is_attached = || {
            let store = self.store.lock(shard);
            store.session_by_client(client_id).is_some_and(|session| session.attached() && session.epoch() == epoch)
        };
        while is_attached() {
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

/// Weak, because the listener is a part of the member.
impl ControlListener for Weak<Member> {
    fn on_control_effects(&self, effects: &mut Vec<ControlEffect>) {
        if let Some(member) = self.upgrade() {
            effects.drain(..).for_each(|effect| member.on_control_effect(effect));
        }
    }

    fn on_fenced(&self, _: IncarnationId) {
        let Some(member) = self.upgrade() else { return };
        member.local_routes.lock().reset_published();
        member.local_routes_changed.notify_one();
        member.nodes_changed.notify_one();
        if let Some(broker) = member.broker() {
            broker.close_unacknowledged(true);
        }
        // What waits was published by connections that are over: their clients publish it again, at another node.
        member.forward_peers.lock().clear();
    }

    fn client_count(&self) -> u32 {
        self.upgrade().and_then(|member| Some(member.broker()?.client_count())).unwrap_or(0)
    }
}

impl Member {
    fn on_control_effect(&self, effect: ControlEffect) {
        match effect {
            ControlEffect::RoutesChanged => {
                if let Some(broker) = self.broker() {
                    broker.routes_changed();
                }
            }
            ControlEffect::IncarnationDown { incarnation, node } => {
                tracing::info!(%node, home = %incarnation, %incarnation, "node process ended");
                self.forward_dedup.lock().forget(incarnation);
                // A process that stops has ended its incarnation itself.
                if let Some(running) = self.running.get().filter(|_| !*self.stopping.borrow()) {
                    running.replicator_state.replace_incarnation(incarnation);
                }
                self.nodes_changed.notify_one();
            }
            ControlEffect::NodesChanged => {
                reconcile::drain::follow_stage(self);
                self.nodes_changed.notify_one();
            }
            ControlEffect::PlacementChanged => self.nodes_changed.notify_one(),
            ControlEffect::Refused(refusal) => tracing::debug!(%refusal, "the control group refused something"),
            ControlEffect::BridgesChanged { .. } | ControlEffect::OverlayChanged => self.apply_bridge_assignment(),
            ControlEffect::SettingsChanged => {}
        }
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("node", &self.node).finish_non_exhaustive()
    }
}
