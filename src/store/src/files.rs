//! The file operations of the journal, behind a trait so that tests can simulate power cuts and full disks.

use nightjar_platform::disk;
use rustix::fs::{FlockOperation, flock, statvfs};
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StoreError;
use super::segment_pool::is_spare;

/// What work in the background asks of the disk at a time: a sync of the journal waits behind it. Twice a full record, so
/// that such work is faster than the journal where a sync takes long.
pub(crate) const STEP_BYTES: u64 = 2 << 20;

/// One open file.
pub(crate) trait File: Send + Sync {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// The whole content.
    fn read_all(&self) -> io::Result<Vec<u8>>;
    /// Fills `buffer`, starting at `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Returns when the content is on disk (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
}

/// The files of one folder. Created, renamed and removed names are on disk after `sync_folder`.
pub(crate) trait Files: Send + Sync {
    /// The folder, for messages.
    fn folder(&self) -> &Path;
    /// Creates an empty file, or truncates an existing one.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Renames a file, replacing `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Removes a file that nobody needs after a crash, [`STEP_BYTES`] at a time: a file system that tells the disk of freed
    /// blocks at once keeps it busy for some 20 ms with a whole segment.
    fn remove_in_steps(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }
    /// All files with their lengths, sorted by name.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;
    /// Makes the folder's names durable.
    fn sync_folder(&self) -> io::Result<()>;
    /// Makes the next reads come from the disk: see [`drop_cached_pages`].
    fn drop_cached_pages(&self) -> io::Result<()>;
    /// Bytes that an unprivileged process may still write.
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

/// Files on disk.
pub(crate) struct DiskFiles {
    folder: PathBuf,
}

impl DiskFiles {
    /// Opens `folder`, or creates it with its parents, accessible by its owner only.
    pub(crate) fn new(folder: &Path) -> Result<Self, StoreError> {
        make_folder(folder)?;
        Ok(Self { folder: folder.to_owned() })
    }

    fn options() -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        options
    }
}

/// Creates `folder` and its parents, durably.
pub(crate) fn make_folder(folder: &Path) -> Result<(), StoreError> {
    if folder.is_dir() {
        return Ok(());
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .map_err(|source| StoreError::io("cannot create", folder, source))?;
    if let Some(parent) = folder.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        sync_folder(parent).map_err(|source| StoreError::io("cannot sync", parent, source))?;
    }
    Ok(())
}

/// Makes the names in `folder` durable.
pub(crate) fn sync_folder(folder: &Path) -> io::Result<()> {
    std::fs::File::open(folder)?.sync_all()
}

/// See [`Files::remove_in_steps`].
pub(crate) fn remove_in_steps(path: &Path) -> io::Result<()> {
    let file = DiskFiles::options().open(path);
    std::fs::remove_file(path)?;
    // After an error, closing the file frees the rest at once.
    let _ = file.and_then(|file| {
        let left = file.metadata()?;
        // A copy that was made of hard links keeps its content.
        let steps = if left.nlink() == 0 { left.len() / STEP_BYTES } else { 0 };
        (0..steps).rev().try_for_each(|step| file.set_len(step * STEP_BYTES))
    });
    Ok(())
}

/// Drops what the system has in memory of the files in `folder`, so that they are read from the disk.
///
/// Linux marks pages that it could not write as clean. So after a failed write or sync they still read as if they had been
/// written, to the next process too: it would build on what the next power cut takes away. Preallocated files stay in memory:
/// nobody reads them, and a write to a part of a page would have to.
pub(crate) fn drop_cached_pages(folder: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_spare) {
            continue;
        }
        // What cannot be opened is not read either.
        let Some(file) =
            std::fs::File::open(entry.path()).ok().filter(|file| file.metadata().is_ok_and(|of| of.is_file()))
        else {
            continue;
        };
        // Only written pages can be dropped. An error may be that of an earlier process, and is reported once: what could
        // not be written then is dropped with the rest.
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
    fn folder(&self) -> &Path {
        &self.folder
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = Self::options().create(true).truncate(true).open(self.folder.join(name))?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(Self::options().open(self.folder.join(name))?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.folder.join(from), self.folder.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.folder.join(name))
    }

    fn remove_in_steps(&self, name: &str) -> io::Result<()> {
        remove_in_steps(&self.folder.join(name))
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.folder)? {
            let entry = entry?;
            let data = entry.metadata()?;
            if let (true, Ok(name)) = (data.is_file(), entry.file_name().into_string()) {
                found.push((name, data.len()));
            }
        }
        found.sort();
        Ok(found)
    }

    fn sync_folder(&self) -> io::Result<()> {
        sync_folder(&self.folder)
    }

    fn drop_cached_pages(&self) -> io::Result<()> {
        drop_cached_pages(&self.folder)
    }

    fn free_space(&self) -> io::Result<u64> {
        let space = statvfs(&self.folder)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn capacity(&self) -> Option<u64> {
        disk::capacity(&self.folder)
    }

    fn is_volatile(&self) -> bool {
        disk::is_in_memory(&self.folder)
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
}

/// Whether the disk or the quota is full: the only error that can go away by itself.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Locks the data folder for this process. The system releases the lock when the process ends.
pub(crate) struct FolderLock {
    _file: std::fs::File,
}

impl FolderLock {
    /// Locks `folder` for this process.
    pub(crate) fn take(folder: &Path) -> Result<Self, StoreError> {
        let path = folder.join("lock");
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
            return Err(StoreError::Locked { folder: folder.to_owned(), pid });
        }
        // The process id is only for the message of a second process, so a full disk must not prevent the start.
        let _ = file.set_len(0).and_then(|()| file.rewind());
        let _ = writeln!(file, "{}", std::process::id());
        Ok(Self { _file: file })
    }
}

/// No files, for `durability = "memory"`.
pub(crate) struct NoFiles;

impl Files for NoFiles {
    fn folder(&self) -> &Path {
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

    fn sync_folder(&self) -> io::Result<()> {
        Ok(())
    }

    fn drop_cached_pages(&self) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}
