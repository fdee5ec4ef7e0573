//! Errors of a data directory, with the details that an operator needs to act on them.

use std::io;
use std::path::PathBuf;

/// An error that prevents a store from opening or continuing.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process uses this directory.
    #[error("the data directory {} is in use by another process{}", folder.display(), describe_lock_holder(*pid))]
    Locked {
        /// The directory.
        folder: PathBuf,
        /// The other process, if its ID is known.
        pid: Option<u32>,
    },
    /// The journal has damage that a crash cannot explain.
    #[error("{} is damaged at offset {offset}: {what}", file.display())]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// Offset of the first damaged byte.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// The tables (sled) are damaged or do not belong to this journal.
    #[error("the database in {} is damaged{}: {what}", folder.display(), describe_damaged_key(key.as_deref()))]
    Tables {
        /// The directory of the tables.
        folder: PathBuf,
        /// The key of the damaged row in hexadecimal, if known.
        key: Option<String>,
        /// A description of the damage.
        what: String,
    },
    /// A newer Nightjar has written the directory.
    #[error("{} has format {found}, but this version supports formats up to {known}: upgrade Nightjar", file.display())]
    NewerFormat {
        /// The file with that format.
        file: PathBuf,
        /// The format version of that file.
        found: u32,
        /// The newest format that this version supports.
        known: u32,
    },
    /// The operating system refused an operation.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The operation that failed, as it is worded in the error message.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The disk is full, and the store has no reserved space left to release.
    #[error(
        "no space left on the disk with {}: free at least 16 MiB there",
        folder.display()
    )]
    DiskFull {
        /// The data directory.
        folder: PathBuf,
    },
    /// Invalid settings.
    #[error("{0}")]
    Setting(&'static str),
}

impl StoreError {
    /// Whether the directory is damaged, so that neither changing settings nor retrying helps.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Tables { .. })
    }

    /// Creates the error for an I/O operation (`action`) that has failed on `path`.
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }
}

fn describe_lock_holder(pid: Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (process {pid})"))
}

fn describe_damaged_key(key: Option<&str>) -> String {
    key.map_or_else(String::new, |key| format!(" at key {key}"))
}
