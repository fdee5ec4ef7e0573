//! Converts sled's errors and panics into the store's error types.

use super::failed_reads::parse_os_error;
use crate::files::is_disk_full;
use crate::table_engine::{EngineError, classify_file_error};
use nightjar_shard::TablesError;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An error from opening sled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// The disk is too full for the writes that sled makes while opening. The data is intact.
    #[error("{0}")]
    Full(std::io::Error),
    /// Any other error.
    #[error(transparent)]
    Tables(#[from] TablesError),
}

impl From<std::io::Error> for OpenError {
    fn from(error: std::io::Error) -> Self {
        if is_disk_full(&error) { Self::Full(error) } else { Self::Tables(classify_file_error(&error)) }
    }
}

impl From<OpenError> for TablesError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Full(error) => classify_file_error(&error),
            OpenError::Tables(error) => error,
        }
    }
}

pub(super) fn fatal_write_error(error: &std::io::Error) -> EngineError {
    EngineError::Lost(format!("the database could not be written: {error}"))
}

pub(super) fn database_closed_error() -> sled::Error {
    sled::Error::Io(std::io::Error::new(ErrorKind::NotConnected, "the database was closed after an error"))
}

pub(super) fn tables_error(error: sled::Error) -> TablesError {
    match error {
        sled::Error::Io(error) => classify_file_error(&error),
        error => TablesError::Damaged(error.to_string()),
    }
}

/// Runs `work` and turns panics into errors: sled panics on some kinds of damage and on a full disk.
pub(super) fn catch_errors<T>(work: impl FnOnce() -> Result<T, sled::Error>) -> Result<T, TablesError> {
    catch_panic(work)?.map_err(tables_error)
}

pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, TablesError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Ok(result),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown");
            Err(parse_os_error(text).map_or_else(
                || TablesError::Damaged(format!("sled panicked: {text}")),
                |error| classify_file_error(&error),
            ))
        }
    }
}
