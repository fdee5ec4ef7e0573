//! Assigns each bridge to exactly one node at a time.
//!
//! ```text
//!               a serving node wants it
//!   no owner ────────────────────────────────▶ owned ◀──┐ no other node can run it, or the owner serves again
//!      ▲                                         │      │
//!      │◀──── IncarnationDown, BridgeReleased ───┤      │
//!      │                                         ▼      │
//!      └◀──── IncarnationDown, BridgeReleased ── release requested: the owner drains, or no longer wants it
//! ```
//!
//! An owner keeps a bridge until its incarnation ends or it reports that it has stopped: a bridge must never run twice.

use crate::control::Control;
use crate::effect::{ControlEffect, Refusal};
use crate::node::{Node, NodeSet, NodeSlot};
use nightjar_base::{IncarnationId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The owner of a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The node that runs the bridge.
    pub node: NodeId,
    /// The incarnation of the node's process that runs the bridge.
    pub incarnation: IncarnationId,
    /// The log index at which the node became the owner.
    pub since: u64,
}

/// The assignment state of a bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bridge {
    pub(crate) wanted_by: NodeSet,
    pub(crate) owner: Option<Owner>,
    pub(crate) must_release: bool,
}

impl Bridge {
    /// The nodes that have the bridge in their configuration.
    #[must_use]
    pub fn wanted(&self) -> NodeSet {
        self.wanted_by
    }

    /// The node that runs the bridge.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        self.owner
    }

    /// Whether the owner has been asked to stop and release the bridge.
    #[must_use]
    pub fn release(&self) -> bool {
        self.must_release
    }
}

impl Control {
    pub(crate) fn apply_bridge_wanted(&mut self, name: Arc<str>, incarnation: IncarnationId) -> Result<(), Refusal> {
        let slot = self.node_of(incarnation).and_then(Node::slot).ok_or(Refusal::DeadIncarnation(incarnation))?;
        self.bridges.entry(name).or_default().wanted_by.insert(slot);
        Ok(())
    }

    pub(crate) fn apply_bridge_unwanted(&mut self, name: &str, incarnation: IncarnationId) {
        let Some(slot) = self.node_of(incarnation).and_then(Node::slot) else { return };
        if let Some(bridge) = self.bridges.get_mut(name) {
            bridge.wanted_by.remove(slot);
        }
    }

    /// Takes the bridge from its owner and reassigns it. The previous owner is chosen again only if no other node can
    /// run the bridge.
    pub(crate) fn apply_bridge_released(&mut self, name: &str, incarnation: IncarnationId) {
        let Some(bridge) = self.bridges.get_mut(name) else { return };
        let Some(owner) = bridge.owner.filter(|owner| owner.incarnation == incarnation) else { return };
        bridge.owner = None;
        bridge.must_release = false;
        let wanted = bridge.wanted_by;
        let others = self.nodes.get(&owner.node).and_then(Node::slot).map_or(wanted, |slot| wanted.without(slot));
        let next = self.choose_owner(others, &self.bridge_counts_by_node());
        if let Some(bridge) = self.bridges.get_mut(name) {
            bridge.owner = next;
        }
    }

    /// Releases all bridges of a node's process that has ended.
    pub(crate) fn release_bridges_of(&mut self, incarnation: IncarnationId, slot: NodeSlot) {
        for bridge in self.bridges.values_mut() {
            bridge.wanted_by.remove(slot);
            if bridge.owner.is_some_and(|owner| owner.incarnation == incarnation) {
                bridge.owner = None;
                bridge.must_release = false;
            }
        }
    }

    /// Assigns every bridge that has no owner, asks draining or unconfigured owners to release their bridges, and
    /// removes the bridges that no node has in its configuration.
    pub(crate) fn assign_bridges(&mut self) {
        let mut loads = self.bridge_counts_by_node();
        let mut bridges = std::mem::take(&mut self.bridges);
        for bridge in bridges.values_mut() {
            let Some(owner) = bridge.owner else {
                bridge.owner = self.choose_owner(bridge.wanted_by, &loads);
                if let Some(owner) = bridge.owner {
                    *loads.entry(owner.node).or_default() += 1;
                }
                continue;
            };
            let slot = self.nodes.get(&owner.node).and_then(Node::slot);
            let unwanted = slot.is_none_or(|slot| !bridge.wanted_by.contains(slot));
            // A draining owner keeps the bridge while no other node can run it.
            bridge.must_release =
                unwanted || (!self.is_serving(owner.node) && self.choose_owner(bridge.wanted_by, &loads).is_some());
        }
        bridges.retain(|_, bridge| bridge.owner.is_some() || !bridge.wanted_by.is_empty());
        self.bridges = bridges;
    }

    /// Counts the bridges that each node owns.
    fn bridge_counts_by_node(&self) -> BTreeMap<NodeId, usize> {
        let mut loads = BTreeMap::new();
        for owner in self.bridges.values().filter_map(|bridge| bridge.owner) {
            *loads.entry(owner.node).or_default() += 1;
        }
        loads
    }

    /// Picks the node in `wanted` that is active, up and runs the fewest bridges. The lowest ID breaks a tie.
    fn choose_owner(&self, wanted: NodeSet, loads: &BTreeMap<NodeId, usize>) -> Option<Owner> {
        let serving = self.nodes_in(wanted).filter(|node| node.is_serving());
        let best = serving.min_by_key(|node| (loads.get(&node.id).copied().unwrap_or(0), node.id))?;
        best.incarnation.map(|incarnation| Owner { node: best.id, incarnation, since: self.applied_index })
    }

    fn is_serving(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(Node::is_serving)
    }

    /// Emits an effect for each bridge whose owner or release flag differs from `before`.
    pub(crate) fn report_bridge_changes(
        &mut self,
        before: &BTreeMap<Arc<str>, Bridge>,
        effects: &mut Vec<ControlEffect>,
    ) {
        self.dirty_rows.bridges_changed |= *before != self.bridges;
        let mut report = |name: &Arc<str>, owner, release| {
            effects.push(ControlEffect::BridgesChanged { name: name.clone(), owner, release });
        };
        for (name, now) in &self.bridges {
            let reported = before.get(name).map_or((None, false), |bridge| (bridge.owner, bridge.must_release));
            if reported != (now.owner, now.must_release) {
                report(name, now.owner, now.must_release);
            }
        }
        for (name, _) in before.iter().filter(|(name, old)| old.owner.is_some() && !self.bridges.contains_key(*name)) {
            report(name, None, false);
        }
    }
}
