//! Applies operations to the control group's state. The result does not depend on when checkpoints were taken.

use crate::control::{BridgeOverrides, Control};
use crate::effect::{ControlEffect, Refusal};
use crate::node::{MAX_NODES, Node, Stage};
use crate::op::{ControlOp, NodeRegistration, Settings};
use crate::placement::Placement;
use nightjar_base::{IncarnationId, NodeId, Wall};
use std::collections::BTreeSet;
use std::sync::Arc;

type ApplyResult = Result<(), Refusal>;

impl Control {
    /// Applies one op of the log entry `index`. The ops of one entry share the index, and the state must not be frozen
    /// between them.
    ///
    /// Never fails: an invalid op changes nothing and causes [`ControlEffect::Refused`].
    pub fn apply(&mut self, index: u64, op: ControlOp, effects: &mut Vec<ControlEffect>) {
        self.applied_index = index;
        // Skip the copy of the bridges for route changes, which are by far the most frequent ops and do not affect
        // bridges.
        let bridges = (!matches!(op, ControlOp::Routes { .. })).then(|| self.bridges.clone());
        if let Err(refusal) = self.apply_op(op, effects) {
            effects.push(ControlEffect::Refused(refusal));
        }
        if let Some(old_bridges) = bridges {
            self.assign_bridges();
            self.report_bridge_changes(&old_bridges, effects);
        }
    }

    fn change_routes(
        &mut self,
        incarnation: IncarnationId,
        added: &[Arc<str>],
        removed: &[Arc<str>],
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        let slot = self.node_of(incarnation).and_then(Node::slot).ok_or(Refusal::DeadIncarnation(incarnation))?;
        if self.routes.change_node_routes(slot, added, removed) {
            effects.push(ControlEffect::RoutesChanged);
        }
        Ok(())
    }

    fn apply_op(&mut self, op: ControlOp, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        if self.settings.is_none() && !matches!(op, ControlOp::Form { .. }) {
            return Err(Refusal::NotFormed);
        }
        match op {
            ControlOp::Form { settings, protocol, members, now } => {
                self.form_cluster(settings, protocol, &members, now, effects)
            }
            ControlOp::ReplicasSet { replicas } => self.set_replicas(replicas, effects),
            ControlOp::ProtocolRaised { to } => self.raise_protocol(to, effects),
            ControlOp::NodeJoined { start, now } => self.apply_node_joined(&start, now, effects),
            ControlOp::NodeStarted { start, now } => self.apply_node_started(&start, now, effects),
            ControlOp::NodeUp { id, incarnation, now } => {
                self.activate_node(id, incarnation, Stage::Joining, now, effects)
            }
            ControlOp::NodeResumed { id, incarnation, now } => {
                self.activate_node(id, incarnation, Stage::Draining, now, effects)
            }
            ControlOp::NodeDown { id, incarnation, now } => self.apply_node_down(id, incarnation, now, effects),
            ControlOp::NodeDraining { id, now } => self.set_stage(id, Stage::Draining, now, effects),
            ControlOp::NodeLeft { id, now } => self.apply_node_left(id, now, effects),
            ControlOp::NodeReplaced { old, new, now } => self.apply_node_replaced(old, new, now, effects),
            ControlOp::PlacementSet { placement } => self.set_placement(placement, effects),
            ControlOp::BridgeWanted { name, incarnation } => self.apply_bridge_wanted(name, incarnation),
            ControlOp::BridgeUnwanted { name, incarnation } => {
                self.apply_bridge_unwanted(&name, incarnation);
                Ok(())
            }
            ControlOp::BridgeReleased { name, incarnation } => {
                self.apply_bridge_released(&name, incarnation);
                Ok(())
            }
            ControlOp::Routes { incarnation, added, removed } => {
                self.change_routes(incarnation, &added, &removed, effects)
            }
            ControlOp::OverlaySet { after, text } => self.set_overrides(after, text, effects),
        }
    }

