//! What this process holds in memory, and what it may.

use crate::os;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[cfg(not(all(feature = "jemalloc", target_os = "linux", target_env = "gnu")))]
#[doc(hidden)]
pub use std::alloc::System as Allocator;
#[cfg(all(feature = "jemalloc", target_os = "linux", target_env = "gnu"))]
#[doc(hidden)]
pub use tikv_jemallocator::Jemalloc as Allocator;

/// The most memory that a process can count on addressing: 2 GiB on 32-bit systems. The kernel, stacks, code and the
/// gaps between allocations take the other half of the address space.
pub const ADDRESSABLE_BYTES: u64 = 1 << (usize::BITS - 1);

static HAS_JEMALLOC: AtomicBool = AtomicBool::new(false);
/// The highest resident size before a [`trim`], or 0.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
static TRIMMED_FROM: AtomicU64 = AtomicU64::new(0);

/// Resident memory of the process in bytes, now and at its peak; zeros where the system does not report it.
#[must_use]
pub fn resident_bytes() -> (u64, u64) {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return (64 << 20, 64 << 20);
    }
    let Some(status) = os::proc_path("self/status") else { return portable_resident_bytes() };
    let Ok(status) = std::fs::read_to_string(status) else { return (0, 0) };
    (kib(&status, "VmRSS:").unwrap_or(0), kib(&status, "VmHWM:").unwrap_or(0))
}

/// The peak is the highest value that was measured.
fn portable_resident_bytes() -> (u64, u64) {
    static PEAK: AtomicU64 = AtomicU64::new(0);
    let now = memory_stats::memory_stats().map_or(0, |stats| stats.physical_mem as u64);
    (now, PEAK.fetch_max(now, Ordering::Relaxed).max(now))
}

/// Whether the allocator is glibc's. Only that one reports [`freed_bytes`] and reads the variables of mallopt(3).
#[must_use]
pub fn has_glibc_allocator() -> bool {
    cfg!(target_env = "gnu") && os::is_linux() && !has_jemalloc()
}

/// Records that the program's global allocator is [`Allocator`]. A library cannot find that out.
#[doc(hidden)]
pub fn declare_allocator() {
    HAS_JEMALLOC.store(cfg!(all(feature = "jemalloc", target_os = "linux", target_env = "gnu")), Ordering::Relaxed);
}

/// Whether the program's global allocator is jemalloc.
#[doc(hidden)]
#[must_use]
pub fn has_jemalloc() -> bool {
    HAS_JEMALLOC.load(Ordering::Relaxed)
}

/// Returns the free pages of glibc's allocator to the system. It locks each arena in turn.
#[doc(hidden)]
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: This is the signature in <malloc.h>. The function is thread-safe, accepts any value, and changes no
        // allocated memory. See malloc_trim(3).
        #[allow(unsafe_code)]
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        TRIMMED_FROM.fetch_max(resident_bytes().0, Ordering::Relaxed);
        malloc_trim(0);
    }
}

/// Bytes that were freed, and that the allocator keeps for later: they still count as resident. It walks all of them, while
/// other threads cannot allocate. 0 where the allocator does not tell.
#[must_use]
pub fn freed_bytes() -> u64 {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return 0;
    }
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if has_glibc_allocator()
        && let Ok(info) = malloc_info::malloc_info()
    {
        use malloc_info::info::TotalType::{Fast, Rest};
        let free = info.total.iter().filter(|total| matches!(total.r#type, Fast | Rest));
        // glibc still lists trimmed pages as free. They become resident again as the process grows back.
        let trimmed = TRIMMED_FROM.load(Ordering::Relaxed).saturating_sub(resident_bytes().0);
        return free.map(|total| total.size as u64).sum::<u64>().saturating_sub(trimmed);
    }
    0
}

/// Whether any thread can use what another one has freed (`M_ARENA_MAX` in mallopt(3)).
#[must_use]
pub fn has_one_pool() -> bool {
    has_glibc_allocator() && std::env::var_os("MALLOC_ARENA_MAX").is_some_and(|pools| pools == "1")
}

/// The memory in bytes that this process may use: the machine's, or less if the control group of its service or container
/// has a limit, or one around that. At most [`ADDRESSABLE_BYTES`].
#[must_use]
pub fn available_bytes() -> u64 {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return 16 << 30;
    }
    static MACOS_MEMORY: LazyLock<Option<u64>> = LazyLock::new(|| {
        // The system call needs `unsafe`, and the value never changes.
        let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
        str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
    });
    let available =
        if cfg!(target_os = "macos") { MACOS_MEMORY.unwrap_or(u64::MAX) } else { available_below(Path::new("/")) };
    available.min(ADDRESSABLE_BYTES)
}

/// The available memory on Linux, where `/proc` and the mounts are below `root`.
fn available_below(root: &Path) -> u64 {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = kib(&read("proc/meminfo"), "MemTotal:").unwrap_or(u64::MAX);
    let (groups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let limits = mounts.lines().filter_map(Hierarchy::parse).filter_map(|hierarchy| hierarchy.limit(root, &groups));
    limits.fold(machine, u64::min)
}

/// The number behind `key` in a list of the system, in bytes.
fn kib(list: &str, key: &str) -> Option<u64> {
    let line = list.lines().find(|line| line.starts_with(key))?;
    line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// A mounted hierarchy of control groups that can limit memory.
struct Hierarchy<'a> {
    /// The group that is mounted; a container often sees no more than its own.
    group: &'a str,
    mount: &'a str,
    /// Files with limits in each group.
    files: &'static [&'static str],
    /// How a line of `/proc/self/cgroup` names this hierarchy.
    is_named: fn(&str) -> bool,
}

