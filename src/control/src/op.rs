//! The ops that change the control group's state. An op that needs the time carries it, so applying needs no clock.
//!
//! The log stores ops and every replica applies them. Variants may therefore only be appended, and the fields and
//! behaviour of an existing variant must never change.

use crate::placement::Placement;
use nightjar_base::{IncarnationId, NodeId, Wall, encoding};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use thiserror::Error;

/// The format version of new ops.
const OP_FORMAT_VERSION: u8 = 1;

/// The size limit for an encoded op, in bytes. It is well below the size limit for messages between nodes.
pub(crate) const MAX_OP: u64 = 4 * 1024 * 1024;

/// A change of the control group's state.
///
/// An op from a process that has ended is ignored or answered with [`Refused`](crate::ControlEffect::Refused). It is
/// never applied in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlOp {
    /// Forms the cluster. All members are active.
    Form {
        /// Settings, most of which cannot be changed later.
        settings: Settings,
        /// The initial protocol version.
        protocol: u16,
        /// The first members.
        members: Vec<NodeRegistration>,
        /// When the op was proposed.
        now: Wall,
    },
    /// Changes the number of voters of each shard.
    ReplicasSet {
        /// The new number of voters.
        replicas: u8,
    },
    /// Changes the protocol version. Every node that has not left must support it.
    ProtocolRaised {
        /// The new protocol version, which must be one higher than the current one.
        to: u16,
    },
    /// Adds a new node, which must first receive the state.
    NodeJoined {
        /// The registration of the node's process.
        start: NodeRegistration,
        /// When the op was proposed.
        now: Wall,
    },
    /// A known node has started a new process. Its previous process counts as ended.
    NodeStarted {
        /// The registration of the node's new process.
        start: NodeRegistration,
        /// When the op was proposed.
        now: Wall,
    },
    /// A joining node has received the state and may get shards. Ignored in other stages, since the op may be late.
    NodeUp {
        /// The ID of the node that has received the state.
        id: NodeId,
        /// The ID of the node's current process. The op is refused for any other.
        incarnation: IncarnationId,
        /// When the op was proposed.
        now: Wall,
    },
    /// A node's process has ended, or was unreachable for so long that it counts as ended.
    NodeDown {
        /// The ID of the node whose process has ended.
        id: NodeId,
        /// The ID of the node's current process. The op is refused for any other.
        incarnation: IncarnationId,
        /// When the op was proposed.
        now: Wall,
    },
    /// Starts moving a node's shards and bridges to other nodes.
    NodeDraining {
        /// The ID of the node to drain.
        id: NodeId,
        /// When the op was proposed.
        now: Wall,
    },
    /// Removes a node permanently.
    NodeLeft {
        /// The ID of the node to remove.
        id: NodeId,
        /// When the op was proposed.
        now: Wall,
    },
    /// Replaces a node permanently.
    NodeReplaced {
        /// The node to remove.
        old: NodeId,
        /// The replacement, a known node.
        new: NodeId,
        /// When the op was proposed.
        now: Wall,
    },
    /// Sets the desired placement.
    PlacementSet {
        /// The desired voters of every Raft group.
        placement: Placement,
    },
    /// Changes the routes of an incarnation's transient subscribers: adds the filters that gained their first
    /// subscriber, and removes those that lost their last. A filter in both lists is added.
    Routes {
        /// The process that has the subscribers. The op is refused if that process has ended.
        incarnation: IncarnationId,
        /// The added filters as subscribed, including any `$share/group/` prefix. A shared filter is listed twice in a
        /// row for two members, three times for four members, and so on. The latest op about a filter replaces earlier
        /// ones.
        added: Vec<Arc<str>>,
        /// The removed filters as subscribed, including any `$share/group/` prefix.
        removed: Vec<Arc<str>>,
    },
    /// A node's process has this bridge in its configuration and can run it.
    BridgeWanted {
        /// The name of the bridge.
        name: Arc<str>,
        /// The process that can run the bridge. The op is refused if that process has ended.
        incarnation: IncarnationId,
    },
    /// A node's process no longer has this bridge in its configuration. If it owns the bridge, it must stop and release
    /// the bridge.
    BridgeUnwanted {
        /// The name of the bridge.
        name: Arc<str>,
        /// The process whose configuration has changed.
        incarnation: IncarnationId,
    },
    /// The owner has stopped the bridge.
    BridgeReleased {
        /// The name of the bridge.
        name: Arc<str>,
        /// The process that owns the bridge. The op is ignored for any other.
        incarnation: IncarnationId,
    },
    /// Cancels the draining of a node. Ignored in other stages.
    NodeResumed {
        /// The ID of the draining node.
        id: NodeId,
        /// The ID of the node's current process. The op is refused for any other.
        incarnation: IncarnationId,
        /// When the op was proposed.
        now: Wall,
    },
    /// Replaces the settings that override the config files at run time. Refused if their version is no longer `after`.
    OverlaySet {
        /// The version that the new overrides are based on.
        after: u64,
        /// The complete new overrides.
        text: Arc<str>,
    },
}

