//! Chooses between Linux's own interfaces and the portable fallbacks that other systems use.
//!
//! `NIGHTJAR_PORTABLE=1` selects the fallbacks on Linux too, so that tests can run them.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

static IS_PORTABLE_FORCED: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("NIGHTJAR_PORTABLE").is_some_and(|value| value == "1"));

/// Whether to use Linux-specific interfaces: true on Linux, unless `NIGHTJAR_PORTABLE=1` selects the fallbacks.
#[inline]
pub(crate) fn is_linux() -> bool {
    cfg!(target_os = "linux") && !*IS_PORTABLE_FORCED
}

/// The path of `name` in `/proc`, or `None` if the portable fallbacks are in use.
pub(crate) fn proc_path(name: &str) -> Option<PathBuf> {
    is_linux().then(|| Path::new("/proc").join(name))
}
