//! The memory usage and the memory limit of this process.

use crate::os;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[cfg(not(all(feature = "jemalloc", target_os = "linux", any(target_env = "gnu", target_pointer_width = "64"))))]
pub use std::alloc::System as Allocator;
#[cfg(all(feature = "jemalloc", target_os = "linux", any(target_env = "gnu", target_pointer_width = "64")))]
pub use tikv_jemallocator::Jemalloc as Allocator;

/// The address space that a process can rely on: 2 GiB on 32-bit systems. The kernel, stacks, code and the gaps between
/// allocations take the other half.
pub const ADDRESSABLE_BYTES: u64 = 1 << (usize::BITS - 1);

static HAS_JEMALLOC: AtomicBool = AtomicBool::new(false);
/// The highest resident size before a [`trim`], or 0.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
static PEAK_BEFORE_TRIM: AtomicU64 = AtomicU64::new(0);

/// Resident memory of the process in bytes, now and at its peak; zeros where the system does not report it.
#[must_use]
pub fn resident_bytes() -> (u64, u64) {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return (64 << 20, 64 << 20);
    }
    let Some(status) = os::proc_path("self/status") else { return portable_resident_bytes() };
    let Ok(status) = std::fs::read_to_string(status) else { return (0, 0) };
    (parse_kib_field(&status, "VmRSS:").unwrap_or(0), parse_kib_field(&status, "VmHWM:").unwrap_or(0))
}

/// The current and the peak resident memory in bytes, on systems without `/proc`. The peak is the highest value that
/// this function has measured.
fn portable_resident_bytes() -> (u64, u64) {
    static PEAK_RESIDENT_BYTES: AtomicU64 = AtomicU64::new(0);
    let now = memory_stats::memory_stats().map_or(0, |stats| stats.physical_mem as u64);
    (now, PEAK_RESIDENT_BYTES.fetch_max(now, Ordering::Relaxed).max(now))
}

/// Whether the allocator is glibc's, which is the only one that reports [`freed_bytes`] and reads the variables of
/// mallopt(3).
#[must_use]
pub fn has_glibc_allocator() -> bool {
    cfg!(target_env = "gnu") && os::is_linux() && !has_jemalloc()
}

/// Records that the program's global allocator is [`Allocator`]. This crate cannot detect that by itself.
pub fn declare_allocator() {
    HAS_JEMALLOC.store(
        cfg!(all(feature = "jemalloc", target_os = "linux", any(target_env = "gnu", target_pointer_width = "64"))),
        Ordering::Relaxed,
    );
}

/// Whether the program's global allocator is jemalloc.
#[must_use]
pub fn has_jemalloc() -> bool {
    HAS_JEMALLOC.load(Ordering::Relaxed)
}

/// Returns the free pages of glibc's allocator to the system. It locks each arena in turn.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: This is the signature in <malloc.h>. The function is thread-safe, accepts any value, and changes no
        // allocated memory. See malloc_trim(3).
        #[allow(unsafe_code)]
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        PEAK_BEFORE_TRIM.fetch_max(resident_bytes().0, Ordering::Relaxed);
        malloc_trim(0);
    }
}

/// Whether the program must call [`decay`] regularly. jemalloc's background threads do not support musl.
#[must_use]
pub fn needs_decay() -> bool {
    cfg!(target_env = "musl") && has_jemalloc()
}

/// Returns the pages that jemalloc has not used for its decay time to the system.
pub fn decay() {
    #[cfg(all(feature = "jemalloc", target_env = "musl", target_pointer_width = "64"))]
    {
        use std::ptr::null_mut;
        // SAFETY: The name ends with NUL, and this control takes and returns no value. See `arena.<i>.decay` in
        // jemalloc(3), where 4096 stands for all arenas.
        #[allow(unsafe_code)]
        unsafe {
            tikv_jemalloc_sys::mallctl(c"arena.4096.decay".as_ptr(), null_mut(), null_mut(), null_mut(), 0);
        }
    }
}

