//! Configures the allocator on hosts with little memory.
//!
//! By default, threads have separate arenas, and freed memory stays in its arena. The peaks of startup, delivery and
//! checkpoints then add up, and the kernel can kill a service that uses half of its limit. A single arena makes threads
//! wait for each other, so larger hosts keep the default.

use nightjar_platform::memory;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Up to here memory is scarcer than cores.
const LITTLE_MEMORY: u64 = 1 << 30;
/// One arena. Large buffers are mapped separately, and return to the system when they are freed.
const GLIBC: &[(&str, &str)] =
    &[("MALLOC_ARENA_MAX", "1"), ("MALLOC_MMAP_THRESHOLD_", "1048576"), ("MALLOC_TRIM_THRESHOLD_", "2097152")];
/// One arena, which returns freed pages at once. Transparent huge pages would keep them resident.
const JEMALLOC: &[(&str, &str)] = &[("_RJEM_MALLOC_CONF", "narenas:1,dirty_decay_ms:0,thp:never")];
/// Set for the second time. The settings cannot tell: glibc removes them for a program with capabilities.
const IS_SET_UP: &str = "MALLOC_SET_BY_NIGHTJAR";

/// Where memory is little, executes the program once more in the same process, with the settings that the user has not made:
/// without `unsafe` they can only be given before it begins. Must come before anything is read or opened.
pub(super) fn set_up() {
    let is_unset = |name: &str| std::env::var_os(name).is_none();
    let is_configurable = memory::has_glibc_allocator() || memory::has_jemalloc();
    if !is_configurable || !is_unset(IS_SET_UP) || memory::available_bytes() > LITTLE_MEMORY {
        return;
    }
    let mut arguments = std::env::args_os();
    if let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) {
        let settings = if memory::has_jemalloc() { JEMALLOC } else { GLIBC };
        let settings = settings.iter().copied().filter(|(name, _)| is_unset(name));
        // If that fails, the broker works all the same.
        let _ = Command::new(program).arg0(name).args(arguments).envs(settings).env(IS_SET_UP, "1").exec();
    }
}
