//! Sets glibc's allocator up for little memory.
//!
//! It gives each thread memory of its own, and keeps what was freed there for that thread alone. What a start has read, what is
//! read for a client and what a checkpoint writes then add up although they are never needed together, and the kernel ends a
//! service that uses half of its limit. One pool for all threads has them wait for each other, so it is only for those who
//! need it.

use nightjar_platform::memory;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Up to here memory is scarcer than cores.
const LITTLE_MEMORY: u64 = 1 << 30;
/// One pool. Large buffers lie outside of it, and go back to the system when they are freed.
const SETTINGS: [(&str, &str); 3] =
    [("MALLOC_ARENA_MAX", "1"), ("MALLOC_MMAP_THRESHOLD_", "1048576"), ("MALLOC_TRIM_THRESHOLD_", "2097152")];
/// Set for the second time. The settings cannot tell: glibc removes them for a program with capabilities.
const IS_SET_UP: &str = "MALLOC_SET_BY_NIGHTJAR";

/// Where memory is little, executes the program once more in the same process, with the settings that the user has not made:
/// without `unsafe` they can only be given before it begins. Must come before anything is read or opened.
pub(super) fn set_up() {
    let is_unset = |name: &str| std::env::var_os(name).is_none();
    if !memory::has_glibc_allocator() || !is_unset(IS_SET_UP) || memory::available_bytes() > LITTLE_MEMORY {
        return;
    }
    let mut arguments = std::env::args_os();
    if let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) {
        let settings = SETTINGS.into_iter().filter(|(name, _)| is_unset(name));
        // If that fails, the broker works all the same.
        let _ = Command::new(program).arg0(name).args(arguments).envs(settings).env(IS_SET_UP, "1").exec();
    }
}
