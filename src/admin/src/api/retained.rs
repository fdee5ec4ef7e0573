//! Endpoints to list, read, edit and delete retained messages.

use crate::api::publish::{Published, check_not_reserved, decode_bytes};
use crate::api::sorting::{Listed, OrderQuery};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::future::join_all;
use nightjar_broker::inspect::{RetainedDetail, RetainedSummary};
use nightjar_broker::{CommitError, ObserveHandle, OperatorHandle};
use nightjar_mqtt::{ReasonCode, topic};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Filters for the list of retained messages.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct RetainedQuery {
    /// Return only messages whose topic matches this topic filter. The default is `#`.
    filter: Option<String>,
}

/// Lists retained messages, in a fixed but unspecified order. A page can be short or empty and still have a `next`
/// cursor, because each request examines a limited number of topics.
pub(crate) async fn list_retained_messages(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<RetainedQuery>,
    Query(order): Query<OrderQuery>,
    Query(page_query): Query<PageQuery>,
) -> ApiResult<Listed<RetainedSummary>> {
    let filter = query.filter.filter(|filter| !filter.is_empty()).unwrap_or_else(|| "#".to_owned());
    topic::validate_filter(&filter).map_err(|error| ApiError::invalid(format!("filter: {error}")))?;
    let (cursor, limit) = (page_query.cursor()?, page_query.limit());
    let found = match order.order(OperatorHandle::RETAINED_COLUMNS)? {
        None => state.handle.operator().retained(&filter, cursor.as_deref(), limit).map(Some),
        Some(order) => state.handle.operator().retained_by(&order, &filter, cursor.as_deref(), limit),
    };
    let found = found.map_err(|error| ApiError::internal(&error))?;
    let too_many = || ApiError::invalid("filter: too many messages to sort; use a narrower filter");
    Ok(Json(Listed::new(found.ok_or_else(too_many)?, &page_query, || state.handle.operator().count_retained(&filter))))
}

/// The new payload of a retained message.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct EditBody {
    /// The new payload as text.
    payload: Option<String>,
    /// The new payload in base64. Cannot be combined with `payload`.
    payload_base64: Option<String>,
}

/// Replaces the payload of a retained message. Its other fields are kept, and subscribers receive the update.
pub(crate) async fn edit_retained_message(
    State(state): State<Arc<AdminState>>,
    Name(topic): Name,
    Json(body): Json<EditBody>,
) -> ApiResult<Published> {
    let payload = decode_bytes("payload", body.payload, body.payload_base64)?;
    if payload.is_empty() {
        return Err(ApiError::invalid("payload: must not be empty; use DELETE to remove the message"));
    }
    check_not_reserved(&state, &topic)?;
    let edited =
        state.handle.operator().edit_retained(&topic, &payload).await.map_err(|error| ApiError::internal(&error))?;
    let reason = edited.ok_or_else(|| ApiError::not_found("retained message"))?;
    check_reason_code(reason, "the message was not changed")?;
    Ok(Json(Published::new(reason)))
}

/// Converts a failure reason code to an error. `otherwise` describes the outcome if a limit rejected the change.
fn check_reason_code(code: ReasonCode, otherwise: &str) -> Result<(), ApiError> {
    match code {
        ReasonCode::QuotaExceeded => {
            let text = format!("a limit was reached, so {otherwise}; `nightjar ctl status` shows which limit");
            Err(ApiError::new(StatusCode::CONFLICT, text))
        }
        _ if let Some(error) = CommitError::from_reason_code(code) => Err(error.into()),
        _ if code.is_error() => {
            Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("{otherwise}: {}", code.text())))
        }
        _ => Ok(()),
    }
}

/// The retained messages to delete.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DeleteQuery {
    /// The topic filter of the messages to delete. Use `#` to delete all retained messages.
    #[cfg_attr(feature = "openapi", schemars(required))]
    filter: Option<String>,
}

/// Whether to notify subscribers of a deletion.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NotifyQuery {
    /// Whether subscribers receive an empty message, as they do when a client deletes a retained message. The default
    /// is `false`.
    #[serde(default)]
    notify: bool,
}

/// The result of deleting retained messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Deleted {
    /// The number of deleted messages.
    deleted: usize,
    /// Whether the request reached its time limit before it finished. If `true`, repeat the request to delete the rest.
    more: bool,
}

/// The number of messages deleted concurrently, so that they share disk syncs.
const DELETE_BATCH_SIZE: usize = 256;
/// The time limit of a bulk deletion. After it, the response has `more: true`.
const DELETE_TIME_LIMIT: Duration = Duration::from_secs(20);

/// Deletes the retained message of one topic.
pub(super) async fn delete_retained_on_topic(state: &AdminState, topic: &str, notify: bool) -> Result<bool, ApiError> {
    let code =
        state.handle.operator().delete_retained(topic, notify).await.map_err(|error| ApiError::internal(&error))?;
    code.map_or(Ok(false), |code| check_reason_code(code, "the message was not deleted").map(|()| true))
}

/// Deletes all retained messages that match a filter.
pub(crate) async fn delete_matching_retained(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DeleteQuery>,
    Query(NotifyQuery { notify }): Query<NotifyQuery>,
) -> ApiResult<Deleted> {
    let filter = query.filter.filter(|filter| !filter.is_empty());
    let filter = filter
        .ok_or_else(|| ApiError::invalid("filter: expected a topic filter; use # to delete all retained messages"))?;
    topic::validate_filter(&filter).map_err(|error| ApiError::invalid(format!("filter: {error}")))?;
    if filter.starts_with('$') {
        check_not_reserved(&state, &filter)?;
    }
    caller.audit_target(&filter);
    let started = state.handle.operator().totals().0;
    let (mut deleted, mut cursor) = (0, None);
    loop {
        let page = state.handle.operator().retained(&filter, cursor.as_deref(), DELETE_BATCH_SIZE);
        let page = page.map_err(|error| ApiError::internal(&error))?;
        let all = page.items.iter().map(|message| delete_retained_on_topic(&state, &message.topic, notify));
        for done in join_all(all).await {
            deleted += usize::from(done?);
        }
        cursor = page.next;
        let is_out_of_time =
            state.handle.operator().totals().0.since(started) > nightjar_base::millis(DELETE_TIME_LIMIT);
        if cursor.is_none() || is_out_of_time {
            return Ok(Json(Deleted { deleted, more: cursor.is_some() }));
        }
    }
}

/// Returns the retained message of a topic.
pub(crate) async fn show_retained_message(
    State(state): State<Arc<AdminState>>,
    Name(topic): Name,
) -> ApiResult<RetainedDetail> {
    let found = state.handle.operator().retained_message(&topic).map_err(|error| ApiError::internal(&error))?;
    found.map(Json).ok_or_else(|| ApiError::not_found("retained message"))
}

/// Deletes the retained message of a topic. Subscribers are notified only with `notify=true`.
pub(crate) async fn delete_retained_message(
    State(state): State<Arc<AdminState>>,
    Query(NotifyQuery { notify }): Query<NotifyQuery>,
    Name(topic): Name,
) -> Result<StatusCode, ApiError> {
    if notify || ObserveHandle::is_presence_topic(&topic) {
        check_not_reserved(&state, &topic)?;
    }
    if !delete_retained_on_topic(&state, &topic, notify).await? {
        return Err(ApiError::not_found("retained message"));
    }
    Ok(StatusCode::NO_CONTENT)
}
