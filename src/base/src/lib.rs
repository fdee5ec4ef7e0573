//! Types that all crates share: ids and time as plain values, table rows as a trait.
//!
//! Nothing here reads a clock or a random number; `platform` does, and passes values in.

mod date;
mod frozen;
mod hash;
mod ids;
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
