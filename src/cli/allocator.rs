//! Configures the allocator on hosts with little memory.
//!
//! By default, threads have separate arenas, and freed memory stays in its arena. The peaks of startup, delivery and
//! checkpoints then add up, and the kernel can kill a service that uses half of its limit. A single arena makes threads
//! wait for each other, so larger hosts keep the default.

use nightjar_platform::memory;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Hosts with at most this much memory use the allocator settings that save memory.
const SMALL_HOST_BYTES: u64 = 1 << 30;
/// Makes glibc use one arena, and map large buffers separately so that they return to the system when they are freed.
const GLIBC_SETTINGS: &[(&str, &str)] =
    &[("MALLOC_ARENA_MAX", "1"), ("MALLOC_MMAP_THRESHOLD_", "1048576"), ("MALLOC_TRIM_THRESHOLD_", "2097152")];
/// Makes jemalloc use one arena and release freed pages at once. Transparent huge pages are disabled, because they
/// would keep freed pages resident.
const JEMALLOC_SETTINGS: &[(&str, &str)] = &[("_RJEM_MALLOC_CONF", "narenas:1,dirty_decay_ms:0,thp:never")];
/// The environment variable that marks the re-executed process. The allocator settings cannot serve as the marker,
/// because glibc removes them for a program with capabilities.
const REEXEC_MARKER: &str = "MALLOC_SET_BY_NIGHTJAR";

/// On a host with little memory, re-executes the program with the allocator settings that the user has not set. Without
/// `unsafe`, they can only be passed in the environment at startup. Must run before anything is read or opened.
pub(super) fn configure_for_small_host() {
    let is_unset = |name: &str| std::env::var_os(name).is_none();
    let is_configurable = memory::has_glibc_allocator() || memory::has_jemalloc();
    if !is_configurable || !is_unset(REEXEC_MARKER) || memory::available_bytes() > SMALL_HOST_BYTES {
        return;
    }
    let mut arguments = std::env::args_os();
    if let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) {
        let settings = if memory::has_jemalloc() { JEMALLOC_SETTINGS } else { GLIBC_SETTINGS };
        let settings = settings.iter().copied().filter(|(name, _)| is_unset(name));
        // If `exec` fails, the broker runs with the default settings.
        let _ = Command::new(program).arg0(name).args(arguments).envs(settings).env(REEXEC_MARKER, "1").exec();
    }
}
