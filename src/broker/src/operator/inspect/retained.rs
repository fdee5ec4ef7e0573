//! Lists, edits and deletes retained messages for the admin API.

use crate::core::commit::{CommitError, Committer};
use crate::core::publish::Origin;
use crate::core::publish::internal::InternalPublishOptions;
use crate::observe::topics::payload_as_text;
use crate::operator::OperatorHandle;
use crate::operator::inspect::order::columns;
use crate::operator::inspect::{Order, Page, SortValue, Sorting, Time};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::ShardId;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_mqtt::{Message, ReasonCode, topic};
use nightjar_shard::{Op, RetainedMessage, RetainedTopic, TablesError};
use serde::Serialize;
use std::ops::Bound;

/// The number of topics that are examined per lock acquisition.
const TOPICS_PER_LOCK: usize = 1024;
/// The maximum number of topics examined for one page. A page can therefore be short without being the last.
const MAX_TOPICS_PER_PAGE: usize = 64 * TOPICS_PER_LOCK;
/// The maximum number of messages that are sorted for one page.
const MAX_SORTED_MESSAGES: usize = MAX_TOPICS_PER_PAGE;
/// The number of payload bytes that a list shows.
const PAYLOAD_PREVIEW_BYTES: usize = 120;

/// A retained message.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RetainedSummary {
    /// The topic name.
    pub topic: String,
    /// The payload size, in bytes.
    pub bytes: usize,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// Up to the first 120 bytes of the payload. `null` if they are not text.
    pub payload_preview: Option<String>,
    /// When the message was stored.
    pub retained_at: Time,
    /// When the message expires. `null` if it never expires.
    pub expires_at: Option<Time>,
}

/// A retained message with its full payload and properties.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RetainedDetail {
    /// The topic name.
    pub topic: String,
    /// The payload in base64.
    pub payload_base64: String,
    /// The payload as text. `null` if it is not valid UTF-8.
    pub payload_text: Option<String>,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// When the message expires. `null` if it never expires.
    pub expires_at: Option<Time>,
    /// Whether the payload is valid UTF-8.
    pub payload_is_utf8: bool,
    /// The MQTT 5 Content Type property. `null` if not set.
    pub content_type: Option<String>,
    /// The MQTT 5 Response Topic property. `null` if not set.
    pub response_topic: Option<String>,
    /// The MQTT 5 Correlation Data property, in base64. `null` if not set.
    pub correlation_data_base64: Option<String>,
    /// The MQTT 5 user properties.
    pub user_properties: Vec<UserProperty>,
}

/// An MQTT 5 user property.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct UserProperty {
    /// The property name.
    pub name: String,
    /// The property value.
    pub value: String,
}

// The sortable columns. The OpenAPI document lists them.
columns! {
    Topic = "topic",
    PayloadPreview = "payload_preview",
    Bytes = "bytes",
    Qos = "qos",
    RetainedAt = "retained_at",
    ExpiresAt = "expires_at",
}

impl OperatorHandle {
    /// Retained messages whose topics match `filter`, ordered by shard and then by topic.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn retained(
        &self,
        filter: &str,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Page<RetainedSummary>, TablesError> {
        let store = &self.broker.store;
        let (mut shard, mut after) = match cursor.and_then(|cursor| cursor.split_once(':')) {
            Some((shard, after)) => (shard.parse().unwrap_or(0), Some(after.to_owned()).filter(|t| !t.is_empty())),
            None if topic::has_wildcard(filter) => (0, None),
            None => (store.shard_of(filter).0, None),
        };
        let now = self.broker.clock.now();
        let mut items: Vec<RetainedSummary> = Vec::new();
        for _ in 0..MAX_TOPICS_PER_PAGE / TOPICS_PER_LOCK {
            if shard >= store.shard_count() {
                return Ok(Page { items, next: None });
            }
            let mut page = Vec::new();
            let room = limit - items.len();
            let resume_after = store.read(ShardId(shard), |shard, tables| {
                page.clear();
                shard.retained_page(tables, filter, after.as_deref(), TOPICS_PER_LOCK, room, &mut page)
            })?;
            let is_unexpired = |found: &&RetainedMessage| {
                let message = &found.message;
                !message.is_expired(self.broker.trusted_time.now_for_expiry(message.expires, now))
            };
            items.extend(page.iter().filter(is_unexpired).map(RetainedSummary::new));
            match resume_after {
                Some(topic) => after = Some(topic.to_string()),
                None if !topic::has_wildcard(filter) => return Ok(Page { items, next: None }),
                None => (shard, after) = (shard + 1, None),
            }
            if items.len() >= limit {
                break;
            }
        }
        let next = (shard < store.shard_count()).then(|| format!("{shard}:{}", after.unwrap_or_default()));
        Ok(Page { items, next })
    }

