//! The handlers for the dashboard's charts, and the exchange of their history between nodes.

use crate::http::caller::Caller;
use crate::http::response::{ApiResult, Json, Query};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::history::{
    COARSE_INTERVAL_SECONDS, Charts, DAY_SECONDS, FINE_INTERVAL_SECONDS, HOUR_SECONDS, Histories,
    MAX_SAMPLE_DELAY_SECONDS,
};
use crate::state::peers::{Peer, parse_responses};
use axum::Extension;
use axum::extract::State;
use nightjar_platform::task;
use nightjar_telemetry::percent_encode;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;

/// The requested period.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct HistoryQuery {
    /// The length of the period in seconds, from 60 to 86400 (one day). The default is 3600.
    span: Option<u64>,
}

/// Another node's request for the history after `since`, which is Unix time in seconds.
#[derive(Debug, Deserialize)]
pub(crate) struct PeerHistoryQuery {
    since: u64,
    /// The name of the requesting node. The response includes this node's copy of the requester's history.
    of: String,
}

/// Returns the chart histories of this node, of the requesting node, and of nodes that are down. Called by other nodes.
pub(crate) async fn chart_histories_for_peer(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PeerHistoryQuery>,
) -> Json<Histories> {
    let nodes = state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
    let is_wanted = |name: &str| name == query.of || !nodes.iter().any(|node| node.name == name && node.up);
    Json(state.history.lock().entries_since(query.since, is_wanted))
}

/// Fetches new samples from the other nodes. Returns the nodes that did not respond.
async fn fetch_peer_histories(state: &Arc<AdminState>) -> Vec<Missing> {
    let Some(own) = state.node.cluster().map(|cluster| cluster.name) else { return Vec::new() };
    let last_received = state.history.lock().last_received.clone();
    let path = |node: Peer<'_>| {
        let since = last_received.get(node.name).map_or(0, |at| at.saturating_sub(2 * COARSE_INTERVAL_SECONDS));
        (!node.this).then(|| format!("/peer/history?since={since}&of={}", percent_encode(&own)))
    };
    let (answers, missing) = parse_responses(state.query_each_node(path, None).await);
    for (node, known) in answers {
        state.history.lock().merge_from_peer(&own, node.unwrap_or_default(), known, state.handle.now().0);
    }
    missing
}

/// Keeps the copies of other nodes' histories current, even when no dashboard is open.
pub(crate) async fn sync_histories_periodically(state: Arc<AdminState>) {
    while state.node.cluster().is_some() {
        // Wait until every node has taken its next sample.
        let now = state.handle.now().0.0;
        task::sleep(Duration::from_millis(
            FINE_INTERVAL_SECONDS * 1_000
                - now.saturating_sub(MAX_SAMPLE_DELAY_SECONDS * 1_000) % (FINE_INTERVAL_SECONDS * 1_000),
        ))
        .await;
        fetch_peer_histories(&state).await;
    }
}

/// Returns the statistics aggregated over all nodes. A peer node receives only this node's statistics.
pub(crate) async fn show_charts(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<Charts> {
    let (span, now) = (query.span.unwrap_or(HOUR_SECONDS).clamp(60, DAY_SECONDS), state.handle.now().0);
    let missing = if caller.is_peer() { Vec::new() } else { fetch_peer_histories(&state).await };
    let own = state.node.cluster().map(|cluster| cluster.name).unwrap_or_default();
    Ok(Json(state.history.lock().charts(&own, !caller.is_peer(), span, now, &missing)))
}
