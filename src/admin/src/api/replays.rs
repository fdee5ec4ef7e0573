//! Endpoints to preview, start, list and cancel the replays of streams.

use crate::api::stream_messages::{Completeness, Period, resolve_open_period};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use nightjar_broker::inspect::{Page, Time};
use nightjar_broker::{QueryScan, ReplayCounts, ReplayDestination, ReplayEnd, Scan, StreamReplay};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How long a replay preview may spend counting messages. If it takes longer, the counts are extrapolated.
const PREVIEW_TIME_LIMIT_MS: u64 = 10_000;

/// The messages to replay, and their destination.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplayRequest {
    /// The name of the bridge or sink. Give either this or `session`.
    bridge: Option<String>,
    /// The ID of a client with a persistent session. It gets only the topics that it subscribes to and may receive.
    session: Option<String>,
    /// Whether an MQTT bridge or a session also gets the expired messages. A sink always gets them.
    #[serde(default)]
    include_expired: bool,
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
    fn destination(&self) -> Result<ReplayDestination, ApiError> {
        match (self.bridge.clone(), self.session.clone()) {
            (Some(name), None) => Ok(ReplayDestination::Bridge(name)),
            (None, Some(client_id)) => Ok(ReplayDestination::Session(client_id)),
            _ => Err(ApiError::invalid("expected either bridge or session")),
        }
    }

    async fn begin_scan(self, state: &AdminState) -> Result<QueryScan, ApiError> {
        // An empty time usually comes from an unset variable, and its default would resend the whole stream.
        if let Some((name, _)) =
            [("from", &self.from), ("to", &self.to)].into_iter().find(|(_, time)| time.as_deref() == Some(""))
        {
            let problem = format!("{name}: the time is empty: give a time, or omit it to leave the period open");
            return Err(ApiError::invalid(problem));
        }
        let scan = Period { stream: self.stream, from: self.from, to: self.to }.begin_scan(state, &self.filter).await?;
        Ok(resolve_open_period(state, scan).await)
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
    /// The selected messages that the destination's rules, subscriptions, permissions or queue size exclude.
    excluded: u64,
    /// The selected messages that would be skipped because they have expired.
    expired: u64,
    /// Whether the counts are extrapolated, because the period could not be read in ten seconds.
    is_estimate: bool,
    #[serde(flatten)]
    completeness: Completeness,
}

/// Counts the messages that a replay would queue.
pub(crate) async fn preview_replay(
    State(state): State<Arc<AdminState>>,
    Json(request): Json<ReplayRequest>,
) -> ApiResult<ReplayPreview> {
    let began = state.handle.tick();
    let (destination, include_expired) = (request.destination()?, request.include_expired);
    let mut query = request.begin_scan(&state).await?;
    let (first, mut counts) = (query.scan.next, ReplayCounts::default());
    loop {
        state.handle.history().preview_replay_page(&destination, &mut query.scan, include_expired, &mut counts).await?;
        if query.scan.is_finished() || state.handle.tick().since(began) >= PREVIEW_TIME_LIMIT_MS {
            break;
        }
    }
    let (completeness, scan) = (Completeness::of(&query), query.scan);
    let share = scanned_fraction(first, &scan).max(f64::MIN_POSITIVE);
    let [messages, excluded, expired] =
        [counts.queued, counts.excluded, counts.expired].map(|count| (count as f64 / share) as u64);
    let is_estimate = !scan.is_finished();
    Ok(Json(ReplayPreview {
        stream: scan.stream,
        from: Time(scan.from),
        to: Time(scan.to),
        messages,
        excluded,
        expired,
        is_estimate,
        completeness,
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
    /// The bridge or sink. Empty if the destination is a session.
    bridge: String,
    /// The client ID of the destination session. `null` for a bridge or sink.
    session: Option<String>,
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
    /// The selected messages that the destination's rules, subscriptions, permissions or queue size excluded.
    excluded: u64,
    /// The selected messages that were skipped because they had expired.
    expired: u64,
    /// The messages that were trimmed before the replay reached them, whatever their topics.
    skipped: u64,
    /// When it was requested.
    started_at: Time,
    /// Who requested it.
    started_by: String,
    #[serde(flatten)]
    completeness: Completeness,
}

impl ReplayView {
    fn new(replay: StreamReplay) -> Self {
        let StreamReplay { id, destination, scan, trimmed_before, first, counts, started_at, started_by, end, .. } =
            replay;
        let (bridge, session) = match destination {
            ReplayDestination::Bridge(name) => (name, None),
            ReplayDestination::Session(client_id) => (String::new(), Some(client_id)),
        };
        let (state, error) = match end {
            None => ("running", None),
            Some(ReplayEnd::Finished) => ("finished", None),
            Some(ReplayEnd::Cancelled) => ("cancelled", None),
            Some(ReplayEnd::Failed(why)) => ("failed", Some(why)),
        };
        let percent = (100.0 * scanned_fraction(first, &scan)) as u8;
        let query = QueryScan { scan, trimmed_before };
        let completeness = Completeness::of(&query);
        let Scan { stream, filter, from, to, skipped, .. } = query.scan;
        let ReplayCounts { queued, excluded, expired } = counts;
        let (from, to, started_at) = (Time(from), Time(to), Time(started_at));
        Self {
            id,
            stream,
            bridge,
            session,
            filter,
            from,
            to,
            state,
            error,
            percent,
            queued,
            excluded,
            expired,
            skipped,
            started_at,
            started_by,
            completeness,
        }
    }
}

/// Lists the replays, newest first.
pub(crate) async fn list_replays(State(state): State<Arc<AdminState>>) -> Json<Page<ReplayView>> {
    Json(Page {
        items: state.handle.history().stream_replays().into_iter().rev().map(ReplayView::new).collect(),
        next: None,
    })
}

/// Starts a replay.
pub(crate) async fn start_replay(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(request): Json<ReplayRequest>,
) -> ApiResult<ReplayView> {
    let (destination, include_expired) = (request.destination()?, request.include_expired);
    let (target, kind) = match &destination {
        ReplayDestination::Bridge(name) => (name, ""),
        ReplayDestination::Session(client_id) => (client_id, ", into a session"),
    };
    caller.audit_target(target);
    let query = request.begin_scan(&state).await?;
    let Scan { filter, stream, from, to, .. } = &query.scan;
    let expired = if include_expired { ", including expired messages" } else { "" };
    caller.audit_detail(format!("{filter} of {stream} from {} to {}{kind}{expired}", Time(*from), Time(*to)));
    let replay =
        state.handle.history().start_replay(destination, query, include_expired, &caller.principal.name).await?;
    Ok(Json(ReplayView::new(replay)))
}

/// Cancels a replay.
pub(crate) async fn cancel_replay(
    State(state): State<Arc<AdminState>>,
    Path(id): Path<String>,
) -> ApiResult<ReplayView> {
    Ok(Json(ReplayView::new(state.handle.history().cancel_replay(&id).await?)))
}
