//! The broker's part in a cluster: session takeover, forwarding, draining.

pub(crate) mod api;
pub(crate) mod drain;
pub(crate) mod forward;
pub(crate) mod recent_publications;
pub(crate) mod shard_replacement;
pub(crate) mod takeover;
