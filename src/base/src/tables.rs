//! A state machine's view of its checkpointed state: rows of bytes, ordered by key.

use crate::ChangedRow;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use thiserror::Error;

/// A callback that receives the key and value of each row, until it returns `Break`.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Checkpointed rows. A state machine only reads them. The owner of the tables applies the [`Change`]s that the state
/// machine has frozen for a checkpoint.
pub trait Tables {
    /// The value of the row `key`, or `None` if there is no such row.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError>;

    /// Calls `each` with the rows in the range `from <= key < to`, in key order, until `each` returns `Break`.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError>;

    /// Announces the rows that will be read next, so that they can be fetched together. Each key comes with a version
    /// that identifies the row's contents, or 0 if the row never changes.
    ///
    /// # Errors
    /// When some rows have not been fetched yet. The caller must abandon the read, and is asked to retry later.
    fn prepare(&self, _rows: &mut dyn Iterator<Item = (Vec<u8>, u64)>) -> Result<(), TablesError> {
        Ok(())
    }
}

/// A change that replaces or removes a whole row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The row's key.
    pub key: Vec<u8>,
    /// The new value, or `None` to remove the row.
    pub value: Option<Vec<u8>>,
}

impl Change {
    /// The key and the value of this change as borrowed slices.
    #[must_use]
    pub fn as_row(&self) -> ChangedRow<'_> {
        (&self.key, self.value.as_deref())
    }

    /// Merges two lists of changes, with `newer` taking precedence. Both lists and the result are ordered by key.
    #[must_use]
    pub fn overlay(older: &[Self], newer: Vec<Self>) -> Vec<Self> {
        if older.is_empty() {
            return newer;
        }
        let mut merged = Vec::with_capacity(older.len() + newer.len());
        let mut older = older.iter().peekable();
        for change in newer {
            while let Some(before) = older.next_if(|old| old.key < change.key) {
                merged.push(before.clone());
            }
            older.next_if(|old| old.key == change.key);
            merged.push(change);
        }
        merged.extend(older.cloned());
        merged
    }
}

/// Why rows could not be read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TablesError {
    /// A row is corrupt.
    #[error("row {key} is damaged: {what}")]
    Corrupt {
        /// The row's key, in hex.
        key: String,
        /// A description of the corruption.
        what: String,
    },
    /// A row was written by a newer release.
    #[error("row {key} has format {found}, but this version supports formats up to {known}")]
    Newer {
        /// The row's key, in hex.
        key: String,
        /// The row's format version.
        found: u8,
        /// The newest format version that this release supports.
        known: u8,
    },
    /// The database is corrupt, and the affected row is unknown.
    #[error("the database is damaged: {0}")]
    Damaged(String),
    /// An operating system error prevents access to the database. The data itself is not corrupt.
    #[error("the database cannot be used: {0}")]
    Unavailable(String),
}

impl TablesError {
    /// Creates the error for a corrupt row.
    #[must_use]
    pub fn corrupt(key: &[u8], what: impl std::fmt::Display) -> Self {
        Self::Corrupt { key: hex(key), what: what.to_string() }
    }

    /// Creates the error for a row in format `found`, when only formats up to `known` are supported.
    #[must_use]
    pub fn newer(key: &[u8], found: u8, known: u8) -> Self {
        Self::Newer { key: hex(key), found, known }
    }
}

/// `bytes` in hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = |byte: &u8| [HEX_DIGITS[usize::from(byte >> 4)] as char, HEX_DIGITS[usize::from(byte & 15)] as char];
    bytes.iter().flat_map(digits).collect()
}

/// In-memory tables, for tests and for nodes without persistent storage.
impl Tables for BTreeMap<Vec<u8>, Vec<u8>> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
        if from >= to {
            return Ok(());
        }
        for (key, value) in BTreeMap::range::<[u8], _>(self, (Bound::Included(from), Bound::Excluded(to))) {
            if each(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}
