//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::Sink;
use nightjar_config::Bridge;

impl Sink {
    /// Prepares the sink of `bridge`, whose settings are `settings`.
    #[must_use]
    pub fn new(bridge: &Bridge, settings: &nightjar_config::Sink) -> Self {
        Self::for_bridge(&bridge.to_internal(), settings)
    }
}
