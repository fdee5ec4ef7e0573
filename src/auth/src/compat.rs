//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Auth, FileError};
use nightjar_platform::clock::Clock;

impl Auth {
    /// Creates the methods in `settings`, keeping the caches and throttling state of `previous`. `certificates` is true
    /// if any listener takes user names from client certificates.
    ///
    /// # Errors
    /// Returns every error in the configured files and keys.
    pub fn new(
        settings: &nightjar_config::Auth,
        certificates: bool,
        clock: Clock,
        previous: Option<&Self>,
    ) -> Result<Self, Vec<FileError>> {
        Self::from_settings(&settings.to_internal(), certificates, clock, previous)
    }

    /// Warnings about settings and files that probably do not do what the operator intends.
    #[must_use]
    pub fn warnings(&self, settings: &nightjar_config::Auth) -> Vec<String> {
        self.settings_warnings(&settings.to_internal())
    }
}
