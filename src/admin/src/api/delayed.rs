//! Endpoints to list and cancel delayed messages.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query, encode_cursor};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use nightjar_broker::inspect::{DelayedSummary, Page};
use nightjar_mqtt::topic;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of messages that are cancelled together, so that they share one disk sync.
const CANCEL_BATCH_SIZE: usize = 4_096;
/// The time limit of a bulk cancellation. After it, the response has a `next` cursor with which the caller continues.
const CANCEL_TIME_LIMIT_MS: u64 = 20_000;

/// Selects delayed messages.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DelayedQuery {
    /// A topic filter for the topics to which the messages will be published. Required to cancel messages.
    filter: Option<String>,
}

impl DelayedQuery {
    fn filter(&self) -> Result<Option<&str>, ApiError> {
        let filter = self.filter.as_deref().filter(|filter| !filter.is_empty());
        filter.map_or(Ok(()), topic::validate_filter).map_err(|error| ApiError::invalid(format!("filter: {error}")))?;
        Ok(filter)
    }
}

/// Where a bulk cancellation continues.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct CancelCursorQuery {
    /// The `next` of the previous response.
    after: Option<String>,
}

/// The result of cancelling delayed messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Cancelled {
    /// The number of cancelled messages.
    cancelled: usize,
    /// If the request reached its time limit, the value of `after` with which to repeat it. Otherwise `null`.
    next: Option<String>,
}

/// Lists the pending delayed messages, in the order in which they are due.
pub(crate) async fn list_delayed_messages(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<DelayedQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Page<DelayedSummary>> {
    let found = state.handle.operator().delayed(query.filter()?, page.cursor()?.as_deref(), page.limit()).await;
    Ok(Json(encode_cursor(found.map_err(|error| ApiError::internal(&error))?)))
}

/// Cancels all delayed messages whose topics match a filter.
pub(crate) async fn cancel_matching_messages(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DelayedQuery>,
    Query(CancelCursorQuery { after }): Query<CancelCursorQuery>,
) -> ApiResult<Cancelled> {
    let missing = || ApiError::invalid("filter: expected a topic filter; use # to cancel all delayed messages");
    let filter = query.filter()?.ok_or_else(missing)?;
    caller.audit_target(filter);
    let (started, mut result) = (state.handle.operator().totals().0, Cancelled { cancelled: 0, next: after });
    loop {
        let page = state.handle.operator().delayed(Some(filter), result.next.as_deref(), CANCEL_BATCH_SIZE).await;
        let page = page.map_err(|error| ApiError::internal(&error))?;
        let ids: Vec<&str> = page.items.iter().map(|message| message.id.as_str()).collect();
        result.cancelled += state.handle.operator().cancel_delayed(&ids).await?;
        result.next = page.next;
        if result.next.is_none() || state.handle.operator().totals().0.since(started) > CANCEL_TIME_LIMIT_MS {
            return Ok(Json(result));
        }
    }
}

/// Cancels one delayed message.
pub(crate) async fn cancel_delayed_message(
    State(state): State<Arc<AdminState>>,
    Name(id): Name,
) -> Result<StatusCode, ApiError> {
    if state.handle.operator().cancel_delayed(&[&id]).await? == 0 {
        return Err(ApiError::not_found("delayed message"));
    }
    Ok(StatusCode::NO_CONTENT)
}
