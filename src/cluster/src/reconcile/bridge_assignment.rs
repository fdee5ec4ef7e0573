//! The assignment of bridges to nodes. Each bridge runs on one node at a time, which the control group chooses. Bridge
//! settings that were changed at run time are replicated as well, and override the configuration file of every node.
//!
//! ```text
//! configured here ─► BridgeWanted ─► control: owner ─► `assignment` ─► the node runs it ─► stopped here ─► BridgeReleased
//! ```

use crate::control_group::ControlClient;
use crate::local_node::LocalNode;
use nightjar_control::{Bridge, ControlOp};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// The bridges that are assigned to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BridgeAssignment {
    /// The bridges to run.
    pub run: BTreeSet<String>,
    /// The bridges to stop, so that another node can run them.
    pub release: BTreeSet<String>,
}

/// The bridges that this node has configured, and those that the control group has assigned to it.
pub(crate) struct Bridges {
    node: Arc<LocalNode>,
    /// Wakes the reconcile loop, which calls [`Self::report_to_control_group`].
    wake_reconciler: Arc<Notify>,
    /// The bridges in this node's configuration.
    configured_bridges: Mutex<BTreeSet<String>>,
    /// The bridges that the control group has assigned to this node.
    assignment: watch::Sender<BridgeAssignment>,
    /// The bridges that this node has stopped so that another node can run them.
    stopped_bridges: Mutex<BTreeSet<String>>,
    /// The version number of the bridge settings that were changed at run time.
    overrides_version: watch::Sender<u64>,
}

impl Bridges {
    pub(crate) fn new(node: Arc<LocalNode>, wake_reconciler: Arc<Notify>) -> Self {
        Self {
            node,
            wake_reconciler,
            configured_bridges: Mutex::default(),
            assignment: watch::Sender::default(),
            stopped_bridges: Mutex::default(),
            overrides_version: watch::Sender::default(),
        }
    }

    pub(crate) fn set_configured(&self, names: BTreeSet<String>) {
        *self.configured_bridges.lock() = names;
        self.wake_reconciler.notify_one();
    }

    pub(crate) fn record_stopped(&self, name: String) {
        self.stopped_bridges.lock().insert(name);
        self.wake_reconciler.notify_one();
    }

    pub(crate) fn watch_assignment(&self) -> watch::Receiver<BridgeAssignment> {
        self.assignment.subscribe()
    }

    pub(crate) fn watch_overrides_version(&self) -> watch::Receiver<u64> {
        self.overrides_version.subscribe()
    }

    /// Whether the control state names this process as the owner of the bridge.
    pub(crate) fn owns_bridge(&self, name: &str) -> bool {
        let control = self.node.control.lock();
        control.bridge(name).and_then(Bridge::owner).is_some_and(|owner| owner.incarnation == self.node.incarnation())
    }

    /// Reads this node's bridge assignment and the version of the run-time settings from the control state, and
    /// notifies their watchers.
    pub(crate) fn notify_watchers(&self) {
        let incarnation = self.node.incarnation();
        let mut assignment = BridgeAssignment::default();
        {
            let control = self.node.control.lock();
            self.overrides_version.send_replace(control.overlay().number);
            for (name, bridge) in control
                .bridges()
                .filter(|(_, bridge)| bridge.owner().is_some_and(|owner| owner.incarnation == incarnation))
            {
                let names = if bridge.release() { &mut assignment.release } else { &mut assignment.run };
                names.insert(name.to_string());
            }
        }
        self.assignment.send_if_modified(|before| {
            let changed = *before != assignment;
            *before = assignment;
            changed
        });
        self.wake_reconciler.notify_one();
    }

    /// Reports this node's configured and stopped bridges to the control group.
    pub(crate) async fn report_to_control_group(&self, control: &ControlClient) {
        for op in self.pending_bridge_ops() {
            control.commit(&op).await;
        }
    }

    fn pending_bridge_ops(&self) -> Vec<ControlOp> {
        let incarnation = self.node.incarnation();
        let wanted = self.configured_bridges.lock().clone();
        let control = self.node.control.lock();
        let Some(slot) = control.node_of(incarnation).and_then(nightjar_control::Node::slot) else { return Vec::new() };
        let is_known = |name: &str| control.bridge(name).is_some_and(|bridge| bridge.wanted().contains(slot));
        let new = wanted.iter().filter(|name| !is_known(name)).map(|name| Arc::from(name.as_str()));
        let mut ops: Vec<ControlOp> = new.map(|name| ControlOp::BridgeWanted { name, incarnation }).collect();
        for (name, bridge) in control.bridges() {
            if bridge.wanted().contains(slot) && !wanted.contains(&**name) {
                ops.push(ControlOp::BridgeUnwanted { name: Arc::clone(name), incarnation });
            }
        }
        let mut stopped = self.stopped_bridges.lock();
        stopped.retain(|name| {
            let is_ours = |bridge: &Bridge| bridge.owner().is_some_and(|owner| owner.incarnation == incarnation);
            let is_release_requested = control.bridge(name).is_some_and(|bridge| is_ours(bridge) && bridge.release());
            if is_release_requested {
                ops.push(ControlOp::BridgeReleased { name: name.as_str().into(), incarnation });
            }
            is_release_requested
        });
        ops
    }
}