/// Bytes that were freed but that the allocator retains, so they still count as resident. The call walks all free
/// chunks and blocks allocation in other threads. Returns 0 if the allocator does not report this value.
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
        // Subtract the pages that a trim has released: glibc still lists them as free, but they are not resident until
        // the process grows again.
        let trimmed = PEAK_BEFORE_TRIM.load(Ordering::Relaxed).saturating_sub(resident_bytes().0);
        return free.map(|total| total.size as u64).sum::<u64>().saturating_sub(trimmed);
    }
    0
}

/// Whether glibc uses a single arena, so that any thread can reuse memory that another has freed (`M_ARENA_MAX` in
/// mallopt(3)).
#[must_use]
pub fn has_one_pool() -> bool {
    has_glibc_allocator() && std::env::var_os("MALLOC_ARENA_MAX").is_some_and(|pools| pools == "1")
}

/// The memory in bytes that this process may use: the machine's memory, or the lowest limit of the process's cgroup and
/// its ancestors. At most [`ADDRESSABLE_BYTES`].
#[must_use]
pub fn available_bytes() -> u64 {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return 16 << 30;
    }
    static MACOS_MEMORY_BYTES: LazyLock<Option<u64>> = LazyLock::new(|| {
        // Run the `sysctl` program, because the system call would need `unsafe`. The memory size never changes, so once
        // is enough.
        let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
        str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
    });
    let available = if cfg!(target_os = "macos") {
        MACOS_MEMORY_BYTES.unwrap_or(u64::MAX)
    } else {
        available_under_root(Path::new("/"))
    };
    available.min(ADDRESSABLE_BYTES)
}

/// The available memory on Linux, where `/proc` and the mounts are below `root`.
fn available_under_root(root: &Path) -> u64 {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = parse_kib_field(&read("proc/meminfo"), "MemTotal:").unwrap_or(u64::MAX);
    let (groups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let limits = mounts
        .lines()
        .filter_map(CgroupHierarchy::parse)
        .filter_map(|hierarchy| hierarchy.lowest_memory_limit(root, &groups));
    limits.fold(machine, u64::min)
}

/// Parses the KiB value after `key` in a `/proc` file such as `meminfo`, and returns it in bytes.
fn parse_kib_field(list: &str, key: &str) -> Option<u64> {
    let line = list.lines().find(|line| line.starts_with(key))?;
    line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// A mounted cgroup hierarchy that can limit memory.
struct CgroupHierarchy<'a> {
    /// The cgroup at the root of the mount. A container often sees only its own cgroup.
    root_cgroup: &'a str,
    mount_point: &'a str,
    /// The names of the files that contain a cgroup's limits.
    limit_file_names: &'static [&'static str],
    /// Whether the controller list in a line of `/proc/self/cgroup` refers to this hierarchy.
    matches_controllers: fn(&str) -> bool,
}

impl<'a> CgroupHierarchy<'a> {
    /// Reads a line of `/proc/self/mountinfo`.
    fn parse(line: &'a str) -> Option<Self> {
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (group, mount) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        match (kind.next()?, kind.nth(1)?) {
            // Above `memory.high`, the kernel throttles the cgroup until it releases memory.
            ("cgroup2", _) => Some(Self {
                root_cgroup: group,
                mount_point: mount,
                limit_file_names: &["memory.max", "memory.high"],
                matches_controllers: |names| names.is_empty(),
            }),
            ("cgroup", options) if options.split(',').any(|option| option == "memory") => {
                let matches_controllers = |names: &str| names.split(',').any(|name| name == "memory");
                Some(Self {
                    root_cgroup: group,
                    mount_point: mount,
                    limit_file_names: &["memory.limit_in_bytes"],
                    matches_controllers,
                })
            }
            _ => None,
        }
    }

