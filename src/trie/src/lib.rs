//! A trie that finds the topic filters that match a topic. Each filter maps to a slot number, whose meaning is up to
//! the caller.
//!
//! ```text
//!   "dev/+/temp", "dev/#"        levels: each text once, as a number
//!
//!   root ── dev ── + ── temp     nodes: 24 bytes in a slab; "+" is a field of its parent
//!            │           │
//!          multi       exact     slots: chosen by the caller; "#" is a slot of its parent, not a node
//! ```
//!
//! All edges except those to `+` nodes are in one hash table, keyed by (parent, level). Each level of a topic is hashed
//! once, and each node is visited at most once. The cost of matching therefore depends on the topic's depth and the
//! matching prefixes, not on the total number of filters. No function recurses per level, so even 32,768 levels cannot
//! overflow the stack.
//!
//! Hashing is randomly seeded, because levels come from untrusted clients. Results do not depend on the order of any
//! hash table.

mod levels;
mod slab;
mod table;
mod trie;

pub use slab::Slab;
pub use trie::{Place, Trie};
