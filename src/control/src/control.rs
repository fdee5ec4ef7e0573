//! The control group's state and its read accessors.

use crate::apply::check_protocol_version;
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
    /// The number of the control group's Raft group, which prefixes all its row keys.
    pub(crate) group_number: u16,
    pub(crate) applied_index: u64,
    pub(crate) settings: Option<Settings>,
    pub(crate) protocol_version: u16,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) placement: Placement,
    pub(crate) routes: Routes,
    pub(crate) bridges: BTreeMap<Arc<str>, Bridge>,
    pub(crate) overrides: BridgeOverrides,
    pub(crate) dirty_rows: DirtyRows,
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
            group_number: group,
            applied_index: 0,
            settings: None,
            protocol_version: 0,
            nodes: BTreeMap::new(),
            placement: Placement::default(),
            routes: Routes::default(),
            bridges: BTreeMap::new(),
            overrides: BridgeOverrides::default(),
            dirty_rows: DirtyRows::default(),
        }
    }

    /// The number of the control group's Raft group.
    #[must_use]
    pub fn group(&self) -> u16 {
        self.group_number
    }

    /// Marks the log entry `index`, which has no op, as applied.
    pub fn note_index(&mut self, index: u64) {
        self.applied_index = index;
    }

    /// The index of the last applied op.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied_index
    }

    /// The settings of the cluster; `None` before it is formed.
    #[must_use]
    pub fn settings(&self) -> Option<&Settings> {
        self.settings.as_ref()
    }

    /// The protocol version in use.
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.protocol_version
    }

    /// The next protocol version, if all nodes support it.
    #[must_use]
    pub fn next_protocol(&self) -> Option<u16> {
        let next = self.protocol_version.checked_add(1)?;
        self.settings?;
        self.members_without_next_protocol().next().is_none().then_some(next)
    }

    /// The members that have not registered a newer protocol version than the one in use.
    pub fn members_without_next_protocol(&self) -> impl Iterator<Item = &Node> {
        self.members().filter(|node| node.version <= self.protocol_version)
    }

    /// Whether a program of this version can join the cluster.
    ///
    /// # Errors
    /// [`Refusal::Version`], or [`Refusal::NotFormed`].
    pub fn admits(&self, version: u16) -> Result<(), Refusal> {
        self.settings.ok_or(Refusal::NotFormed)?;
        check_protocol_version(version, self.protocol_version)
    }

    /// All nodes sorted by id, including those that have left.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The nodes that have not left.
    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.stage != Stage::Gone)
    }

    /// The members that are marked as down, because they have no running process.
    pub fn down_members(&self) -> impl Iterator<Item = &Node> {
        self.members().filter(|node| node.incarnation.is_none())
    }

    /// The node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// The node whose current process has the ID `incarnation`.
    #[must_use]
    pub fn node_of(&self, incarnation: IncarnationId) -> Option<&Node> {
        self.nodes.values().find(|node| node.incarnation == Some(incarnation))
    }

    /// The node in this slot.
    #[must_use]
    pub(crate) fn node_at(&self, slot: NodeSlot) -> Option<&Node> {
        self.nodes.values().find(|node| node.slot == Some(slot))
    }

    /// The slots of all nodes that have not left.
    #[must_use]
    pub(crate) fn slots(&self) -> NodeSet {
        let slots = self.nodes.values().filter_map(|node| node.slot);
        slots.fold(NodeSet::default(), |set, slot| set.union(NodeSet::only(slot)))
    }

    /// The nodes in a set.
    pub fn nodes_in(&self, set: NodeSet) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(move |node| node.slot.is_some_and(|slot| set.contains(slot)))
    }

    /// The desired placement; empty until it is set. [`Self::plan`] computes a balanced one.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The nodes with transient subscribers whose filters match `topic`, without shared subscriptions.
    #[must_use]
    pub fn nodes_for(&self, topic: &str) -> NodeSet {
        self.routes.nodes_for(topic)
    }

    /// Appends to `out` the shared subscriptions that match `topic`, each with the nodes that have members with
    /// transient sessions.
    pub fn groups_for(&self, topic: &str, out: &mut Vec<GroupRoute>) {
        self.routes.groups_for(topic, out);
    }

    /// The sorted filters of a node's transient subscribers. The cost grows with the number of filters of all nodes.
    #[must_use]
    pub fn routes_of(&self, slot: NodeSlot) -> Vec<String> {
        self.routes.filters_of(slot)
    }

    /// A counter that increases with each change of the routes. Used to invalidate caches.
    #[must_use]
    pub fn routes_epoch(&self) -> u64 {
        self.routes.epoch
    }

    /// The number of distinct filters that have a route, ignoring any `$share/group/` prefix.
    #[must_use]
    pub fn route_count(&self) -> usize {
        self.routes.len()
    }

    /// The approximate memory used by the routes, in bytes. The cost grows with the number of filters.
    #[must_use]
    pub fn routes_memory(&self) -> usize {
        self.routes.memory_bytes()
    }

    /// All bridges, sorted by name.
    pub fn bridges(&self) -> impl Iterator<Item = (&Arc<str>, &Bridge)> {
        self.bridges.iter()
    }

    /// The settings that were changed at run time and override the config files.
    #[must_use]
    pub fn overlay(&self) -> &BridgeOverrides {
        &self.overrides
    }

    /// The bridge `name`.
    #[must_use]
    pub fn bridge(&self, name: &str) -> Option<&Bridge> {
        self.bridges.get(name)
    }
}
