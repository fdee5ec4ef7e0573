//! Moves damaged or unused data aside, so that the broker can start with an empty data directory.

use super::export::lock_data_directory;
use super::files::{DirectoryLock, DiskFiles, Files, create_directory, sync_directory};
use super::progress::PROGRESS_FILE;
use super::sled::is_database_directory;
use super::{StoreError, segment, snapshot};
use nightjar_base::ShardId;
use std::fs::DirEntry;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The name of the file that identifies the node's cluster. The file is moved together with the data.
pub const CLUSTER_NOTE: &str = "cluster";
/// The subdirectory that quarantines damaged data.
const QUARANTINE_DIRECTORY: &str = "damaged";
/// The temporary name of `QUARANTINE_DIRECTORY` while files are being moved into it.
const UNFINISHED_QUARANTINE_DIRECTORY: &str = "damaged.new";
/// The name, before its number, of a subdirectory that holds an unused standalone store.
const UNUSED_STORE_PREFIX: &str = "standalone-";
/// The temporary name of that subdirectory while files are being moved into it.
const UNFINISHED_UNUSED_STORE_DIRECTORY: &str = "standalone.new";

/// Renames the data directory to `<directory>.damaged-<n>` and returns that name.
///
/// # Errors
/// When the directory is in use, is not a data directory, or cannot be renamed.
pub fn set_aside(directory: &Path) -> Result<PathBuf, StoreError> {
    let (_, lock) = lock_data_directory(directory)?;
    let failed = |source| StoreError::io("cannot quarantine", directory, source);
    let name = directory.canonicalize().map_err(failed)?;
    let free = (1..u32::MAX).map(|number| {
        let mut to = name.clone().into_os_string();
        to.push(format!(".damaged-{number}"));
        PathBuf::from(to)
    });
    let to = free.into_iter().find(|to| !to.exists()).ok_or_else(|| failed(io::ErrorKind::AlreadyExists.into()))?;
    match std::fs::rename(&name, &to) {
        // A volume cannot be renamed, and its parent may not be writable. Its contents move into a subdirectory
        // instead.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::ResourceBusy | io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied
            ) =>
        {
            drop(lock);
            return set_aside_within(directory, 0);
        }
        renamed => renamed.map_err(failed)?,
    }
    if let Some(parent) = name.parent() {
        sync_directory(parent).map_err(failed)?;
    }
    Ok(to)
}

/// Moves the data into a subdirectory, which is a valid data directory itself, and returns its path. Other files in the
/// data directory stay. This also works if the data directory is a volume or its parent is not writable.
///
/// # Errors
/// When an earlier quarantine exists, the disk is nearly full, or an I/O operation fails. An interrupted move is
/// completed the next time the directory is opened.
pub fn set_aside_within(directory: &Path, free_space_floor: u64) -> Result<PathBuf, StoreError> {
    let (files, _lock) = lock_data_directory(directory)?;
    let aside = directory.join(QUARANTINE_DIRECTORY);
    let refused = |kind, why: &str| Err(StoreError::io("cannot move data to", &aside, io::Error::new(kind, why)));
    if aside.exists() {
        let why = "files from an earlier quarantine are still present: rename or delete that directory";
        return refused(io::ErrorKind::AlreadyExists, why);
    }
    // Refuse on a nearly full disk: that can look like damage, and the new data would need space in addition to the
    // quarantined data.
    if files.free_space().map_err(|source| StoreError::io("cannot inspect", directory, source))? < free_space_floor {
        return refused(io::ErrorKind::StorageFull, "there is less free space than store.free_space_floor");
    }
    create_directory(&directory.join(UNFINISHED_QUARANTINE_DIRECTORY))?;
    finish_pending_moves(&files)?;
    Ok(aside)
}

/// Moves an [unused](crate::RecoveredStore::is_unused) standalone store into the subdirectory `standalone-<n>`, and
/// returns that path. The store is not deleted, because it may have an audit log.
///
/// # Errors
/// When the directory is in use, or an I/O operation fails. An interrupted move is completed the next time the
/// directory is opened.
pub fn set_unused_store_aside(directory: &Path) -> Result<PathBuf, StoreError> {
    let (files, _lock) = lock_data_directory(directory)?;
    let (unfinished, aside) = (directory.join(UNFINISHED_UNUSED_STORE_DIRECTORY), free_unused_store_path(directory));
    create_directory(&unfinished)?;
    move_store_data(&files, &unfinished, &aside)?;
    Ok(aside)
}

fn free_unused_store_path(directory: &Path) -> PathBuf {
    let mut paths = (1_u64..).map(|number| directory.join(format!("{UNUSED_STORE_PREFIX}{number}")));
    paths.find(|path| !path.exists()).expect("a directory has a finite number of entries")
}

