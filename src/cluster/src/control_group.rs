//! This node and the control group: it commits operations there, and acts on those that are committed.

use crate::cluster_time;
use crate::forwarding;
use crate::health::timeouts::{COMMIT_TIMEOUT, REQUEST_TIMEOUT, RETRY_INTERVAL};
use crate::member::{Member, RunningCluster};
use crate::reconcile;
use crate::reconcile::bridge_assignment;
use crate::replication::replicator::ControlListener;
use crate::requests::ClusterRequest;
use crate::rpc::{CallError, ConnectionClass};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, Bytes};
use nightjar_base::{IncarnationId, millis};
use nightjar_control::{ControlEffect, ControlOp};
use nightjar_platform::task;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Commits `op` in the control group, and waits until it is applied on this node. Returns false if every attempt within
/// `COMMIT_TIMEOUT` failed.
///
/// An entry in this node's own log is awaited without a timeout, because a retry would only append a duplicate behind it. A
/// caller with a deadline applies its own timeout.
pub(super) async fn commit(member: &Member, op: &ControlOp) -> bool {
    let (Some(running), Ok(bytes)) = (member.running.get(), op.encode()) else { return false };
    let (bytes, begin) = (Bytes::from(bytes), member.clock.tick());
    let (control, mut timeout) = (running.groups.control(), REQUEST_TIMEOUT + running.groups.write_time());
    while member.clock.tick().since(begin) < millis(COMMIT_TIMEOUT) {
        let leadership = control.leadership();
        if let Some(index) = propose(member, running, &bytes, &mut timeout).await {
            wait_applied(member, running, index).await;
            return true;
        }
        // A new leader is asked at once.
        let _ = task::timeout(RETRY_INTERVAL, control.leadership_changed(leadership)).await;
    }
    false
}

/// One attempt. If the leader does not answer within `timeout`, the next one has twice as long: it waits behind this one, and
/// behind all else that a slow link has to carry.
async fn propose(member: &Member, running: &RunningCluster, bytes: &Bytes, timeout: &mut Duration) -> Option<u64> {
    let control = running.groups.control();
    let leadership = control.leadership();
    let leader = leadership.leader?;
    if leader == member.node {
        return control.propose(bytes.clone()).await.ok().map(|point| point.index);
    }
    let request = ClusterRequest::ProposeControl.to_group(control.id(), bytes.clone());
    let is_replaced = async {
        // One that has handed the group over may still answer.
        task::sleep(REQUEST_TIMEOUT).await;
        control.leadership_changed(leadership).await
    };
    let answer = tokio::select! {
        answer = running.network.call(leader, ConnectionClass::Bulk, request, *timeout) => answer,
        _ = is_replaced => return None,
    };
    if answer == Err(CallError::TimedOut) && Safeguard::WaitLongerForControl.is_on() {
        *timeout *= 2;
    }
    answer.ok()?.try_get_u64_le().ok()
}

pub(super) async fn wait_applied(member: &Member, running: &RunningCluster, index: u64) {
    let mut applied = running.replicator_state.applied_signal();
    while member.store.visible_index(running.groups.control().id()) < index {
        if applied.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

fn on_control_effect(member: &Arc<Member>, effect: ControlEffect) {
    match effect {
        ControlEffect::RoutesChanged => {
            if let Some(broker) = member.broker() {
                broker.routes_changed();
            }
        }
        ControlEffect::IncarnationDown { incarnation, node } => {
            let name = member.control.lock().node(node).map(|node| Arc::clone(node.name()));
            tracing::info!(%node, name = name.as_deref(), home = %incarnation, %incarnation, "node process ended");
            member.forwarding.forget(incarnation);
            // A process that stops has ended its incarnation itself.
            if let Some(running) = member.running.get().filter(|_| !*member.stopping.borrow()) {
                running.replicator_state.replace_incarnation(incarnation);
            }
            member.nodes_changed.notify_one();
        }
        ControlEffect::NodesChanged => {
            if !*member.stopping.borrow() {
                forwarding::update_peers(member);
            }
            cluster_time::note_recorded_time(member);
            reconcile::drain::follow_stage(member);
            member.nodes_changed.notify_one();
        }
        ControlEffect::PlacementChanged => member.nodes_changed.notify_one(),
        ControlEffect::Refused(refusal) => tracing::debug!(%refusal, "the control group rejected an operation"),
        ControlEffect::BridgesChanged { .. } | ControlEffect::OverlayChanged => bridge_assignment::apply(member),
        ControlEffect::SettingsChanged => {}
    }
}

/// Weak, because the listener is a part of the member.
impl ControlListener for Weak<Member> {
    fn on_control_effects(&self, effects: &mut Vec<ControlEffect>) {
        if let Some(member) = self.upgrade() {
            effects.drain(..).for_each(|effect| on_control_effect(&member, effect));
        }
    }

    fn on_fenced(&self, _: IncarnationId) {
        let Some(member) = self.upgrade() else { return };
        member.routes.reset();
        member.nodes_changed.notify_one();
        if let Some(broker) = member.broker() {
            broker.close_unacknowledged(true);
        }
        // What waits was published by connections that are over: their clients publish it again, at another node.
        member.forwarding.clear();
    }

    fn client_count(&self) -> u32 {
        self.upgrade().and_then(|member| Some(member.broker()?.client_count())).unwrap_or(0)
    }
}
