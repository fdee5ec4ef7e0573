//! The log file. After log rotation renames or removes the file, the next write creates a new file.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    /// Device and inode of the open file.
    id: (u64, u64),
    is_private: bool,
}

/// Whether `file` is in `folder` or a subdirectory, after resolving symlinks.
pub(super) fn is_inside_directory(folder: &Path, file: &Path) -> bool {
    let parent = std::path::absolute(file).ok().and_then(|file| file.parent()?.canonicalize().ok());
    parent.zip(folder.canonicalize().ok()).is_some_and(|(parent, folder)| parent.starts_with(folder))
}

impl LogFile {
    pub(super) fn open(path: &Path, is_private: bool) -> io::Result<Self> {
        // Other users must not read the log, because it contains user names and addresses.
        let mode = if is_private { 0o600 } else { 0o640 };
        let file = OpenOptions::new().create(true).append(true).mode(mode).open(path)?;
        let found = file.metadata()?;
        if is_private && found.is_file() {
            // Setting the permissions fails if the file belongs to another user. They are then left unchanged.
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        Ok(Self { path: path.to_owned(), file, id: (found.dev(), found.ino()), is_private })
    }

    fn is_still_at_path(&self) -> bool {
        std::fs::metadata(&self.path).is_ok_and(|found| (found.dev(), found.ino()) == self.id)
    }
}

/// Writes to a log file and to standard error.
pub(super) struct CopyToStderr(pub(super) LogFile);

impl Write for CopyToStderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        // A failure of one destination must not silence the other.
        let copied = io::stderr().write_all(text);
        self.0.write_all(text).or(copied).map(|()| text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Write for LogFile {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if !self.is_still_at_path()
            && let Ok(new) = Self::open(&self.path, self.is_private)
        {
            *self = new;
        }
        self.file.write(text)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
