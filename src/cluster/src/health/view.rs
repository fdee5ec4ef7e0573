//! A snapshot of the health of all nodes, as seen by this node.

use crate::health::report::{HealthReport, ServingCondition};
use crate::health::timeouts::HUNG_AFTER_MS;
use crate::raft::Members;
use nightjar_base::NodeId;
use nightjar_control::Node;
use std::collections::{BTreeMap, BTreeSet};

/// The health of one node in a [`HealthView`].
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealth {
    /// Whether heartbeats have recently passed in both directions.
    pub(crate) is_reachable: bool,
    /// Whether this node's connection to the node is down.
    pub(crate) is_disconnected: bool,
    pub(crate) is_marked_down: bool,
    /// Whether round trips to the node are too long to keep a lease alive.
    pub(crate) has_high_latency: bool,
    /// The time since the node last sent anything. `None` if it never did, or if it is the local node.
    pub(crate) silence_ms: Option<u64>,
    /// The node's last report, which is stale unless `is_reachable` is set.
    pub(crate) report: HealthReport,
}

impl NodeHealth {
    pub(crate) fn has_hung_disk(&self) -> bool {
        u64::from(self.report.sync_ms) >= HUNG_AFTER_MS
    }

    /// The problems that the node last reported. `None` if it is unreachable.
    pub(crate) fn condition(&self) -> Option<&ServingCondition> {
        self.is_reachable.then_some(&self.report.condition)
    }
}

/// A snapshot of the health of all nodes, including this one.
#[derive(Debug)]
pub(crate) struct HealthView {
    pub(crate) own_id: NodeId,
    nodes: BTreeMap<NodeId, NodeHealth>,
    unknown_node_health: NodeHealth,
}

impl HealthView {
    pub(crate) fn new(own: NodeId, nodes: BTreeMap<NodeId, NodeHealth>) -> Self {
        Self { own_id: own, nodes, unknown_node_health: NodeHealth::default() }
    }

    pub(crate) fn node(&self, id: NodeId) -> &NodeHealth {
        self.nodes.get(&id).unwrap_or(&self.unknown_node_health)
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> &mut NodeHealth {
        self.nodes.entry(id).or_default()
    }

    fn reachable_nodes(&self) -> impl Iterator<Item = (NodeId, &NodeHealth)> {
        self.nodes.iter().filter(|(_, node)| node.is_reachable).map(|(id, node)| (*id, node))
    }

    /// The reports of the other reachable nodes.
    pub(crate) fn reachable_peer_reports(&self) -> impl Iterator<Item = (NodeId, &HealthReport)> {
        self.reachable_nodes().filter(|(id, _)| *id != self.own_id).map(|(id, node)| (id, &node.report))
    }

    /// The nodes whose last report said that they are witnesses.
    pub(crate) fn witnesses(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.report.is_witness).map(|(id, _)| *id).collect()
    }

    /// Whether clients can use `node`: it is active, not marked as down, and not a witness.
    pub(crate) fn accepts_clients(&self, node: &Node) -> bool {
        node.is_serving() && !self.node(node.id()).report.is_witness
    }

    /// Whether `observer` suspects `node` to be down, according to the observer's last health report.
    pub(crate) fn suspects(&self, observer: NodeId, node: NodeId) -> bool {
        self.node(observer).report.suspected_nodes.contains(&node)
    }

    /// The nodes that `observer` cannot reach, except those that the cluster has already marked as down.
    pub(crate) fn unreachable_from(&self, observer: NodeId) -> impl Iterator<Item = NodeId> {
        self.node(observer).report.suspected_nodes.iter().copied().filter(|node| !self.node(*node).is_marked_down)
    }

    /// Whether the predicate is true for a majority of the voters.
    pub(crate) fn is_voter_majority(&self, members: &Members, predicate: impl Fn(NodeId, &NodeHealth) -> bool) -> bool {
        members.is_majority(|voter| predicate(NodeId(voter), self.node(NodeId(voter))))
    }

    /// Whether most voters suspect `node` to be down.
    pub(crate) fn majority_suspects(&self, node: NodeId, members: &Members) -> bool {
        let suspects = |voter: &NodeId| self.node(*voter).is_reachable && self.suspects(*voter, node);
        members.voters.iter().copied().map(NodeId).filter(suspects).count() * 2 > members.voters.len()
    }

    /// Whether `node` is reachable and reaches a majority of the voters. Under Raft, a leader without a majority stays
    /// the leader, but commits nothing.
    pub(crate) fn can_lead(&self, node: NodeId, members: &Members) -> bool {
        self.node(node).is_reachable && self.is_voter_majority(members, |voter, _| !self.suspects(node, voter))
    }

    /// Whether a majority of the voters are reachable and have working disks, not counting the node `without`.
    pub(crate) fn can_commit(&self, members: &Members, without: Option<NodeId>) -> bool {
        self.is_voter_majority(members, |id, node| Some(id) != without && node.is_reachable && !node.has_hung_disk())
    }

    /// The reachable nodes whose disks hang.
    pub(crate) fn nodes_with_hung_disks(&self) -> BTreeSet<NodeId> {
        self.reachable_nodes().filter(|(_, node)| node.has_hung_disk()).map(|(id, _)| id).collect()
    }

    /// The longest sync time of any reachable node, in milliseconds. Hung disks are ignored, because no commit waits
    /// for them.
    pub(crate) fn slowest_sync_ms(&self) -> u32 {
        self.reachable_nodes()
            .filter(|(_, node)| !node.has_hung_disk())
            .map(|(_, node)| node.report.sync_ms)
            .max()
            .unwrap_or(0)
    }

    /// All pairs of running nodes in which at least one cannot reach the other.
    pub(crate) fn unreachable_node_pairs(&self) -> BTreeSet<(NodeId, NodeId)> {
        self.reachable_nodes()
            .flat_map(|(id, _)| self.unreachable_from(id).map(move |other| (id.min(other), id.max(other))))
            .collect()
    }
}
