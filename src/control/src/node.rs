//! The nodes of the cluster, and sets of them.
//!
//! ```text
//!            NodeUp              NodeDraining
//!   Joining ────────▶ Active ──────────────────▶ Draining
//!      │                │  ◀──── NodeResumed ─────  │
//!      └────────────────┴──── NodeLeft, ────────────┘──▶ Gone
//!                             NodeReplaced
//! ```
//!
//! Independently of its stage, a node is up while it has an incarnation. `NodeDown` ends the incarnation, and
//! `NodeStarted` begins a new one.

use nightjar_base::{IncarnationId, NodeId, Wall};
use std::sync::Arc;

/// The maximum number of nodes, which is the capacity of a [`NodeSet`].
pub const MAX_NODES: usize = 64;

/// How many ended processes are remembered per node, so that a delayed op cannot register one again.
const MAX_PAST_INCARNATIONS: usize = 16;

/// The membership stage of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The node is receiving the state and has no shards yet.
    Joining,
    /// The node can have shards. It stays in this stage even while it is down.
    Active,
    /// The node's shards are being moved to other nodes.
    Draining,
    /// The node has left or was replaced. Its ID is never accepted again.
    Gone,
}

/// A cluster node, as the control state records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub(crate) id: NodeId,
    /// The node's position in a [`NodeSet`]. `None` after the node has left.
    pub(crate) slot: Option<NodeSlot>,
    pub(crate) stage: Stage,
    pub(crate) incarnation: Option<IncarnationId>,
    pub(crate) changed_at: Wall,
    pub(crate) name: Arc<str>,
    pub(crate) address: Arc<str>,
    pub(crate) client_address: Option<Arc<str>>,
    pub(crate) version: u16,
    /// The IDs of the node's most recently ended processes, oldest first.
    pub(crate) past_incarnations: Vec<IncarnationId>,
}

impl Node {
    /// The node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The node's position in a [`NodeSet`]. Another node may reuse it after this one has left.
    #[must_use]
    pub fn slot(&self) -> Option<NodeSlot> {
        self.slot
    }

    /// The node's membership stage.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// The ID of the node's current process; `None` while the node is down.
    #[must_use]
    pub fn incarnation(&self) -> Option<IncarnationId> {
        self.incarnation
    }

    /// When the node's stage or incarnation last changed.
    #[must_use]
    pub fn since(&self) -> Wall {
        self.changed_at
    }

    /// The IDs of the node's most recently ended processes, oldest first.
    #[must_use]
    pub fn past_incarnations(&self) -> &[IncarnationId] {
        &self.past_incarnations
    }

    /// The node's display name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The address (`host:port`) at which other nodes reach this node (`cluster.advertise`).
    #[must_use]
    pub fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// The address that clients get when they are sent to this node.
    #[must_use]
    pub fn client_address(&self) -> Option<&Arc<str>> {
        self.client_address.as_ref()
    }

    /// The newest protocol version that the node has registered. A node registers at most one version above the
    /// cluster's, even if it supports more.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.version
    }

    /// Whether the node is active and up.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.stage == Stage::Active && self.incarnation.is_some()
    }

    /// Marks the node's current process as ended, if there is one, and returns its ID.
    pub(crate) fn end_incarnation(&mut self) -> Option<IncarnationId> {
        let incarnation = self.incarnation.take()?;
        if self.past_incarnations.len() == MAX_PAST_INCARNATIONS {
            self.past_incarnations.remove(0);
        }
        self.past_incarnations.push(incarnation);
        Some(incarnation)
    }
}

/// A small number that identifies a node in a [`NodeSet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeSlot(pub(crate) u8);

/// A set of nodes, as bits of their slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSet(pub(crate) u64);

impl NodeSet {
    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The number of nodes in the set.
    #[must_use]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set contains this node.
    #[must_use]
    pub fn contains(self, slot: NodeSlot) -> bool {
        self.0 & Self::only(slot).0 != 0
    }

    /// A set with only this node.
    #[must_use]
    pub(crate) fn only(slot: NodeSlot) -> Self {
        Self(1 << slot.0)
    }

    /// The set without this node.
    #[must_use]
    pub(crate) fn without(self, slot: NodeSlot) -> Self {
        Self(self.0 & !Self::only(slot).0)
    }

    /// The nodes in either set.
    #[must_use]
    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The nodes in both sets.
    #[must_use]
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The lowest slot that is not in the set.
    pub(crate) fn first_free_slot(self) -> Option<NodeSlot> {
        u8::try_from(self.0.trailing_ones()).ok().map(NodeSlot).filter(|slot| usize::from(slot.0) < MAX_NODES)
    }

    /// Adds a node. Returns whether it was new.
    pub(crate) fn insert(&mut self, slot: NodeSlot) -> bool {
        let before = *self;
        *self = self.union(Self::only(slot));
        *self != before
    }

    /// Removes a node. Returns whether it was in the set.
    pub(crate) fn remove(&mut self, slot: NodeSlot) -> bool {
        let before = *self;
        *self = self.without(slot);
        *self != before
    }
}
