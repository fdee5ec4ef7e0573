//! The errors of operators' requests. The admin API derives its status codes from them.

use crate::core::commit::CommitError;

/// Why an operator's request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The current state forbids the request.
    #[error("{0}")]
    Conflict(String),
    /// Another change to a record of this kind was applied first.
    #[error("another request changed this {0} at the same time: check it, and try again")]
    ConcurrentChange(&'static str),
    /// The store cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The node cannot commit now, and has not begun the change.
    #[error("nothing was changed: {0}")]
    NotStarted(CommitError),
    /// The change was not confirmed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}