/// Settings that are fixed when the cluster is formed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The cluster's identity.
    pub cluster: u128,
    /// The number of shards.
    pub shards: u16,
    /// The number of voters per shard, if there are enough nodes. Can be changed later. An even number is rounded down.
    pub replicas: u8,
}

/// The details with which a node's process registers in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRegistration {
    /// The ID of the node that registers.
    pub id: NodeId,
    /// The random ID of this process of the node.
    pub incarnation: IncarnationId,
    /// The node's display name.
    pub name: Arc<str>,
    /// The address (`host:port`) at which other nodes reach this node (`cluster.advertise`).
    pub address: Arc<str>,
    /// The address that clients get when they are sent to this node.
    pub client_address: Option<Arc<str>>,
    /// The newest protocol version that the node offers. It must be the cluster's version or the next one.
    pub version: u16,
}

/// Why bytes cannot be decoded as an op.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OpError {
    /// A newer release wrote the op in this format version.
    #[error("the operation has format {0}, but this version supports formats up to {OP_FORMAT_VERSION}")]
    Newer(u8),
    /// The bytes are damaged.
    #[error("the operation is damaged: {0}")]
    Corrupt(String),
    /// The op is longer than [`MAX_OP`].
    #[error("the operation exceeds {MAX_OP} bytes")]
    TooLarge,
}

impl ControlOp {
    /// Encodes the op.
    ///
    /// # Errors
    /// Returns [`OpError::TooLarge`] if the encoded op would exceed [`MAX_OP`].
    pub fn encode(&self) -> Result<Vec<u8>, OpError> {
        let mut bytes = vec![OP_FORMAT_VERSION];
        encoding::append_within(MAX_OP, self, &mut bytes).map_err(|_| OpError::TooLarge)?;
        Ok(bytes)
    }

    /// The inverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// When the bytes are damaged or of a newer format.
    pub fn decode(bytes: &[u8]) -> Result<Self, OpError> {
        match bytes.split_first() {
            Some((&OP_FORMAT_VERSION, rest)) => {
                encoding::decode_within(MAX_OP, rest).map_err(|error| OpError::Corrupt(error.to_string()))
            }
            Some((&found, _)) if found > OP_FORMAT_VERSION => Err(OpError::Newer(found)),
            Some((found, _)) => Err(OpError::Corrupt(format!("unknown format {found}"))),
            None => Err(OpError::Corrupt("it is empty".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_complete_ops_of_a_known_format_are_decoded() {
        let op = ControlOp::Routes { incarnation: IncarnationId(7), added: vec!["a/+".into()], removed: vec![] };
        let mut bytes = op.encode().unwrap();
        assert_eq!(ControlOp::decode(&bytes), Ok(op));
        for cut in 1..bytes.len() {
            assert!(matches!(ControlOp::decode(&bytes[..cut]), Err(OpError::Corrupt(_))));
        }
        bytes.push(0);
        assert!(matches!(ControlOp::decode(&bytes), Err(OpError::Corrupt(_))));
        bytes[0] = 2;
        assert_eq!(ControlOp::decode(&bytes), Err(OpError::Newer(2)));
        assert!(matches!(ControlOp::decode(&[]), Err(OpError::Corrupt(_))));
    }

    #[test]
    fn an_oversized_op_cannot_be_encoded() {
        let filter: Arc<str> = "x".repeat(65_000).into();
        let op = ControlOp::Routes { incarnation: IncarnationId(7), added: vec![filter; 100], removed: vec![] };
        assert_eq!(op.encode(), Err(OpError::TooLarge));
    }

    /// The encoding is a stored format. This test fails if a variant is moved or a field changes.
    #[test]
    fn the_op_encoding_is_stable() {
        let op = ControlOp::BridgeReleased { name: "b".into(), incarnation: IncarnationId(1) };
        let bytes = [&[1, 14, 0, 0, 0][..], &[1, 0, 0, 0, 0, 0, 0, 0, b'b'], &[1, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(op.encode().unwrap(), bytes);
        let op = ControlOp::NodeResumed { id: NodeId(1), incarnation: IncarnationId(2), now: Wall(3) };
        let numbers = [1_u64, 2, 3].map(u64::to_le_bytes).concat();
        assert_eq!(op.encode().unwrap(), [&[1, 15, 0, 0, 0][..], &numbers].concat());
        let op = ControlOp::OverlaySet { after: 7, text: "t".into() };
        let fields = [&7_u64.to_le_bytes()[..], &1_u64.to_le_bytes(), b"t"].concat();
        assert_eq!(op.encode().unwrap(), [&[1, 16, 0, 0, 0][..], &fields].concat());
    }
}
