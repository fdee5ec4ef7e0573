//! The state of a queue.

use nightjar_base::Owner;

/// What happens to a new message when a queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// The message replaces an older one.
    DropOldest,
    /// The message is dropped.
    DropNewest,
    /// The publisher is refused.
    RefusePublisher,
    /// The subscriber is disconnected.
    Disconnect,
}

/// The queue of a client, bridge or shared subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queue {
    /// The number of queued messages.
    pub messages: u64,
    /// Whether the queue has reached a limit.
    pub is_full: bool,
    /// The overflow behaviour.
    pub when_full: WhenFull,
    /// Whether the queue is in the store, as opposed to the memory of one node.
    pub is_stored: bool,
}

impl Queue {
    /// Describes a queue.
    #[must_use]
    pub fn new(messages: u64, is_full: bool, when_full: WhenFull, is_stored: bool) -> Self {
        Self { messages, is_full, when_full, is_stored }
    }
}

/// Names the settings that limit the queue of the client, bridge or shared subscription `name`.
#[must_use]
pub fn queue_settings(name: &str, is_stored: bool) -> String {
    let prefix = match Owner::bridge_name(name) {
        Some(bridge) => format!("bridges.{bridge}."),
        None if is_stored => "session.".to_owned(),
        None => "session.transient_".to_owned(),
    };
    format!("{prefix}queue_messages, {prefix}queue_bytes")
}
