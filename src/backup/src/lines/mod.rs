//! Exports and imports in JSON Lines, with one item per line, so that the data can be read, edited and moved.
//!
//! `docs/backup-format.md` specifies the fields. Binary data is encoded as base64.

pub(crate) mod conflicts;
mod copies;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod line;
mod long_line;
pub(crate) mod publish;
pub(crate) mod read;
pub(crate) mod stream;
pub(crate) mod timestamp;

use crate::LineError;
use nightjar_mqtt::topic;
use nightjar_store::StoreError;
use std::io;

/// The parts of the state to export or import. An empty selection selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Selects the retained messages whose topics match one of these filters.
    pub retained: Vec<String>,
    /// Selects the sessions of the clients with these identifiers.
    pub clients: Vec<String>,
}

impl Selection {
    /// Checks the filters.
    ///
    /// # Errors
    /// A description of the first invalid filter.
    pub fn validate(&self) -> Result<(), String> {
        let describe_error =
            |filter: &String| topic::validate_filter(filter).err().map(|error| format!("{filter:?}: {error}"));
        self.retained.iter().find_map(describe_error).map_or(Ok(()), Err)
    }

    pub(crate) fn selects_everything(&self) -> bool {
        self.retained.is_empty() && self.clients.is_empty()
    }
}

/// Matches items against a [`Selection`], and tracks the filters and clients that have not matched anything.
pub(crate) struct Selector<'a> {
    selection: &'a Selection,
    unmatched_filters: Vec<&'a str>,
    unmatched_clients: Vec<&'a str>,
}

impl<'a> Selector<'a> {
    pub(crate) fn new(selection: &'a Selection) -> Self {
        let all = |names: &'a [String]| names.iter().map(String::as_str).collect();
        Self { selection, unmatched_filters: all(&selection.retained), unmatched_clients: all(&selection.clients) }
    }

    pub(crate) fn selects_all(&self) -> bool {
        self.selection.selects_everything()
    }

    pub(crate) fn selects_topic(&mut self, name: &str) -> bool {
        self.unmatched_filters.retain(|filter| !topic::matches(filter, name));
        self.selects_all() || self.selection.retained.iter().any(|filter| topic::matches(filter, name))
    }

    pub(crate) fn selects_client(&mut self, client_id: &str) -> bool {
        self.unmatched_clients.retain(|client| *client != client_id);
        self.selects_all() || self.selection.clients.iter().any(|client| client == client_id)
    }

    /// An error message for the first selected client or filter that matched nothing.
    pub(crate) fn describe_first_unmatched(&self) -> Option<String> {
        let client = self.unmatched_clients.first().map(|client| format!("no session exists for client {client:?}"));
        client
            .or_else(|| self.unmatched_filters.first().map(|filter| format!("no retained message matches {filter:?}")))
    }
}

/// The number of exported or imported items of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of retained messages.
    pub retained: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The number of subscriptions.
    pub subscriptions: u64,
    /// The number of queued messages, delayed messages and dead letters.
    pub queued: u64,
    /// The number of parts of the data directory that could not be read.
    pub damaged: u64,
}

/// An error from an import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file is invalid. Nothing was imported.
    #[error(transparent)]
    Line(#[from] LineError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The server is unreachable or has rejected a request.
    #[error("{server}: {what}")]
    Server {
        /// The server's address.
        server: String,
        /// The server's response, or a description of the failure.
        what: String,
    },
    /// An I/O operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}
