//! Puts a new state in place of the one that a data folder has. Nothing is removed that is not the store's by its exact name.
//!
//! ```text
//! restore.unfinished/ ┐                    the old state goes                   what is in it moves up
//! import.unfinished/  ┴─► new-state.whole/ ──────────────────► new-state.moving/ ─────────────────────►
//! ```
//! The first rename decides: from then on, whoever opens the folder completes the rest. Before it, an import has not happened.
//! Nor has a restore, but no broker starts with the folder, since it would begin with an empty state.

use super::first_start;
use crate::export::is_data;
use crate::files::{DiskFiles, Files, sync_folder};
use crate::segment_pool::is_spare;
use crate::{Store, StoreError, segment};
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

pub(super) const RESTORING: &str = "restore.unfinished";
pub(super) const IMPORTING: &str = "import.unfinished";
const WHOLE: &str = "new-state.whole";
const MOVING: &str = "new-state.moving";
/// With these a folder is still empty: the file system's own, the Finder's, and what stays when the data is set aside.
const IN_EMPTY_FOLDER: [&str; 3] = ["lost+found", ".DS_Store", "backups"];

fn entries(folder: &Path) -> io::Result<Vec<DirEntry>> {
    fs::read_dir(folder)?.collect()
}

fn name_of(entry: &DirEntry) -> String {
    entry.file_name().to_string_lossy().into_owned()
}

/// Whether a broker has used a folder. If not, it is an error unless the folder is empty.
pub(super) fn is_data_folder(folder: &Path) -> io::Result<bool> {
    let mut names: Vec<String> = entries(folder)?.iter().map(name_of).collect();
    if folder.join("lock").is_file() || names.iter().any(|name| segment::parse_name(name).is_some()) {
        return Ok(true);
    }
    names.retain(|name| !IN_EMPTY_FOLDER.contains(&name.as_str()));
    let Some(name) = names.iter().min() else { return Ok(false) };
    let what = format!("it is not a data directory, and contains {name:?}: choose an empty or new directory");
    Err(io::Error::new(io::ErrorKind::DirectoryNotEmpty, what))
}

/// Whether there is a state in the folder.
pub(super) fn has_data(folder: &Path) -> io::Result<bool> {
    Ok(entries(folder)?.iter().any(is_data))
}

/// The state in `unfinished` is whole, and is that of `folder` from now on. The caller has locked the folder.
pub(super) fn begin(folder: &Path, unfinished: &Path) -> io::Result<()> {
    Store::give_to_owner(folder)?;
    sync_folder(unfinished)?;
    fs::rename(unfinished, folder.join(WHOLE))?;
    sync_folder(folder)
}

/// Does what is left to do behind [`begin`]. The caller has locked the folder.
pub(super) fn finish(files: &DiskFiles) -> Result<(), StoreError> {
    let folder = files.folder();
    let (whole, moving) = (folder.join(WHOLE), folder.join(MOVING));
    let swap = || {
        if whole.exists() {
            // Spare segments hold records of the old journal, which the new one could take for its own.
            for entry in entries(folder)?.iter().filter(|entry| is_data(entry) || is_spare_segment(entry)) {
                let path = entry.path();
                if entry.file_type()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
            }
            files.sync_folder()?;
            fs::rename(&whole, &moving)?;
            files.sync_folder()?;
        }
        if moving.exists() {
            for entry in entries(&moving)?.iter().filter(|entry| entry.file_name() != "lock") {
                fs::rename(entry.path(), folder.join(entry.file_name()))?;
            }
            files.sync_folder()?;
            fs::remove_dir_all(&moving)?;
            files.sync_folder()?;
        }
        Ok(())
    };
    swap().map_err(|source| StoreError::io("cannot move the new data into", folder, source))
}

fn is_spare_segment(entry: &DirEntry) -> bool {
    name_of(entry).strip_prefix("spare-").is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Makes up for a restore or an import that was interrupted. The caller has locked the folder.
pub(crate) fn finish_restoring(files: &DiskFiles) -> Result<(), StoreError> {
    let (restoring, importing) = (files.folder().join(RESTORING), files.folder().join(IMPORTING));
    if restoring.exists() {
        let what = "a restore was interrupted: run `nightjar store restore` again, or delete this directory to start without data";
        return Err(StoreError::io("cannot use", restoring, io::Error::other(what)));
    }
    if importing.exists() {
        tracing::warn!("an import was interrupted: nothing was imported");
        fs::remove_dir_all(&importing).map_err(|source| StoreError::io("cannot remove", importing, source))?;
    }
    finish(files)
}

impl Store {
    /// Gives the files that root has made in a data folder to the user whom the folder belongs to, so that a broker of that
    /// user can open them. Whoever opens the tables makes some.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn give_to_owner(folder: &Path) -> io::Result<()> {
        let Some(owner) = fs::metadata(folder).ok().filter(|of| of.is_dir() && of.uid() != 0) else { return Ok(()) };
        if !rustix::process::geteuid().is_root() || !folder.join("lock").is_file() {
            return Ok(());
        }
        let others = ["lock", "damaged", first_start::NOTE, RESTORING, IMPORTING, WHOLE, MOVING];
        let mut open = entries(folder)?;
        open.retain(|entry| is_data(entry) || is_spare(&name_of(entry)) || others.contains(&name_of(entry).as_str()));
        while let Some(entry) = open.pop() {
            // The tables may still be at work, and have renamed it.
            let Ok(found) = entry.metadata() else { continue };
            // A file with another name elsewhere was not made here.
            if found.uid() == 0 && (found.is_dir() || found.nlink() == 1) {
                lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
            }
            if found.is_dir() {
                open.extend(entries(&entry.path())?);
            }
        }
        Ok(())
    }
}
