//! Types that all crates share: identifiers, time values and the interface to table rows.
//!
//! This crate reads no clocks or random numbers. Callers obtain them from the `platform` crate and pass them in.

mod backoff;
mod date;
pub mod encoding;
mod frozen;
mod hash;
mod ids;
mod json;
mod overflow;
pub mod parts;
mod queue_owner;
mod tables;
mod time;
mod units;

pub use crate::backoff::backoff_delay_ms;
pub use crate::json::{JsonError, JsonSize, MAX_JSON_VALUES, parse_json_payload, parse_json_payload_with};
pub use crate::queue_owner::{BRIDGE_PREFIX, Owner};
pub use crate::units::{
    AMBIGUOUS_UNIT_ADVICE, DURATION_UNITS, DurationError, EXPECTED_TIME, SIZE_UNITS, parse_duration, parse_size,
    parse_time,
};
pub use frozen::{ChangedRow, ChangedRows, FrozenRows};
pub use hash::fnv1a;
pub use ids::{ClientId, IncarnationId, NodeId, Position, SessionId, ShardId};
pub use overflow::Overflow;
pub use tables::{Change, RowVisitor, Tables, TablesError, hex};
pub use time::{Tick, Wall, millis};

/// The largest packet that a cluster node may accept, in bytes. A packet is replicated in one message, which delays all
/// other operations of its shard. The size limit for messages between nodes is derived from this value.
pub const LARGEST_CLUSTER_PACKET: u32 = 16 << 20;

/// Identifies a queue of any owner.
pub type QueueId = (crate::ShardId, crate::SessionId);
