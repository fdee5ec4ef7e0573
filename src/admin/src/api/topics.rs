//! The live topic tree: topics with recent traffic on any node, one level at a time.

use crate::http::caller::Caller;
use crate::http::response::{ApiResult, Json, PageQuery, Query, encode_cursor_text};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::peers::{Peer, parse_responses};
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use nightjar_broker::inspect::{SeenLevels, TopicLevel};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

/// The position in the topic tree.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TopicsQuery {
    /// The parent topic whose child levels are listed. By default, the top-level topics are listed. A topic filter
    /// with wildcards lists the whole topics that match it.
    under: Option<String>,
}

/// A page of topic levels with recent traffic.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Levels {
    /// The topic levels, sorted by name.
    items: Vec<TopicLevel>,
    /// The `cursor` value for the next page. `null` on the last page.
    next: Option<String>,
    /// Whether more topics are active than a node can track. If `true`, the least recently active topics are omitted.
    too_many: bool,
    /// The nodes that did not respond. Their topics may be missing.
    missing: Vec<Missing>,
}

/// Returns the topic levels that have had traffic on this node. Called by other nodes.
pub(crate) async fn local_topic_levels(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<TopicsQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<SeenLevels> {
    Ok(Json(state.handle.operator().moving_topics(query.under.as_deref(), page.cursor()?.as_deref(), page.limit())))
}

/// A peer node's query for subscriber counts. `absent` says whether to count offline subscribers too.
#[derive(Debug, Deserialize)]
pub(crate) struct SubscriberCountQuery {
    absent: bool,
}

/// Returns this node's subscriber count for each topic to a peer node.
pub(crate) async fn local_subscriber_counts(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<SubscriberCountQuery>,
    Json(topics): Json<Vec<String>>,
) -> Json<Vec<Option<usize>>> {
    Json(state.handle.operator().count_receivers(&topics, query.absent))
}

/// Lists the levels below a topic that have had traffic since recording started. Recording continues for five minutes
/// after each request. A peer node receives only this node's levels.
pub(crate) async fn list_active_topics(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    // Each node parses the parameters again from the forwarded query string.
    _: Query<TopicsQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Levels> {
    page.cursor()?;
    let path = format!("/peer/topics?{}", uri.query().unwrap_or_default());
    let responses = state.query_each_node(|node| (node.this || !caller.is_peer()).then(|| path.clone()), None).await;
    let (answers, mut missing) = parse_responses(responses);
    let mut seen = SeenLevels::default();
    answers.into_iter().for_each(|(_, of_node)| seen.merge(of_node, page.limit()));
    let (has_more, too_many) = (seen.has_more, seen.has_forgotten);
    let mut items = seen.into_levels();
    let topics: Vec<&String> = items.iter().filter(|level| level.message.is_some()).map(|level| &level.topic).collect();
    let counts = count_subscribers(&state, &topics, &mut missing).await;
    for (message, count) in items.iter_mut().filter_map(|level| level.message.as_mut()).zip(counts) {
        message.receivers = count;
    }
    let next = items.last().map(|level| encode_cursor_text(level.topic.clone())).filter(|_| has_more);
    Ok(Json(Levels { items, next, too_many, missing }))
}

/// Counts the subscribers of each topic. Every node is queried, because a transient session is known only to its own
/// node.
pub(crate) async fn count_subscribers(
    state: &Arc<AdminState>,
    topics: &[&String],
    missing: &mut Vec<Missing>,
) -> Vec<Option<usize>> {
    if topics.is_empty() {
        return Vec::new();
    }
    let path = |node: Peer<'_>| {
        missing
            .iter()
            .all(|absent_node| absent_node.node != node.name)
            .then(|| format!("/peer/receivers?absent={}", node.this))
    };
    let (answers, unresponsive) =
        parse_responses::<Vec<Option<usize>>>(state.query_each_node(path, Some(&json!(topics))).await);
    missing.extend(unresponsive);
    let count = |index: usize| answers.iter().map(|(_, counts)| counts.get(index).copied().flatten()).sum();
    (0..topics.len()).map(count).collect()
}
