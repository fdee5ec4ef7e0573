//! Why a backup is not made, or not restored.

use nightjar_store::StoreError;
use std::io;
use std::path::{Path, PathBuf};

/// Why a backup was not made, or not restored. Nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The system refuses a file.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file is something else.
    #[error("{} is not a Nightjar backup", .0.display())]
    NoBackup(PathBuf),
    /// The file is not what was written.
    #[error("{} is damaged or cut off at offset {offset}: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the part begins that is not whole.
        offset: u64,
        /// What is wrong with it.
        what: String,
    },
    /// The broker could not write all of it.
    #[error("{} is incomplete because the broker aborted the backup: {why}", path.display())]
    Unfinished {
        /// The file.
        path: PathBuf,
        /// Why.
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
        /// The version that has written it, and reads it.
        version: String,
        /// What is unknown here.
        what: String,
    },
    /// The data folder cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state of the running broker cannot be copied.
    #[error("the backup failed: {0}")]
    Copy(io::Error),
    /// Another backup is under way.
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
