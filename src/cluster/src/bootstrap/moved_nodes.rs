//! Nodes that have come back at another address, until the control group knows it.
//!
//! A node says its address whenever it connects, so the nodes that it finds at their old addresses follow it. If those have moved
//! as well, each one looks for the others at the addresses of its configuration.

use super::discovery::{first_members, probe};
use crate::failure_detector::snapshot;
use crate::member::Member;
use crate::reconcile;
use crate::rpc::{Network, Peer};
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_control::Node;
use nightjar_platform::task;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time for the nodes to find each other at their old addresses, and the pause between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of nodes that have moved. Each counts as long as the control group has the one from before.
#[derive(Debug, Default)]
pub(crate) struct MovedNodes(BTreeMap<NodeId, Move>);

#[derive(Debug, PartialEq, Eq)]
struct Move {
    from: String,
    to: String,
}

impl MovedNodes {
    /// Records that a node with the address `registered` is at `address`. Whether that is news.
    fn record(&mut self, node: NodeId, registered: &str, address: &str) -> bool {
        if registered == address {
            return self.0.remove(&node).is_some();
        }
        let movement = Move { from: registered.to_owned(), to: address.to_owned() };
        self.0.get(&node) != Some(&movement) && {
            self.0.insert(node, movement);
            true
        }
    }

    /// Corrects the addresses that the control group has.
    pub(crate) fn correct(&mut self, addresses: &mut BTreeMap<NodeId, String>) {
        self.0.retain(|node, movement| {
            let registered = addresses.get_mut(node).filter(|registered| **registered == movement.from);
            registered.map(|registered| registered.clone_from(&movement.to)).is_some()
        });
    }
}

/// Notes where a node says that it is.
pub(crate) fn note_address(member: &Arc<Member>, peer: &Peer) {
    if !peer.address.is_empty() {
        note_move(member, peer.node, &peer.address);
    }
}

fn note_move(member: &Arc<Member>, node: NodeId, address: &str) {
    let registered = member.control.lock().node(node).map(|node| (Arc::clone(node.name()), Arc::clone(node.address())));
    let Some((name, registered)) = registered else { return };
    if member.moved_nodes.lock().record(node, &registered, address) {
        tracing::info!(%node, name = &*name, from = %registered, to = address, "a node has moved to another address");
        reconcile::update_peers(member);
    }
}

/// Looks for silent nodes of the cluster at the addresses of the configuration, until this node serves clients.
pub(super) async fn search(member: Arc<Member>, network: Arc<dyn Network>) {
    let ready = member.readiness();
    let cluster = member.identity.lock().as_ref().map(|identity| identity.cluster);
    loop {
        task::sleep(SEARCH_INTERVAL).await;
        if *ready.borrow() {
            return;
        }
        let (known, silent) = {
            let (view, control) = (snapshot::view(&member), member.control.lock());
            let known: Vec<String> = control.members().map(|node| node.address().to_string()).collect();
            let is_silent = |node: &NodeId| !view.node(*node).is_reached;
            (known, control.members().map(Node::id).filter(is_silent).collect::<Vec<_>>())
        };
        if silent.is_empty() {
            continue;
        }
        let mut addresses = first_members(&member).await.0;
        addresses.retain(|address| !known.contains(address));
        let replies = join_all(addresses.iter().map(|address| probe(&member, &*network, address))).await;
        for (address, reply) in addresses.iter().zip(replies) {
            if let Ok(reply) = reply
                && reply.cluster.is_some()
                && reply.cluster == cluster
                && silent.contains(&NodeId(reply.node))
            {
                note_move(&member, NodeId(reply.node), address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_counts_until_the_cluster_knows_another() {
        const NODE: NodeId = NodeId(1);
        let mut moved = MovedNodes::default();
        let correct = |moved: &mut MovedNodes, registered: &str| {
            let mut addresses = BTreeMap::from([(NODE, registered.to_owned()), (NodeId(2), "b:1".to_owned())]);
            moved.correct(&mut addresses);
            addresses.remove(&NODE).unwrap_or_default()
        };
        assert!(
            !moved.record(NODE, "a:1", "a:1") && moved.record(NODE, "a:1", "a:2") && !moved.record(NODE, "a:1", "a:2")
        );
        assert_eq!(correct(&mut moved, "a:1"), "a:2");
        assert_eq!(correct(&mut moved, "a:3"), "a:3", "it has registered");
        assert_eq!(correct(&mut moved, "a:1"), "a:1", "that move is over");
        assert!(moved.record(NODE, "a:1", "a:2") && moved.record(NODE, "a:1", "a:1"));
        assert_eq!(correct(&mut moved, "a:1"), "a:1");
    }
}
