//! Dispatches each request from another node to the component that answers it.

use crate::bootstrap::admission::Admission;
use crate::health::timeouts::SINGLE_ATTEMPT_TIMEOUT;
use crate::local_node::LocalNode;
use crate::member::Member;
use crate::member::startup::RunningCluster;
use crate::operator::user_connections;
use crate::requests::{ClusterRequest, RaftRpc, error_code};
use crate::rpc::{BoxFuture, ConnectionClass, Peer, RemoteError, Request, RpcHandler};
use crate::{bootstrap, eviction};
use bytes::Bytes;
use nightjar_base::{NodeId, ShardId};
use nightjar_control::{ControlOp, Stage};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The default time after which a request that is still being handled is answered with `STILL_IN_PROGRESS`, so that the
/// caller retries.
const IN_PROGRESS_REPLY_AFTER: Duration = Duration::from_secs(1);

/// The adapter through which the RPC layer calls the [`Member`].
pub(crate) struct RequestHandler(pub(crate) Arc<Member>);

impl RpcHandler for RequestHandler {
    fn handle(
        &self,
        from: &Peer,
        _: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(Arc::clone(&self.0).answer_request(from.clone(), request))
    }

    fn probe(&self, kind: u8, payload: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        let member = Arc::clone(&self.0);
        Box::pin(async move {
            let admission = Admission {
                local: &member.node,
                identity: &member.identity,
                requests: &member.operator_requests,
                replace_after: member.options().replace_after,
                control: member.running.get().map(|running| &*running.control),
            };
            bootstrap::handle_probe(&member.discovery, &admission, kind, &payload).await
        })
    }

    fn connection_lost(&self, _: &Peer, class: ConnectionClass) {
        if class == ConnectionClass::Heartbeat
            && let Some(running) = self.0.running.get()
        {
            running.failure_detector.request_heartbeat_round();
        }
    }
}

impl Member {
    async fn answer_request(self: Arc<Self>, from: Peer, request: Request) -> Result<Bytes, RemoteError> {
        let starting = || RemoteError::new(error_code::NODE_STARTING, "this node is still starting");
        let running = self.running.get().ok_or_else(starting)?;
        let Request { group, kind, payload } = request;
        let unknown = || RemoteError::new(RemoteError::NOT_UNDERSTOOD, format!("unknown request type {kind}"));
        let group = ShardId(group);
        let request = ClusterRequest::from_wire_number(kind).ok_or_else(unknown)?;
        check_may_vouch(running, &from, request).await?;
        // A connection limits its concurrent requests. All requests except Raft's therefore get a timeout, so that they
        // cannot use up that limit and block Raft.
        if let ClusterRequest::Raft(rpc) = request {
            return answer_raft_request(running, &from, rpc, group, payload).await;
        }
        // This future takes several kilobytes. It is boxed so that Raft requests, which return above, do not allocate
        // that space.
        let answer = Box::pin(self.dispatch_request(running, &from, request, group, payload));
        let not_yet = |_| RemoteError::new(error_code::STILL_IN_PROGRESS, "the request has not completed yet: retry");
        let limit = match request {
            ClusterRequest::Propose | ClusterRequest::ProposeControl => SINGLE_ATTEMPT_TIMEOUT,
            ClusterRequest::Reload | ClusterRequest::Query => SINGLE_ATTEMPT_TIMEOUT,
            _ => IN_PROGRESS_REPLY_AFTER,
        };
        task::timeout(limit, answer).await.map_err(not_yet)?
    }

