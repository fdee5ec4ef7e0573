//! Restricts the files in the data directory to their owner. New files are created that way, but a copy or an older
//! release may have left wider permissions.

use nightjar_backup::Schedule;
use nightjar_store::is_auxiliary_file;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The name prefixes of the broker's numbered files.
const NUMBERED_FILE_PREFIXES: [&str; 2] = ["journal-", "snapshot-"];

/// Removes group and other permissions from the broker's files in `data`. The store protects its database files itself.
pub(super) fn restrict_to_owner(data: &Path) {
    let is_own = |name: &str| {
        name == Schedule::FOLDER
            || is_auxiliary_file(name)
            || NUMBERED_FILE_PREFIXES.iter().any(|start| name.starts_with(start))
    };
    let entries = fs::read_dir(data).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_own))
        .for_each(|entry| restrict_to_owner_recursively(&entry.path()));
}

fn restrict_to_owner_recursively(path: &Path) {
    // Skip symlinks, whose targets may be outside the data directory.
    let Some(found) = fs::symlink_metadata(path).ok().filter(|found| !found.is_symlink()) else { return };
    let mode = found.permissions().mode();
    if mode & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
    {
        tracing::warn!(file = %path.display(), %error, "cannot restrict this file's permissions to its owner");
    }
    if found.is_dir() {
        fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .for_each(|entry| restrict_to_owner_recursively(&entry.path()));
    }
}
