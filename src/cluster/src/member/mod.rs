//! This node as a member of its cluster.
//!
//! ```text
//! broker ─ ClusterHandle ─► Member ─► RunningCluster: network, groups, replicator, barriers   (on the cluster's thread)
//!    ▲                        ▲ ▲
//!    └─ forwarded messages, ──┘ └─ ControlListener: committed control operations
//!       evictions               └─ RequestHandler: requests of other nodes
//! ```
//!
//! State lives in a part, with its methods. What needs several parts is a function of its module.

mod broker_api;
mod node_api;

use super::raft::Groups;
use crate::bootstrap::identity::ClusterIdentity;
use crate::bootstrap::moved_nodes::MovedNodes;
use crate::cluster_time::ClusterTime;
use crate::failure_detector::FailureDetector;
use crate::failure_detector::snapshot;
use crate::forwarding::Forwarding;
use crate::health::serving::ServingState;
use crate::health::timeouts::REQUEST_TIMEOUT;
use crate::local_routes::RoutePublisher;
use crate::operator::commands::OperatorRequests;
use crate::operator::queries::Queries;
use crate::operator::reload::Reloader;
use crate::reconcile::bridge_assignment::Bridges;
use crate::reconcile::drain::Drain;
use crate::reconcile::node_down::DownRequests;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::{Replicator, ReplicatorState};
use crate::rpc::{Network, Peer, Security, registered_version};
use crate::settings::{ClusterSettings, MemberOptions};
use crate::{bootstrap, reconcile};
use nightjar_base::{IncarnationId, NodeId, ShardId};
use nightjar_broker::{Broker, ClusterHandle as _};
use nightjar_control::{Control, NodeRegistration};
use nightjar_platform::clock::Clock;
use nightjar_platform::{entropy, task};
use nightjar_shard::internal::Op;
use nightjar_store::{RecoveredStore, Store, StoreError};
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, watch};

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
    options: OnceLock<MemberOptions>,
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
    pub(super) routes: RoutePublisher,
    pub(super) forwarding: Forwarding,
    /// Notified when nodes joined, changed or left, or incarnations were fenced.
    pub(super) nodes_changed: Notify,
    /// Whether this node serves clients.
    pub(super) ready: watch::Sender<bool>,
    pub(super) stopping: watch::Sender<bool>,
    pub(super) myself: Weak<Self>,
    pub(super) bridges: Bridges,
    pub(super) drain: Drain,
    /// The first members that this node has found, for the others to compare.
    pub(super) visible_members: Mutex<Vec<NodeId>>,
    /// Processes that this node wants to be marked as down.
    pub(super) down_requests: DownRequests,
    /// Where nodes are that have moved, until the control group knows it.
    pub(super) moved_nodes: Mutex<MovedNodes>,
    /// The requests of operators to this node.
    pub(super) operator_requests: OperatorRequests,
    /// The current certificates, and the network that uses them once the cluster port is open.
    pub(crate) security: Mutex<(Security, Option<Weak<dyn Network>>)>,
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
            security: Mutex::new((settings.security.clone(), None)),
            settings,
            options: OnceLock::new(),
            clock,
            store,
            control: Arc::new(Mutex::new(control)),
            incarnation: AtomicU64::new(entropy::u64()),
            has_state: opened.has_state(),
            identity: Mutex::new(identity),
            identity_file: Mutex::default(),
            running: OnceLock::new(),
            broker: OnceLock::new(),
            routes: RoutePublisher::default(),
            forwarding: Forwarding::default(),
            nodes_changed: Notify::new(),
            ready: watch::Sender::new(false),
            bridges: Bridges::default(),
            drain: Drain::default(),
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

    /// Sets the options. Call it once, before [`Self::run`].
    pub fn set_options(&self, options: MemberOptions) {
        self.options.get_or_init(|| options);
    }

    pub(super) fn options(&self) -> MemberOptions {
        self.options.get().copied().unwrap_or_default()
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
        self.forwarding.clear();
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
        snapshot::serving_state(self) < ServingState::Unready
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

    /// Fences `incarnation`, which is dead, in these shards: its sessions are detached, and its late batches are
    /// ignored.
    pub(super) fn fence(
        &self,
        incarnation: IncarnationId,
        shards: impl Iterator<Item = ShardId>,
    ) -> nightjar_base::Position {
        let now = self.clock.now();
        let mut ops = shards.map(|shard| (shard, Op::DetachIncarnation { incarnation: incarnation.0, now })).collect();
        self.store.submit_ops(&mut ops, None)
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("node", &self.node).finish_non_exhaustive()
    }
}
