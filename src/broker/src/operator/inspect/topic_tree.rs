//! The parts of the topic explorer: the levels of retained and live topics, and the recent messages of one topic.

use crate::observe::topic_history::{MAX_PAYLOAD_BYTES, RecordedMessage};
use crate::observe::topics::{API_CLIENT_ID, WILL_CLIENT_ID, child_level_containing};
use crate::operator::OperatorHandle;
use crate::operator::inspect::{Search, SeenLevels, Time};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_mqtt::topic;
use nightjar_shard::TablesError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The size of the largest retained message that is read from disk for a preview in the topic tree.
const MAX_PREVIEWED_MESSAGE_BYTES: usize = 64 << 10;

/// Selects a page of the topic tree.
#[derive(Clone, Debug)]
pub struct TreeSelection<'a> {
    parent_level: Option<&'a str>,
    /// The search text, if it is a topic filter. Otherwise `search` holds the words of the text.
    filter: Option<&'a str>,
    search: Search,
    pub(super) after_level: Option<&'a str>,
    pub(super) max_levels: usize,
}

impl<'a> TreeSelection<'a> {
    /// Selects up to `limit` levels directly below `under` that sort after `after`. A `search` selects whole topics instead.
    #[must_use]
    pub fn new(under: Option<&'a str>, search: &'a str, after: Option<&'a str>, limit: usize) -> Self {
        let filter = Some(search).filter(|text| topic::has_wildcard(text) && topic::validate_filter(text).is_ok());
        Self { parent_level: under, filter, search: Search::new(search), after_level: after, max_levels: limit }
    }

    /// Whether whole topics are selected instead of levels.
    pub(super) fn is_search(&self) -> bool {
        !self.search.is_empty()
    }

    /// A filter that matches all selected topics.
    pub(super) fn covering_filter(&self) -> String {
        let below_parent = || self.parent_level.map_or("#".to_owned(), |parent| format!("{parent}/#"));
        self.filter.map_or_else(below_parent, str::to_owned)
    }

    /// The selected level that contains `name`, and whether that level is the topic itself.
    pub(super) fn selected_level_of<'t>(&self, name: &'t str) -> Option<(&'t str, bool)> {
        let mut level = child_level_containing(self.parent_level, name)?;
        if !self.search.is_empty() {
            let is_match = || self.search.matches(&[name]);
            level = self.filter.map_or_else(is_match, |filter| topic::matches(filter, name)).then_some((name, true))?;
        }
        Some(level).filter(|(level, _)| self.after_level.is_none_or(|after| *level > after))
    }
}

/// The retained messages at and below one level of the tree.
#[derive(Clone, Debug, Default)]
pub struct RetainedLevel {
    /// The number of retained messages.
    pub topics: usize,
    /// When the newest message was stored.
    pub last: Wall,
    /// Whether the level itself has a retained message.
    pub is_retained: bool,
    /// The payload size and preview of that message, unless it is large.
    pub preview: Option<(usize, Option<String>)>,
}

/// A message on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicMessage {
    /// When the broker received the message.
    pub at: Time,
    /// The client ID of the publisher. `null` for a last will, the admin API and a stored retained message.
    pub client_id: Option<String>,
    /// Whether the message was a last will.
    pub is_will: bool,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// Whether the message had the retain flag.
    pub retain: bool,
    /// The size of the whole payload, in bytes.
    pub bytes: usize,
    /// The payload in base64. It can be truncated, and then has fewer than `bytes` bytes.
    pub payload_base64: String,
    /// The name of the cluster node that received the message. `null` on a standalone node and for a stored retained
    /// message.
    pub node: Option<String>,
}

impl TopicMessage {
    fn new(message: &RecordedMessage, node: Option<String>) -> Self {
        Self {
            at: Time(message.at),
            client_id: Some(message.client_id.to_string())
                .filter(|client| client != API_CLIENT_ID && client != WILL_CLIENT_ID),
            is_will: *message.client_id == *WILL_CLIENT_ID,
            qos: message.qos as u8,
            retain: message.retain,
            bytes: message.full_payload_bytes,
            payload_base64: STANDARD.encode(&message.payload),
            node,
        }
    }
}

impl OperatorHandle {
    /// This node's live traffic on the selected levels. `topics` omits the topics that have a retained message.
    #[must_use]
    pub fn live_levels(&self, selection: &TreeSelection<'_>) -> SeenLevels {
        let store = &self.broker.store;
        self.collect_live_levels(selection, |name| !store.lock(store.shard_of(name)).has_retained(name))
    }

