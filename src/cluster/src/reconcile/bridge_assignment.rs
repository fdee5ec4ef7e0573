//! The assignment of bridges to nodes. Each bridge runs on one node at a time, which the control group chooses. Bridge
//! settings that were changed at run time are replicated as well, and override the configuration file of every node.
//!
//! ```text
//! configured here ─► BridgeWanted ─► control: owner ─► `assignment` ─► the node runs it ─► stopped here ─► BridgeReleased
//! ```

use crate::control_group;
use crate::member::Member;
use crate::operator::commands;
use crate::operator::commands::CommandError;
use nightjar_broker::ClusterHandle as _;
use nightjar_control::{Bridge, BridgeOverrides, ControlOp};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

/// The bridges of this node.
#[derive(Debug, Default)]
pub(crate) struct Bridges {
    /// The bridges in its configuration.
    configured: Mutex<BTreeSet<String>>,
    /// The bridges that the control group has assigned to it.
    assignment: watch::Sender<BridgeAssignment>,
    /// The bridges that it has stopped, as it was asked to.
    stopped: Mutex<BTreeSet<String>>,
    /// The number of the current overrides.
    overrides_number: watch::Sender<u64>,
}

/// The bridges that are assigned to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BridgeAssignment {
    /// The bridges to run.
    pub run: BTreeSet<String>,
    /// The bridges to stop, so that another node can run them.
    pub release: BTreeSet<String>,
}

/// See [`Member::want_bridges`].
pub(crate) fn want_bridges(member: &Member, names: BTreeSet<String>) {
    // The control group assigns a bridge only to nodes that ask for it.
    if member.options().is_witness {
        return;
    }
    *member.bridges.configured.lock() = names;
    member.nodes_changed.notify_one();
}

/// See [`Member::bridge_assignment`].
pub(crate) fn subscribe(member: &Member) -> watch::Receiver<BridgeAssignment> {
    member.bridges.assignment.subscribe()
}

/// See [`Member::runs_bridge`].
pub(crate) fn runs_bridge(member: &Member, name: &str) -> Option<bool> {
    let is_ours = |bridge: &Bridge| bridge.owner().is_some_and(|owner| owner.incarnation == member.incarnation());
    member.may_acknowledge().then(|| member.control.lock().bridge(name).is_some_and(is_ours))
}

/// See [`Member::bridge_stopped`].
pub(crate) fn bridge_stopped(member: &Member, name: String) {
    member.bridges.stopped.lock().insert(name);
    member.nodes_changed.notify_one();
}

/// See [`Member::bridge_overrides`].
pub(crate) fn bridge_overrides(member: &Member) -> BridgeOverrides {
    member.control.lock().overlay().clone()
}

/// See [`Member::bridge_override_changes`].
pub(crate) fn bridge_override_changes(member: &Member) -> watch::Receiver<u64> {
    member.bridges.overrides_number.subscribe()
}

/// See [`Member::set_bridge_overrides`].
pub(crate) async fn set_bridge_overrides(member: &Member, after: u64, text: Arc<str>) -> Result<bool, CommandError> {
    let op = ControlOp::OverlaySet { after, text: Arc::clone(&text) };
    commands::commit(member, &op).await?;
    let now = member.bridge_overrides();
    if now.number > after + 1 { Err(CommandError::Overtaken) } else { Ok(now.text == text) }
}

/// Applies what the control group says about the owners and settings of bridges.
pub(crate) fn apply(member: &Member) {
    let incarnation = member.incarnation();
    let mut assignment = BridgeAssignment::default();
    {
        let control = member.control.lock();
        member.bridges.overrides_number.send_replace(control.overlay().number);
        for (name, bridge) in
            control.bridges().filter(|(_, bridge)| bridge.owner().is_some_and(|owner| owner.incarnation == incarnation))
        {
            let names = if bridge.release() { &mut assignment.release } else { &mut assignment.run };
            names.insert(name.to_string());
        }
    }
    member.bridges.assignment.send_if_modified(|before| {
        let changed = *before != assignment;
        *before = assignment;
        changed
    });
    member.nodes_changed.notify_one();
}

/// Reports the bridges in this node's configuration and those that it has stopped.
pub(crate) async fn publish(member: &Member) {
    for op in bridge_ops(member) {
        control_group::commit(member, &op).await;
    }
}

fn bridge_ops(member: &Member) -> Vec<ControlOp> {
    let (incarnation, wanted) = (member.incarnation(), member.bridges.configured.lock().clone());
    let control = member.control.lock();
    let Some(slot) = control.node_of(incarnation).and_then(nightjar_control::Node::slot) else { return Vec::new() };
    let is_known = |name: &str| control.bridge(name).is_some_and(|bridge| bridge.wanted().contains(slot));
    let new = wanted.iter().filter(|name| !is_known(name)).map(|name| Arc::from(name.as_str()));
    let mut ops: Vec<ControlOp> = new.map(|name| ControlOp::BridgeWanted { name, incarnation }).collect();
    for (name, bridge) in control.bridges() {
        if bridge.wanted().contains(slot) && !wanted.contains(&**name) {
            ops.push(ControlOp::BridgeUnwanted { name: Arc::clone(name), incarnation });
        }
    }
    let mut stopped = member.bridges.stopped.lock();
    stopped.retain(|name| {
        let is_ours = |bridge: &Bridge| bridge.owner().is_some_and(|owner| owner.incarnation == incarnation);
        let is_asked = control.bridge(name).is_some_and(|bridge| is_ours(bridge) && bridge.release());
        if is_asked {
            ops.push(ControlOp::BridgeReleased { name: name.as_str().into(), incarnation });
        }
        is_asked
    });
    ops
}
