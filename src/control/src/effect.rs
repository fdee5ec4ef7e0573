//! The effects of an applied op, on which the rest of the node acts.

use crate::bridges::Owner;
use nightjar_base::{IncarnationId, NodeId};
use std::sync::Arc;
use thiserror::Error;

/// A consequence of an applied op.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlEffect {
    /// The settings or the protocol version have changed.
    SettingsChanged,
    /// A node was added, changed or removed.
    NodesChanged,
    /// A node's process has ended, so its connections and routes are gone.
    IncarnationDown {
        /// The ID of the process that has ended.
        incarnation: IncarnationId,
        /// The node that ran the process.
        node: NodeId,
    },
    /// The desired placement has changed.
    PlacementChanged,
    /// The routes have changed, and [`Control::routes_epoch`](crate::Control::routes_epoch) has increased.
    RoutesChanged,
    /// A bridge has a new owner, or its owner must release it.
    BridgesChanged {
        /// The name of the bridge.
        name: Arc<str>,
        /// The current owner.
        owner: Option<Owner>,
        /// Whether the owner must stop the bridge and release it.
        release: bool,
    },
    /// The settings that override the config files at run time have changed.
    OverlayChanged,
    /// The op was refused.
    Refused(Refusal),
}

/// Why an op was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The cluster has not been formed yet.
    #[error("the cluster has not been formed")]
    NotFormed,
    /// The cluster exists already.
    #[error("the cluster has been formed already")]
    AlreadyFormed,
    /// The settings are invalid.
    #[error("a cluster needs at least one shard, one replica and distinct members")]
    BadSettings,
    /// There is no node with this id.
    #[error("node {0} is not in the cluster")]
    UnknownNode(NodeId),
    /// The node has left or was replaced.
    #[error(
        "node {0} has left the cluster or was replaced; start it with an empty data directory to join as a new node"
    )]
    GoneNode(NodeId),
    /// The process with this incarnation has ended, or belongs to another node.
    #[error("incarnation {0} has ended")]
    DeadIncarnation(IncarnationId),
    /// The maximum number of nodes is reached.
    #[error("the cluster has reached the maximum number of nodes")]
    Full,
    /// The protocol versions are incompatible.
    #[error("protocol version {requested} is not compatible with version {current} of the cluster and its nodes")]
    Version {
        /// The requested version.
        requested: u16,
        /// The version in use.
        current: u16,
    },
    /// The cluster would have no active node.
    #[error("the last active node cannot leave")]
    LastNode,
    /// A node cannot replace itself.
    #[error("a node cannot replace itself")]
    Itself,
    /// The op was based on an outdated version of the run-time settings overrides.
    #[error("the settings were changed concurrently")]
    Overtaken,
    /// The placement contains an unknown node or has the wrong number of shards.
    #[error("the placement names an unknown node or has the wrong number of shards")]
    BadPlacement,
}
