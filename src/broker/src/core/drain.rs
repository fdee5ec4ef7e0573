//! Moves clients to other nodes. A drain moves all clients, a few at a time. A node that cannot acknowledge, or has
//! less room than others, immediately turns away the clients that it cannot serve.
//!
//! This broker's own bridges are not drained, because they move with the node that runs them.

use crate::Broker;
use crate::core::limits::overload::Shortage;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::refusal::{ConnectError, DRAINING};
use crate::core::registry::Registry;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::property::DisconnectProperties;
use nightjar_mqtt::{Disconnect, Packet, ReasonCode, Version, encode};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// Whether the node is draining or stopping, and the addresses to which clients are referred.
#[derive(Default)]
pub(crate) struct Drain {
    draining: AtomicBool,
    stopping: AtomicBool,
    /// The `host:port` addresses at which clients can reach the other nodes.
    other_node_addresses: Mutex<Vec<Arc<str>>>,
    next_address_index: AtomicUsize,
    /// The clients that the drain has yet to disconnect.
    clients_to_disconnect: Mutex<Vec<Weak<ClientHandle>>>,
}

impl Drain {
    /// Returns the address of another node for a redirected client. Successive calls rotate through the nodes.
    pub(crate) fn next_redirect_address(&self) -> Option<Arc<str>> {
        let other_nodes = self.other_node_addresses.lock();
        let index = self.next_address_index.fetch_add(1, Ordering::Relaxed);
        other_nodes.get(index % other_nodes.len().max(1)).cloned()
    }

    /// Sets the known `host:port` addresses of other nodes, to which clients are referred.
    pub(crate) fn set_other_nodes(&self, other_nodes: Vec<Arc<str>>) {
        *self.other_node_addresses.lock() = other_nodes;
    }

    /// Starts draining: new clients are rejected, and [`Self::disconnect_clients`] moves the connected ones.
    /// `other_nodes` has the known `host:port` addresses to refer them to.
    pub(crate) fn start(&self, other_nodes: Vec<Arc<str>>) {
        self.set_other_nodes(other_nodes);
        self.draining.store(true, Ordering::Release);
    }

    /// Stops draining, and accepts clients again.
    pub(crate) fn stop_draining(&self) {
        self.draining.store(false, Ordering::Release);
        self.clients_to_disconnect.lock().clear();
    }

    /// Whether the node is being drained.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the node is being drained, and no client is left.
    pub(crate) fn is_drained(&self, registry: &Registry) -> bool {
        self.is_draining() && registry.clients().iter().all(|client| client.kind.is_own_bridge())
    }

    /// Tells up to `limit` clients to use another node.
    pub(crate) fn disconnect_clients(&self, registry: &Registry, limit: usize) {
        let mut remaining = self.clients_to_disconnect.lock();
        if remaining.is_empty() {
            let clients = registry.clients();
            let movable = clients.iter().filter(|client| !client.kind.is_own_bridge());
            remaining.extend(movable.map(Arc::downgrade));
        }
        let from = remaining.len().saturating_sub(limit);
        for client in remaining.drain(from..).filter_map(|client| client.upgrade()) {
            client.close(CloseReason::Draining);
        }
    }

    /// Encodes the DISCONNECT that redirects an MQTT 5 client to another node. Returns `None` if no other node's
    /// address is known.
    pub(crate) fn redirect_disconnect_packet(&self) -> Option<Vec<u8>> {
        let server_reference = Some(self.next_redirect_address()?.to_string());
        let properties = DisconnectProperties { server_reference, ..DisconnectProperties::default() };
        let mut bytes = Vec::new();
        let packet = Packet::Disconnect(Disconnect { reason: ReasonCode::UseAnotherServer, properties });
        encode(&packet, Version::V5, &mut bytes);
        Some(bytes)
    }

    /// Whether the broker is being stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Marks the broker as stopping, so that new clients are rejected.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }
}

/// Disconnects clients because this node cannot acknowledge messages. If `others_serve`, all clients are disconnected.
/// Otherwise, clients that neither wait for an acknowledgement nor expect reliable delivery stay connected, because no
/// other node would serve them better.
pub(crate) fn disconnect_unservable_clients(broker: &Broker, others_serve: bool) {
    for client in broker.registry.clients() {
        let is_own_bridge = client.kind.is_own_bridge();
        if client.lock().has_pending_acks() || (!is_own_bridge && (others_serve || client.expects_reliable_delivery()))
        {
            client.close(CloseReason::NoQuorum);
        }
    }
}

/// The error that refers a connecting client to another node, if this node should not serve it.
pub(crate) fn redirect_reason(broker: &Broker) -> Option<ConnectError> {
    if broker.cluster.is_witness() {
        return Some(ConnectError::new(ReasonCode::UseAnotherServer, Cause::Witness, "this node is a witness"));
    }
    if broker.drain.is_draining() {
        return Some(DRAINING);
    }
    // Memory use that is only near the watermark is no reason to redirect: the node still serves most clients, and some
    // clients know no other address.
    if broker.resource_pressure.shortage() >= Shortage::Messages && broker.cluster.others_have_more_room() {
        let message = "this node is low on memory or disk space, and other nodes have more";
        return Some(ConnectError::new(ReasonCode::UseAnotherServer, Cause::Resources, message));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn referrals_rotate_among_the_nodes() {
        let drain = Drain::default();
        assert_eq!(drain.next_redirect_address(), None);
        *drain.other_node_addresses.lock() = vec!["a:1".into(), "b:1".into()];
        let turns: Vec<_> = (0..4).filter_map(|_| drain.next_redirect_address()).collect();
        assert_eq!(turns[0], turns[2]);
        assert_eq!(turns[1], turns[3]);
        assert_ne!(turns[0], turns[1]);
    }
}
