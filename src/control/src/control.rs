//! The control group's state and its read accessors.

use crate::apply::check_version;
use crate::bridges::Bridge;
use crate::effect::Refusal;
use crate::freeze::DirtyRows;
use crate::node::{Node, NodeSet, NodeSlot, Stage};
use crate::op::Settings;
use crate::placement::Placement;
use crate::routes::{GroupRoute, Routes};
use nightjar_base::{IncarnationId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The deterministic state machine of the control group.
#[derive(Debug)]
pub struct Control {
    /// The group's number, the prefix of its keys.
    pub(crate) group: u16,
    pub(crate) applied: u64,
    pub(crate) settings: Option<Settings>,
    pub(crate) protocol: u16,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) placement: Placement,
    pub(crate) routes: Routes,
    pub(crate) bridges: BTreeMap<Arc<str>, Bridge>,
    pub(crate) overlay: BridgeOverrides,
    pub(crate) rows: DirtyRows,
}

/// Settings that were changed at run time and override the config file of every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeOverrides {
    /// The version of the overrides; 0 if there are none.
    pub number: u64,
    /// The complete overrides, in a format that only the nodes interpret.
    pub text: Arc<str>,
}

impl Control {
    /// The state before a cluster is formed. `group` is the number of the Raft group.
    #[must_use]
    pub fn new(group: u16) -> Self {
        Self {
            group,
            applied: 0,
            settings: None,
            protocol: 0,
            nodes: BTreeMap::new(),
            placement: Placement::default(),
            routes: Routes::default(),
            bridges: BTreeMap::new(),
            overlay: BridgeOverrides::default(),
            rows: DirtyRows::default(),
        }
    }

    /// The group's number.
    #[must_use]
    pub fn group(&self) -> u16 {
        self.group
    }

    /// Marks the log entry `index`, which has no op, as applied.
    pub fn note_index(&mut self, index: u64) {
        self.applied = index;
    }

    /// The index of the last applied op.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The settings of the cluster; `None` before it is formed.
    #[must_use]
    pub fn settings(&self) -> Option<&Settings> {
        self.settings.as_ref()
    }

    /// The protocol version in use.
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.protocol
    }

    /// The next protocol version, if all nodes support it.
    #[must_use]
    pub fn next_protocol(&self) -> Option<u16> {
        let next = self.protocol.checked_add(1)?;
        self.settings?;
        self.members().all(|node| node.version >= next).then_some(next)
    }

    /// Whether a program of this version can join the cluster.
    ///
    /// # Errors
    /// [`Refusal::Version`], or [`Refusal::NotFormed`].
    pub fn admits(&self, version: u16) -> Result<(), Refusal> {
        self.settings.ok_or(Refusal::NotFormed)?;
        check_version(version, self.protocol)
    }

    /// All nodes sorted by id, including those that have left.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The nodes that have not left.
    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.stage != Stage::Gone)
    }

    /// The members that are marked as down, because they have no live incarnation.
    pub fn down_members(&self) -> impl Iterator<Item = &Node> {
        self.members().filter(|node| node.incarnation.is_none())
    }

    /// The node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// The node whose current incarnation this is.
    #[must_use]
    pub fn node_of(&self, incarnation: IncarnationId) -> Option<&Node> {
        self.nodes.values().find(|node| node.incarnation == Some(incarnation))
    }

    /// The node in this slot.
    #[must_use]
    pub fn node_at(&self, slot: NodeSlot) -> Option<&Node> {
        self.nodes.values().find(|node| node.slot == Some(slot))
    }

    /// The slots of all nodes that have not left.
    #[must_use]
    pub fn slots(&self) -> NodeSet {
        let slots = self.nodes.values().filter_map(|node| node.slot);
        slots.fold(NodeSet::default(), |set, slot| set.union(NodeSet::only(slot)))
    }

    /// The nodes in a set.
    pub fn nodes_in(&self, set: NodeSet) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(move |node| node.slot.is_some_and(|slot| set.contains(slot)))
    }

    /// The desired placement; empty until it is set. [`plan`](Self::plan) computes a balanced one.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The nodes with transient subscribers whose filters match `topic`, without shared subscriptions.
    #[must_use]
    pub fn nodes_for(&self, topic: &str) -> NodeSet {
        self.routes.nodes_for(topic)
    }

    /// Adds the shared subscriptions whose filters match `topic`, with the nodes that have transient members.
    pub fn groups_for(&self, topic: &str, out: &mut Vec<GroupRoute>) {
        self.routes.groups_for(topic, out);
    }

    /// The filters of a node's transient subscribers, sorted. Visits every filter.
    #[must_use]
    pub fn routes_of(&self, slot: NodeSlot) -> Vec<String> {
        self.routes.filters_of(slot)
    }

    /// A counter that increases with each change of the routes. Used to invalidate caches.
    #[must_use]
    pub fn routes_epoch(&self) -> u64 {
        self.routes.epoch
    }

    /// The number of different filters with a route, without share names.
    #[must_use]
    pub fn route_count(&self) -> usize {
        self.routes.len()
    }

    /// Approximate memory used by the routes. Visits every filter.
    #[must_use]
    pub fn routes_memory(&self) -> usize {
        self.routes.memory()
    }

    /// All bridges, sorted by name.
    pub fn bridges(&self) -> impl Iterator<Item = (&Arc<str>, &Bridge)> {
        self.bridges.iter()
    }

    /// The run-time overrides.
    #[must_use]
    pub fn overlay(&self) -> &BridgeOverrides {
        &self.overlay
    }

    /// The bridge `name`.
    #[must_use]
    pub fn bridge(&self, name: &str) -> Option<&Bridge> {
        self.bridges.get(name)
    }
}
