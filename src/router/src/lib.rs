//! Routes topics to the subscribers whose filters match.
//!
//! [`Router`] keeps all subscriptions in a trie from `nightjar-trie`. For each topic it computes a *plan*, a
//! [`Recipients`] that lists each matching subscriber and each matching shared subscription once.

mod recipients;
mod router;
mod subscribers;

pub use crate::recipients::{Recipient, Recipients, SharedRecipients};
pub use router::Router;
