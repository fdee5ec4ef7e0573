//! Atomic file replacement that survives a crash or a power failure.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces the file at `path` atomically, with a file that only its owner can read. After a crash or a power failure,
/// the file has either the old or the new content.
///
/// # Errors
/// Returns any I/O error.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut new_path = path.as_os_str().to_owned();
    new_path.push(".new");
    let mut file = create_private(new_path.as_ref())?;
    file.write_all(bytes)?;
    put_in_place(&file, new_path.as_ref(), path)
}

/// Creates a file that only its owner can read, replacing any file that a crash has left at `path`.
///
/// # Errors
/// Returns any I/O error.
pub fn create_private(path: &Path) -> io::Result<File> {
    // Ignore the error: normally there is no file to remove, unless a crash has left one behind.
    let _ = fs::remove_file(path);
    fs::OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Syncs `file` and renames it from `from` to `to`. The contents and the new name are durable when this returns.
///
/// # Errors
/// Returns any I/O error.
pub fn put_in_place(file: &File, from: &Path, to: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(from, to)?;
    let folder = to.parent().filter(|folder| !folder.is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}
