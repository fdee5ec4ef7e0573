//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(clippy, deprecated = "product code must not use compat.rs", allow(deprecated))]

use crate::Broker;
use crate::Limits;
use nightjar_config::Config;
use nightjar_store::EffectHandler;
use std::sync::Arc;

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

impl Broker {
    /// Handles the effects of applied operations.
    #[must_use]
    pub fn effect_handler(self: &Arc<Self>) -> Box<dyn EffectHandler> {
        self.effect_applier().into_released()
    }

    /// The earlier name of [`Self::effect_handler`].
    #[doc(hidden)]
    #[must_use]
    pub fn sink(self: &Arc<Self>) -> Box<dyn EffectHandler> {
        self.effect_handler()
    }
}