    /// The lowest limit of this process's cgroup and its ancestors. `groups` is the content of `/proc/self/cgroup`.
    fn lowest_memory_limit(&self, root: &Path, groups: &str) -> Option<u64> {
        let own = groups.lines().find_map(|line| {
            let (names, group) = line.split_once(':')?.1.split_once(':')?;
            (self.matches_controllers)(names).then_some(group)
        })?;
        let below = Path::new(own).strip_prefix(self.root_cgroup).unwrap_or(Path::new(""));
        let mount: PathBuf = root.join(self.mount_point.trim_start_matches('/'));
        let folders = below.ancestors().map(|group| mount.join(group));
        let limits = folders.flat_map(|folder| self.limit_file_names.iter().map(move |file| folder.join(file)));
        limits.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;

    #[test]
    fn resident_and_available_memory_are_reported() {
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

    /// The available memory on a machine with 1 GiB and these files.
    fn available_with_files(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in [("proc/meminfo", "MemTotal:  1048576 kB\n")].iter().chain(files) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        available_under_root(root.path())
    }

    const CGROUP_V2_MOUNTS: (&str, &str) =
        ("proc/self/mountinfo", "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n");
    const CGROUP_V1_MOUNTS: (&str, &str) = (
        "proc/self/mountinfo",
        "32 23 0:29 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
         35 32 0:32 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
         36 32 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
         42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n",
    );

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let group = ("proc/self/cgroup", "0::/system.slice/nightjar.service\n");
        let slice = "sys/fs/cgroup/system.slice";
        let own = format!("{slice}/nightjar.service");
        let (max, high, parent_limit) =
            (format!("{own}/memory.max"), format!("{own}/memory.high"), format!("{slice}/memory.max"));
        assert_eq!(available_with_files(&[CGROUP_V2_MOUNTS, group]), 1 << 30);
        assert_eq!(available_with_files(&[CGROUP_V2_MOUNTS, group, (&max, "max\n"), (&high, "max\n")]), 1 << 30);
        assert_eq!(available_with_files(&[CGROUP_V2_MOUNTS, group, (&max, "3000000\n"), (&high, "max\n")]), 3_000_000);
        assert_eq!(
            available_with_files(&[CGROUP_V2_MOUNTS, group, (&max, "3000000\n"), (&high, "2000000\n")]),
            2_000_000
        );
        assert_eq!(
            available_with_files(&[CGROUP_V2_MOUNTS, group, (&max, "3000000\n"), (&parent_limit, "1000000\n")]),
            1_000_000
        );
        let neighbour = format!("{slice}/other.service/memory.max");
        assert_eq!(available_with_files(&[CGROUP_V2_MOUNTS, group, (&neighbour, "5\n")]), 1 << 30);
    }

    #[test]
    fn cgroup_v1_limits_come_from_the_memory_hierarchy() {
        let group = ("proc/self/cgroup", "5:cpuset:/other\n4:cpu,memory:/a/b\n0::/\n");
        let limit = "sys/fs/cgroup/memory/a/b/memory.limit_in_bytes";
        let parent_limit = "sys/fs/cgroup/memory/a/memory.limit_in_bytes";
        assert_eq!(available_with_files(&[CGROUP_V1_MOUNTS, group, (limit, "9223372036854771712\n")]), 1 << 30);
        assert_eq!(
            available_with_files(&[
                CGROUP_V1_MOUNTS,
                group,
                (limit, "3000000\n"),
                (parent_limit, "9223372036854771712\n")
            ]),
            3_000_000
        );
        assert_eq!(
            available_with_files(&[CGROUP_V1_MOUNTS, group, (limit, "3000000\n"), (parent_limit, "2000000\n")]),
            2_000_000
        );
    }

    #[test]
    fn a_container_sees_its_own_group_at_the_root() {
        let mount = "36 32 0:33 /docker/4f /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let limit = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000000\n");
        let group = ("proc/self/cgroup", "4:memory:/docker/4f\n");
        assert_eq!(available_with_files(&[("proc/self/mountinfo", mount), group, limit]), 4_000_000);
        let limit = ("sys/fs/cgroup/memory.max", "5000000\n");
        assert_eq!(available_with_files(&[CGROUP_V2_MOUNTS, ("proc/self/cgroup", "0::/\n"), limit]), 5_000_000);
    }
}
