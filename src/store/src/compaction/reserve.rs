//! Disk space that is set aside for deleting data from a full disk.
//!
//! sled writes new segments before a deletion frees any old one. The journal's reserve cannot provide that space,
//! because consumers and other programs use it up.

use crate::core::Core;
use nightjar_platform::disk;
use parking_lot::Mutex;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

/// The prefix makes every release treat the file as preallocated space, which it may delete.
pub(crate) const COMPACTION_RESERVE_FILE: &str = "spare-compaction";
/// Deleting less data than this frees too little to justify a reserve.
const MIN_LIVE_BYTES: u64 = 4 << 20;
const MIN_RESERVE_BYTES: u64 = 24 << 20;
/// A deletion of any size grows the database by about 45 MiB before its segments are reused.
const MAX_RESERVE_BYTES: u64 = 64 << 20;
/// The part of the reserve that the journal cannot borrow.
const KEPT_BYTES: u64 = MIN_RESERVE_BYTES / 2;
const MAX_DISK_SHARE_DIVISOR: u64 = 6;

pub(crate) struct CompactionReserve {
    path: Mutex<PathBuf>,
    bytes: AtomicU64,
}

impl CompactionReserve {
    /// Adopts the reserve of an earlier process.
    pub(crate) fn new(directory: &Path, is_on_disk: bool) -> Self {
        let path = directory.join(COMPACTION_RESERVE_FILE);
        let bytes = if is_on_disk { allocated_bytes(&path) } else { 0 };
        Self { path: Mutex::new(path), bytes: bytes.into() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Gives the space to the file system.
    pub(crate) fn release(&self) {
        let path = self.path.lock();
        if self.bytes() > 0 {
            // After a failure, the size below shows that the file remains.
            let _ = fs::remove_file(&*path);
            self.bytes.store(allocated_bytes(&path), Ordering::Relaxed);
        }
    }

    /// Gives up to `bytes` to the file system, and returns whether it gave any. A program that has filled the disk would
    /// take whatever the caller does not use at once.
    pub(crate) fn shrink(&self, bytes: u64) -> bool {
        let (path, before) = (self.path.lock(), self.bytes());
        if before > KEPT_BYTES {
            let rest = before.saturating_sub(bytes).max(KEPT_BYTES);
            // The blocks lie beyond the end of the file, so the file must first grow over them. After a failure, the
            // size below shows that nothing was freed.
            let truncate = |file: fs::File| file.set_len(before).and_then(|()| file.set_len(rest));
            let _ = fs::File::options().write(true).open(&*path).and_then(truncate);
            self.bytes.store(allocated_bytes(&path), Ordering::Relaxed);
        }
        self.bytes() < before
    }

    /// Fits the reserve to `live_bytes` of data. The reserve takes at most a third of the free space.
    pub(crate) fn refill(&self, core: &Core, live_bytes: u64) {
        let Some(capacity) = core.files.capacity().filter(|_| !core.is_in_memory()) else { return };
        if live_bytes < MIN_LIVE_BYTES {
            if live_bytes < MIN_LIVE_BYTES / 2 {
                self.release();
            }
            return;
        }
        let wanted = (MIN_RESERVE_BYTES + live_bytes).min(MAX_RESERVE_BYTES).min(capacity / MAX_DISK_SHARE_DIVISOR);
        let free = core.files.free_space().unwrap_or(0).saturating_sub(core.low_watermark.load(Ordering::Relaxed));
        if wanted > self.bytes() && free / 3 > wanted - self.bytes() {
            let path = self.path.lock();
            // Not every file system supports preallocation. The store then works without a reserve.
            let _ = preallocate(&path, wanted);
            self.bytes.store(allocated_bytes(&path), Ordering::Relaxed);
        }
    }
}

fn preallocate(path: &Path, bytes: u64) -> io::Result<()> {
    disk::preallocate(&fs::File::options().create(true).append(true).mode(0o600).open(path)?, 0, bytes)
}

fn allocated_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.blocks() * 512)
}
