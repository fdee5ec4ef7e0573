//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(clippy, deprecated = "product code must not use compat.rs", allow(deprecated))]

use crate::Limits;
use nightjar_config::Config;

impl Limits {
    /// The limits that `config` sets, for connections of `listener` if one is given.
    #[must_use]
    pub fn new(config: &Config, listener: Option<&nightjar_config::Listener>) -> Self {
        Self::for_clients(&config.to_internal(), listener.map(nightjar_config::Listener::to_internal).as_ref())
    }

    /// The limits of a bridge's session and its connections. Limits for clients do not apply: the remote's clients are
    /// not ours, and what it sends must not end the bridge's connection.
    #[must_use]
    pub fn of_bridge(config: &Config, bridge: &nightjar_config::Bridge) -> Self {
        Self::for_bridge(&config.to_internal(), &bridge.to_internal())
    }
}