    /// The selected levels that contain retained messages, and whether more such levels follow.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn retained_levels(
        &self,
        selection: &TreeSelection<'_>,
    ) -> Result<(BTreeMap<String, RetainedLevel>, bool), TablesError> {
        let mut levels: BTreeMap<String, RetainedLevel> = BTreeMap::new();
        let mut sizes = BTreeMap::new();
        let mut has_more = false;
        let prefix = selection.parent_level.map(|under| format!("{under}/")).unwrap_or_default();
        self.for_each_retained_topic(&prefix, |retained| {
            let Some((name, is_topic)) = selection.selected_level_of(&retained.topic) else { return };
            if !levels.contains_key(name) {
                if levels.len() >= selection.max_levels {
                    has_more = true;
                    if levels.last_key_value().is_none_or(|(last, _)| **last < *name) {
                        return;
                    }
                    levels.pop_last().map(|(last, _)| sizes.remove(&last));
                }
                levels.insert(name.to_owned(), RetainedLevel::default());
            }
            let Some(level) = levels.get_mut(name) else { return };
            (level.topics, level.last) = (level.topics + 1, level.last.max(retained.at));
            if is_topic {
                level.is_retained = true;
                sizes.insert(name.to_owned(), retained.bytes);
            }
        });
        for (name, level) in &mut levels {
            if sizes.get(name).is_some_and(|bytes| *bytes <= MAX_PREVIEWED_MESSAGE_BYTES) {
                let found = self.retained(name, None, 1)?.items.pop();
                level.preview = found.map(|message| (message.bytes, message.payload_preview));
            }
        }
        Ok((levels, has_more))
    }

    /// Starts or continues recording the messages on a topic for a limited time. Returns the recorded messages after
    /// the sequence number `after`, each with its sequence number.
    #[must_use]
    pub fn watch_topic(&self, name: &str, after: u64) -> Vec<(u64, TopicMessage)> {
        let recorded = self.broker.topic_activity.watch(name, after, self.broker.clock.tick());
        let node = self.own_node();
        recorded.iter().map(|(sequence, message)| (*sequence, TopicMessage::new(message, node.clone()))).collect()
    }

    /// The time from which this node has every message on a watched topic after the sequence number `after`. `None` if
    /// there is no gap since `since`.
    #[must_use]
    pub fn end_of_gap(&self, name: &str, after: u64, since: Wall) -> Option<Wall> {
        let now = self.broker.clock.now();
        let (recorded_ms, last_evicted) =
            self.broker.topic_activity.history_coverage(name, self.broker.clock.tick())?;
        let started = Some(Wall(now.0.saturating_sub(recorded_ms))).filter(|started| *started > since);
        started.max(last_evicted.filter(|(sequence, _)| *sequence > after).map(|(_, at)| at))
    }

    /// The arrival time and payload of the last Sparkplug BIRTH that this node received on a topic.
    #[must_use]
    pub fn last_birth(&self, name: &str) -> Option<(Wall, std::sync::Arc<[u8]>)> {
        self.broker.topic_activity.sparkplug_births.last_on_topic(name)
    }

    /// The retained message of a topic, in the form of a recorded message.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn retained_topic_message(&self, name: &str) -> Result<Option<TopicMessage>, TablesError> {
        let store = &self.broker.store;
        let now = self.broker.clock.now();
        let found = store.read(store.shard_of(name), |shard, tables| {
            Ok(shard.retained(tables, name)?.zip(shard.retained_age(name).map(|age| age.at)))
        })?;
        let Some(((message, _), at)) = found else { return Ok(None) };
        let payload = message.payload();
        let qos = message.qos;
        let bytes = payload.len();
        let payload = payload[..payload.len().min(MAX_PAYLOAD_BYTES)].into();
        let recorded = RecordedMessage {
            client_id: API_CLIENT_ID.into(),
            at,
            qos,
            retain: true,
            full_payload_bytes: bytes,
            payload,
        };
        let is_expired = message.is_expired(self.broker.trusted_time.now_for_expiry(message.expires, now));
        Ok((!is_expired).then(|| TopicMessage::new(&recorded, None)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_selects_whole_topics_by_words_or_by_a_filter() {
        let level =
            |under, search, after| TreeSelection::new(under, search, after, 10).selected_level_of("hall/7/Temp");
        assert_eq!(level(None, "", None), Some(("hall", false)));
        assert_eq!(level(Some("hall"), " ", None), Some(("hall/7", false)));
        assert_eq!(level(Some("hall"), "", Some("hall/7")), None);
        for search in ["temp hall", "hall/+/Temp", "#"] {
            assert_eq!(level(None, search, None), Some(("hall/7/Temp", true)), "{search}");
        }
        for search in ["yard", "hall/+", "hall#"] {
            assert_eq!(level(None, search, None), None, "{search}");
        }
    }
}
