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
    /// An incarnation has ended, with its connections and routes.
    IncarnationDown {
        /// The incarnation.
        incarnation: IncarnationId,
        /// The incarnation's node.
        node: NodeId,
    },
    /// The desired placement has changed.
    PlacementChanged,
    /// The routes have changed, and their epoch has increased.
    RoutesChanged,
    /// A bridge has a new owner, or its owner must release it.
    BridgesChanged {
        /// The bridge.
        name: Arc<str>,
        /// The current owner.
        owner: Option<Owner>,
        /// Whether the owner must stop and release it.
        release: bool,
    },
    /// The run-time overrides have changed.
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
    /// The incarnation has ended or belongs to another node.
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
    /// The overrides were changed in the meantime.
    #[error("the settings were changed concurrently")]
    Overtaken,
    /// The placement contains an unknown node or has the wrong number of shards.
    #[error("the placement names an unknown node or has the wrong number of shards")]
    BadPlacement,
}
