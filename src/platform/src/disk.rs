//! File and file system operations. Most exist only on Linux, and each of those says what it does on other systems.

use crate::os;
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Allocates disk space for `bytes` at `offset` without changing the file's length. Does nothing on other systems.
///
/// # Errors
/// When the disk is full, or the file system does not support preallocation.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn preallocate(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if os::is_linux() {
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, offset, bytes)?;
    }
    Ok(())
}

/// Evicts a synced file from the page cache, so that the next reads come from the disk. Does nothing on other systems.
///
/// # Errors
/// Returns any I/O error.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn evict_cached_pages(file: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if os::is_linux() {
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Replaces the blocks of a synced file that never reached the disk with holes, as a power failure would. `report` gets
/// the offset and length of each hole. Does nothing on other systems.
///
/// If the first write of a block has failed, ext4 may keep the block in delayed allocation, and fail each read of it
/// until the file system is unmounted. An allocated block is never touched, whether it can be read or not.
///
/// # Errors
/// When the file at `path` cannot be written.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn clear_lost_blocks(file: &File, path: &Path, report: &mut dyn FnMut(u64, u64)) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if os::is_linux() {
        use rustix::fs::{FallocateFlags, fallocate};
        // An error ends the loop, because not every file system can list a file's extents.
        for extent in fiemap::Fiemap::new(file).map_while(Result::ok) {
            let (offset, bytes) = (extent.fe_logical, extent.fe_length);
            if extent.fe_flags.contains(fiemap::FiemapExtentFlags::DELALLOC) && file.read_at(&mut [0], offset).is_err()
            {
                report(offset, bytes);
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(File::options().write(true).open(path)?, hole, offset, bytes)?;
            }
        }
    }
    Ok(())
}

/// Whether `path` is on a file system in memory. Always false on other systems.
#[must_use]
#[allow(clippy::unnecessary_cast, reason = "the type depends on the target")]
pub fn is_in_memory(path: &Path) -> bool {
    // The file system type numbers are listed in statfs(2).
    const TMPFS_MAGIC: u32 = 0x0102_1994;
    const RAMFS_MAGIC: u32 = 0x8584_58f6;
    os::is_linux()
        && rustix::fs::statfs(path).is_ok_and(|system| matches!(system.f_type as u32, TMPFS_MAGIC | RAMFS_MAGIC))
}

/// The bytes that this thread has read from any file since it last called this function. `None` on other systems.
pub fn bytes_read_since_last_call() -> Option<usize> {
    thread_local! {
        static THREAD_IO_COUNTERS_FILE: Option<File> = os::proc_path("thread-self/io").and_then(|path| File::open(path).ok());
        static PREVIOUS_BYTES_READ: Cell<u64> = const { Cell::new(0) };
    }
    let total: u64 = THREAD_IO_COUNTERS_FILE.with(|counters| {
        let mut text = [0; 32];
        let length = counters.as_ref()?.read_at(&mut text, 0).ok()?;
        str::from_utf8(&text[..length]).ok()?.lines().next()?.strip_prefix("rchar: ")?.parse().ok()
    })?;
    Some(usize::try_from(total.saturating_sub(PREVIOUS_BYTES_READ.replace(total))).unwrap_or(usize::MAX))
}

/// The size of the file system that holds `path`, or that would hold it once it is created.
#[must_use]
pub fn capacity(path: &Path) -> Option<u64> {
    let space = std::path::absolute(path).ok()?.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    Some(space.f_blocks.saturating_mul(space.f_frsize))
}
