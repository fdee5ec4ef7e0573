//! Writes a file of mosquitto's volume atomically, and computes its digest.

use nightjar_platform::atomic_file;
use ring::digest::{Context, SHA256};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

/// A file is synced in parts of this size. One large sync would stall the journal on the same disk.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// A file that gets its name when it is complete. Dropping it before that deletes it.
pub(crate) struct NewFile<'a> {
    file: File,
    path: PathBuf,
    temporary_path: PathBuf,
    written_bytes: u64,
    /// The digest of the bytes so far.
    pub(crate) digest: Context,
    /// Receives the size that the file is about to reach, and may refuse it.
    pub(crate) check: Option<&'a dyn Fn(u64) -> io::Result<()>>,
}

impl NewFile<'_> {
    /// Creates the file. If root runs an export, the first of `models` that belongs to another user gives the owner.
    pub(crate) fn create(path: &Path, models: &[&Path]) -> io::Result<Self> {
        let temporary_path = path.with_added_extension("unfinished");
        let file = atomic_file::create_private(&temporary_path)?;
        if let Some(owner) = models.iter().filter_map(|model| model.metadata().ok()).find(|found| found.uid() != 0) {
            // Only root can change the owner, and only root needs to.
            let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
        }
        Ok(Self {
            file,
            path: path.to_owned(),
            temporary_path,
            written_bytes: 0,
            digest: Context::new(&SHA256),
            check: None,
        })
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        atomic_file::put_in_place(&self.file, &self.temporary_path, &self.path)
    }
}

impl Write for NewFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check.map_or(Ok(()), |check| check(self.written_bytes + bytes.len() as u64))?;
        let (length, synced_parts) = (self.file.write(bytes)?, self.written_bytes / SYNC_INTERVAL_BYTES);
        self.digest.update(&bytes[..length]);
        self.written_bytes += length as u64;
        if self.written_bytes / SYNC_INTERVAL_BYTES > synced_parts {
            self.file.sync_data()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for NewFile<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary_path);
    }
}