/// Whether a directory entry holds store data. Names must match exactly, because operators may keep their own files in
/// the data directory.
pub(crate) fn is_store_data(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    let Some(name) = name.to_str() else { return false };
    match entry.path().is_dir() {
        true => is_database_directory(name),
        false => is_store_file(name) || name == CLUSTER_NOTE || name == PROGRESS_FILE,
    }
}

/// Whether `name` is a journal segment or a snapshot file.
pub(crate) fn is_store_file(name: &str) -> bool {
    let group = name.strip_prefix("snapshot-").and_then(|number| u16::from_str_radix(number, 16).ok());
    group.is_some_and(|group| snapshot::file_name(ShardId(group)) == name) || segment::parse_file_name(name).is_some()
}

/// Whether `name` is a subdirectory that holds a quarantined or unused store, even if the move is unfinished.
#[must_use]
pub(crate) fn is_set_aside_directory(name: &str) -> bool {
    [QUARANTINE_DIRECTORY, UNFINISHED_QUARANTINE_DIRECTORY, UNFINISHED_UNUSED_STORE_DIRECTORY].contains(&name)
        || name.strip_prefix(UNUSED_STORE_PREFIX).is_some_and(|number| number.parse::<u64>().is_ok())
}

/// The disk space of the data that was set aside within or beside `directory`, on the same disk.
pub(crate) fn quarantined_bytes(directory: &Path) -> u64 {
    let Ok(directory) = directory.canonicalize() else { return 0 };
    let Ok(device) = directory.metadata().map(|metadata| metadata.dev()) else { return 0 };
    let sibling_prefix = format!("{}.damaged-", directory.file_name().unwrap_or_default().display());
    let within = entries_of(&directory).filter(|entry| entry.file_name().to_str().is_some_and(is_set_aside_directory));
    let beside = directory.parent().into_iter().flat_map(entries_of);
    let beside = beside.filter(|entry| entry.file_name().to_string_lossy().starts_with(&sibling_prefix));
    within.chain(beside).map(|entry| tree_bytes(&entry, device)).sum()
}

fn entries_of(directory: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The disk space of a file or directory on `device`. Symbolic links are not followed.
fn tree_bytes(entry: &DirEntry, device: u64) -> u64 {
    match entry.metadata().ok().filter(|metadata| metadata.dev() == device) {
        Some(metadata) if metadata.is_dir() => entries_of(&entry.path()).map(|entry| tree_bytes(&entry, device)).sum(),
        Some(metadata) => metadata.blocks() * 512,
        None => 0,
    }
}

/// Completes an interrupted [`set_aside_within`] or [`set_unused_store_aside`]. The caller has locked the directory.
pub(crate) fn finish_pending_moves(files: &DiskFiles) -> Result<(), StoreError> {
    let directory = files.directory();
    let unfinished = directory.join(UNFINISHED_UNUSED_STORE_DIRECTORY);
    if unfinished.exists() {
        move_store_data(files, &unfinished, &free_unused_store_path(directory))?;
    }
    let unfinished = directory.join(UNFINISHED_QUARANTINE_DIRECTORY);
    if unfinished.exists() {
        move_store_data(files, &unfinished, &directory.join(QUARANTINE_DIRECTORY))?;
    }
    Ok(())
}

/// Moves the store's files into the subdirectory `unfinished`, and then renames that subdirectory to `destination`.
fn move_store_data(files: &DiskFiles, unfinished: &Path, destination: &Path) -> Result<(), StoreError> {
    let directory = files.directory();
    let failed = |source| StoreError::io("cannot move data to", destination, source);
    for entry in std::fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed)? {
        if is_store_data(&entry) {
            std::fs::rename(entry.path(), unfinished.join(entry.file_name())).map_err(failed)?;
        }
    }
    // Create a lock file in the subdirectory, because that file marks it as a data directory.
    drop(DirectoryLock::acquire(unfinished)?);
    sync_directory(unfinished).and_then(|()| files.sync_directory()).map_err(failed)?;
    std::fs::rename(unfinished, destination).and_then(|()| files.sync_directory()).map_err(failed)
}

/// The path of the quarantined data within `directory`, if any.
///
/// # Errors
/// When an interrupted move cannot be completed.
pub fn find_aside(directory: &Path) -> Result<Option<PathBuf>, StoreError> {
    if directory.join(UNFINISHED_QUARANTINE_DIRECTORY).exists() {
        let (files, _lock) = lock_data_directory(directory)?;
        finish_pending_moves(&files)?;
    }
    Ok(Some(directory.join(QUARANTINE_DIRECTORY)).filter(|aside| aside.exists()))
}
