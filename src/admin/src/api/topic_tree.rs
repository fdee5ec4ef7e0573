//! The topic explorer's tree, which combines the retained and recorded messages with the live traffic of all nodes.

use crate::api::topics::count_subscribers;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, PageQuery, Query, encode_cursor_text};
use crate::model::Missing;
use crate::model::sparkplug::is_sparkplug;
use crate::state::AdminState;
use crate::state::peers::parse_responses;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use nightjar_broker::RecordedLevel;
use nightjar_broker::inspect::{RetainedLevel, SeenLevels, Time, TopicLevel, TreeSelection};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The part of the topic tree to list.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TreeQuery {
    /// The parent topic whose child levels are listed. By default, the top-level topics are listed.
    under: Option<String>,
    /// List whole topics instead of levels: those that contain each of these words, ignoring case, or that match this
    /// topic filter if it has a wildcard.
    search: Option<String>,
}

impl TreeQuery {
    fn selection<'a>(&'a self, after: Option<&'a str>, limit: usize) -> TreeSelection<'a> {
        TreeSelection::new(self.under.as_deref(), self.search.as_deref().unwrap_or_default(), after, limit)
    }
}

/// A page of the topic tree.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Tree {
    /// The levels, sorted by name.
    items: Vec<TreeLevel>,
    /// The `cursor` value for the next page. `null` on the last page.
    next: Option<String>,
    /// Whether more topics are active or recorded than a node examines. If `true`, some topics without a retained
    /// message are omitted.
    too_many: bool,
    /// The nodes that did not respond. Their live traffic is missing.
    missing: Vec<Missing>,
}

/// A level of the topic tree. Its counts include all levels below it.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TreeLevel {
    /// The topic name up to and including this level.
    topic: String,
    /// The number of topics that have a retained message or live traffic, or the number of recorded topics if that is
    /// higher.
    topics: usize,
    /// The number of retained messages.
    retained: usize,
    /// The number of topics that have messages in a stream. With several streams, it is that of the largest.
    recorded: usize,
    /// The number of messages since recording started.
    messages: u64,
    /// When the newest live, retained or recorded message arrived.
    last_message_at: Option<Time>,
    /// The last message on exactly this topic. `null` if only topics below it have messages.
    value: Option<TreeValue>,
}

/// The last live message on a topic, or else its retained message, or else its last recorded message.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TreeValue {
    /// The payload size, in bytes. `null` for a large stored message, which is not read.
    bytes: Option<usize>,
    /// The start of the payload. `null` if it is not text or was not read.
    payload_preview: Option<String>,
    /// Whether the topic is in the Sparkplug B namespace.
    is_sparkplug: bool,
    /// Whether the topic has a retained message.
    is_retained: bool,
    /// The client ID of the publisher. Empty for a last will and the admin API, and `null` without live traffic.
    client_id: Option<String>,
    /// Whether the message was a last will.
    is_will: bool,
    /// The number of authorized subscribers on all nodes. `null` if there are too many to count.
    subscribers: Option<usize>,
}

impl TreeLevel {
    fn from_retained(topic: &str, level: RetainedLevel) -> Self {
        let (bytes, preview) = level.preview.unzip();
        let value = TreeValue { bytes, payload_preview: preview.flatten(), is_retained: true, ..TreeValue::default() };
        Self {
            topic: topic.to_owned(),
            topics: level.topics,
            retained: level.topics,
            recorded: 0,
            messages: 0,
            last_message_at: Some(Time(level.last)),
            value: level.is_retained.then_some(value),
        }
    }

    fn add_recorded(&mut self, topic: String, level: RecordedLevel) {
        (self.topic, self.recorded, self.topics) = (topic, level.topics, self.topics.max(level.topics));
        self.last_message_at = self.last_message_at.max(Some(Time(level.last)));
        if let Some(message) = level.message.filter(|_| self.value.is_none()) {
            let (bytes, preview) = message.preview.unzip();
            self.value = Some(TreeValue { bytes, payload_preview: preview.flatten(), ..TreeValue::default() });
        }
    }

    fn add_live_traffic(&mut self, live: TopicLevel) {
        (self.topic, self.messages) = (live.topic, live.messages);
        self.topics += live.topics;
        self.last_message_at = self.last_message_at.max(Time::parse(&live.last_at));
        if let Some(message) = live.message {
            let value = self.value.get_or_insert_default();
            (value.bytes, value.payload_preview) = (Some(message.bytes), message.payload_preview);
            (value.client_id, value.is_will) = (Some(message.client_id), message.is_will);
        }
    }
}

/// Returns this node's live traffic to a peer node.
pub(crate) async fn local_topic_levels(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<TreeQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<SeenLevels> {
    Ok(Json(state.handle.operator().live_levels(&query.selection(page.cursor()?.as_deref(), page.limit()))))
}

/// Lists the levels below a topic, or the topics that match a search. A peer node receives only this node's live traffic.
pub(crate) async fn show_topic_tree(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    Query(query): Query<TreeQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Tree> {
    let (after, limit) = (page.cursor()?, page.limit());
    let path = format!("/peer/topic-tree?{}", uri.query().unwrap_or_default());
    let (answers, mut missing) = parse_responses(
        state.query_each_node(|node| (node.this || !caller.is_peer()).then(|| path.clone()), None).await,
    );
    let mut live = SeenLevels::default();
    answers.into_iter().for_each(|(_, levels)| live.merge(levels, limit));
    let retained = state.handle.operator().retained_levels(&query.selection(after.as_deref(), limit));
    let (retained, has_more_retained) = retained.map_err(|error| ApiError::internal(&error))?;

    let search = query.search.as_deref().unwrap_or_default();
    let recorded =
        state.handle.operator().recorded_levels(query.under.as_deref(), search, after.as_deref(), limit).await;

    let (has_more_live, too_many) = (live.has_more, live.has_forgotten || recorded.is_partial);
    let mut levels: BTreeMap<String, TreeLevel> =
        retained.into_iter().map(|(topic, level)| (topic.clone(), TreeLevel::from_retained(&topic, level))).collect();
    for level in live.into_levels() {
        levels.entry(level.topic.clone()).or_default().add_live_traffic(level);
    }
    for (topic, level) in recorded.levels {
        levels.entry(topic.clone()).or_default().add_recorded(topic, level);
    }
    let has_more = has_more_retained || has_more_live || levels.len() > limit;
    let mut items: Vec<TreeLevel> = levels.into_values().take(limit).collect();

    let topics: Vec<&String> = items.iter().filter(|level| level.value.is_some()).map(|level| &level.topic).collect();
    let mut subscribers = count_subscribers(&state, &topics, &mut missing).await.into_iter();
    for level in &mut items {
        if let Some(value) = &mut level.value {
            (value.subscribers, value.is_sparkplug) = (subscribers.next().flatten(), is_sparkplug(&level.topic));
        }
    }
    let next = items.last().filter(|_| has_more).map(|level| encode_cursor_text(level.topic.clone()));
    Ok(Json(Tree { items, next, too_many, missing }))
}
