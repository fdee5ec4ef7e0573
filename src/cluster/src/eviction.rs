//! Closes a client's connection at another node when the client connects to this one.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::{
    COMMIT_TIMEOUT, MULTI_STEP_OPERATION_TIMEOUT, REQUEST_TIMEOUT, RETRY_INTERVAL, UNREADY_AFTER_MS,
};
use crate::local_node::LocalNode;
use crate::node_down::Fencer;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::ReplicatorState;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError, RpcClient};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_base::{ClientId, IncarnationId, ShardId, millis};
use nightjar_broker::Broker;
use nightjar_control::Node;
use nightjar_platform::task;
use std::sync::Arc;

/// Asks other nodes to close client connections. A node that does not respond is marked as down instead.
pub(crate) struct Evictor {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) rpc_client: Arc<dyn RpcClient>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) replicator_state: Arc<ReplicatorState>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) fencer: Arc<Fencer>,
}

impl Evictor {
    /// Asks the process `incarnation` to close a client's connection. Returns true when no more operations of that connection
    /// can arrive, and false after a timeout or if this node starts to redirect its clients.
    pub(crate) async fn evict_remote_connection(
        self: Arc<Self>,
        incarnation: IncarnationId,
        client_id: ClientId,
        epoch: u64,
    ) -> bool {
        let begin = self.node.clock.tick();
        let mut payload = BytesMut::new();
        payload.put_u64_le(incarnation.0);
        payload.put_u64_le(epoch);
        payload.extend_from_slice(client_id.as_bytes());
        let payload = payload.freeze();
        // Give up if this node is denied its lease: it may never reach the node with the connection, although other
        // nodes can.
        let is_excluded =
            || self.barriers.lease_denial_reason().is_some() && !self.barriers.had_quorum(UNREADY_AFTER_MS);
        while self.node.clock.tick().since(begin) < millis(MULTI_STEP_OPERATION_TIMEOUT)
            && !self.health.has_lost_quorum()
            && !is_excluded()
        {
            if !self.fencer.can_determine_liveness(incarnation).await {
                continue;
            }
            let Some(owner) = self.node.control.lock().node_of(incarnation).map(Node::id) else {
                let shards = (0..self.node.store.shard_count()).map(ShardId);
                let fenced = self.node.submit_fence_ops(incarnation, shards);
                #[expect(clippy::disallowed_methods, reason = "the takeover reads the session again")]
                return task::timeout(COMMIT_TIMEOUT, self.node.store.wait(fenced)).await.is_ok();
            };
            let request = ClusterRequest::Evict.request_for_node(payload.clone());
            let mut answer = self.rpc_client.call(owner, ConnectionClass::Bulk, request, REQUEST_TIMEOUT);
            // Wait briefly before asking the leader to mark the node as down, because a healthy node answers promptly.
            let early = task::timeout(2 * RETRY_INTERVAL, &mut answer).await;
            if let Ok(Ok(_)) = early {
                return self.barriers.read_barrier(self.node.store.shard_of(&client_id)).await;
            }
            let is_closed = async {
                if early.is_ok() || answer.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = is_closed => return self.barriers.read_barrier(self.node.store.shard_of(&client_id)).await,
                () = self.wait_until_detached(&client_id, epoch) => return true,
                () = self.fencer.wait_until_down(incarnation) => {}
                () = task::sleep(REQUEST_TIMEOUT) => {}
            }
        }
        false
    }

    /// Waits until this node has applied the end of the client's connection with this `epoch`. On slow disks, this can
    /// take longer than the eviction request's timeout.
    async fn wait_until_detached(&self, client_id: &ClientId, epoch: u64) {
        let mut applied = self.replicator_state.applied_signal();
        let shard = self.node.store.shard_of(client_id);
        let is_attached = || {
            let store = self.node.store.lock(shard);
            store.session_by_client(client_id).is_some_and(|session| session.attached() && session.epoch() == epoch)
        };
        while is_attached() {
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

/// Closes a client connection on this node at the request of another node.
pub(crate) async fn handle_evict_request(
    node: &LocalNode,
    broker: &Broker,
    mut payload: Bytes,
) -> Result<Bytes, RemoteError> {
    let malformed = |why| RemoteError::new(error_code::REQUEST_MALFORMED, why);
    let truncated = |_| malformed("malformed request");
    let incarnation = IncarnationId(payload.try_get_u64_le().map_err(truncated)?);
    let epoch = payload.try_get_u64_le().map_err(truncated)?;
    let client_id = std::str::from_utf8(&payload).map_err(|_| malformed("no client identifier"))?;
    if incarnation != node.incarnation() {
        return Err(RemoteError::new(error_code::OTHER_INCARNATION, "the request is for another process"));
    }
    broker.evict_client(client_id, epoch).await;
    Ok(Bytes::new())
}
