//! Passes the effects of committed control operations to the components of this node that they affect.

use crate::cluster_time::LatestRecordedTime;
use crate::member::Member;
use crate::reconcile::drain::Drain;
use crate::replication::replicator::ControlListener;
use nightjar_base::IncarnationId;
use nightjar_broker::Broker;
use nightjar_control::ControlEffect;
use std::sync::{Arc, Weak};

/// Receives the effects of committed control operations. It may be called while the Raft groups start, before
/// `Member::running` is set.
pub(super) struct ControlEffects {
    /// The member that owns this listener through its replicator. The reference is weak to avoid a cycle.
    pub(super) member: Weak<Member>,
    pub(super) broker: Arc<Broker>,
    pub(super) drain: Arc<Drain>,
    pub(super) recorded_time: Arc<LatestRecordedTime>,
}

impl ControlListener for ControlEffects {
    fn on_control_effects(&self, effects: &mut Vec<ControlEffect>) {
        let Some(member) = self.member.upgrade() else { return };
        let running_unless_stopping = || member.running.get().filter(|_| !*member.stopping.borrow());
        // Before `running` is set, this process is not registered, so it needs no forward queues.
        let update_peer_queues = || {
            if let Some(running) = running_unless_stopping() {
                member.forwarding.update_peer_queues(&member.node, &running.forward_sender);
            }
        };
        for effect in effects.drain(..) {
            match effect {
                ControlEffect::RoutesChanged => self.broker.routes_changed(),
                ControlEffect::IncarnationDown { incarnation, node } => {
                    let name = member.node.control.lock().node(node).map(|node| Arc::clone(node.name()));
                    tracing::info!(%node, name = name.as_deref(), home = %incarnation, %incarnation, "node process ended");
                    member.forwarding.forget_ended_sender(incarnation);
                    // A process that is shutting down has marked itself as down, and need not continue under a new
                    // incarnation ID.
                    if let Some(running) = running_unless_stopping() {
                        running.replicator_state.replace_incarnation(incarnation);
                    }
                    member.wake_reconciler.notify_one();
                }
                ControlEffect::NodesChanged => {
                    update_peer_queues();
                    self.recorded_time.raise_to_latest(&member.node.control.lock());
                    self.drain.update_broker_drain_state(&member.health_snapshot());
                    member.wake_reconciler.notify_one();
                }
                ControlEffect::PlacementChanged => member.wake_reconciler.notify_one(),
                ControlEffect::Refused(refusal) => tracing::debug!(%refusal, "the control group rejected an operation"),
                ControlEffect::BridgesChanged { .. } | ControlEffect::OverlayChanged => {
                    member.bridges.notify_watchers()
                }
                // The settings include the cluster protocol, which determines how forwarded messages are encoded.
                ControlEffect::SettingsChanged => update_peer_queues(),
            }
        }
    }

    fn on_fenced(&self, _: IncarnationId) {
        let Some(member) = self.member.upgrade() else { return };
        member.routes.republish_all();
        member.wake_reconciler.notify_one();
        self.broker.close_unacknowledged(true);
        // The queued messages came from connections that are now closed. Their clients republish them at another node.
        member.forwarding.clear();
    }

    fn client_count(&self) -> u32 {
        self.broker.client_count()
    }
}
