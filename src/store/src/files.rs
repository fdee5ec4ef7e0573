//! The file operations of the journal, behind a trait so that tests can simulate power cuts and full disks.

use nightjar_platform::disk;
use rustix::fs::{FlockOperation, flock, statvfs};
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StoreError;
use super::segment_pool::is_preallocated;

/// The amount of background I/O issued at a time, which bounds how long a journal sync waits behind it. It is twice a
/// full record, so that background work outpaces the journal on disks with slow syncs.
pub(crate) const BACKGROUND_IO_STEP_BYTES: u64 = 2 << 20;

/// One open file.
pub(crate) trait File: Send + Sync {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads the whole file.
    fn read_all(&self) -> io::Result<Vec<u8>>;
    /// Fills `buffer`, starting at `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Returns when the content is on disk (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
    /// The length of the file.
    fn length(&self) -> io::Result<u64> {
        Ok(self.read_all()?.len() as u64)
    }
    /// Shortens the file to free disk space. The call may have no effect, or be undone by a crash.
    fn truncate(&self, _length: u64) -> io::Result<()> {
        Ok(())
    }
}

/// The files of one directory. Created, renamed and removed names are on disk after `sync_directory`.
pub(crate) trait Files: Send + Sync {
    /// The directory's path, for error messages.
    fn directory(&self) -> &Path;
    /// Creates an empty file, or truncates an existing one.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Renames a file, replacing `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Removes a file that is not needed after a crash, freeing [`BACKGROUND_IO_STEP_BYTES`] at a time. On a file
    /// system that discards freed blocks immediately, removing a whole segment keeps the disk busy for about 20 ms.
    fn remove_in_steps(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }
    /// All files with their lengths, sorted by name.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;
    /// Makes the directory entries durable.
    fn sync_directory(&self) -> io::Result<()>;
    /// Makes the next reads come from the disk: see [`drop_cached_pages`].
    fn drop_cached_pages(&self) -> io::Result<()>;
    /// The free bytes on the file system that an unprivileged process may still use.
    fn free_space(&self) -> io::Result<u64>;
    /// The size of the file system, if it is known.
    fn capacity(&self) -> Option<u64> {
        None
    }
    /// Whether the file system is in memory.
    fn is_volatile(&self) -> bool {
        false
    }
}

/// The implementation of [`Files`] for a real directory on disk.
pub(crate) struct DiskFiles {
    directory: PathBuf,
}

impl DiskFiles {
    /// Opens `directory`, or creates it with its parents, accessible by its owner only.
    pub(crate) fn new(directory: &Path) -> Result<Self, StoreError> {
        create_directory(directory)?;
        Ok(Self { directory: directory.to_owned() })
    }

    fn open_options() -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        options
    }
}

/// Creates `directory` and its parents, durably.
pub(crate) fn create_directory(directory: &Path) -> Result<(), StoreError> {
    if directory.is_dir() {
        return Ok(());
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(|source| StoreError::io("cannot create", directory, source))?;
    if let Some(parent) = directory.parent().filter(|parent| !parent.is_empty()) {
        sync_directory(parent).map_err(|source| StoreError::io("cannot sync", parent, source))?;
    }
    Ok(())
}

/// Makes the entries of `directory` durable.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    std::fs::File::open(directory)?.sync_all()
}

/// Removes a large file by freeing its blocks a few at a time. See [`Files::remove_in_steps`].
pub(crate) fn remove_in_steps(path: &Path) -> io::Result<()> {
    let file = DiskFiles::open_options().open(path);
    std::fs::remove_file(path)?;
    // Ignore errors: closing the file then frees its remaining blocks at once.
    let _ = file.and_then(|file| {
        let metadata = file.metadata()?;
        // Do not truncate a file that has other hard links, such as in a copy of the directory.
        let steps = if metadata.nlink() == 0 { metadata.len() / BACKGROUND_IO_STEP_BYTES } else { 0 };
        (0..steps).rev().try_for_each(|step| file.set_len(step * BACKGROUND_IO_STEP_BYTES))
    });
    Ok(())
}

