//! The kinds of trouble that need an operator's attention.

use serde::{Deserialize, Serialize};

/// A kind of problem that affects a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trouble {
    /// The broker refuses the client's messages.
    Publish,
    /// The broker refuses the client's subscriptions.
    Subscribe,
    /// The broker rejects the connection.
    Connect,
    /// The broker closes the connection because of the client's behaviour.
    ThrownOut,
    /// Another connection takes over the client ID.
    TakenOver,
    /// Messages for the client are dropped or refused because its queue is full.
    QueueFull,
    /// Messages for the client are dropped because it reads too slowly or they are too large.
    Dropped,
}