    async fn dispatch_request(
        &self,
        running: &RunningCluster,
        from: &Peer,
        request: ClusterRequest,
        group: ShardId,
        payload: Bytes,
    ) -> Result<Bytes, RemoteError> {
        match request {
            ClusterRequest::Raft(rpc) => answer_raft_request(running, from, rpc, group, payload).await,
            ClusterRequest::Propose => running.replicator.handle_proposal(from.node, group, &payload).await,
            ClusterRequest::RenewLease => {
                check_not_removed(&self.node, from.node)?;
                running.barriers.handle_lease_request(from.node, request, &payload).await
            }
            ClusterRequest::LeaseEnded => running.barriers.handle_lease_request(from.node, request, &payload).await,
            ClusterRequest::WaitApplied => running.barriers.handle_wait_applied(from.node, payload).await,
            ClusterRequest::ReadIndex => running.barriers.handle_read_index(group).await,
            ClusterRequest::GroupStates => running.barriers.handle_group_states(payload).await,
            ClusterRequest::Forward => self.forwarding.handle_batch(
                &self.node,
                &running.broker,
                running.replicator_state.is_resuming_from_pause(),
                payload,
            ),
            ClusterRequest::Evict => eviction::handle_evict_request(&self.node, &running.broker, payload).await,
            ClusterRequest::ProposeControl => {
                check_not_removed(&self.node, from.node)?;
                let entry = Bytes::copy_from_slice(&payload);
                ControlOp::decode(&entry)
                    .map_err(|error| RemoteError::new(error_code::REQUEST_MALFORMED, error.to_string()))?;
                let committed = running.replicator.propose_control(entry).await;
                let point =
                    committed.map_err(|error| RemoteError::new(error_code::CONTROL_NOT_LEADER, error.to_string()))?;
                Ok(Bytes::copy_from_slice(&point.index.to_le_bytes()))
            }
            ClusterRequest::Heartbeat => {
                running.peer_addresses.record_announced_address(from);
                running.repair.record_heartbeat(from);
                running.failure_detector.handle_heartbeat(from.node, payload)
            }
            ClusterRequest::MarkDown => running.fencer.handle_mark_down_request(payload).await,
            ClusterRequest::LeaderContact => running.barriers.handle_leader_contact(from.node, payload),
            ClusterRequest::ConfirmLeader => running.barriers.handle_confirm_leader(from.node, payload),
            ClusterRequest::Reload => self.reloader.handle_reload_request().await,
            ClusterRequest::Query => self.queries.answer_query(payload).await,
            ClusterRequest::UserConnections => user_connections::answer_user_query(&running.broker, &payload),
            ClusterRequest::SlowFilters => {
                let filters = String::from_utf8_lossy(&payload).split_terminator('\0').map(str::to_owned).collect();
                running.broker.set_slow_filters(from.node, filters);
                Ok(Bytes::new())
            }
        }
    }
}

/// Rejects a request whose answer counts towards a majority, unless this node knows that it has lost no vote.
async fn check_may_vouch(running: &RunningCluster, from: &Peer, request: ClusterRequest) -> Result<(), RemoteError> {
    let may_vouch = match request {
        // Each group checks its own standing.
        ClusterRequest::Raft(_) => true,
        ClusterRequest::GroupStates | ClusterRequest::ConfirmLeader | ClusterRequest::LeaderContact => {
            !running.groups.has_unknown_term()
        }
        _ => return Ok(()),
    };
    let trust = running.groups.trust();
    let is_checked = trust.has_checked(from.node) || {
        running.failure_detector.request_heartbeat_round();
        Box::pin(trust.wait_until_checked(from.node)).await && !trust.is_in_repair()
    };
    let unsure = || RemoteError::new(error_code::NODE_STARTING, "this node may have lost data");
    (may_vouch && is_checked).then_some(()).ok_or_else(unsure)
}

/// Rejects the requests of a node that has left the cluster. Otherwise that node would keep acting as a member, or wait
/// for entries that never arrive.
fn check_not_removed(local: &LocalNode, node: NodeId) -> Result<(), RemoteError> {
    match local.control.lock().node(node).map(nightjar_control::Node::stage) {
        Some(Stage::Gone) => {
            Err(RemoteError::new(error_code::CALLER_REMOVED, "this node has left the cluster or was replaced"))
        }
        _ => Ok(()),
    }
}

async fn answer_raft_request(
    running: &RunningCluster,
    from: &Peer,
    rpc: RaftRpc,
    group: ShardId,
    payload: Bytes,
) -> Result<Bytes, RemoteError> {
    if group == running.groups.control().id() {
        running.barriers.record_leader_contact(from.node);
    }
    running.groups.handle(group, rpc, payload).await
}
