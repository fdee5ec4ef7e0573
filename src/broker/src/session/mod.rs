//! Sessions, wills, and expiry: what outlives a connection.
//!
//! | file | what it does |
//! | --- | --- |
//! | `stored` | makes subscribers and routes of the sessions in the store, and keeps their limits in force |
//! | `takeover` | sees to it that a session has one connection in the whole cluster |
//! | `previous` | finishes what an earlier connection has left |
//! | `wills`, `expiry` | publish wills, and end what has expired |
//! | `startup`, `shard_replacement` | repair after a restart, and after a snapshot of another node |
//! | `bridge` | the session of a bridge of our own |

pub(crate) mod bridge;
pub(crate) mod expiry;
pub(crate) mod previous;
pub(crate) mod shard_replacement;
pub(crate) mod startup;
pub(crate) mod stored;
pub(crate) mod takeover;
pub(crate) mod wills;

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