    fn form_cluster(
        &mut self,
        settings: Settings,
        protocol: u16,
        members: &[NodeRegistration],
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        if self.settings.is_some() {
            return Err(Refusal::AlreadyFormed);
        }
        if members.len() > MAX_NODES {
            return Err(Refusal::Full);
        }
        let ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
        let incarnations: BTreeSet<IncarnationId> = members.iter().map(|member| member.incarnation).collect();
        let are_distinct = !ids.is_empty() && ids.len() == members.len() && incarnations.len() == members.len();
        if !are_distinct || settings.shards == 0 || settings.replicas == 0 {
            return Err(Refusal::BadSettings);
        }
        for member in members {
            check_protocol_version(member.version, protocol)?;
        }
        (self.settings, self.protocol_version) = (Some(settings), protocol);
        for member in members {
            self.add_node(member, Stage::Active, now)?;
        }
        effects.extend([ControlEffect::SettingsChanged, ControlEffect::NodesChanged]);
        Ok(())
    }

    fn set_replicas(&mut self, replicas: u8, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        let Some(settings) = self.settings.as_mut().filter(|_| replicas > 0) else { return Err(Refusal::BadSettings) };
        if std::mem::replace(&mut settings.replicas, replicas) != replicas {
            effects.push(ControlEffect::SettingsChanged);
        }
        Ok(())
    }

    fn raise_protocol(&mut self, to: u16, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        if to == self.protocol_version {
            return Ok(());
        }
        if self.next_protocol() != Some(to) {
            return Err(Refusal::Version { requested: to, current: self.protocol_version });
        }
        self.protocol_version = to;
        effects.push(ControlEffect::SettingsChanged);
        Ok(())
    }

    /// Adds a new node.
    fn add_node(&mut self, start: &NodeRegistration, stage: Stage, now: Wall) -> ApplyResult {
        let slot = self.slots().first_free_slot().ok_or(Refusal::Full)?;
        let node = Node {
            id: start.id,
            slot: Some(slot),
            stage,
            incarnation: Some(start.incarnation),
            changed_at: now,
            name: start.name.clone(),
            address: start.address.clone(),
            client_address: start.client_address.clone(),
            version: start.version,
            past_incarnations: Vec::new(),
        };
        self.nodes.insert(start.id, node);
        self.dirty_rows.changed_nodes.insert(start.id);
        Ok(())
    }

    fn apply_node_joined(
        &mut self,
        start: &NodeRegistration,
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        // The node may already be known: a change of leader can cause the join to be proposed twice.
        if self.nodes.contains_key(&start.id) {
            return self.apply_node_started(start, now, effects);
        }
        self.admits(start.version)?;
        if self.is_known_incarnation(start.incarnation) {
            return Err(Refusal::DeadIncarnation(start.incarnation));
        }
        self.add_node(start, Stage::Joining, now)?;
        effects.push(ControlEffect::NodesChanged);
        Ok(())
    }

    fn apply_node_started(
        &mut self,
        start: &NodeRegistration,
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        let current_incarnation = self.member_mut(start.id)?.incarnation;
        self.admits(start.version)?;
        if current_incarnation != Some(start.incarnation) {
            if self.is_known_incarnation(start.incarnation) {
                return Err(Refusal::DeadIncarnation(start.incarnation));
            }
            self.end_incarnation(start.id, effects);
        }
        let node = self.member_mut(start.id)?;
        if current_incarnation != Some(start.incarnation) {
            node.incarnation = Some(start.incarnation);
            node.changed_at = now;
        }
        node.name = start.name.clone();
        node.address = start.address.clone();
        node.client_address = start.client_address.clone();
        node.version = start.version;
        self.dirty_rows.changed_nodes.insert(start.id);
        effects.push(ControlEffect::NodesChanged);
        Ok(())
    }

    /// Activates a node only if it is in stage `from`, so that a repeated or late op does not undo later changes.
    fn activate_node(
        &mut self,
        id: NodeId,
        incarnation: IncarnationId,
        from: Stage,
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        let node = self.member_mut(id)?;
        if node.incarnation != Some(incarnation) {
            return Err(Refusal::DeadIncarnation(incarnation));
        }
        if node.stage == from { self.set_stage(id, Stage::Active, now, effects) } else { Ok(()) }
    }

    fn apply_node_down(
        &mut self,
        id: NodeId,
        incarnation: IncarnationId,
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        let node = self.member_mut(id)?;
        if node.incarnation != Some(incarnation) {
            return Err(Refusal::DeadIncarnation(incarnation));
        }
        node.changed_at = now;
        self.end_incarnation(id, effects);
        effects.push(ControlEffect::NodesChanged);
        Ok(())
    }