    /// The number of messages that [`Self::retained`] lists.
    #[must_use]
    pub fn count_retained(&self, filter: &str) -> usize {
        let prefix = filter.split(['+', '#']).next().unwrap_or_default().trim_end_matches('/');
        let mut count = 0;
        self.for_each_retained_topic(prefix, |retained| count += usize::from(topic::matches(filter, &retained.topic)));
        count
    }

    /// Visits the topics that start with `prefix` and have a retained message. No lock is held during a visit.
    pub(super) fn for_each_retained_topic(&self, prefix: &str, mut visit: impl FnMut(&RetainedTopic)) {
        let store = &self.broker.store;
        let now = self.broker.clock.now();
        let is_current = |retained: &&RetainedTopic| {
            retained
                .expires
                .is_none_or(|expires| expires > self.broker.trusted_time.now_for_expiry(retained.expires, now))
        };
        for shard in (0..store.shard_count()).map(ShardId) {
            let mut batch: Vec<RetainedTopic> = Vec::new();
            loop {
                let from = batch.last().map_or(Bound::Included(prefix), |last| Bound::Excluded(&*last.topic));
                let has_prefix = |retained: &RetainedTopic| retained.topic.starts_with(prefix);
                let next =
                    store.lock(shard).retained_topics_from(from).take_while(has_prefix).take(TOPICS_PER_LOCK).collect();
                batch = next;
                batch.iter().filter(is_current).for_each(&mut visit);
                if batch.len() < TOPICS_PER_LOCK {
                    break;
                }
            }
        }
    }

    /// The columns that [`Self::retained_by`] sorts by.
    pub const RETAINED_COLUMNS: &[&str] = Column::NAMES;

    /// Retained messages whose topics match `filter`, sorted by a column; `None` if there are too many to sort.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn retained_by(
        &self,
        order: &Order,
        filter: &str,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Option<Page<RetainedSummary>>, TablesError> {
        let column = Column::for_order(order);
        let mut sorting = Sorting::new(order, cursor, limit);
        let mut from = None;
        let mut seen = 0;
        for _ in 0..MAX_SORTED_MESSAGES / TOPICS_PER_LOCK {
            let page = self.retained(filter, from.as_deref(), TOPICS_PER_LOCK)?;
            seen += page.items.len();
            for summary in page.items {
                let value = match column {
                    Column::PayloadPreview => SortValue::Text(summary.payload_preview.clone().unwrap_or_default()),
                    Column::Bytes => SortValue::Number(summary.bytes as u64),
                    Column::Qos => SortValue::Number(summary.qos.into()),
                    Column::RetainedAt => SortValue::Number(summary.retained_at.0.0),
                    Column::ExpiresAt => SortValue::of_time(summary.expires_at.map(|at| at.0)),
                    Column::Topic => SortValue::Text(summary.topic.clone()),
                };
                sorting.offer(value, summary.topic.clone(), || summary);
            }
            from = page.next;
            if from.is_none() {
                return Ok(Some(sorting.page()));
            }
            if seen > MAX_SORTED_MESSAGES {
                break;
            }
        }
        Ok(None)
    }

