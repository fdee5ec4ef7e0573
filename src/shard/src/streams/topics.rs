//! Lists the topics of a stream in alphabetical order, each with the offset of its last message.

use super::cursor::{Cursor, Location};
use crate::access::{ShardAccess, StoredPage};
use crate::topic_index::{Blocks, TopicRange};
use nightjar_base::{SessionId, TablesError};
use nightjar_mqtt::Message;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const PAGES_PER_STEP: usize = 16;
/// A list also ends when its topics have this many bytes, because a topic can have 64 KiB.
const MAX_LIST_BYTES: usize = 4 << 20;

/// Selects topics of a stream.
pub struct TopicQuery<'a> {
    /// The stream.
    pub stream: SessionId,
    /// Only messages at these offsets count.
    pub offsets: Range<u64>,
    /// A filter that matches all wanted topics. It limits the part of the index that is read.
    pub filter: &'a str,
    /// Decides whether a topic is wanted.
    pub is_wanted: &'a dyn Fn(&str) -> bool,
    /// Only greater topics are listed.
    pub after: Option<&'a str>,
    /// The maximum number of topics. It must not be 0.
    pub max_topics: usize,
    /// Older messages are ignored once this many topics of index segments and messages have been examined.
    pub max_examined: usize,
}

/// The result of a [`TopicQuery`].
#[derive(Debug, Default)]
pub struct TopicList {
    /// The topics, each with the offset of its last message.
    pub last_offsets: BTreeMap<String, u64>,
    /// The `after` of the next query, if there are more topics.
    pub next: Option<String>,
    /// Whether older messages were ignored.
    pub is_partial: bool,
    /// The number of topics of index segments and messages that were examined.
    pub examined: usize,
    topic_bytes: usize,
}

enum Step {
    Memory(Vec<(u64, Arc<Message>)>),
    Index(Blocks),
    Pages(Vec<StoredPage>),
}

impl TopicQuery<'_> {
    /// Runs the query, from the newest message to the oldest.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged, or a snapshot replaces the shard.
    pub fn run(&self, access: &dyn ShardAccess) -> Result<TopicList, TablesError> {
        let (generation, end) =
            access.read(|shard, _| Ok((shard.generation, shard.stream_offsets(self.stream).end)))?;
        let mut cursor = Cursor { offsets: self.offsets.start..self.offsets.end.min(end), is_newest_first: true };
        let mut list = TopicList::default();
        while let Some((offsets, step)) = self.plan_step(access, &cursor, &list)? {
            if list.examined >= self.max_examined {
                list.is_partial = true;
                break;
            }
            let mut add = |offset, topic: &str| {
                if offsets.contains(&offset) && self.examine(&mut list, topic) {
                    self.add(&mut list, topic, offset);
                }
            };
            match step {
                Step::Memory(messages) => messages.iter().for_each(|(offset, message)| add(*offset, message.topic())),
                Step::Pages(pages) => pages.into_iter().try_for_each(|page| page.for_each_topic(access, &mut add))?,
                Step::Index(blocks) => blocks.for_each_topic(|topic, encoded| {
                    // A known topic has a later message, because the newest segment is read first.
                    if self.examine(&mut list, topic)
                        && !list.last_offsets.contains_key(topic)
                        && let Some(last) = encoded.decode()?.into_iter().rfind(|offset| offsets.contains(offset))
                    {
                        self.add(&mut list, topic, last);
                    }
                    Ok(!self.topic_range(&list).ends_before(topic.as_bytes()))
                })?,
            }
            cursor.pass(&offsets);
        }
        // Pages and segments keep removed messages until the next checkpoint. Trimming and erasing remove the oldest
        // messages of a topic first, so a topic without its last message has none.
        access.read(|shard, _| {
            if shard.generation != generation {
                return Err(TablesError::Unavailable("a snapshot has replaced the stream: try again".to_owned()));
            }
            let log = shard.stream(self.stream);
            list.last_offsets.retain(|_, offset| log.is_some_and(|log| log.queue.has_entry(*offset)));
            Ok(())
        })?;
        Ok(list)
    }

    fn topic_range<'a>(&'a self, list: &'a TopicList) -> TopicRange<'a> {
        let range = TopicRange::of_filter(self.filter);
        let first = range.first.max(self.after.unwrap_or_default());
        TopicRange { first, last: range.last.or(list.next.as_deref()), ..range }
    }

    fn plan_step(
        &self,
        access: &dyn ShardAccess,
        cursor: &Cursor,
        list: &TopicList,
    ) -> Result<Option<(Range<u64>, Step)>, TablesError> {
        access.read(|shard, tables| {
            let Some(log) = shard.stream(self.stream) else { return Ok(None) };
            let Some((cursor, location)) = cursor.locate(shard, log) else { return Ok(None) };
            Ok(Some(match location {
                Location::Memory => {
                    let messages = cursor.memory_entries(shard, log);
                    let messages = messages.map(|entry| (entry.sequence, Arc::clone(&entry.message))).collect();
                    (cursor.offsets, Step::Memory(messages))
                }
                Location::Pages(Some(segment)) => {
                    let blocks = Blocks::copy(shard, tables, self.stream, segment, self.topic_range(list))?;
                    (cursor.offsets, Step::Index(blocks))
                }
                Location::Pages(None) => {
                    let mut counts = 1..PAGES_PER_STEP;
                    let (offsets, pages) = cursor.select_pages(log, None, |_| counts.next().is_some());
                    (offsets, Step::Pages(shard.copy_pages(tables, self.stream, &pages)?))
                }
            }))
        })
    }

    /// Whether a topic belongs in the list.
    fn examine(&self, list: &mut TopicList, topic: &str) -> bool {
        list.examined += 1;
        self.after.is_none_or(|after| topic > after)
            && list.next.as_deref().is_none_or(|last| topic <= last)
            && (self.is_wanted)(topic)
    }

    fn add(&self, list: &mut TopicList, topic: &str, offset: u64) {
        if let Some(last) = list.last_offsets.get_mut(topic) {
            *last = offset.max(*last);
            return;
        }
        list.last_offsets.insert(topic.to_owned(), offset);
        list.topic_bytes += topic.len();
        while list.last_offsets.len() > self.max_topics || list.topic_bytes > MAX_LIST_BYTES {
            list.topic_bytes -= list.last_offsets.pop_last().map_or(0, |(greatest, _)| greatest.len());
            list.next = list.last_offsets.last_key_value().map(|(last, _)| last.clone());
        }
    }
}
