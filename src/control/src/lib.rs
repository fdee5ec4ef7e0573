//! The control group's state: cluster membership, shard placement, subscription routes and bridge ownership.
//!
//! [`Control::apply`] applies ops in order and returns their effects. The same ops in the same order give the same
//! state on every node, regardless of when each node froze its changes for a checkpoint. The crate uses no clock, I/O
//! or randomness.

mod apply;
mod bridges;
mod codec;
mod control;
mod effect;
mod freeze;
mod keys;
mod load;
mod node;
mod op;
mod placement;
mod routes;

pub use bridges::{Bridge, Owner};
pub use control::{BridgeOverrides, Control};
pub use effect::{ControlEffect, Refusal};
pub use node::{MAX_NODES, Node, NodeSet, Stage};
pub use op::{ControlOp, NodeRegistration, Settings};
pub use placement::Placement;
pub use routes::{GroupRoute, MEMBER_LEVELS};
