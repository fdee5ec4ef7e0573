//! The kinds of trouble that need an operator's attention.

use serde::{Deserialize, Serialize};

/// What happens to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trouble {
    /// What it publishes is refused.
    Publish,
    /// What it subscribes to is refused.
    Subscribe,
    /// It is not let in.
    Connect,
    /// The broker ends its connection for what it does.
    ThrownOut,
    /// Another connection takes its identifier.
    TakenOver,
    /// Messages for it are dropped or refused, because its queue is full.
    QueueFull,
    /// Messages for it are dropped, because it is too slow for them, or they are too large for it.
    Dropped,
}
