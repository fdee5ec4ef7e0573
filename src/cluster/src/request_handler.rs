//! Answers the requests of other nodes.

use crate::bootstrap::discovery;
use crate::bootstrap::moved_nodes;
use crate::failure_detector::heartbeats;
use crate::forwarding;
use crate::health::report::REPORTED_SINCE_PROTOCOL;
use crate::health::timeouts::ATTEMPT_TIMEOUT;
use crate::member::{Member, RunningCluster};
use crate::operator::queries;
use crate::operator::reload;
use crate::operator::user_connections;
use crate::reconcile::node_down;
use crate::requests::{ClusterRequest, RaftRpc, error_code};
use crate::rpc::{BoxFuture, ConnectionClass, Peer, RemoteError, Request, RpcHandler};
use bytes::{Buf as _, Bytes};
use nightjar_base::{IncarnationId, NodeId, ShardId};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::{ControlOp, Stage};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The time after which a request that waits for something is answered with "not yet".
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The node as the RPC layer sees it.
pub(super) struct RequestHandler(pub(super) Arc<Member>);

impl RpcHandler for RequestHandler {
    fn handle(
        &self,
        from: &Peer,
        _: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(answer(Arc::clone(&self.0), from.clone(), request))
    }

    fn probe(&self, kind: u8, payload: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(discovery::handle_probe(Arc::clone(&self.0), kind, payload))
    }

    fn connection_lost(&self, _: &Peer, class: ConnectionClass) {
        if class == ConnectionClass::Heartbeat {
            self.0.failure_detector.check_now();
        }
    }
}

async fn answer(member: Arc<Member>, from: Peer, request: Request) -> Result<Bytes, RemoteError> {
    let starting = || RemoteError::new(error_code::STARTING, "this node is still starting");
    let running = member.running.get().ok_or_else(starting)?;
    let Request { group, kind, payload } = request;
    let unknown = || RemoteError::new(RemoteError::NOT_UNDERSTOOD, format!("unknown request type {kind}"));
    let (group, request) = (ShardId(group), ClusterRequest::from_number(kind).ok_or_else(unknown)?);
    // A connection has a limited number of requests in hand, and Raft's own must never wait for the others.
    if let ClusterRequest::Raft(rpc) = request {
        return answer_raft(running, &from, rpc, (group, payload)).await;
    }
    // Boxed: it takes some kilobytes, which each of Raft's requests would have to allocate.
    let answer = Box::pin(answer_request(&member, running, &from, request, (group, payload)));
    let not_yet = |_| RemoteError::new(error_code::NOT_YET, "the request has not completed yet: retry");
    let limit = match request {
        ClusterRequest::Propose | ClusterRequest::ProposeControl => ATTEMPT_TIMEOUT,
        ClusterRequest::Reload | ClusterRequest::Query => ATTEMPT_TIMEOUT,
        // An older program does not notice by itself that the connection has ended.
        ClusterRequest::Evict if member.protocol() < REPORTED_SINCE_PROTOCOL => ATTEMPT_TIMEOUT,
        _ => MAX_WAIT,
    };
    task::timeout(limit, answer).await.map_err(not_yet)?
}

async fn answer_request(
    member: &Arc<Member>,
    running: &RunningCluster,
    from: &Peer,
    request: ClusterRequest,
    (group, payload): (ShardId, Bytes),
) -> Result<Bytes, RemoteError> {
    match request {
        ClusterRequest::Raft(rpc) => answer_raft(running, from, rpc, (group, payload)).await,
        ClusterRequest::Propose => running.replicator.handle_proposal(from.node, group, &payload).await,
        ClusterRequest::RenewLease => {
            check_not_removed(member, from.node)?;
            running.barriers.handle_lease_request(from.node, request, &payload).await
        }
        ClusterRequest::LeaseEnded => running.barriers.handle_lease_request(from.node, request, &payload).await,
        ClusterRequest::WaitApplied => running.barriers.handle_wait_applied(from.node, payload).await,
        ClusterRequest::ReadIndex => running.barriers.handle_read_index(group).await,
        ClusterRequest::GroupStates => running.barriers.handle_group_states(payload).await,
        ClusterRequest::Forward => forwarding::handle(member, payload),
        ClusterRequest::Evict => handle_eviction(member, payload).await,
        ClusterRequest::ProposeControl => {
            check_not_removed(member, from.node)?;
            let entry = Bytes::copy_from_slice(&payload);
            ControlOp::decode(&entry).map_err(|error| malformed(error.to_string()))?;
            let committed = running.replicator.propose_control(entry).await;
            let point =
                committed.map_err(|error| RemoteError::new(error_code::CONTROL_NOT_LEADER, error.to_string()))?;
            Ok(Bytes::copy_from_slice(&point.index.to_le_bytes()))
        }
        ClusterRequest::Heartbeat => {
            moved_nodes::note_address(member, from);
            heartbeats::handle(member, running, from.node, payload)
        }
        ClusterRequest::MarkDown => node_down::handle_request(member, payload).await,
        ClusterRequest::LeaderContact => running.barriers.handle_leader_contact(from.node, payload),
        ClusterRequest::ConfirmLeader => running.barriers.handle_confirm_leader(from.node, payload),
        ClusterRequest::Reload => reload::handle(member).await,
        ClusterRequest::Query => queries::handle(member, payload).await,
        ClusterRequest::UserConnections => user_connections::handle(member, &payload),
    }
}

/// Refuses a node that has left the cluster. Otherwise it would go on as if it were a member, or wait for entries that
/// no node sends it.
fn check_not_removed(member: &Member, node: NodeId) -> Result<(), RemoteError> {
    match member.control.lock().node(node).map(nightjar_control::Node::stage) {
        Some(Stage::Gone) => {
            Err(RemoteError::new(error_code::REMOVED, "this node has left the cluster or was replaced"))
        }
        _ => Ok(()),
    }
}

async fn handle_eviction(member: &Member, mut payload: Bytes) -> Result<Bytes, RemoteError> {
    let cut_off = |_| malformed("malformed request");
    let incarnation = IncarnationId(payload.try_get_u64_le().map_err(cut_off)?);
    let epoch = payload.try_get_u64_le().map_err(cut_off)?;
    let client_id = std::str::from_utf8(&payload).map_err(|_| malformed("no client identifier"))?;
    if incarnation != member.incarnation() {
        return Err(RemoteError::new(error_code::OTHER_INCARNATION, "the request is for another process"));
    }
    if let Some(broker) = member.broker() {
        broker.evict_client(client_id, epoch).await;
    }
    Ok(Bytes::new())
}

async fn answer_raft(
    running: &RunningCluster,
    from: &Peer,
    rpc: RaftRpc,
    (group, payload): (ShardId, Bytes),
) -> Result<Bytes, RemoteError> {
    if group == running.groups.control().id() {
        running.barriers.record_leader_contact(from.node);
    }
    running.groups.handle(group, rpc, payload).await
}

fn malformed(why: impl Into<String>) -> RemoteError {
    RemoteError::new(error_code::MALFORMED, why)
}
