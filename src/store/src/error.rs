//! Errors of a data folder, with what an operator needs to act on them.

use std::io;
use std::path::PathBuf;

/// Why a store cannot be opened or continue.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process uses this folder.
    #[error("the data directory {} is in use by another process{}", folder.display(), pid_text(*pid))]
    Locked {
        /// The folder.
        folder: PathBuf,
        /// The other process, if its id is known.
        pid: Option<u32>,
    },
    /// The journal is damaged, and not by a crash.
    #[error("{} is damaged at offset {offset}: {what}", file.display())]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// Offset of the first damaged byte.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// The tables (sled) are damaged or do not belong to this journal.
    #[error("the database in {} is damaged{}: {what}", folder.display(), key_text(key.as_deref()))]
    Tables {
        /// The folder of the tables.
        folder: PathBuf,
        /// The key of the damaged row in hexadecimal, if known.
        key: Option<String>,
        /// What is wrong.
        what: String,
    },
    /// A newer Nightjar has written the folder.
    #[error("{} has format {found}, but this version supports formats up to {known}: upgrade Nightjar", file.display())]
    NewerFormat {
        /// The file with that format.
        file: PathBuf,
        /// Its format version.
        found: u32,
        /// The newest format that this version supports.
        known: u32,
    },
    /// The operating system refused an operation.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The disk is full, and nothing on it could be given up.
    #[error(
        "no space left on the disk with {}: free at least 16 MiB there",
        folder.display()
    )]
    DiskFull {
        /// The data folder.
        folder: PathBuf,
    },
    /// Invalid settings.
    #[error("{0}")]
    Setting(&'static str),
}

impl StoreError {
    /// Whether the folder is damaged, so that neither settings nor waiting help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Tables { .. })
    }

    /// An error of the operating system during `action` on `path`.
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }
}

fn pid_text(pid: Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (process {pid})"))
}

fn key_text(key: Option<&str>) -> String {
    key.map_or_else(String::new, |key| format!(" at key {key}"))
}
