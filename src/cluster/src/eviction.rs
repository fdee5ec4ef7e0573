//! Closes the connection that a client has at another node, when it connects to this one.

use crate::health::timeouts::{COMMIT_TIMEOUT, OPERATION_TIMEOUT, REQUEST_TIMEOUT, RETRY_INTERVAL, UNREADY_MS};
use crate::member::{Member, RunningCluster};
use crate::reconcile::node_down;
use crate::requests::ClusterRequest;
use crate::rpc::ConnectionClass;
use bytes::{BufMut as _, BytesMut};
use nightjar_base::{ClientId, IncarnationId, ShardId, millis};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::Node;
use nightjar_platform::task;
use std::sync::Arc;

/// Has the process `incarnation` close a client's connection. Returns when nothing of the connection can arrive any
/// more; false if that takes too long, or this node sends its clients to others meanwhile.
pub(super) async fn evict(member: Arc<Member>, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> bool {
    let Some(running) = member.running.get() else { return false };
    let begin = member.clock.tick();
    let mut payload = BytesMut::new();
    payload.put_u64_le(incarnation.0);
    payload.put_u64_le(epoch);
    payload.extend_from_slice(client_id.as_bytes());
    let payload = payload.freeze();
    // A node that is denied its lease may never reach the holder, but other nodes do.
    let is_excluded = || running.barriers.denial().is_some() && !running.barriers.had_quorum(UNREADY_MS);
    while member.clock.tick().since(begin) < millis(OPERATION_TIMEOUT) && !member.has_lost_quorum() && !is_excluded() {
        if !node_down::can_tell_whether_down(&member, running, incarnation).await {
            continue;
        }
        let Some(node) = member.control.lock().node_of(incarnation).map(Node::id) else {
            let shards = (0..member.store.shard_count()).map(ShardId);
            let fenced = member.fence(incarnation, shards);
            return task::timeout(COMMIT_TIMEOUT, member.store.wait(fenced)).await.is_ok();
        };
        let request = ClusterRequest::Evict.to_node(payload.clone());
        let mut answer = running.network.call(node, ConnectionClass::Bulk, request, REQUEST_TIMEOUT);
        // A healthy node answers promptly, which saves the request to fence it.
        let early = task::timeout(2 * RETRY_INTERVAL, &mut answer).await;
        if let Ok(Ok(_)) = early {
            return running.barriers.read_barrier(member.store.shard_of(&client_id)).await;
        }
        let is_closed = async {
            if early.is_ok() || answer.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = is_closed => return running.barriers.read_barrier(member.store.shard_of(&client_id)).await,
            () = wait_until_detached(&member, running, &client_id, epoch) => return true,
            () = node_down::wait_until_down(&member, incarnation) => {}
            () = task::sleep(REQUEST_TIMEOUT) => {}
        }
    }
    false
}

/// Returns when this node has applied the end of a client's connection `epoch`. On slow disks that takes longer than anybody
/// waits for an answer.
async fn wait_until_detached(member: &Member, running: &RunningCluster, client_id: &ClientId, epoch: u64) {
    let (mut applied, shard) = (running.replicator_state.applied_signal(), member.store.shard_of(client_id));
    let is_attached = || {
        let store = member.store.lock(shard);
        store.session_by_client(client_id).is_some_and(|session| session.attached() && session.epoch() == epoch)
    };
    while is_attached() {
        if applied.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
