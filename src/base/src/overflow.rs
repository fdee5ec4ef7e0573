//! The policy for a full queue, in the form that shards store.

use serde::{Deserialize, Serialize};

/// What a full queue does with a new message.
///
/// Log operations and table rows store the variant's index, so new variants must be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overflow {
    /// Drops the oldest waiting entry.
    DropOldest,
    /// Drops the new message.
    DropNewest,
    /// Rejects the message and reports that to the publisher. The broker rejects the message before it creates a log
    /// operation, so a shard applies an operation with this policy even if the queue is over its limit.
    Refuse,
    /// Replaces the oldest waiting entry with the new message. If the queue already exceeds its limits, because they
    /// were lowered or messages were requeued, the new message is dropped instead, so that accepted messages are kept.
    /// No setting has this value: the broker uses it for the queues of shared subscriptions.
    ReplaceOldest,
}
