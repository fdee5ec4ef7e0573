//! Sessions, wills, and expiry: what outlives a connection.

pub(crate) mod bridge;
pub(crate) mod expiry;
pub(crate) mod startup;
pub(crate) mod will;

use nightjar_base::{SessionId, ShardId};

/// The connection's durable side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionBinding {
    pub(crate) shard: ShardId,
    pub(crate) session: SessionId,
    pub(crate) epoch: u64,
    /// Whether subscriptions and queue are durable; if not, only the will is.
    pub(crate) queue: bool,
}
