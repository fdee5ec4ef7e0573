//! The files of a data folder are for their owner alone. New ones are made so; a copy, or an older version, may have left others.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The broker's own files and folders. The data folder may hold others, which are left as they are.
const NAMES: [&str; 8] =
    ["admin.token", "backups", "bridges.toml", "cluster", "damaged", "lock", "reserve", "reserve-for-start"];
/// How those begin that have a number.
const NUMBERED: [&str; 3] = ["journal-", "snapshot-", "spare-"];

/// Takes all access to the broker's files in `data` from group and others. The store sees to those of its tables.
pub(super) fn protect(data: &Path) {
    let is_own = |name: &str| NAMES.contains(&name) || NUMBERED.iter().any(|start| name.starts_with(start));
    let entries = fs::read_dir(data).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(is_own)).for_each(|entry| protect_all(&entry.path()));
}

fn protect_all(path: &Path) {
    // What a link leads to is not in the folder.
    let Some(found) = fs::symlink_metadata(path).ok().filter(|found| !found.is_symlink()) else { return };
    let mode = found.permissions().mode();
    if mode & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
    {
        tracing::warn!(file = %path.display(), %error, "cannot restrict this file's permissions to its owner");
    }
    if found.is_dir() {
        fs::read_dir(path).into_iter().flatten().flatten().for_each(|entry| protect_all(&entry.path()));
    }
}
