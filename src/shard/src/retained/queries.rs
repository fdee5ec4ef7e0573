//! The shard's queries of retained messages.

use super::{LocatedMessage, RetainedAge, RetainedTopic};
use crate::shard::Shard;
use nightjar_base::{Tables, TablesError, Wall};
use nightjar_mqtt::Message;
use std::ops::Bound;
use std::sync::Arc;

/// A retained message that matches a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedMessage {
    /// The message.
    pub message: Arc<Message>,
    /// The log index since which the topic has had a retained message without interruption. Loading the shard resets it
    /// to the index of the current message.
    pub present_since_index: u64,
    /// When this message was retained.
    pub at: Wall,
}

/// The limit on the message bytes that one call of `retained_page` returns. The message that exceeds the limit is the
/// last one.
const RETAINED_PAGE_BYTES: usize = 256 * 1024;

impl Shard {
    /// The retained message of a topic, and the log index at which it was retained.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn retained(&self, tables: &dyn Tables, topic: &str) -> Result<Option<(Arc<Message>, u64)>, TablesError> {
        let Some(found) = self.retained.get(topic) else { return Ok(None) };
        let (index, reader) = (found.log_index, self.row_reader(tables));
        LocatedMessage::prefetch(std::slice::from_ref(&found), self.id, &reader)?;
        Ok(Some((found.load_message(self.id, &self.retained, &reader)?, index)))
    }

    /// Reads the retained messages that match `filter` (without `$share`) after the topic `after`, in topic order.
    /// Stops after `max_found` messages, after 256 KiB, or after examining `max_scanned` topics. Returns the last topic
    /// examined, or `None` if the scan is complete.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn retained_page(
        &self,
        tables: &dyn Tables,
        filter: &str,
        after: Option<&str>,
        max_scanned: usize,
        max_found: usize,
        out: &mut Vec<RetainedMessage>,
    ) -> Result<Option<Arc<str>>, TablesError> {
        let (mut bytes, mut page) = (0, Vec::new());
        let last = self.retained.scan_matching_topics(filter, after, max_scanned, max_found, &mut |found| {
            bytes += found.bytes;
            page.push(found);
            bytes >= RETAINED_PAGE_BYTES
        });
        let reader = self.row_reader(tables);
        LocatedMessage::prefetch(&page, self.id, &reader)?;
        for found in page {
            let (present_since_index, at) = (found.present_since_index, found.retained_at);
            let message = found.load_message(self.id, &self.retained, &reader)?;
            out.push(RetainedMessage { message, present_since_index, at });
        }
        Ok(last)
    }

    /// All topics that have a retained message, in order, including those that begin with `$`.
    pub fn retained_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.retained.topics()
    }

    /// The topics from `from` on that have a retained message, in order.
    pub fn retained_topics_from(&self, from: Bound<&str>) -> impl Iterator<Item = RetainedTopic> {
        self.retained.topics_from(from)
    }

    /// The timestamps of a topic's retained message.
    #[must_use]
    pub fn retained_age(&self, topic: &str) -> Option<RetainedAge<'_>> {
        self.retained.timestamps_of(topic)
    }

    /// Whether retaining `message` would add a topic or use substantially more memory than the topic's current message.
    #[must_use]
    pub fn grows_retained(&self, message: &Message) -> bool {
        self.retained.would_use_more_memory(message)
    }

    /// Whether `message` is larger than its topic's current retained message by any amount.
    #[must_use]
    pub fn enlarges_retained(&self, message: &Message) -> bool {
        self.retained.is_larger_than_current(message)
    }

    /// Whether `topic` has a retained message.
    #[must_use]
    pub fn has_retained(&self, topic: &str) -> bool {
        self.retained.log_index_of(topic).is_some()
    }

    /// How many messages are retained.
    #[must_use]
    pub fn retained_count(&self) -> usize {
        self.retained.len()
    }

    /// The total size of the retained messages.
    #[must_use]
    pub fn retained_bytes(&self) -> u64 {
        self.retained.bytes()
    }
}