    /// Replaces only the payload of a topic's retained message, and publishes the result. Returns the reason code that
    /// a PUBACK would have, or `None` if the topic has no retained message.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub async fn edit_retained(&self, topic: &str, payload: &[u8]) -> Result<Option<ReasonCode>, TablesError> {
        let store = &self.broker.store;
        let now = self.broker.clock.now();
        let found = store.read(store.shard_of(topic), |shard, tables| shard.retained(tables, topic))?;
        let Some((previous, _)) = found
            .filter(|(message, _)| !message.is_expired(self.broker.trusted_time.now_for_expiry(message.expires, now)))
        else {
            return Ok(None);
        };
        let mut message = Message::new(topic, previous.properties(), payload);
        (message.qos, message.retain, message.expires) = (previous.qos, true, previous.expires);
        Ok(Some(self.publish(message).await))
    }

    /// The retained message of a topic.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn retained_message(&self, topic: &str) -> Result<Option<RetainedDetail>, TablesError> {
        let store = &self.broker.store;
        let now = self.broker.clock.now();
        let found = store.read(store.shard_of(topic), |shard, tables| shard.retained(tables, topic))?;
        let found = found
            .filter(|(message, _)| !message.is_expired(self.broker.trusted_time.now_for_expiry(message.expires, now)));
        Ok(found.map(|(message, _)| {
            let mut detail = RetainedDetail {
                topic: topic.to_owned(),
                payload_base64: STANDARD.encode(message.payload()),
                payload_text: std::str::from_utf8(message.payload()).ok().map(str::to_owned),
                qos: message.qos as u8,
                expires_at: message.expires.map(Time),
                payload_is_utf8: std::str::from_utf8(message.payload()).is_ok(),
                content_type: None,
                response_topic: None,
                correlation_data_base64: None,
                user_properties: Vec::new(),
            };
            for property in forwarded_in(message.properties()) {
                detail.add_property(property);
            }
            detail
        }))
    }

    /// Durably removes a retained message. With `notify`, subscribers get an empty message unless their queues are full.
    /// Returns the reason code that a PUBACK would have, or `None` if the topic has no retained message.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub async fn delete_retained(&self, topic: &str, notify: bool) -> Result<Option<ReasonCode>, TablesError> {
        let shard = self.broker.store.shard_of(topic);
        let read = || self.broker.store.read(shard, |shard, tables| shard.retained(tables, topic));
        let Some((previous, _)) = read()? else { return Ok(None) };
        if !notify {
            let committer = Committer::with_latest_state(&self.broker, shard).await;
            // Read again, because the operation would ignore a message that is newer than this node knew.
            let Some((_, index)) = read()? else { return Ok(None) };
            let removed = committer.commit(vec![(shard, Op::RemoveRetained { topic: topic.into(), index })]).await;
            return Ok(Some(removed.map_or_else(CommitError::reason_code, |()| ReasonCode::Success)));
        }
        let mut message = Message::new(topic, &[], &[]);
        (message.qos, message.retain) = (previous.qos, true);
        let options = InternalPublishOptions { origin: Origin::Broker, ..InternalPublishOptions::default() };
        Ok(Some(self.publish_with_options(message, options).await))
    }

    /// Whether any presence topics may exist.
    #[must_use]
    pub fn has_presence_topics(&self) -> bool {
        self.retained(crate::observe::presence::PRESENCE_TOPIC_FILTER, None, 1)
            .is_ok_and(|page| !page.items.is_empty() || page.next.is_some())
    }
}

impl RetainedSummary {
    fn new(found: &RetainedMessage) -> Self {
        let message = &found.message;
        Self {
            topic: message.topic().to_owned(),
            bytes: message.payload().len(),
            qos: message.qos as u8,
            payload_preview: preview(message.payload()),
            retained_at: Time(found.at),
            expires_at: message.expires.map(Time),
        }
    }
}

impl RetainedDetail {
    fn add_property(&mut self, property: Forwarded<'_>) {
        match property {
            Forwarded::PayloadFormat(_) => {}
            Forwarded::ContentType(text) => self.content_type = Some(text.to_owned()),
            Forwarded::ResponseTopic(name) => self.response_topic = Some(name.to_owned()),
            Forwarded::CorrelationData(data) => self.correlation_data_base64 = Some(STANDARD.encode(data)),
            Forwarded::User(name, value) => {
                self.user_properties.push(UserProperty { name: name.to_owned(), value: value.to_owned() });
            }
        }
    }
}

/// The beginning of a payload, if it is text.
#[must_use]
pub fn preview(payload: &[u8]) -> Option<String> {
    let prefix = &payload[..payload.len().min(PAYLOAD_PREVIEW_BYTES)];
    payload_as_text(prefix, prefix.len() == payload.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preview_is_whole_characters_of_text() {
        assert_eq!(preview(b"21.5").as_deref(), Some("21.5"));
        assert_eq!(preview(&[0xff, 0xfe]), None);
        assert_eq!(preview(&[0xc3]), None);
        let long = "ä".repeat(100);
        assert_eq!(preview(format!("x{long}").as_bytes()).map(|text| text.chars().count()), Some(60));
    }
}
