//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use super::Builder;
use nightjar_config::Config;

impl Builder {
    /// Creates a builder for a complete configuration, such as one from [`Config::load`].
    ///
    /// The broker uses the values as they are, including `admin.address`, and does not check their ranges.
    /// `Builder::start` fails if another method has added settings, so the settings that [`Config`] lacks keep their
    /// defaults.
    pub fn from_config(config: Config) -> Self {
        let mut builder = Self::new();
        builder.config = Some(config.to_internal());
        builder
    }
}
