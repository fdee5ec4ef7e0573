//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::task::blocking;
use std::io;

/// An alias of [`blocking`].
///
/// # Errors
/// When no thread can be started, or `work` panicked.
pub async fn on_disk_thread<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    blocking(name, work).await
}
