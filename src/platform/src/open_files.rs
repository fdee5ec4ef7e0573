//! The file descriptor limit. Each connection uses one descriptor.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The file descriptor limit to request on systems other than Linux: `OPEN_MAX` of macOS. The hard limit there is
/// usually unlimited, but a higher soft limit may be refused or not honoured.
const PORTABLE_OPEN_FILES_LIMIT: u64 = 10_240;

/// Raises this process's limit as far as the system allows without privileges. Never lowers it.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = if crate::os::is_linux() {
        maximum
    } else {
        current.map(|current| current.max(PORTABLE_OPEN_FILES_LIMIT).min(maximum.unwrap_or(u64::MAX)))
    };
    // On failure, the limit is unchanged.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: raised, maximum });
}

/// How many files this process may have open.
#[must_use]
pub fn limit() -> usize {
    let current = getrlimit(Resource::Nofile).current;
    current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}
