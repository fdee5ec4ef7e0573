//! This node as a member of its cluster: assembles the parts, and routes all calls from outside to them.
//!
//! ```text
//! broker ────── broker_api ───────┐           ┌─► the parts that exist from the beginning
//! program ───── node_api ─────────┤           │
//! other nodes ─ request_handler ──┼─► Member ─┤
//! control log ─ control_effects ──┘           └─► RunningCluster: the parts that need the Raft groups (see `startup`)
//! ```
//!
//! No part refers back to [`Member`]. Each task owns references to the parts that it uses.

mod broker_api;
mod control_effects;
mod node_api;
pub(crate) mod request_handler;
mod startup;

use crate::bootstrap::discovery::Discovery;
use crate::bootstrap::port::ClusterPort;
use crate::failure_detector::monitor;
use crate::forwarding::Forwarding;
use crate::health::timeouts::REQUEST_TIMEOUT;
use crate::health::view::HealthView;
use crate::identity::IdentityFile;
use crate::local_node::LocalNode;
use crate::local_routes::RoutePublisher;
use crate::member::request_handler::RequestHandler;
use crate::member::startup::RunningCluster;
use crate::operator::pending::OperatorRequests;
use crate::operator::queries::QueryResponder;
use crate::operator::reload::Reloader;
use crate::reconcile::bridge_assignment::Bridges;
use crate::rpc::RpcClient;
use crate::settings::{ClusterSettings, MemberOptions};
use nightjar_broker::{Broker, ClusterHandle as _};
use nightjar_control::Control;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{RecoveredStore, StoreError};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, watch};

/// This node as a member of its cluster.
///
/// It is created before the node knows its cluster. [`run`](Self::run) finds or forms the cluster. Until then, the
/// requests of other nodes are refused, except for discovery probes.
pub struct Member {
    pub(crate) node: Arc<LocalNode>,
    identity: Arc<IdentityFile>,
    port: ClusterPort,
    discovery: Arc<Discovery>,
    routes: Arc<RoutePublisher>,
    pub(crate) forwarding: Forwarding,
    bridges: Arc<Bridges>,
    operator_requests: Arc<OperatorRequests>,
    reloader: Reloader,
    queries: QueryResponder,
    /// Wakes the reconcile loop after a change of the nodes, the placement of shards or the bridges.
    wake_reconciler: Arc<Notify>,
    /// Whether this node serves clients.
    ready: watch::Sender<bool>,
    pub(crate) stopping: watch::Sender<bool>,
    /// The optional settings. They are set after construction, by the public method [`Self::set_options`].
    options: OnceLock<MemberOptions>,
    /// The local broker. It is set after construction, because the broker is created with this member as its cluster
    /// handle.
    broker: OnceLock<Arc<Broker>>,
    /// The components that need the Raft groups. Set once the node has found its cluster.
    pub(crate) running: OnceLock<RunningCluster>,
    weak_self: Weak<Self>,
}

impl Member {
    /// Creates the cluster member for the node that owns the store `opened`.
    ///
    /// # Errors
    /// Fails if the control state or the cluster identity file cannot be read.
    pub fn new(opened: &RecoveredStore, settings: ClusterSettings, clock: Clock) -> Result<Arc<Self>, StoreError> {
        let store = opened.store().clone();
        let control = Control::load(store.shard_count(), store.tables()).map_err(|error| store.store_error(error))?;
        let identity = Arc::new(IdentityFile::load(&settings.folder, opened.has_state())?);
        let node = Arc::new(LocalNode::new(settings, clock, store, control));
        let operator_requests = Arc::default();
        let wake_reconciler = Arc::default();
        let discovery = Discovery::new(
            Arc::clone(&node),
            Arc::clone(&identity),
            Arc::clone(&operator_requests),
            opened.has_state(),
        );
        Ok(Arc::new_cyclic(|weak_self| Self {
            port: ClusterPort::new(node.settings.security.clone()),
            discovery: Arc::new(discovery),
            routes: Arc::default(),
            forwarding: Forwarding::default(),
            bridges: Arc::new(Bridges::new(Arc::clone(&node), Arc::clone(&wake_reconciler))),
            node,
            identity,
            operator_requests,
            reloader: Reloader::default(),
            queries: QueryResponder::default(),
            wake_reconciler,
            ready: watch::Sender::new(false),
            stopping: watch::Sender::new(false),
            options: OnceLock::new(),
            broker: OnceLock::new(),
            running: OnceLock::new(),
            weak_self: Weak::clone(weak_self),
        }))
    }

    /// Sets the optional settings of this member. Call it once, before [`Self::run`].
    pub fn set_options(&self, options: MemberOptions) {
        self.options.get_or_init(|| options);
    }

    fn options(&self) -> MemberOptions {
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
        runtime.block_on(self.run_until_stopped(async {
            let network = self.port.open(&self.node, Arc::new(RequestHandler(Arc::clone(self))))?;
            self.run_with_network(network, opened).await
        }))
    }

    /// Sets the broker whose clients this node serves.
    pub(crate) fn set_broker(&self, broker: &Arc<Broker>) {
        // This cannot fail, because the method is called only once.
        let _ = self.broker.set(Arc::clone(broker));
    }

    /// Runs `task` until it ends or [`Self::stop`] is called, then shuts down gracefully.
    pub(crate) async fn run_until_stopped(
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

    /// Stops the member. Pending submissions are committed first, if the cluster responds in time.
    pub fn stop(&self) {
        if self.running.get().is_some() && self.may_acknowledge() {
            // It is safe to stop with submissions still pending after the timeout, because no client got an
            // acknowledgement for them.
            self.node.store.wait_idle_blocking(REQUEST_TIMEOUT);
        }
        self.stopping.send_replace(true);
    }

    async fn shut_down(&self) {
        self.ready.send_replace(false);
        self.forwarding.clear();
        if let Some(running) = self.running.get() {
            // The announcement fails without a quorum. The other nodes then detect the exit themselves.
            let _ = task::timeout(REQUEST_TIMEOUT, running.reconciler.announce_shutdown()).await;
            running.groups.stop().await;
            running.network.stop();
        }
    }

    /// Returns a receiver that shows whether this node serves clients.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Whether this node holds a lease from a majority, or did a moment ago. False as soon as it is denied a lease,
    /// because other nodes can then serve its clients.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.node.is_migrated() && self.running.get().is_some_and(|running| running.health.has_quorum())
    }

    /// Takes a snapshot of the health of all nodes. The caller may hold the lock of the control state.
    fn health_snapshot(&self) -> HealthView {
        match self.running.get() {
            Some(running) => running.health.health_snapshot(),
            None => monitor::initial_health_snapshot(&self.node, self.options(), self.broker.get().map(Arc::as_ref)),
        }
    }

    /// The client for calls to other nodes, once this node knows its cluster.
    fn rpc_client(&self) -> Option<&dyn RpcClient> {
        Some(&*self.running.get()?.network)
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("node", &self.node.id).finish_non_exhaustive()
    }
}
