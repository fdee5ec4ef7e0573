//! A file that appears under its name when it is whole and on the disk, and that only its owner can read.

use nightjar_platform::{atomic_file, entropy};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// So many bytes are written to the disk at a time. Left to the system they would all come at the end, and the journal of a
/// broker on the same disk would wait for them.
const SYNC_BYTES: u64 = 8 << 20;
/// What the name of a file ends with until it is whole.
const PART_SUFFIX: &str = ".part";

/// A file that is being written. If it is dropped before [`Self::finish`], nothing is left of it. What a killed
/// process leaves is not locked any more, and goes when the file is written next.
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    part: PathBuf,
    file: File,
    unsynced: u64,
}

impl NewFile {
    /// Begins to write the file at `path`. One that is there stays until this one takes its place.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn create(path: &Path) -> io::Result<Self> {
        // A link stays one, and what it leads to is replaced.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        remove_abandoned(folder, &|name| path.file_name() == Some(name.as_ref()));
        let mut part = path.as_os_str().to_owned();
        part.push(format!(".{:08x}{PART_SUFFIX}", entropy::u64() >> 32));
        let part = PathBuf::from(part);
        let file = atomic_file::create_private(&part)?;
        // On a file system without locks nobody else gets one either.
        let _ = file.try_lock();
        Ok(Self { path, part, file, unsynced: 0 })
    }

    /// Where it is written until it is whole.
    #[must_use]
    pub fn part(&self) -> &Path {
        &self.part
    }

    /// Puts the whole file in place. It is on the disk when this returns.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn finish(self) -> io::Result<()> {
        atomic_file::put_in_place(&self.file, &self.part, &self.path)
    }
}

/// Removes the unfinished files in `folder` that nobody writes any more, if `is_meant` knows the name that they were to get.
pub(crate) fn remove_abandoned(folder: &Path, is_meant: &dyn Fn(&str) -> bool) {
    let is_part = |name: &str| {
        let parts = name.strip_suffix(PART_SUFFIX).and_then(|name| name.rsplit_once('.'));
        parts.is_some_and(|(name, tag)| tag.len() == 8 && u32::from_str_radix(tag, 16).is_ok() && is_meant(name))
    };
    // Whatever is wrong with the folder is told when the next file is written.
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let is_unlocked = || File::options().write(true).open(entry.path()).is_ok_and(|file| file.try_lock().is_ok());
        if entry.file_name().to_str().is_some_and(is_part) && is_unlocked() {
            let _ = fs::remove_file(entry.path());
        }
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written as u64;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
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
        // After `finish` it has another name.
        let _ = fs::remove_file(&self.part);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_file_appears_when_it_is_whole() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new");
        let names = || fs::read_dir(folder.path()).unwrap().count();
        fs::write(&path, "old").unwrap();
        fs::write(folder.path().join("new.0badf00d.part"), "of a process that was killed").unwrap();
        let mut file = NewFile::create(&path).unwrap();
        // One that is being written stays.
        drop(NewFile::create(&path).unwrap());
        file.write_all(b"half").unwrap();
        assert_eq!((fs::read(&path).unwrap(), names()), (b"old".to_vec(), 2));
        drop(file);
        assert_eq!((fs::read(&path).unwrap(), names()), (b"old".to_vec(), 1));
        let link = folder.path().join("latest");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let mut file = NewFile::create(&link).unwrap();
        file.write_all(b"whole").unwrap();
        file.finish().unwrap();
        assert_eq!((fs::read(&path).unwrap(), names()), (b"whole".to_vec(), 2));
        assert!(link.is_symlink());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
