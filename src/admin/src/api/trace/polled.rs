//! This node's part of a cluster-wide trace. Queries between nodes cannot stream, so events are buffered here until the
//! node that serves the trace polls for them.

use super::TraceQuery;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::state::AdminState;
use crate::state::traces::{TraceEventBatch, TracePollQuery};
use axum::extract::State;
use axum::http::StatusCode;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use tokio::task::unconstrained;

/// Returns the buffered trace events. It does not wait for new ones, because a node handles only a few peer queries at
/// a time.
pub(crate) async fn take_buffered_trace_events(
    State(state): State<Arc<AdminState>>,
    Query(poll): Query<TracePollQuery>,
    Query(query): Query<TraceQuery>,
) -> ApiResult<TraceEventBatch> {
    let (filter, now) = (query.filter()?, state.handle.operator().totals().0);
    let take = poll_fn(|context| Poll::Ready(state.traces.lock().take_events(&poll, &filter, now, context)));
    // Tokio's cooperative budget would otherwise end each batch after 128 events.
    let batch = unconstrained(take).await;
    batch.map(Json).ok_or_else(|| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too many traces are running"))
}
