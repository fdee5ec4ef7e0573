//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Policy, Rights, Subject};

impl Policy {
    /// The access rights of a client without a known address.
    #[must_use]
    pub fn rights(&self, subject: &Subject<'_>) -> Rights {
        self.rights_from(subject, None)
    }
}
