//! The policy of a full queue, as shards keep it.

use serde::{Deserialize, Serialize};

/// What a full queue does with a new message.
///
/// Operations and rows hold it by position: a new variant goes at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overflow {
    /// Drops the oldest waiting entry.
    DropOldest,
    /// Drops the new message.
    DropNewest,
    /// Refuses the message, and tells the publisher. That is decided before the operation is made, so an operation that
    /// arrives here is accepted beyond the limit.
    Refuse,
    /// Drops the oldest waiting entry for the new one. If more waits than the limits allow, because they have become
    /// smaller or messages were returned, the new message is dropped: what was accepted stays. No setting
    /// has this value: the broker chooses it for the queues of shared subscriptions.
    ReplaceOldest,
}
