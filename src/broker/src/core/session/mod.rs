//! The state that outlives a connection: sessions, wills and their expiry.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `stored` | Creates subscribers and routes for stored sessions, and updates their queue limits |
//! | `takeover` | Ensures that a session has at most one connection in the cluster |
//! | `previous` | Cleans up after a session's previous connection |
//! | `wills`, `expiry` | Publish wills; remove expired sessions and messages |
//! | `startup`, `shard_replacement` | Recover after a restart; recover after installing a snapshot |

pub(crate) mod expiry;
pub(crate) mod previous;
pub(crate) mod shard_replacement;
pub(crate) mod startup;
pub(crate) mod stored;
pub(crate) mod takeover;
pub(crate) mod wills;

use nightjar_base::{SessionId, ShardId};

/// Links a connection to its stored session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionBinding {
    pub(crate) shard: ShardId,
    pub(crate) session: SessionId,
    pub(crate) connection_epoch: u64,
    /// Whether the subscriptions and the queue are stored. Otherwise only the will is stored.
    pub(crate) has_stored_queue: bool,
}
