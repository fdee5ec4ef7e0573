//! Types that all crates share: ids and time as plain values, table rows as a trait.
//!
//! Nothing here reads a clock or a random number; `platform` does, and passes values in.

mod date;
mod frozen;
mod hash;
mod ids;
mod json_size;
mod overflow;
pub mod parts;
mod tables;
mod time;

pub use frozen::{ChangedRow, ChangedRows, FrozenRows};
pub use hash::fnv1a;
pub use ids::{ClientId, IncarnationId, NodeId, Position, SessionId, ShardId};
pub use overflow::Overflow;
pub use tables::{Change, RowVisitor, Tables, TablesError, hex};
pub use time::{Tick, Wall, millis};

/// The largest packet that a cluster node may accept, in bytes. It is sent to the other nodes in one message, and
/// everything else of its shard waits meanwhile. The size limit for messages between nodes is derived from this.
pub const LARGEST_CLUSTER_PACKET: u32 = 16 << 20;

/// Unstable items for the other crates of this workspace.
#[doc(hidden)]
pub mod internal {
    pub use crate::json_size::JsonSize;
}
