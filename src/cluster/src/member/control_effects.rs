//! Passes the effects of committed control operations to the parts that they concern.

use crate::cluster_time::RecordedTime;
use crate::member::Member;
use crate::reconcile::drain::Drain;
use crate::replication::replicator::ControlListener;
use nightjar_base::IncarnationId;
use nightjar_broker::Broker;
use nightjar_control::ControlEffect;
use std::sync::{Arc, Weak};

/// The listener of the control group. It may be called while the groups start, before the member's `running` is set.
pub(super) struct ControlEffects {
    /// Weak, because the member owns the replicator, which owns this listener.
    pub(super) member: Weak<Member>,
    pub(super) broker: Arc<Broker>,
    pub(super) drain: Arc<Drain>,
    pub(super) recorded_time: Arc<RecordedTime>,
}

impl ControlListener for ControlEffects {
    fn on_control_effects(&self, effects: &mut Vec<ControlEffect>) {
        let Some(member) = self.member.upgrade() else { return };
        let running_unless_stopping = || member.running.get().filter(|_| !*member.stopping.borrow());
        for effect in effects.drain(..) {
            match effect {
                ControlEffect::RoutesChanged => self.broker.routes_changed(),
                ControlEffect::IncarnationDown { incarnation, node } => {
                    let name = member.node.control.lock().node(node).map(|node| Arc::clone(node.name()));
                    tracing::info!(%node, name = name.as_deref(), home = %incarnation, %incarnation, "node process ended");
                    member.forwarding.forget(incarnation);
                    // A stopping process has ended its own incarnation, and needs no new one.
                    if let Some(running) = running_unless_stopping() {
                        running.replicator_state.replace_incarnation(incarnation);
                    }
                    member.wake_reconciler.notify_one();
                }
                ControlEffect::NodesChanged => {
                    // Before `running` is set, this process is not registered, so it needs no forward queues.
                    if let Some(running) = running_unless_stopping() {
                        member.forwarding.update_peers(&member.node, &running.forward_sender);
                    }
                    self.recorded_time.update(&member.node.control.lock());
                    self.drain.follow_stage(&member.view());
                    member.wake_reconciler.notify_one();
                }
                ControlEffect::PlacementChanged => member.wake_reconciler.notify_one(),
                ControlEffect::Refused(refusal) => tracing::debug!(%refusal, "the control group rejected an operation"),
                ControlEffect::BridgesChanged { .. } | ControlEffect::OverlayChanged => member.bridges.apply(),
                ControlEffect::SettingsChanged => {}
            }
        }
    }

    fn on_fenced(&self, _: IncarnationId) {
        let Some(member) = self.member.upgrade() else { return };
        member.routes.reset();
        member.wake_reconciler.notify_one();
        self.broker.close_unacknowledged(true);
        // The queued messages came from connections that are now closed. Their clients republish them at another node.
        member.forwarding.clear();
    }

    fn client_count(&self) -> u32 {
        self.broker.client_count()
    }
}
