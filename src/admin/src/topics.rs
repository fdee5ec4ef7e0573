//! Live topics: what moves, level by level, at all nodes.

use crate::access::Caller;
use crate::peers::{Missing, Peer, read_all};
use crate::response::{ApiResult, Json, PageQuery, Query, encode_text};
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use nightjar_broker::inspect::{SeenLevels, TopicLevel};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

/// The level that is asked for.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct TopicsQuery {
    /// The topic above the levels; without one, the first levels.
    under: Option<String>,
}

/// Levels on which something moves.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Levels {
    /// The levels, by name.
    items: Vec<TopicLevel>,
    /// The `cursor` for the next part; `null` at the end.
    next: Option<String>,
    /// Whether more topics move than are followed, so that those are left out which were quiet longest.
    too_many: bool,
    /// Nodes whose topics are not in it.
    missing: Vec<Missing>,
}

/// What this node has seen, for another one.
pub(super) async fn own_levels(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<TopicsQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<SeenLevels> {
    Ok(Json(state.handle.moving_topics(query.under.as_deref(), page.cursor()?.as_deref(), page.limit())))
}

/// Whether a node also counts the subscribers that are away.
#[derive(Debug, Deserialize)]
pub(super) struct ReceiversQuery {
    absent: bool,
}

/// How many receive each of these topics at this node, for another one.
pub(super) async fn own_receivers(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<ReceiversQuery>,
    Json(topics): Json<Vec<String>>,
) -> Json<Vec<Option<usize>>> {
    Json(state.handle.count_receivers(&topics, query.absent))
}

/// The levels below a topic on which something has been published since somebody looks. It is collected for 15 seconds after
/// each question. To another node this one tells what is published here.
pub(super) async fn topics(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    // Each node reads it from the query that is passed on.
    _: Query<TopicsQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Levels> {
    page.cursor()?;
    let path = format!("/peer/topics?{}", uri.query().unwrap_or_default());
    let asked = state.ask_each(|node| (node.this || !caller.is_peer()).then(|| path.clone()), None).await;
    let (answers, mut missing) = read_all(asked);
    let mut seen = SeenLevels::default();
    answers.into_iter().for_each(|(_, of_node)| seen.merge(of_node, page.limit()));
    let (has_more, too_many) = (seen.has_more, seen.has_forgotten);
    let mut items = seen.into_levels();
    add_receivers(&state, &mut items, &mut missing).await;
    let next = items.last().map(|level| encode_text(level.topic.clone())).filter(|_| has_more);
    Ok(Json(Levels { items, next, too_many, missing }))
}

/// Counts the receivers: only its own node knows a client without a persistent session.
async fn add_receivers(state: &Arc<AdminState>, levels: &mut [TopicLevel], missing: &mut Vec<Missing>) {
    let topics: Vec<&String> =
        levels.iter().filter(|level| level.message.is_some()).map(|level| &level.topic).collect();
    if topics.is_empty() {
        return;
    }
    let path = |node: Peer<'_>| {
        missing.iter().all(|of| of.node != node.name).then(|| format!("/peer/receivers?absent={}", node.this))
    };
    let (answers, silent) = read_all::<Vec<Option<usize>>>(state.ask_each(path, Some(&json!(topics))).await);
    missing.extend(silent);
    for (index, message) in levels.iter_mut().filter_map(|level| level.message.as_mut()).enumerate() {
        message.receivers = answers.iter().map(|(_, counts)| counts.get(index).copied().flatten()).sum();
    }
}
