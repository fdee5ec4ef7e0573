//! Marks nodes as down. The cluster then ignores their later writes (fencing) and publishes the wills of their clients.
//!
//! ```text
//! silent for the grace period ────────────────────────────┐
//! denied a lease for the grace period, and has clients ───┤
//! its machine has closed or refuses connections ──────────┤
//! silent, and one of its clients connects elsewhere ──────┴─► its lease has ended ─► NodeDown ─► fenced
//! ```

use crate::control_group::ControlClient;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::{POLL_INTERVAL, QUICK_REQUEST_TIMEOUT, Timeouts};
use crate::local_node::LocalNode;
use crate::raft::Groups;
use crate::replication::barrier::Barriers;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{BoxFuture, ConnectionClass, Network, RemoteError};
use bytes::{Buf as _, Bytes};
use futures_util::future::{FutureExt as _, WeakShared};
use nightjar_base::{IncarnationId, millis};
use nightjar_control::{ControlOp, Node};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Marks processes as down while this node leads the control group, and otherwise asks the leader to do so.
pub(crate) struct Fencer {
    local: Arc<LocalNode>,
    network: Arc<dyn Network>,
    groups: Arc<Groups>,
    barriers: Arc<Barriers>,
    control: Arc<ControlClient>,
    health: Arc<HealthMonitor>,
    /// This node's pending requests that the leader mark a process as down. All waiters for one process share a
    /// request, which is cancelled when the last waiter is dropped.
    pending_mark_down_requests: Mutex<HashMap<IncarnationId, WeakShared<BoxFuture<'static, ()>>>>,
}

impl Fencer {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        network: Arc<dyn Network>,
        groups: Arc<Groups>,
        barriers: Arc<Barriers>,
        control: Arc<ControlClient>,
        health: Arc<HealthMonitor>,
    ) -> Self {
        Self { local, network, groups, barriers, control, health, pending_mark_down_requests: Mutex::default() }
    }

    /// Marks a node as down in three cases: it has been silent for a long time, it still has clients although it is
    /// denied a lease, or its lease was revoked by a request that ended before `NodeDown` was committed. Runs on the
    /// control group's leader.
    pub(crate) async fn mark_silent_nodes(&self) {
        let nodes: Vec<Node> = {
            let view = self.health.health_snapshot();
            let is_silent = |node: &&Node| {
                let is_reachable = view.node(node.id()).is_reachable;
                let is_stranded = self.barriers.is_stranded(node);
                node.id() != self.local.id && (!is_reachable || is_stranded || self.barriers.is_revoked(node))
            };
            self.control.state().members().filter(is_silent).cloned().collect()
        };
        let timeouts = self.health.timeouts();
        for node in nodes {
            self.mark_down(&node, timeouts.fence_after_ms(self.network.has_exited(node.id()))).await;
        }
    }

    /// Marks a node as down if its lease has ended and it has been silent for `silence_ms`.
    ///
    /// The proposal is never forwarded to a new leader: an isolated leader finds all nodes silent, and must not have them
    /// marked as down when it reconnects.
    async fn mark_down(&self, node: &Node, silence_ms: u64) {
        let id = node.id();
        let Some(incarnation) = node.incarnation() else { return };
        if !self.barriers.revoke(node, incarnation, silence_ms) {
            return;
        }
        let op = ControlOp::NodeDown { id, incarnation, now: self.local.clock.now() };
        if let Ok(bytes) = op.encode() {
            // A failed proposal needs no retry, because the next leader will also find the node silent.
            let timeout = 2 * QUICK_REQUEST_TIMEOUT + 2 * self.groups.replicated_write_timeout();
            let proposed = task::timeout(timeout, self.groups.control().propose(bytes.into())).await;
            // Rejections are not logged, because a leader rejects every attempt while it transfers its leadership.
            if !matches!(proposed, Ok(Err(_))) {
                tracing::warn!(node = %id, name = &**node.name(), "node is not responding: marked down");
            }
        }
    }

    /// Handles another node's request to mark a process as down, as soon as that is safe. Runs on the control group's
    /// leader, and answers with a log index at which the process is down.
    pub(crate) async fn handle_mark_down_request(&self, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let malformed = |_| RemoteError::new(error_code::REQUEST_MALFORMED, "malformed request");
        let incarnation = IncarnationId(payload.try_get_u64_le().map_err(malformed)?);
        let starting = || RemoteError::new(error_code::NODE_STARTING, "this node is still starting");
        let begin = self.local.clock.tick();
        if !self.can_determine_liveness(incarnation).await {
            return Err(starting());
        }
        let is_other = incarnation != self.local.incarnation();
        while is_other
            && self.groups.control().leads()
            && self.local.clock.tick().since(begin) < millis(QUICK_REQUEST_TIMEOUT)
        {
            let node = {
                let control = self.control.state();
                match control.node_of(incarnation) {
                    Some(node) => node.clone(),
                    None => return Ok(Bytes::copy_from_slice(&control.applied().to_le_bytes())),
                }
            };
            let silence_ms = Timeouts::takeover_after_ms(self.health.health_snapshot().node(node.id()).is_disconnected);
            self.mark_down(&node, silence_ms).await;
            if self.control.state().node_of(incarnation).is_some() {
                task::sleep(POLL_INTERVAL).await;
            }
        }
        Err(RemoteError::new(error_code::PROCESS_NOT_DOWN, "the node still responds, or its lease has not expired yet"))
    }

    /// Whether this node's control state is current enough to tell if the process `incarnation` is down. If the process
    /// is unknown, it may have started a moment ago, so this first applies all committed entries, even on the leader.
    pub(crate) async fn can_determine_liveness(&self, incarnation: IncarnationId) -> bool {
        let is_known = self.control.state().node_of(incarnation).is_some();
        is_known || self.control.read_barrier().await
    }

    /// Asks the leader to mark the unresponsive process `incarnation` as down, and waits until this node has applied that.
    pub(crate) async fn wait_until_down(self: &Arc<Self>, incarnation: IncarnationId) {
        let request = {
            let mut requests = self.pending_mark_down_requests.lock();
            requests.retain(|_, request| request.upgrade().is_some_and(|request| request.peek().is_none()));
            requests.get(&incarnation).and_then(WeakShared::upgrade).unwrap_or_else(|| {
                let request: BoxFuture<'static, ()> = Box::pin(Arc::clone(self).ask_until_down(incarnation));
                let request = request.shared();
                requests.extend(request.downgrade().map(|weak| (incarnation, weak)));
                request
            })
        };
        request.await;
    }

    async fn ask_until_down(self: Arc<Self>, incarnation: IncarnationId) {
        let payload = Bytes::copy_from_slice(&incarnation.0.to_le_bytes());
        loop {
            let answer = match self.groups.control().leader() {
                Some(leader) if leader == self.local.id => self.handle_mark_down_request(payload.clone()).await.ok(),
                Some(leader) => {
                    let request =
                        ClusterRequest::MarkDown.request_for_group(self.groups.control().id(), payload.clone());
                    self.network.call(leader, ConnectionClass::Heartbeat, request, 2 * QUICK_REQUEST_TIMEOUT).await.ok()
                }
                None => None,
            };
            if let Some(index) = answer.and_then(|mut answer| answer.try_get_u64_le().ok()) {
                return self.control.wait_applied(index).await;
            }
            if self.control.state().node_of(incarnation).is_none() {
                return;
            }
            task::sleep(POLL_INTERVAL).await;
        }
    }
}
