//! Errors of backups and restores.

use nightjar_store::StoreError;
use std::io;
use std::path::{Path, PathBuf};

/// An error from creating or restoring a backup. No data has been changed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O operation on a file failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is not a backup.
    #[error("{} is not a Nightjar backup", .0.display())]
    NoBackup(PathBuf),
    /// The file is corrupt or truncated.
    #[error("{} is damaged or cut off at offset {offset}: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The offset of the damaged part.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// The broker aborted the backup before it was complete.
    #[error("{} is incomplete because the broker aborted the backup: {why}", path.display())]
    Unfinished {
        /// The file.
        path: PathBuf,
        /// The reason for aborting the backup, as the broker recorded it in the file.
        why: String,
    },
    /// A newer version has written the file.
    #[error(
        "{} was written by Nightjar {version}, and this is {}, which does not support {what}: use {version} or later",
        path.display(), env!("CARGO_PKG_VERSION")
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The version that wrote the file, and can read it.
        version: String,
        /// The feature that this version does not support.
        what: String,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state of the running broker cannot be copied.
    #[error("the backup failed: {0}")]
    Copy(io::Error),
    /// Another backup is running.
    #[error("a backup is already running: try again when it has finished")]
    Busy,
    /// The node does not know whether it has the cluster's newest state.
    #[error("this node has no quorum, so its data may be out of date: try again, or ask another node")]
    NoQuorum,
}

impl BackupError {
    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}
