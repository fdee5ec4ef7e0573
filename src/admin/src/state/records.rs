//! Typed access to the replicated records: accounts, API keys and webhooks.

use crate::http::response::ApiError;
use crate::state::AdminState;
use axum::http::StatusCode;
use nightjar_broker::internal::{Expected, Record, RecordChange};
use nightjar_platform::task;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_NAME_BYTES: usize = 64;
const STORE_UNAVAILABLE_ERROR: &str = "nothing was changed: this node has no quorum, its disk is full, or another node runs an \
    older release; see `nightjar ctl status`";

/// A type that is stored as a replicated record. The record is JSON, so a later release can add optional fields.
pub(crate) trait StoredRecord: Serialize + DeserializeOwned {
    /// The key prefix of this kind of record.
    const RECORD_KEY_PREFIX: &'static str;
    /// The name of this kind of record in error messages.
    const KIND_NAME: &'static str;
    /// The maximum number of records of this kind.
    const MAX_RECORDS: usize;
}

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

fn unavailable_error(why: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

impl AdminState {
    /// This node's copy of a record. A record that this release cannot parse counts as absent, and so grants no access.
    pub(crate) fn get_record<T: StoredRecord>(&self, name: &str) -> Option<T> {
        serde_json::from_str(&self.handle.record(&format!("{}{name}", T::RECORD_KEY_PREFIX))?.value).ok()
    }

    /// All records of a kind, by name.
    pub(crate) fn list_records<T: StoredRecord>(&self) -> Vec<(String, T)> {
        let parse = |(key, record): (Arc<str>, Record)| {
            Some((key.strip_prefix(T::RECORD_KEY_PREFIX)?.to_owned(), serde_json::from_str(&record.value).ok()?))
        };
        self.handle.records(T::RECORD_KEY_PREFIX).into_iter().filter_map(parse).collect()
    }

    /// Creates, changes or removes a record. After the commit, waits up to `COMMIT_TIMEOUT` until every node with a
    /// quorum has the result.
    pub(crate) async fn update_record<T: StoredRecord>(
        &self,
        name: &str,
        change: impl FnOnce(Option<T>) -> Result<Option<T>, ApiError>,
    ) -> Result<Option<T>, ApiError> {
        if self.handle.catch_up().await.is_err() || !self.handle.can_store_admin_data() {
            return Err(unavailable_error(STORE_UNAVAILABLE_ERROR));
        }
        let key: Arc<str> = format!("{}{name}", T::RECORD_KEY_PREFIX).into();
        let old = self.handle.record(&key).map(|record| record.value);
        let new = change(old.as_deref().and_then(|text| serde_json::from_str(text).ok()))?;
        if old.is_none() && self.handle.records(T::RECORD_KEY_PREFIX).len() >= T::MAX_RECORDS {
            let text = format!("the limit of {} {}s is reached: remove one first", T::MAX_RECORDS, T::KIND_NAME);
            return Err(ApiError::new(StatusCode::CONFLICT, text));
        }
        let text = new.as_ref().map(serde_json::to_string).transpose().map_err(|error| ApiError::internal(&error))?;
        let record = text.map(|text| Record { value: text.into(), expires: None });
        let expected = old.map_or(Expected::Absent, Expected::Value);
        let change = RecordChange { key: Arc::clone(&key), expected, record: record.clone() };
        let committed = task::timeout(COMMIT_TIMEOUT, self.handle.change_records(vec![vec![change]])).await;
        let late = "the change was not committed in time, but may still be applied";
        committed.map_err(|_| ApiError::new(StatusCode::GATEWAY_TIMEOUT, late))?.map_err(unavailable_error)?;
        if self.handle.record(&key) != record {
            let text =
                format!("another request changed this {} at the same time: check it, and try again", T::KIND_NAME);
            return Err(ApiError::new(StatusCode::CONFLICT, text));
        }
        // A timeout means that the other nodes have lost their quorum. They apply the change when they regain it.
        let _ = task::timeout(COMMIT_TIMEOUT, self.handle.records_replicated()).await;
        Ok(new)
    }

    /// Stores a record that must not exist yet.
    pub(crate) async fn create_record<T: StoredRecord>(&self, name: &str, value: T) -> Result<(), ApiError> {
        // Names that differ only in case would be confused in the audit log.
        let create = |_| match self.list_records::<T>().into_iter().find(|(other, _)| other.eq_ignore_ascii_case(name))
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
