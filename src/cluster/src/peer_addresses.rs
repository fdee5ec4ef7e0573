//! Keeps the network and the identity file up to date with the addresses of the other nodes.
//!
//! The addresses come from the control state. A node that restarts at another address announces it whenever it connects, and the
//! announced address is used until the control group has recorded it.

use crate::identity::{ClusterIdentity, IdentityFile};
use crate::local_node::LocalNode;
use crate::rpc::{Network, Peer};
use nightjar_base::{NodeId, Wall};
use nightjar_control::{Node, Stage};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long connections to a removed node are kept, in milliseconds, so that the node learns of its removal. The node's
/// last lease ends within this time.
const REMOVED_NODE_GRACE_MS: u64 = 3_000;

/// Whether `node` was removed within the last `REMOVED_NODE_GRACE_MS`. The removal time may come from a clock that is ahead
/// or behind.
pub(crate) fn is_shutting_down(node: &Node, now: Wall) -> bool {
    node.stage() == Stage::Gone && now.0.abs_diff(node.since().0) < REMOVED_NODE_GRACE_MS
}

/// The addresses at which this node reaches the others.
pub(crate) struct PeerAddresses {
    local: Arc<LocalNode>,
    identity: Arc<IdentityFile>,
    network: Arc<dyn Network>,
    moved: Mutex<MovedNodes>,
}

impl PeerAddresses {
    pub(crate) fn new(local: Arc<LocalNode>, identity: Arc<IdentityFile>, network: Arc<dyn Network>) -> Self {
        Self { local, identity, network, moved: Mutex::default() }
    }

    /// Connects to all nodes of the cluster, and saves their addresses in the data directory.
    pub(crate) fn update_network_and_identity(&self) {
        let addresses = {
            let control = self.local.control.lock();
            let now = self.local.clock.now();
            let reachable = control.nodes().filter(|node| node.stage() != Stage::Gone || is_shutting_down(node, now));
            let mut addresses: BTreeMap<NodeId, String> =
                reachable.map(|node| (node.id(), node.address().to_string())).collect();
            self.moved.lock().apply_to(&mut addresses);
            addresses
        };
        if !addresses.contains_key(&self.local.id) {
            return;
        }
        let mut identity = self.identity.lock();
        let own = Some((self.local.id, self.local.store.shard_count()));
        let is_current = |identity: &&mut ClusterIdentity| identity.nodes == addresses && identity.own == own;
        let Some(identity) = identity.as_mut().filter(|identity| !is_current(identity)) else { return };
        self.network.set_peers(&addresses);
        identity.own = own;
        identity.nodes = addresses;
        drop(task::spawn(Arc::clone(&self.identity).save()));
    }

    /// Records the address that a peer announced in its handshake.
    pub(crate) fn record_announced_address(&self, peer: &Peer) {
        if !peer.address.is_empty() {
            self.record_address(peer.node, &peer.address);
        }
    }

    /// Records that `node` is at `address`, and reconnects if it has moved.
    pub(crate) fn record_address(&self, node: NodeId, address: &str) {
        let registered =
            self.local.control.lock().node(node).map(|node| (Arc::clone(node.name()), Arc::clone(node.address())));
        let Some((name, registered)) = registered else { return };
        if self.moved.lock().record_address(node, &registered, address) {
            tracing::info!(%node, name = &*name, from = %registered, to = address, "a node has moved to another address");
            self.update_network_and_identity();
        }
    }
}

/// The new addresses that nodes have announced. Each announcement applies only while the control state still has that
/// node's old address.
#[derive(Debug, Default)]
struct MovedNodes(BTreeMap<NodeId, AddressChange>);

#[derive(Debug, PartialEq, Eq)]
struct AddressChange {
    from: String,
    to: String,
}

impl MovedNodes {
    /// Records that `node`, whose address in the control state is `registered`, is now at `address`. Returns whether
    /// that changed anything.
    fn record_address(&mut self, node: NodeId, registered: &str, address: &str) -> bool {
        if registered == address {
            return self.0.remove(&node).is_some();
        }
        let movement = AddressChange { from: registered.to_owned(), to: address.to_owned() };
        self.0.get(&node) != Some(&movement) && {
            self.0.insert(node, movement);
            true
        }
    }

    /// Replaces the outdated entries in `addresses` with the announced ones, and drops announcements that no longer
    /// apply.
    fn apply_to(&mut self, addresses: &mut BTreeMap<NodeId, String>) {
        self.0.retain(|node, movement| {
            let registered = addresses.get_mut(node).filter(|registered| **registered == movement.from);
            registered.map(|registered| registered.clone_from(&movement.to)).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_address_applies_until_the_registered_one_changes() {
        const NODE: NodeId = NodeId(1);
        let mut moved = MovedNodes::default();
        let correct = |moved: &mut MovedNodes, registered: &str| {
            let mut addresses = BTreeMap::from([(NODE, registered.to_owned()), (NodeId(2), "b:1".to_owned())]);
            moved.apply_to(&mut addresses);
            addresses.remove(&NODE).unwrap_or_default()
        };
        assert!(
            !moved.record_address(NODE, "a:1", "a:1")
                && moved.record_address(NODE, "a:1", "a:2")
                && !moved.record_address(NODE, "a:1", "a:2")
        );
        assert_eq!(correct(&mut moved, "a:1"), "a:2");
        assert_eq!(correct(&mut moved, "a:3"), "a:3", "it has registered");
        assert_eq!(correct(&mut moved, "a:1"), "a:1", "that move is over");
        assert!(moved.record_address(NODE, "a:1", "a:2") && moved.record_address(NODE, "a:1", "a:1"));
        assert_eq!(correct(&mut moved, "a:1"), "a:1");
    }
}
