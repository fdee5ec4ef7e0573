//! Live traffic by topic level.

use super::{Time, TreeSelection};
use crate::observe::topics::{LiveTopic, WILL_CLIENT_ID, payload_preview};
use crate::operator::OperatorHandle;
use nightjar_flow::digest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most recent message on a topic since recording started.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MovingTopic {
    /// The client ID of the publisher. Empty for a last will and for a message published through the admin API.
    pub client_id: String,
    /// Whether the message was a last will.
    pub is_will: bool,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// Whether the message had the retain flag.
    pub retain: bool,
    /// The payload size, in bytes.
    pub bytes: usize,
    /// The start of the payload. `null` if it is not text.
    pub payload_preview: Option<String>,
    /// The number of subscribers on all nodes that are authorized to receive the topic. `null` if there are too many to
    /// count.
    pub receivers: Option<usize>,
}

/// A level of the topic tree, with totals that include all levels below it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicLevel {
    /// The topic name up to and including this level.
    pub topic: String,
    /// The number of active topics at and below this level.
    pub topics: usize,
    /// The number of messages on these topics in the last `since_ms` milliseconds.
    pub messages: u64,
    /// The length of the period over which `messages` was counted, in milliseconds.
    pub since_ms: u64,
    /// When the most recent message arrived.
    #[cfg_attr(feature = "openapi", schemars(with = "super::Time"))]
    pub last_at: String,
    /// The name of the node that received the most recent message. `null` on a standalone node.
    pub node: Option<String>,
    /// The most recent message on exactly this topic. `null` if only topics below it had messages.
    pub message: Option<MovingTopic>,
}

/// The topic levels with live traffic on one or more nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SeenLevels {
    /// The levels, keyed by topic. Each level has the digests of its topics, so that a topic seen by several nodes
    /// counts once.
    levels: BTreeMap<String, (TopicLevel, BTreeSet<u64>)>,
    /// Whether more levels follow.
    pub has_more: bool,
    /// Whether a node has evicted the least recently active topics, because there are more than it can track.
    pub has_forgotten: bool,
}

impl SeenLevels {
    /// Merges another node's levels, and keeps the first `limit`.
    pub fn merge(&mut self, other: Self, limit: usize) {
        self.has_more |= other.has_more;
        self.has_forgotten |= other.has_forgotten;
        other.levels.into_values().for_each(|(level, topics)| self.add(level, topics, limit));
    }

    /// Returns the levels, sorted by name.
    #[must_use]
    pub fn into_levels(self) -> Vec<TopicLevel> {
        self.levels.into_values().map(|(level, topics)| TopicLevel { topics: topics.len(), ..level }).collect()
    }

    fn add(&mut self, level: TopicLevel, topics: impl IntoIterator<Item = u64>, limit: usize) {
        match self.levels.get_mut(&level.topic) {
            Some((known, known_topics)) => {
                known.merge(level);
                known_topics.extend(topics);
            }
            None => drop(self.levels.insert(level.topic.clone(), (level, topics.into_iter().collect()))),
        }
        if self.levels.len() > limit {
            self.levels.pop_last();
            self.has_more = true;
        }
    }
}

impl TopicLevel {
    fn merge(&mut self, other: Self) {
        self.messages += other.messages;
        self.since_ms = self.since_ms.max(other.since_ms);
        if other.last_at > self.last_at {
            (self.last_at, self.node) = (other.last_at, other.node);
            self.message = other.message.or(self.message.take());
        } else if self.message.is_none() {
            self.message = other.message;
        }
    }
}

impl OperatorHandle {
    /// Up to `limit` levels with live traffic that sort after `after`, directly below `under` or at the root. If `under`
    /// has wildcards, the levels are the topics that match it. Also enables topic tracking for the next few seconds.
    #[must_use]
    pub fn moving_topics(&self, under: Option<&str>, after: Option<&str>, limit: usize) -> SeenLevels {
        let filter = under.filter(|text| nightjar_mqtt::topic::has_wildcard(text));
        let parent = under.filter(|_| filter.is_none());
        self.collect_live_levels(&TreeSelection::new(parent, filter.unwrap_or_default(), after, limit), |_| true)
    }

    /// The live traffic on the selected levels. `is_counted` chooses the topics that count in [`TopicLevel::topics`].
    pub(super) fn collect_live_levels(
        &self,
        selection: &TreeSelection<'_>,
        is_counted: impl Fn(&str) -> bool,
    ) -> SeenLevels {
        let topics = &self.broker.topic_activity;
        topics.start_tracking(self.broker.clock.tick());
        let now = self.broker.clock.now();
        let node = self.own_node();
        let mut seen = SeenLevels { has_forgotten: topics.has_evicted_topics(), ..SeenLevels::default() };
        let mut found = Vec::new();
        topics.for_each_live_topic(|topic, live| {
            let Some((level, is_topic)) = selection.selected_level_of(topic) else { return };
            let level = TopicLevel {
                topic: level.to_owned(),
                topics: 1,
                messages: live.message_count,
                since_ms: now.0.saturating_sub(live.first_message_at.0),
                last_at: Time(live.last_message_at).to_string(),
                node: node.clone(),
                message: is_topic.then(|| MovingTopic::new(live)),
            };
            found.push((topic.to_owned(), level));
        });
        // Call `is_counted` only after releasing the locks of the live topics. It may wait for a shard, and publishers
        // would meanwhile wait for those locks.
        for (topic, level) in found {
            seen.add(level, is_counted(&topic).then(|| digest(&[topic.as_bytes()])), selection.max_levels);
        }
        seen
    }

    /// Stops topic tracking if no request has used it recently. Called every few seconds.
    pub fn rest_from_topics(&self) {
        self.broker.topic_activity.discard_unrequested_traffic(self.broker.clock.tick());
    }
}

impl MovingTopic {
    fn new(live: &LiveTopic) -> Self {
        Self {
            client_id: live.last_client_id.replace(WILL_CLIENT_ID, ""),
            is_will: *live.last_client_id == *WILL_CLIENT_ID,
            qos: live.qos as u8,
            retain: live.retain,
            bytes: live.last_payload_bytes,
            payload_preview: payload_preview(live),
            receivers: None,
        }
    }
}
