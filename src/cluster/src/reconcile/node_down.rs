//! Marks nodes as down, which fences them and publishes the wills of their clients.
//!
//! ```text
//! silent for the grace period ────────────────────────────┐
//! denied a lease for the grace period, and has clients ───┤
//! its machine has closed or refuses connections ──────────┤
//! silent, and one of its clients connects elsewhere ──────┴─► its lease has ended ─► NodeDown ─► fenced
//! ```

use crate::control_group;
use crate::failure_detector::snapshot;
use crate::health::timeouts::{POLL_INTERVAL, READ_TIMEOUT, Timeouts};
use crate::member::{Member, RunningCluster};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{BoxFuture, ConnectionClass, RemoteError};
use bytes::{Buf as _, Bytes};
use futures_util::future::{FutureExt as _, WeakShared};
use nightjar_base::{IncarnationId, millis};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::{ControlOp, Node};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Weak;

/// As the leader of the control group: marks all nodes as down that were silent for long, or keep clients that they cannot serve, or
/// whose lease was revoked by a request that has ended before that was committed.
pub(super) async fn mark_silent_nodes(member: &Member, running: &RunningCluster) {
    let nodes: Vec<Node> = {
        let (view, control) = (snapshot::view(member), member.control.lock());
        let is_silent = |node: &&Node| {
            let is_reached = view.node(node.id()).is_reached;
            let is_stranded = running.barriers.is_stranded(node);
            node.id() != member.node && (!is_reached || is_stranded || running.barriers.is_revoked(node))
        };
        control.members().filter(is_silent).cloned().collect()
    };
    let timeouts = snapshot::timeouts(member, running);
    for node in nodes {
        mark_down(member, running, &node, timeouts.fence(running.network.has_exited(node.id()))).await;
    }
}

/// Marks a node as down if its lease has ended and it was silent for this time. The leader commits this itself: one that was cut
/// off hears no node, so it must not pass this on to the next leader when it is back.
async fn mark_down(member: &Member, running: &RunningCluster, node: &Node, silence_ms: u64) {
    let (id, Some(incarnation)) = (node.id(), node.incarnation()) else { return };
    if !running.barriers.revoke(node, incarnation, silence_ms) {
        return;
    }
    let op = ControlOp::NodeDown { id, incarnation, now: member.clock.now() };
    if let Ok(bytes) = op.encode() {
        // If this fails, the next leader finds the node silent as well.
        let timeout = 2 * READ_TIMEOUT + 2 * running.groups.write_time();
        let proposed = task::timeout(timeout, running.groups.control().propose(bytes.into())).await;
        // A leader that hands its group over refuses this as often as it is asked.
        if !matches!(proposed, Ok(Err(_))) {
            tracing::warn!(node = %id, name = &**node.name(), "node is not responding: marked down");
        }
    }
}

/// As the leader of the control group: marks a process as down as soon as that is certain. Answers with the index of the log at
/// which it is.
pub(crate) async fn handle_request(member: &Member, mut payload: Bytes) -> Result<Bytes, RemoteError> {
    let malformed = |_| RemoteError::new(error_code::MALFORMED, "malformed request");
    let incarnation = IncarnationId(payload.try_get_u64_le().map_err(malformed)?);
    let starting = || RemoteError::new(error_code::STARTING, "this node is still starting");
    let running = member.running.get().ok_or_else(starting)?;
    let begin = member.clock.tick();
    if !can_tell_whether_down(member, running, incarnation).await {
        return Err(starting());
    }
    let is_other = incarnation != member.incarnation();
    while is_other && running.groups.control().leads() && member.clock.tick().since(begin) < millis(READ_TIMEOUT) {
        let node = {
            let control = member.control.lock();
            match control.node_of(incarnation) {
                Some(node) => node.clone(),
                None => return Ok(Bytes::copy_from_slice(&control.applied().to_le_bytes())),
            }
        };
        let silence_ms = Timeouts::takeover(snapshot::view(member).node(node.id()).is_disconnected);
        mark_down(member, running, &node, silence_ms).await;
        if member.control.lock().node_of(incarnation).is_some() {
            task::sleep(POLL_INTERVAL).await;
        }
    }
    Err(RemoteError::new(error_code::NOT_DOWN, "the node still responds, or its lease has not expired yet"))
}

/// Processes that others are asked to mark as down. All clients that wait for the same one share a request, which ends with the
/// last of them.
pub(crate) type DownRequests = Mutex<HashMap<IncarnationId, WeakShared<BoxFuture<'static, ()>>>>;

/// Whether this node can tell if a process is down. One that it does not know may have started a moment ago, so it has
/// to apply all that is committed first. That holds for a leader that has just started too.
pub(crate) async fn can_tell_whether_down(
    member: &Member,
    running: &RunningCluster,
    incarnation: IncarnationId,
) -> bool {
    let is_known = member.control.lock().node_of(incarnation).is_some();
    is_known || running.barriers.read_barrier(running.groups.control().id()).await
}

/// Returns when the cluster has marked `incarnation` as down, which must not respond, and this node knows it.
pub(crate) async fn wait_until_down(member: &Member, incarnation: IncarnationId) {
    let request = {
        let mut requests = member.down_requests.lock();
        requests.retain(|_, request| request.upgrade().is_some_and(|request| request.peek().is_none()));
        requests.get(&incarnation).and_then(WeakShared::upgrade).unwrap_or_else(|| {
            let request: BoxFuture<'static, ()> = Box::pin(ask_until_down(Weak::clone(&member.myself), incarnation));
            let request = request.shared();
            requests.extend(request.downgrade().map(|weak| (incarnation, weak)));
            request
        })
    };
    request.await;
}

async fn ask_until_down(member: Weak<Member>, incarnation: IncarnationId) {
    let Some(member) = member.upgrade() else { return };
    let Some(running) = member.running.get() else { return };
    let question = Bytes::copy_from_slice(&incarnation.0.to_le_bytes());
    loop {
        let answer = match running.groups.control().leader() {
            Some(leader) if leader == member.node => handle_request(&member, question.clone()).await.ok(),
            Some(leader) => {
                let request = ClusterRequest::MarkDown.to_group(running.groups.control().id(), question.clone());
                running.network.call(leader, ConnectionClass::Heartbeat, request, 2 * READ_TIMEOUT).await.ok()
            }
            None => None,
        };
        if let Some(index) = answer.and_then(|mut answer| answer.try_get_u64_le().ok()) {
            return control_group::wait_applied(&member, running, index).await;
        }
        if member.control.lock().node_of(incarnation).is_none() {
            return;
        }
        task::sleep(POLL_INTERVAL).await;
    }
}
