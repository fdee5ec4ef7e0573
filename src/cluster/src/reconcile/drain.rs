//! Drains this node: `/readyz` fails at once, and clients are moved after `cluster.drain_delay`. Without that delay,
//! load balancers would send the clients straight back to this node.
//!
//! This module does not move voter and leader roles: the placement of shards and the ranking of leaders both avoid a
//! draining node.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::report::ServingCondition;
use crate::health::serving;
use crate::health::timeouts::PERIODIC_CHECK_INTERVAL;
use crate::health::view::HealthView;
use crate::local_node::LocalNode;
use nightjar_base::{NodeId, Tick, millis};
use nightjar_broker::Broker;
use nightjar_control::{Control, Stage};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The interval between batches of disconnections. It limits the rate to a hundred clients per second, which does not
/// overload the other nodes.
const DISCONNECT_BATCH_INTERVAL: Duration = Duration::from_millis(100);
const CLIENTS_PER_INTERVAL: usize = 10;

/// Moves this node's clients to other nodes while it is draining.
pub(crate) struct Drain {
    local: Arc<LocalNode>,
    broker: Arc<Broker>,
    /// How long clients stay connected after the drain begins (`cluster.drain_delay`).
    delay: Duration,
    /// When the drain began, if this node is draining.
    draining_since: Mutex<Option<Tick>>,
}

impl Drain {
    pub(crate) fn new(local: Arc<LocalNode>, broker: Arc<Broker>, delay: Duration) -> Self {
        Self { local, broker, delay, draining_since: Mutex::default() }
    }

    /// Disconnects clients in small batches during a drain, until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>, health: Arc<HealthMonitor>) {
        loop {
            if self.update_broker_drain_state(&health.health_snapshot()) {
                self.broker.disconnect_clients(CLIENTS_PER_INTERVAL);
            }
            let is_draining = self.draining_since.lock().is_some();
            task::sleep(if is_draining { DISCONNECT_BATCH_INTERVAL } else { PERIODIC_CHECK_INTERVAL }).await;
        }
    }

    /// Tells the broker whether to accept clients, and where to redirect them. Returns whether this node is draining
    /// and must disconnect its clients now.
    pub(crate) fn update_broker_drain_state(&self, view: &HealthView) -> bool {
        let (is_draining, others) = {
            let control = self.local.control.lock();
            let is_draining = control.node(self.local.id).is_some_and(|node| node.stage() == Stage::Draining);
            let mut others = other_client_addresses(view, &control);
            let roomier = serving::nodes_with_more_capacity(view, &control);
            others.retain(|(node, _)| roomier.is_empty() || roomier.contains(node));
            (is_draining, healthiest_node_addresses(view, others))
        };
        let must_move = self.track_drain_duration(is_draining, self.local.clock.tick()) >= Some(millis(self.delay));
        if must_move {
            self.broker.start_drain(others);
        } else {
            self.broker.set_other_nodes(others);
            self.broker.end_drain();
        }
        must_move
    }

    /// Records whether this node is draining. Returns the duration of the drain so far, in milliseconds.
    fn track_drain_duration(&self, is_draining: bool, now: Tick) -> Option<u64> {
        let mut since = self.draining_since.lock();
        *since = is_draining.then(|| since.unwrap_or(now));
        since.map(|since| now.since(since))
    }
}

/// The other nodes that accept clients, with their addresses for clients.
fn other_client_addresses(view: &HealthView, control: &Control) -> Vec<(NodeId, Arc<str>)> {
    let others = control.members().filter(|other| other.id() != view.own_id && view.accepts_clients(other));
    others.filter_map(|other| Some((other.id(), Arc::clone(other.client_address()?)))).collect()
}

/// Returns the client addresses of the healthy `nodes`. If there are none, falls back to the reachable nodes, and then
/// to all nodes.
fn healthiest_node_addresses(view: &HealthView, nodes: Vec<(NodeId, Arc<str>)>) -> Vec<Arc<str>> {
    let rank = |node: &NodeId| view.node(*node).condition().map(ServingCondition::is_healthy);
    let best = nodes.iter().map(|(node, _)| rank(node)).max();
    nodes.into_iter().filter(|(node, _)| Some(rank(node)) == best).map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::{IncarnationId, Wall};
    use nightjar_control::{ControlOp, NodeRegistration, Settings};

    #[test]
    fn clients_are_redirected_only_to_serving_nodes() {
        let start = |id: u64, client_address: Option<&str>| NodeRegistration {
            id: NodeId(id),
            incarnation: IncarnationId(id),
            name: format!("n{id}").into(),
            address: format!("n{id}:1").into(),
            client_address: client_address.map(Arc::from),
            version: 1,
        };
        let members = vec![start(1, Some("a:1")), start(2, Some("b:1")), start(3, None), start(4, Some("d:1"))];
        let settings = Settings { cluster: 1, shards: 1, replicas: 3 };
        let mut control = Control::new(1);
        let now = Wall(0);
        for op in [
            ControlOp::Form { settings, protocol: 1, members, now },
            ControlOp::NodeDown { id: NodeId(4), incarnation: IncarnationId(4), now },
        ] {
            control.apply(1, op, &mut Vec::new());
        }
        let view = |own| HealthView::new(NodeId(own), [].into());
        let mut with_witness = view(1);
        with_witness.node_mut(NodeId(2)).report.is_witness = true;
        assert_eq!(other_client_addresses(&with_witness, &control), []);
        let b = (NodeId(2), Arc::from("b:1"));
        assert_eq!(other_client_addresses(&view(1), &control), std::slice::from_ref(&b));
        assert_eq!(other_client_addresses(&view(9), &control), [(NodeId(1), "a:1".into()), b.clone()]);
        control.apply(2, ControlOp::NodeDraining { id: NodeId(1), now }, &mut Vec::new());
        assert_eq!(other_client_addresses(&view(9), &control), [b]);
    }
}
