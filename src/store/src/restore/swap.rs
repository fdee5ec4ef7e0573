//! Moves a new state into place in a data directory. Only files whose names exactly match the store's are removed.
//!
//! ```text
//! restore.unfinished/ ┐                    delete old state                     move contents up
//! import.unfinished/  ┴─► new-state.whole/ ──────────────────► new-state.moving/ ─────────────────────►
//! ```
//! The first rename is the commit point: after it, the next process that opens the directory completes the swap. Before
//! it, an interrupted import is discarded. An interrupted restore prevents the broker from starting, because it would
//! start with an empty state.

use super::first_start;
use crate::files::{DiskFiles, Files, sync_directory};
use crate::quarantine::{CLUSTER_NOTE, is_set_aside_directory, is_store_data};
use crate::segment_pool::is_preallocated;
use crate::{Store, StoreError, segment};
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

pub(super) const RESTORE_STAGING_DIRECTORY: &str = "restore.unfinished";
pub(super) const IMPORT_STAGING_DIRECTORY: &str = "import.unfinished";
const COMMITTED_STATE_DIRECTORY: &str = "new-state.whole";
const MOVING_STATE_DIRECTORY: &str = "new-state.moving";
/// Entries that do not prevent a directory from counting as empty. They come from the file system, the macOS Finder, or
/// a broker whose data was quarantined.
const IGNORED_DIRECTORY_ENTRIES: [&str; 3] = ["lost+found", ".DS_Store", "backups"];

fn list_directory(directory: &Path) -> io::Result<Vec<DirEntry>> {
    fs::read_dir(directory)?.collect()
}

fn name_of(entry: &DirEntry) -> String {
    entry.file_name().to_string_lossy().into_owned()
}

/// Whether a broker has used the directory. Returns an error for any other directory that is not empty.
pub(super) fn is_data_directory(directory: &Path) -> io::Result<bool> {
    let mut names: Vec<String> = list_directory(directory)?.iter().map(name_of).collect();
    if directory.join("lock").is_file() || names.iter().any(|name| segment::parse_file_name(name).is_some()) {
        return Ok(true);
    }
    names.retain(|name| !IGNORED_DIRECTORY_ENTRIES.contains(&name.as_str()));
    let Some(name) = names.iter().min() else { return Ok(false) };
    let what = format!("it is not a data directory, and contains {name:?}: choose an empty or new directory");
    Err(io::Error::new(io::ErrorKind::DirectoryNotEmpty, what))
}

/// Whether the directory contains store data.
pub(super) fn has_store_data(directory: &Path) -> io::Result<bool> {
    Ok(list_directory(directory)?.iter().any(is_store_data))
}

/// Commits the complete state in `staging` as the new state of `directory`. The caller must hold the directory lock.
pub(super) fn commit_staged_state(directory: &Path, staging: &Path) -> io::Result<()> {
    Store::give_to_owner(directory)?;
    sync_directory(staging)?;
    fs::rename(staging, directory.join(COMMITTED_STATE_DIRECTORY))?;
    sync_directory(directory)
}

/// Completes the swap after [`commit_staged_state`]. The caller must hold the directory lock.
pub(super) fn finish_swap(files: &DiskFiles) -> Result<(), StoreError> {
    let directory = files.directory();
    let (committed, moving) = (directory.join(COMMITTED_STATE_DIRECTORY), directory.join(MOVING_STATE_DIRECTORY));
    let swap = || {
        if committed.exists() {
            // Spare segments hold records of the old journal, which the new journal could mistake for its own.
            for entry in
                list_directory(directory)?.iter().filter(|entry| is_store_data(entry) || is_spare_segment(entry))
            {
                let path = entry.path();
                if entry.file_type()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
            }
            files.sync_directory()?;
            fs::rename(&committed, &moving)?;
            files.sync_directory()?;
        }
        if moving.exists() {
            for entry in list_directory(&moving)?.iter().filter(|entry| entry.file_name() != "lock") {
                fs::rename(entry.path(), directory.join(entry.file_name()))?;
            }
            files.sync_directory()?;
            fs::remove_dir_all(&moving)?;
            files.sync_directory()?;
        }
        Ok(())
    };
    swap().map_err(|source| StoreError::io("cannot move the new data into", directory, source))
}

fn is_spare_segment(entry: &DirEntry) -> bool {
    name_of(entry).strip_prefix("spare-").is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Recovers from an interrupted restore or import. The caller must hold the directory lock.
pub(crate) fn recover_interrupted_restore(files: &DiskFiles) -> Result<(), StoreError> {
    let (restoring, importing) =
        (files.directory().join(RESTORE_STAGING_DIRECTORY), files.directory().join(IMPORT_STAGING_DIRECTORY));
    if restoring.exists() {
        let what = "a restore was interrupted: run `nightjar store restore` again, or delete this directory to start without data";
        return Err(StoreError::io("cannot use", restoring, io::Error::other(what)));
    }
    if importing.exists() {
        tracing::warn!("an import was interrupted: nothing was imported");
        fs::remove_dir_all(&importing).map_err(|source| StoreError::io("cannot remove", importing, source))?;
    }
    finish_swap(files)
}

/// Whether the broker creates this entry of a data directory, in addition to the journal, the snapshots, the tables and
/// the backups. Operators may keep their own files there, whose owners and permissions must not change.
#[must_use]
pub fn is_auxiliary_file(name: &str) -> bool {
    let store = ["lock", CLUSTER_NOTE, first_start::PAUSE_MARKER_FILE];
    let swap = [RESTORE_STAGING_DIRECTORY, IMPORT_STAGING_DIRECTORY, COMMITTED_STATE_DIRECTORY, MOVING_STATE_DIRECTORY];
    let node = ["bridges.toml", "jwks-cache.json", "peer-addresses", "rollback-period"];
    let mosquitto = ["mosquitto-digests", "mosquitto-exported"];
    let admin = ["admin.token", "alert-notices.json", "audit-outbox.json", "jwks-cache.sso.json"];
    [&store[..], &swap, &node, &admin, &mosquitto].concat().contains(&name)
        || is_preallocated(name)
        || is_set_aside_directory(name)
}

impl Store {
    /// Transfers files that root created in a data directory to the directory's owner, so that a broker running as that
    /// user can open them. Even opening the tables creates files.
    ///
    /// # Errors
    /// When an I/O operation fails.
    pub fn give_to_owner(directory: &Path) -> io::Result<()> {
        let Some(owner) = fs::metadata(directory).ok().filter(|metadata| metadata.is_dir() && metadata.uid() != 0)
        else {
            return Ok(());
        };
        if !rustix::process::geteuid().is_root() || !directory.join("lock").is_file() {
            return Ok(());
        }
        let mut pending = list_directory(directory)?;
        pending.retain(|entry| is_store_data(entry) || is_auxiliary_file(&name_of(entry)));
        while let Some(entry) = pending.pop() {
            // sled may still be running, and may have renamed the file.
            let Ok(found) = entry.metadata() else { continue };
            // Skip files with other hard links, because the store did not create them.
            if found.uid() == 0 && (found.is_dir() || found.nlink() == 1) {
                lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
            }
            if found.is_dir() {
                pending.extend(list_directory(&entry.path())?);
            }
        }
        Ok(())
    }
}
