//! Atomic file creation. The file gets its name only when it is complete and durable, and only its owner can read it.

use nightjar_platform::{atomic_file, entropy};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The file is synced after every this many bytes. Otherwise all writeback would happen at the end, and would stall the
/// journal of a broker on the same disk.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;
/// The suffix of the temporary file name.
const TEMPORARY_SUFFIX: &str = ".part";

/// A file that is being written under a temporary name. Dropping it before [`Self::finish`] deletes it. A temporary
/// file left by a killed process is unlocked, and is deleted the next time the same path is written.
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    temporary_path: PathBuf,
    file: File,
    unsynced_bytes: u64,
}

impl NewFile {
    /// Starts writing the file at `path`. An existing file stays in place until [`Self::finish`] replaces it.
    ///
    /// # Errors
    /// When an I/O operation fails.
    pub fn create(path: &Path) -> io::Result<Self> {
        // Keep a symbolic link, and replace its target.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let directory = path.parent().filter(|directory| !directory.is_empty()).unwrap_or(Path::new("."));
        remove_abandoned_temporary_files(directory, &|name| path.file_name() == Some(name.as_ref()));
        let mut part = path.as_os_str().to_owned();
        part.push(format!(".{:08x}{TEMPORARY_SUFFIX}", entropy::u64() >> 32));
        let part = PathBuf::from(part);
        let file = atomic_file::create_private(&part)?;
        // The lock stops `remove_abandoned_temporary_files` from deleting the file. If the file system does not support
        // locks, that function cannot lock the file either, and leaves it alone.
        let _ = file.try_lock();
        Ok(Self { path, temporary_path: part, file, unsynced_bytes: 0 })
    }

    /// The path of the temporary file.
    #[must_use]
    pub fn part(&self) -> &Path {
        &self.temporary_path
    }

    /// Syncs the file and renames it to its final path.
    ///
    /// # Errors
    /// When an I/O operation fails.
    pub fn finish(self) -> io::Result<()> {
        atomic_file::put_in_place(&self.file, &self.temporary_path, &self.path)
    }
}

/// Removes unlocked temporary files in `directory` whose final name satisfies `matches_name`.
pub(crate) fn remove_abandoned_temporary_files(directory: &Path, matches_name: &dyn Fn(&str) -> bool) {
    let is_part = |name: &str| {
        let parts = name.strip_suffix(TEMPORARY_SUFFIX).and_then(|name| name.rsplit_once('.'));
        parts.is_some_and(|(name, tag)| tag.len() == 8 && u32::from_str_radix(tag, 16).is_ok() && matches_name(name))
    };
    // Ignore errors. A problem with the directory is reported when the next file is written.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let is_unlocked = || File::options().write(true).open(entry.path()).is_ok_and(|file| file.try_lock().is_ok());
        if entry.file_name().to_str().is_some_and(is_part) && is_unlocked() {
            let _ = fs::remove_file(entry.path());
        }
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written as u64;
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // Delete the temporary file. This does nothing after `finish`, which has renamed the file.
        let _ = fs::remove_file(&self.temporary_path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_file_appears_only_when_it_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new");
        let names = || fs::read_dir(directory.path()).unwrap().count();
        fs::write(&path, "old").unwrap();
        fs::write(directory.path().join("new.0badf00d.part"), "of a process that was killed").unwrap();
        let mut file = NewFile::create(&path).unwrap();
        // A temporary file that is still being written is not removed.
        drop(NewFile::create(&path).unwrap());
        file.write_all(b"half").unwrap();
        assert_eq!((fs::read(&path).unwrap(), names()), (b"old".to_vec(), 2));
        drop(file);
        assert_eq!((fs::read(&path).unwrap(), names()), (b"old".to_vec(), 1));
        let link = directory.path().join("latest");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let mut file = NewFile::create(&link).unwrap();
        file.write_all(b"whole").unwrap();
        file.finish().unwrap();
        assert_eq!((fs::read(&path).unwrap(), names()), (b"whole".to_vec(), 2));
        assert!(link.is_symlink());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