    fn set_stage(&mut self, id: NodeId, stage: Stage, now: Wall, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        let node = self.member_mut(id)?;
        if node.stage != stage {
            (node.stage, node.changed_at) = (stage, now);
            self.dirty_rows.changed_nodes.insert(id);
            effects.push(ControlEffect::NodesChanged);
        }
        Ok(())
    }

    fn apply_node_left(&mut self, id: NodeId, now: Wall, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        self.member_mut(id)?;
        if !self.members().any(|node| node.id != id && node.stage == Stage::Active) {
            return Err(Refusal::LastNode);
        }
        self.remove_node(id, now, effects);
        Ok(())
    }

    fn apply_node_replaced(
        &mut self,
        old: NodeId,
        new: NodeId,
        now: Wall,
        effects: &mut Vec<ControlEffect>,
    ) -> ApplyResult {
        self.member_mut(old)?;
        self.member_mut(new)?;
        if old == new {
            return Err(Refusal::Itself);
        }
        self.set_stage(new, Stage::Active, now, effects)?;
        self.remove_node(old, now, effects);
        if self.placement.replace_voter(old, new) {
            self.dirty_rows.placement_changed = true;
            effects.push(ControlEffect::PlacementChanged);
        }
        Ok(())
    }

    fn set_placement(&mut self, placement: Placement, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        let shards = self.settings.map_or(0, |settings| usize::from(settings.shards));
        let member = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.stage != Stage::Gone);
        let are_distinct = |ids: &[NodeId]| ids.iter().collect::<BTreeSet<_>>().len() == ids.len();
        let is_valid = |ids: &Vec<NodeId>| !ids.is_empty() && are_distinct(ids) && ids.iter().all(member);
        if placement.shards.len() != shards || !placement.shards.iter().all(is_valid) || !is_valid(&placement.control) {
            return Err(Refusal::BadPlacement);
        }
        if self.placement != placement {
            self.placement = placement;
            self.dirty_rows.placement_changed = true;
            effects.push(ControlEffect::PlacementChanged);
        }
        Ok(())
    }

    fn set_overrides(&mut self, after: u64, text: Arc<str>, effects: &mut Vec<ControlEffect>) -> ApplyResult {
        if self.overrides.number != after {
            return Err(Refusal::Overtaken);
        }
        self.overrides = BridgeOverrides { number: after + 1, text };
        self.dirty_rows.overrides_changed = true;
        effects.push(ControlEffect::OverlayChanged);
        Ok(())
    }

    /// The node with this ID. Fails if it is unknown or has left.
    fn member_mut(&mut self, id: NodeId) -> Result<&mut Node, Refusal> {
        let node = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode(id))?;
        if node.stage == Stage::Gone { Err(Refusal::GoneNode(id)) } else { Ok(node) }
    }

    /// Whether `incarnation` identifies the current process of any node, or a recently ended one.
    fn is_known_incarnation(&self, incarnation: IncarnationId) -> bool {
        self.nodes
            .values()
            .any(|node| node.incarnation == Some(incarnation) || node.past_incarnations.contains(&incarnation))
    }

    fn remove_node(&mut self, id: NodeId, now: Wall, effects: &mut Vec<ControlEffect>) {
        self.end_incarnation(id, effects);
        if let Some(node) = self.nodes.get_mut(&id) {
            (node.stage, node.changed_at, node.slot) = (Stage::Gone, now, None);
        }
        self.dirty_rows.changed_nodes.insert(id);
        effects.push(ControlEffect::NodesChanged);
    }

    /// Marks a node's current process as ended, removes its routes and releases its bridges.
    fn end_incarnation(&mut self, id: NodeId, effects: &mut Vec<ControlEffect>) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let (Some(slot), Some(incarnation)) = (node.slot, node.end_incarnation()) else { return };
        self.dirty_rows.changed_nodes.insert(id);
        effects.push(ControlEffect::IncarnationDown { incarnation, node: id });
        if self.routes.remove_node_routes(slot) {
            effects.push(ControlEffect::RoutesChanged);
        }
        self.release_bridges_of(incarnation, slot);
    }
}

/// Checks that a node that registers the protocol `version` can use the `current` protocol. `version` must be the
/// current version or the next one.
pub(crate) fn check_protocol_version(version: u16, current: u16) -> ApplyResult {
    if version == current || version.checked_sub(1) == Some(current) {
        return Ok(());
    }
    Err(Refusal::Version { requested: version, current })
}
