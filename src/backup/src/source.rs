//! The file that a restore or an import reads.

use crate::BackupError;
use std::fs::File;
use std::io::{self, Seek as _};
use std::path::{Path, PathBuf};

/// A backup or an export, with the name that error messages give it. It must be a regular file, because it is read
/// more than once.
#[derive(Debug)]
pub struct Source {
    name: PathBuf,
    /// The open file, or `None` if it must still be opened by using `name` as its path.
    file: Option<File>,
}

impl Source {
    /// Creates a source for the file at `path`. The file is not opened until it is read.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        Self { name: path.to_owned(), file: None }
    }

    /// Creates a source for an already open file, which may be unlinked. The file is read from its beginning.
    #[must_use]
    pub fn from_file(file: File, name: impl Into<PathBuf>) -> Self {
        Self { name: name.into(), file: Some(file) }
    }

    /// The name to use in error messages.
    #[must_use]
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Opens the file now, so that it no longer depends on its path.
    ///
    /// # Errors
    /// When the file cannot be opened.
    pub fn keep_open(&mut self) -> Result<(), BackupError> {
        self.file = Some(self.open().map_err(|error| BackupError::io(&self.name, error))?);
        Ok(())
    }

    /// Returns a handle at the beginning of the file. Handles may share their position, so only the newest can be used.
    pub(crate) fn open(&mut self) -> io::Result<File> {
        let Some(file) = &mut self.file else { return File::open(&self.name) };
        file.rewind()?;
        file.try_clone()
    }
}
