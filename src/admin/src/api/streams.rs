//! Endpoints to list, create, change and remove streams.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use nightjar_broker::inspect::{Page, Time};
use nightjar_broker::{StreamState, StreamStatus};
use nightjar_mqtt::topic;
use nightjar_policy::{FilterUse, topic_filter_warning};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// A stream.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamView {
    /// The stream's name.
    name: String,
    /// `recording`, `stopped` by an operator, or `unconfigured` if it has disappeared from the configuration.
    state: &'static str,
    /// Whether a node has the stream in its configuration, so that the API cannot change it.
    is_configured: bool,
    /// The filters of the recorded topics.
    topics: Vec<String>,
    /// The requested age limit. `null` if it is unlimited.
    max_age_seconds: Option<u64>,
    /// The requested size limit.
    max_bytes: u64,
    /// When the requested limits replace higher ones. `null` if they are in effect, or the stream does not record.
    limits_apply_at: Option<Time>,
    /// The number of stored messages.
    messages: u64,
    /// Their size, in bytes. `max_bytes` limits this size.
    bytes: u64,
    /// An estimate of their disk space on this node after compression, in bytes.
    stored_bytes: u64,
    /// The offset of the oldest message. The first message of a stream has the offset 1.
    first_offset: u64,
    /// The offset that the next message gets.
    next_offset: u64,
    /// When the oldest message arrived. `null` if there is none.
    oldest_at: Option<Time>,
    /// When the newest message arrived. `null` if there is none.
    newest_at: Option<Time>,
}

async fn build_stream_view(state: &AdminState, stream: StreamStatus) -> StreamView {
    let (oldest, newest) = state.handle.history().stream_times(&stream).await.unzip();
    let StreamStatus { name, definition, offsets, messages, bytes, stored_bytes } = stream;
    let limits = definition.settings.limits;
    StreamView {
        name,
        state: match definition.state {
            StreamState::Configured | StreamState::Managed => "recording",
            StreamState::Stopped => "stopped",
            StreamState::Unconfigured => "unconfigured",
        },
        is_configured: definition.state == StreamState::Configured,
        topics: definition.settings.topics,
        max_age_seconds: (limits.max_age_ms != u64::MAX).then_some(limits.max_age_ms / 1_000),
        max_bytes: limits.max_bytes,
        limits_apply_at: definition.lowers_at.map(Time),
        messages,
        bytes,
        stored_bytes,
        first_offset: offsets.start,
        next_offset: offsets.end,
        oldest_at: oldest.map(Time),
        newest_at: newest.map(Time),
    }
}

/// Selects streams.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamsQuery {
    /// A topic that the stream records or has recorded.
    topic: Option<String>,
}

/// Lists the streams.
pub(crate) async fn list_streams(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<StreamsQuery>,
) -> Json<Page<StreamView>> {
    let mut items = Vec::new();
    for stream in state.handle.history().streams() {
        let filters = &stream.definition.recorded_topics;
        if query.topic.as_ref().is_none_or(|name| filters.iter().any(|filter| topic::matches(filter, name))) {
            items.push(build_stream_view(&state, stream).await);
        }
    }
    Json(Page { items, next: None })
}

fn find_stream(state: &AdminState, name: &str) -> Option<StreamStatus> {
    state.handle.history().streams().into_iter().find(|stream| stream.name == name)
}

/// Returns one stream.
pub(crate) async fn show_stream(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> ApiResult<StreamView> {
    let stream = find_stream(&state, &name).ok_or_else(|| ApiError::not_found("stream"))?;
    Ok(Json(build_stream_view(&state, stream).await))
}

/// The settings `topics`, `max_age` and `max_bytes`, with the same value types as in the configuration file.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamSettings(Map<String, Value>);

/// Creates a stream, changes it, or resumes it.
pub(crate) async fn create_or_update_stream(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(StreamSettings(settings)): Json<StreamSettings>,
) -> ApiResult<StreamView> {
    let old = find_stream(&state, &name).map(|old| format!("; was {}", json!(old.definition.settings)));
    caller.audit_detail(format!("{}{}", json!(settings), old.unwrap_or_default()));
    state.handle.history().set_stream(&name, &settings).await?;
    let stream = find_stream(&state, &name).filter(|_| settings.contains_key("topics"));
    let filters = stream.iter().flat_map(|stream| &stream.definition.settings.topics);
    caller.warn(filters.filter_map(|filter| topic_filter_warning(filter, FilterUse::Stream)));
    show_stream(State(state), Path(name)).await
}

/// Stops recording.
pub(crate) async fn stop_stream(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> ApiResult<StreamView> {
    state.handle.history().stop_stream(&name).await?;
    show_stream(State(state), Path(name)).await
}

/// Applies lowered limits now.
pub(crate) async fn trim_stream(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> ApiResult<StreamView> {
    state.handle.history().trim_stream(&name).await?;
    show_stream(State(state), Path(name)).await
}

/// Removes a stream and its messages.
pub(crate) async fn remove_stream(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let messages = find_stream(&state, &name).map_or(0, |stream| stream.messages);
    caller.audit_detail(format!("messages: {messages}"));
    state.handle.history().remove_stream(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}