impl<'a> Hierarchy<'a> {
    /// Reads a line of `/proc/self/mountinfo`.
    fn parse(line: &'a str) -> Option<Self> {
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (group, mount) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        match (kind.next()?, kind.nth(1)?) {
            // Above `high` the group is slowed down until it gives memory back.
            ("cgroup2", _) => {
                Some(Self { group, mount, files: &["memory.max", "memory.high"], is_named: |names| names.is_empty() })
            }
            ("cgroup", options) if options.split(',').any(|option| option == "memory") => {
                let is_named = |names: &str| names.split(',').any(|name| name == "memory");
                Some(Self { group, mount, files: &["memory.limit_in_bytes"], is_named })
            }
            _ => None,
        }
    }

    /// The lowest limit of this process's group and all around it. `groups` is `/proc/self/cgroup`.
    fn limit(&self, root: &Path, groups: &str) -> Option<u64> {
        let own = groups.lines().find_map(|line| {
            let (names, group) = line.split_once(':')?.1.split_once(':')?;
            (self.is_named)(names).then_some(group)
        })?;
        let below = Path::new(own).strip_prefix(self.group).unwrap_or(Path::new(""));
        let mount: PathBuf = root.join(self.mount.trim_start_matches('/'));
        let folders = below.ancestors().map(|group| mount.join(group));
        let limits = folders.flat_map(|folder| self.files.iter().map(move |file| folder.join(file)));
        limits.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;

    #[test]
    fn a_process_uses_memory() {
        let (now, peak) = resident_bytes();
        assert!(now > 0 && peak >= now);
        assert!(available_bytes() > now);
    }

    #[test]
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    fn free_blocks_are_counted_until_they_are_trimmed() {
        let mut blocks: Vec<Vec<u8>> = (0..2_000).map(|_| vec![1; 10_000]).collect();
        let before = freed_bytes();
        blocks.iter_mut().step_by(2).for_each(|block| *block = Vec::new());
        assert!(freed_bytes() > before + 8_000_000, "{before}, then {}", freed_bytes());
        let untrimmed = freed_bytes();
        trim();
        assert!(freed_bytes() + 3_000_000 < untrimmed, "{untrimmed}, then {}", freed_bytes());
        drop(std::hint::black_box(blocks));
    }

    /// What is available on a machine of 1 GiB with these files.
    fn available(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in [("proc/meminfo", "MemTotal:  1048576 kB\n")].iter().chain(files) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        available_below(root.path())
    }

    const VERSION_2: (&str, &str) =
        ("proc/self/mountinfo", "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n");
    const VERSION_1: (&str, &str) = (
        "proc/self/mountinfo",
        "32 23 0:29 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
         35 32 0:32 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
         36 32 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
         42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n",
    );

    #[test]
    fn a_service_has_the_lowest_limit_around_it() {
        let group = ("proc/self/cgroup", "0::/system.slice/nightjar.service\n");
        let slice = "sys/fs/cgroup/system.slice";
        let own = format!("{slice}/nightjar.service");
        let (max, high, around) =
            (format!("{own}/memory.max"), format!("{own}/memory.high"), format!("{slice}/memory.max"));
        assert_eq!(available(&[VERSION_2, group]), 1 << 30);
        assert_eq!(available(&[VERSION_2, group, (&max, "max\n"), (&high, "max\n")]), 1 << 30);
        assert_eq!(available(&[VERSION_2, group, (&max, "3000000\n"), (&high, "max\n")]), 3_000_000);
        assert_eq!(available(&[VERSION_2, group, (&max, "3000000\n"), (&high, "2000000\n")]), 2_000_000);
        assert_eq!(available(&[VERSION_2, group, (&max, "3000000\n"), (&around, "1000000\n")]), 1_000_000);
        let neighbour = format!("{slice}/other.service/memory.max");
        assert_eq!(available(&[VERSION_2, group, (&neighbour, "5\n")]), 1 << 30);
    }

    #[test]
    fn version_1_has_a_hierarchy_for_memory() {
        let group = ("proc/self/cgroup", "5:cpuset:/other\n4:cpu,memory:/a/b\n0::/\n");
        let limit = "sys/fs/cgroup/memory/a/b/memory.limit_in_bytes";
        let around = "sys/fs/cgroup/memory/a/memory.limit_in_bytes";
        assert_eq!(available(&[VERSION_1, group, (limit, "9223372036854771712\n")]), 1 << 30);
        assert_eq!(available(&[VERSION_1, group, (limit, "3000000\n"), (around, "9223372036854771712\n")]), 3_000_000);
        assert_eq!(available(&[VERSION_1, group, (limit, "3000000\n"), (around, "2000000\n")]), 2_000_000);
    }

    #[test]
    fn a_container_sees_its_own_group_at_the_root() {
        let mount = "36 32 0:33 /docker/4f /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let limit = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000000\n");
        let group = ("proc/self/cgroup", "4:memory:/docker/4f\n");
        assert_eq!(available(&[("proc/self/mountinfo", mount), group, limit]), 4_000_000);
        let limit = ("sys/fs/cgroup/memory.max", "5000000\n");
        assert_eq!(available(&[VERSION_2, ("proc/self/cgroup", "0::/\n"), limit]), 5_000_000);
    }
}
