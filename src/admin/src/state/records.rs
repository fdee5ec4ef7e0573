//! Changes the records that operators name: accounts, API keys and webhooks.

use crate::http::response::ApiError;
use crate::state::AdminState;
use axum::http::StatusCode;
use nightjar_broker::{CommitError, StoredRecord};
use nightjar_platform::task;
use std::time::Duration;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_NAME_BYTES: usize = 64;

/// Validates a record's name. Names appear in cookies, URLs and logs, so only characters that need no escaping are
/// allowed.
pub(crate) fn check_record_name(name: &str) -> Result<(), ApiError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte);
    let starts_well = name.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric());
    if starts_well && name.len() <= MAX_NAME_BYTES && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(ApiError::invalid(
        "name: expected 1 to 64 letters, digits, `.`, `_`, `@` or `-`, beginning with a letter or digit",
    ))
}

impl AdminState {
    /// Creates, changes or removes a record. After the commit, waits up to `COMMIT_TIMEOUT` until every node with a
    /// quorum has the result.
    pub(crate) async fn update_record<T: StoredRecord>(
        &self,
        name: &str,
        change: impl FnOnce(Option<T>) -> Result<Option<T>, ApiError>,
    ) -> Result<Option<T>, ApiError> {
        let records = self.handle.operator().records::<T>();
        // Detect a missing quorum outside the time limit, so that the error says that nothing was submitted.
        records.prepare_change().await?;
        let new =
            task::timeout(COMMIT_TIMEOUT, records.update(name, change)).await.map_err(|_| CommitError::TimedOut)??;
        // A timeout means that the other nodes have lost their quorum. They apply the change when they regain it.
        let _ = task::timeout(COMMIT_TIMEOUT, records.replicated()).await;
        Ok(new)
    }

    /// Stores a record that must not exist yet.
    pub(crate) async fn create_record<T: StoredRecord>(&self, name: &str, value: T) -> Result<(), ApiError> {
        // Names that differ only in case would be confused in the audit log.
        let create = |_| match self
            .handle
            .operator()
            .records::<T>()
            .list("")
            .into_iter()
            .find(|(other, _)| other.eq_ignore_ascii_case(name))
        {
            Some((other, _)) => {
                Err(ApiError::new(StatusCode::CONFLICT, format!("the {} {other} already exists", T::KIND_NAME)))
            }
            None => Ok(Some(value)),
        };
        self.update_record(name, create).await.map(drop)
    }

    /// Removes a record that must exist.
    pub(crate) async fn remove_record<T: StoredRecord>(&self, name: &str) -> Result<(), ApiError> {
        self.update_record(name, |old: Option<T>| old.map(|_| None).ok_or_else(|| ApiError::not_found(T::KIND_NAME)))
            .await
            .map(drop)
    }
}
