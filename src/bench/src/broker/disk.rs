//! Measures the disk space of a broker's directory, and the writes to its block device.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The unit of `st_blocks` and of the device's counters, whatever the device's own sector size.
const SECTOR_BYTES: u64 = 512;

/// The write counters of a whole block device, which include the writes of other programs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct DeviceCounters {
    pub(crate) written_bytes: u64,
    /// The number of cache flushes. It is always zero for a partition, and for a device without a write cache.
    pub(crate) cache_flush_count: u64,
}

impl DeviceCounters {
    /// Syncs the file system of `directory`, then reads its block device's counters. Returns `None` for a file system
    /// without a single block device, such as tmpfs or btrfs.
    pub(super) fn sync_and_read(directory: &Path) -> Option<Self> {
        let directory = File::open(directory).ok()?;
        rustix::fs::syncfs(&directory).ok()?;
        let device = directory.metadata().ok()?.dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        Self::parse(&fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?)
    }

    /// Parses a block device's `stat` line, whose fields are listed in the kernel's `Documentation/block/stat.rst`.
    fn parse(line: &str) -> Option<Self> {
        let field = |number: usize| line.split_whitespace().nth(number - 1)?.parse::<u64>().ok();
        Some(Self { written_bytes: field(7)? * SECTOR_BYTES, cache_flush_count: field(16).unwrap_or(0) })
    }
}

/// The disk space, in bytes, that the files under `directory` occupy.
pub(super) fn allocated_bytes(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { allocated_bytes(&entry.path()) } else { metadata.blocks() * SECTOR_BYTES })
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_sectors_and_flushes_are_read() {
        let counters = DeviceCounters::parse("  1 2 3 4   5 6 70 8 9 10 11 12 13 14 15 160 17\n");
        assert_eq!(counters, Some(DeviceCounters { written_bytes: 70 * 512, cache_flush_count: 160 }));
    }
}
