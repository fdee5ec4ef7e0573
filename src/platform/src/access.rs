//! Reads user-edited files, and explains why a file or directory is unusable: the process's user, the owner, the mode.

mod errors;
mod secret;
mod text;

pub use errors::{MAX_COUNTED_ERRORS, error_lines, shorten};
pub use secret::{read_password, read_password_line, read_secret, whitespace_warning};
pub use text::{MAX_CONFIG_BYTES, decode_text, read_text, read_text_limited, read_text_without_comments};

use rustix::fs::{Access, AtFlags, CWD};
use std::fmt::Write as _;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Checks that a directory is writable, or could be created. Changes nothing.
pub fn check_folder(path: &Path) -> Result<(), String> {
    let existing = nearest_existing_path(path);
    if !existing.is_dir() {
        let subject = if existing == path { String::new() } else { format!("{} ", existing.display()) };
        return Err(format!("{}: {subject}is not a directory{}", path.display(), owner_and_mode(&existing)));
    }
    let (wanted, needed, action) = if existing == path {
        (Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK, "read, write and search", "")
    } else {
        (Access::WRITE_OK | Access::EXEC_OK, "write and search", "cannot create the directory: ")
    };
    rustix::fs::accessat(CWD, &existing, wanted, AtFlags::EACCESS)
        .map_err(|error| format!("{}: {action}{}", path.display(), explain(path, needed, &io::Error::from(error))))
}

/// Explains why `path` could not be used with the `needed` access, such as "read" or "write". The result is one line
/// without the path.
#[must_use]
pub fn explain(path: &Path, needed: &str, error: &io::Error) -> String {
    match error.kind() {
        // A write would have created a missing file, so "not found" must refer to the file's directory.
        io::ErrorKind::NotFound => match path.parent().filter(|parent| !parent.is_empty()) {
            Some(parent) if needed == "write" && !parent.exists() => {
                format!("the directory {} does not exist", parent.display())
            }
            _ => "does not exist".to_owned(),
        },
        io::ErrorKind::PermissionDenied => permission_denied_message(path, needed),
        io::ErrorKind::ReadOnlyFilesystem => format!("the file system is read-only; Nightjar needs {needed} access"),
        _ if fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo() || found.file_type().is_socket()) => {
            format!("{error}; this is not a regular file")
        }
        _ => error.to_string(),
    }
}

/// The message for a permission error. It names the process's user, and the owner of `path` or of its nearest visible
/// parent.
fn permission_denied_message(path: &Path, needed: &str) -> String {
    let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let existing = nearest_existing_path(path);
    let mut line = format!("permission denied: Nightjar runs as user {user}, group {group} and needs {needed} access");
    if existing != path {
        let _ = write!(line, " in {}", existing.display());
    }
    line + &owner_and_mode(&existing)
}

/// Describes ownership and permissions, such as "; the file belongs to user 0, group 0, mode 0600".
fn owner_and_mode(path: &Path) -> String {
    let Ok(found) = fs::metadata(path) else { return String::new() };
    let (kind, mode) = (if found.is_dir() { "directory" } else { "file" }, found.mode() & 0o7777);
    format!("; the {kind} belongs to user {}, group {}, mode {mode:04o}", found.uid(), found.gid())
}

/// `path` itself, or the nearest parent directory that exists.
fn nearest_existing_path(path: &Path) -> PathBuf {
    let existing = path.ancestors().find(|path| path.exists());
    match existing {
        Some(there) if !there.is_empty() => there.to_owned(),
        _ => PathBuf::from("."),
    }
}
