//! Endpoints to preview, start, list and cancel the replays of streams.

use crate::api::stream_messages::{Period, resolve_open_period};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use nightjar_broker::inspect::{Page, Time};
use nightjar_broker::internal::{ReplayEnd, Scan, StreamReplay};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How long a replay preview may spend counting messages. If it takes longer, the counts are extrapolated.
const PREVIEW_TIME_LIMIT_MS: u64 = 10_000;

/// The messages to replay, and their destination.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplayRequest {
    /// The name of the bridge or sink.
    bridge: String,
    /// A topic filter, including any mount point.
    filter: String,
    /// The stream. It is needed only if several streams record the topics.
    stream: Option<String>,
    /// The earliest arrival time, such as `-12h` or `2027-01-31T08:00:00Z`. The default is the oldest message.
    from: Option<String>,
    /// The first arrival time that is excluded. The default is now.
    to: Option<String>,
}

impl ReplayRequest {
    async fn begin_scan(self, state: &AdminState) -> Result<(String, Scan), ApiError> {
        let scan = Period { stream: self.stream, from: self.from, to: self.to }.begin_scan(state, &self.filter).await?;
        Ok((self.bridge, resolve_open_period(state, scan).await))
    }
}

/// What a replay would do.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReplayPreview {
    /// The stream that has the messages.
    stream: String,
    /// The beginning of the period. Pass it to the replay, because a relative time moves.
    from: Time,
    /// The end of the period.
    to: Time,
    /// The messages that would be queued. The bridge's `filter` and `exclude` apply afterwards.
    messages: u64,
    /// The selected messages that the bridge's rules, permissions or queue size exclude.
    excluded: u64,
    /// Whether the counts are extrapolated, because the period could not be read in ten seconds.
    is_estimate: bool,
}

/// Counts the messages that a replay would queue.
pub(crate) async fn preview_replay(
    State(state): State<Arc<AdminState>>,
    Json(request): Json<ReplayRequest>,
) -> ApiResult<ReplayPreview> {
    let began = state.handle.tick();
    let (bridge, mut scan) = request.begin_scan(&state).await?;
    let (first, mut counts) = (scan.next, (0, 0));
    loop {
        let (queued, excluded) = state.handle.preview_replay_page(&bridge, &mut scan).await?;
        counts = (counts.0 + queued, counts.1 + excluded);
        if scan.is_finished() || state.handle.tick().since(began) >= PREVIEW_TIME_LIMIT_MS {
            break;
        }
    }
    let share = scanned_fraction(first, &scan).max(f64::MIN_POSITIVE);
    let [messages, excluded] = <[u64; 2]>::from(counts).map(|count| (count as f64 / share) as u64);
    let is_estimate = !scan.is_finished();
    Ok(Json(ReplayPreview {
        stream: scan.stream,
        from: Time(scan.from),
        to: Time(scan.to),
        messages,
        excluded,
        is_estimate,
    }))
}

fn scanned_fraction(first: u64, scan: &Scan) -> f64 {
    if scan.is_finished() { 1.0 } else { (scan.next - first) as f64 / (scan.end - first) as f64 }
}

/// A replay of a stream.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReplayView {
    /// The replay's ID.
    id: String,
    /// The stream.
    stream: String,
    /// The bridge or sink.
    bridge: String,
    /// The topic filter.
    filter: String,
    /// The beginning of the period.
    from: Time,
    /// The end of the period.
    to: Time,
    /// `running`, `finished`, `cancelled` or `failed`. A finished replay has queued all its messages.
    state: &'static str,
    /// Why it failed. Otherwise `null`.
    error: Option<String>,
    /// The share of the period's messages that has been read, in percent.
    percent: u8,
    /// The messages that were queued.
    queued: u64,
    /// The selected messages that the bridge's rules, permissions or queue size excluded.
    excluded: u64,
    /// The messages that were trimmed before the replay reached them, whatever their topics.
    skipped: u64,
    /// When it was requested.
    started_at: Time,
    /// Who requested it.
    started_by: String,
}

impl ReplayView {
    fn new(
        StreamReplay { id, bridge, scan, first, queued, excluded, started_at, started_by, end }: StreamReplay,
    ) -> Self {
        let (state, error) = match end {
            None => ("running", None),
            Some(ReplayEnd::Finished) => ("finished", None),
            Some(ReplayEnd::Cancelled) => ("cancelled", None),
            Some(ReplayEnd::Failed(why)) => ("failed", Some(why)),
        };
        let percent = (100.0 * scanned_fraction(first, &scan)) as u8;
        let Scan { stream, filter, from, to, skipped, .. } = scan;
        let (from, to, started_at) = (Time(from), Time(to), Time(started_at));
        Self {
            id,
            stream,
            bridge,
            filter,
            from,
            to,
            state,
            error,
            percent,
            queued,
            excluded,
            skipped,
            started_at,
            started_by,
        }
    }
}

/// Lists the replays, newest first.
pub(crate) async fn list_replays(State(state): State<Arc<AdminState>>) -> Json<Page<ReplayView>> {
    Json(Page { items: state.handle.stream_replays().into_iter().rev().map(ReplayView::new).collect(), next: None })
}

/// Starts a replay.
pub(crate) async fn start_replay(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(request): Json<ReplayRequest>,
) -> ApiResult<ReplayView> {
    caller.audit_target(&request.bridge);
    let (bridge, scan) = request.begin_scan(&state).await?;
    caller.audit_detail(format!("{} of {} from {} to {}", scan.filter, scan.stream, Time(scan.from), Time(scan.to)));
    Ok(Json(ReplayView::new(state.handle.start_replay(&bridge, scan, &caller.principal.name).await?)))
}

/// Cancels a replay.
pub(crate) async fn cancel_replay(
    State(state): State<Arc<AdminState>>,
    Path(id): Path<String>,
) -> ApiResult<ReplayView> {
    Ok(Json(ReplayView::new(state.handle.cancel_replay(&id).await?)))
}