/// Evicts the files in `directory` from the page cache, so that subsequent reads come from the disk.
///
/// Linux marks pages as clean even if their writeback failed. They still read as if they had been written, even in the
/// next process, which would then depend on data that a power failure loses. Preallocated files stay cached: they are
/// never read, and a partial write to an evicted page would have to read it first.
pub(crate) fn drop_cached_pages(directory: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_preallocated) {
            continue;
        }
        // Skip a file that cannot be opened, because recovery cannot read it either.
        let Some(file) = std::fs::File::open(entry.path())
            .ok()
            .filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()))
        else {
            continue;
        };
        // Only clean pages can be evicted. The first sync may report an earlier process's error, which Linux reports
        // only once. The pages that failed are evicted with the rest.
        file.sync_all().or_else(|_| file.sync_all())?;
        disk::evict_cached_pages(&file)?;
        let path = entry.path();
        disk::clear_lost_blocks(&file, &path, &mut |offset, bytes| {
            tracing::warn!(file = %path.display(), offset, bytes, "discarding data that the disk failed to write");
        })?;
    }
    Ok(())
}

impl Files for DiskFiles {
    fn directory(&self) -> &Path {
        &self.directory
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = Self::open_options().create(true).truncate(true).open(self.directory.join(name))?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(Self::open_options().open(self.directory.join(name))?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.directory.join(from), self.directory.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.directory.join(name))
    }

    fn remove_in_steps(&self, name: &str) -> io::Result<()> {
        remove_in_steps(&self.directory.join(name))
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            let data = entry.metadata()?;
            if let (true, Ok(name)) = (data.is_file(), entry.file_name().into_string()) {
                found.push((name, data.len()));
            }
        }
        found.sort();
        Ok(found)
    }

    fn sync_directory(&self) -> io::Result<()> {
        sync_directory(&self.directory)
    }

    fn drop_cached_pages(&self) -> io::Result<()> {
        drop_cached_pages(&self.directory)
    }

    fn free_space(&self) -> io::Result<u64> {
        let space = statvfs(&self.directory)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn capacity(&self) -> Option<u64> {
        disk::capacity(&self.directory)
    }

    fn is_volatile(&self) -> bool {
        disk::is_in_memory(&self.directory)
    }
}

struct DiskFile(std::fs::File);

impl File for DiskFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn read_all(&self) -> io::Result<Vec<u8>> {
        let length = self.0.metadata()?.len();
        let length = usize::try_from(length).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
        let mut content = vec![0; length];
        self.0.read_exact_at(&mut content, 0)?;
        Ok(content)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }
}

/// Whether the disk or the quota is full. This is the only I/O error that is treated as transient.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Locks the data directory for this process. The system releases the lock when the process ends.
pub(crate) struct DirectoryLock {
    _file: std::fs::File,
}

impl DirectoryLock {
    /// Locks `directory` for this process.
    pub(crate) fn acquire(directory: &Path) -> Result<Self, StoreError> {
        let path = directory.join("lock");
        let failed = |source| StoreError::io("cannot lock", path.clone(), source);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(failed)?;
        if let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if error != rustix::io::Errno::WOULDBLOCK {
                return Err(failed(error.into()));
            }
            let mut text = String::new();
            let pid = file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
            return Err(StoreError::Locked { folder: directory.to_owned(), pid });
        }
        // The process ID only improves another process's error message, so a full disk must not prevent the start.
        let _ = file.set_len(0).and_then(|()| file.rewind());
        let _ = writeln!(file, "{}", std::process::id());
        Ok(Self { _file: file })
    }
}

/// A [`Files`] implementation without files, for `durability = "memory"`.
pub(crate) struct NoFiles;

impl Files for NoFiles {
    fn directory(&self) -> &Path {
        Path::new("memory")
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn File>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&self, _: &str) -> io::Result<Arc<dyn File>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        Ok(Vec::new())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn drop_cached_pages(&self) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}
