//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Error, Guard};
use nightjar_config::Log;
use std::path::Path;

/// Sets up logging for the whole process.
pub fn setup(log: &Log) -> Result<Guard, Error> {
    setup_with_private_folder(log, None)
}

/// Like [`setup`]. A log file inside the directory `private` is readable only by its owner.
pub fn setup_with_private_folder(log: &Log, private: Option<&Path>) -> Result<Guard, Error> {
    crate::install(&log.to_internal(), private)
}
