//! Retained messages. All topics and all small messages stay in memory, in topic order. Large messages leave memory
//! when a checkpoint writes them.

mod matching;
mod queries;

pub use queries::RetainedMessage;

use crate::codec::{self, RetainedV1};
use crate::dirty::{Dirty, DirtyList};
use crate::freeze::DeletedRows;
use crate::freezer::Freezer;
use crate::keys;
use crate::loaded::LoadedMessages;
use crate::rows::RowReader;
use matching::MatchResult;
use nightjar_base::{Change, ShardId, TablesError, Wall, parts};
use nightjar_mqtt::Message;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Retained messages larger than this leave memory when a checkpoint writes them.
const MAX_RESIDENT_BYTES: usize = 1024;

/// The user property that holds a stamp, which records where and when a bridged message was published.
pub const STAMP_PROPERTY: &str = "nightjar";
/// The maximum length of a stamp. Longer values of the property are ignored.
const MAX_STAMP_LEN: usize = 64;

/// The number of topics that a scan skips one by one before it seeks instead.
const SEEK_AFTER_TOPICS: u32 = 8;

/// Small messages are packed into rows of about this many bytes, because the database's cost is mostly per row.
const TARGET_ROW_BYTES: u32 = 8 * 1024;

/// One topic's retained message.
#[derive(Debug)]
struct Retained {
    log_index: u64,
    /// The log index since which the topic has had a retained message without interruption. Loading the shard resets it
    /// to the index of the current message.
    present_since_index: u64,
    /// When the message was retained.
    retained_at: Wall,
    expires: Option<Wall>,
    /// The number of the table row that stores the message.
    row_number: u64,
    /// `None` for a large message that has left memory, and must be read from its own row.
    message: Option<Arc<Message>>,
    bytes: u32,
}

/// Topics that a load has found, with the expiry times of their messages.
pub(crate) type RestoredTopics = Vec<(Arc<str>, Option<Wall>)>;

/// A table row that holds either one large retained message or several small ones.
#[derive(Debug, Default)]
struct Row {
    topics: Vec<Arc<str>>,
    bytes: u32,
    /// The number of parts in the tables, or 0 if the row is not written yet.
    part_count: u16,
    dirty: Dirty,
    /// The [`STAMP_PROPERTY`] value of the row's large message, kept after the message has left memory.
    bridge_stamp: Option<Box<str>>,
}

/// The timestamps of a retained message. They stay in memory, because each retained message from a bridge is compared
/// with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedAge<'a> {
    /// When the message was retained.
    pub at: Wall,
    /// The message's expiry time, if any.
    pub expires: Option<Wall>,
    /// The value of its [`STAMP_PROPERTY`].
    pub stamp: Option<&'a str>,
}

/// A topic with a retained message, without the message's content.
#[derive(Clone, Debug)]
pub struct RetainedTopic {
    /// The topic name.
    pub topic: Arc<str>,
    /// When the message was retained.
    pub at: Wall,
    /// The message's expiry time, if any.
    pub expires: Option<Wall>,
    /// The size of the message.
    pub bytes: usize,
}

/// The value of a message's [`STAMP_PROPERTY`].
#[must_use]
pub fn stamp_of(message: &Message) -> Option<&str> {
    forwarded_in(message.properties()).find_map(|property| match property {
        Forwarded::User(STAMP_PROPERTY, value) if value.len() <= MAX_STAMP_LEN => Some(value),
        _ => None,
    })
}

/// The result of a lookup: the retained message if it is in memory, and otherwise the row to read.
pub(crate) struct LocatedMessage {
    pub(crate) log_index: u64,
    pub(crate) present_since_index: u64,
    pub(crate) retained_at: Wall,
    pub(crate) bytes: usize,
    message: Option<Arc<Message>>,
    row_number: u64,
    row_part_count: u16,
}

/// The retained messages of a shard.
#[derive(Debug, Default)]
pub(crate) struct RetainedStore {
    topics: BTreeMap<Arc<str>, Retained>,
    bytes: u64,
    rows: BTreeMap<u64, Row>,
    last_row_number: u64,
    /// The number of the row that the next small message is added to, if that row has room.
    open_row_number: u64,
    /// The numbers of the rows whose stored version is out of date.
    dirty_rows: DirtyList<u64>,
    /// The dirty flag of the rows that the freeze in progress has not written yet. Such a row is written before it
    /// changes.
    unwritten_row_flag: Dirty,
    dirty_bytes: usize,
    /// The rows that the next freeze must delete, as (row number, number of parts).
    deleted_rows: Vec<(u64, u16)>,
    loaded_messages: LoadedMessages,
}

impl RetainedStore {
    /// Stores `message` as its topic's retained message. Returns the shared topic string and the expiry time of the
    /// previous message.
    pub(crate) fn put(
        &mut self,
        message: Arc<Message>,
        index: u64,
        at: Wall,
        freezer: &mut Freezer,
    ) -> (Arc<str>, Option<Wall>) {
        let bytes = size_of_message(&message);
        self.bytes += u64::from(bytes);
        self.dirty_bytes += message.size();
        let known = self.topics.get_key_value(message.topic());
        let known =
            known.map(|(topic, old)| (topic.clone(), old.row_number, old.bytes, old.present_since_index, old.expires));
        let (topic, present_since_index, old_expires, row) = match known {
            Some((topic, row, old_bytes, present_since_index, expires)) => {
                self.write_before_change(row, freezer);
                self.bytes -= u64::from(old_bytes);
                (topic.clone(), present_since_index, expires, self.choose_row(&topic, row, (old_bytes, bytes), freezer))
            }
            None => {
                let topic: Arc<str> = message.topic().into();
                (topic.clone(), index, None, self.add_to_row(&topic, bytes, freezer))
            }
        };
        let expires = message.expires;
        let retained = Retained {
            log_index: index,
            present_since_index,
            retained_at: at,
            expires,
            row_number: row,
            message: Some(message),
            bytes,
        };
        self.topics.insert(topic.clone(), retained);
        (topic, old_expires)
    }

    /// Chooses the row for a topic's new message. Keeps the current row if the message fits there.
    fn choose_row(&mut self, topic: &Arc<str>, number: u64, (old, new): (u32, u32), freezer: &mut Freezer) -> u64 {
        let row = self.rows.entry(number).or_default();
        let fits = if is_large_message(new) {
            is_large_message(old)
        } else {
            !is_large_message(old) && row.bytes - old + new <= 2 * TARGET_ROW_BYTES
        };
        if fits {
            row.bytes = row.bytes - old + new;
            self.mark_dirty(number);
            return number;
        }
        self.remove_from_row(topic, number, old);
        self.add_to_row(topic, new, freezer)
    }

    /// Assigns a topic's retained message to a row, and returns the row's number.
    fn add_to_row(&mut self, topic: &Arc<str>, bytes: u32, freezer: &mut Freezer) -> u64 {
        let has_room = |row: &Row| row.bytes + bytes <= TARGET_ROW_BYTES;
        let number = if !is_large_message(bytes) && self.rows.get(&self.open_row_number).is_some_and(has_room) {
            self.open_row_number
        } else {
            self.last_row_number += 1;
            if !is_large_message(bytes) {
                self.open_row_number = self.last_row_number;
            }
            self.last_row_number
        };
        self.write_before_change(number, freezer);
        let row = self.rows.entry(number).or_default();
        row.topics.push(topic.clone());
        row.bytes += bytes;
        self.mark_dirty(number);
        number
    }

    /// Removes a topic's retained message from the row `number`.
    fn remove_from_row(&mut self, topic: &Arc<str>, number: u64, bytes: u32) {
        let Some(row) = self.rows.get_mut(&number) else { return };
        if let Some(place) = row.topics.iter().position(|other| Arc::ptr_eq(other, topic)) {
            row.topics.swap_remove(place);
        }
        row.bytes -= bytes;
        if row.topics.is_empty() {
            if row.part_count > 0 {
                self.deleted_rows.push((number, row.part_count));
            }
            self.rows.remove(&number);
            return;
        }
        if row.bytes < TARGET_ROW_BYTES / 2 {
            self.open_row_number = number;
        }
        self.mark_dirty(number);
    }

    /// Marks a row as changed, so that the next checkpoint writes it.
    fn mark_dirty(&mut self, number: u64) {
        if let Some(row) = self.rows.get_mut(&number) {
            self.dirty_rows.mark_dirty(&mut row.dirty, number);
        }
    }

    /// The log index at which the topic's message was retained.
    pub(crate) fn log_index_of(&self, topic: &str) -> Option<u64> {
        self.topics.get(topic).map(|retained| retained.log_index)
    }

    pub(crate) fn timestamps_of(&self, topic: &str) -> Option<RetainedAge<'_>> {
        let Retained { retained_at: at, expires, row_number: row, message, .. } = self.topics.get(topic)?;
        let stamp = match message {
            Some(message) => stamp_of(message),
            None => self.rows.get(row)?.bridge_stamp.as_deref(),
        };
        Some(RetainedAge { at: *at, expires: *expires, stamp })
    }

    /// Whether retaining `message` would add a topic, or use much more memory than the topic's current message.
    pub(crate) fn would_use_more_memory(&self, message: &Message) -> bool {
        let resident = |bytes: u32| if is_large_message(bytes) { 0 } else { bytes };
        let is_larger = |old: u32| resident(size_of_message(message)) > old + old / 2 + 32;
        self.topics.get(message.topic()).is_none_or(|old| is_larger(resident(old.bytes)))
    }

    pub(crate) fn is_larger_than_current(&self, message: &Message) -> bool {
        u64::from(size_of_message(message)) > self.message_size_of(message.topic())
    }

    /// The size of the topic's message, or 0 if there is none.
    pub(crate) fn message_size_of(&self, topic: &str) -> u64 {
        self.topics.get(topic).map_or(0, |retained| retained.bytes.into())
    }

    /// Removes the topic's message. Returns the shared topic string and the message's expiry time.
    pub(crate) fn remove(&mut self, topic: &str, freezer: &mut Freezer) -> Option<(Arc<str>, Option<Wall>)> {
        self.write_before_change(self.topics.get(topic)?.row_number, freezer);
        let (topic, old) = self.topics.remove_entry(topic)?;
        self.bytes -= u64::from(old.bytes);
        self.remove_from_row(&topic, old.row_number, old.bytes);
        Some((topic, old.expires))
    }

    pub(crate) fn len(&self) -> usize {
        self.topics.len()
    }

    pub(crate) fn topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topics.keys()
    }

    pub(crate) fn topics_from(&self, from: Bound<&str>) -> impl Iterator<Item = RetainedTopic> {
        self.topics.range::<str, _>((from, Bound::Unbounded)).map(
            |(topic, &Retained { retained_at: at, expires, bytes, .. })| RetainedTopic {
                topic: Arc::clone(topic),
                at,
                expires,
                bytes: bytes as usize,
            },
        )
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The approximate size of the changes since the last freeze. Replaced messages count too, up to the total size of
    /// all retained messages.
    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.dirty_bytes.min(usize::try_from(self.bytes).unwrap_or(usize::MAX))
            + self.dirty_rows.len() * 8
            + self.deleted_rows.len() * 16
    }

    /// Looks up the topic's retained message, without reading the tables.
    pub(crate) fn get(&self, topic: &str) -> Option<LocatedMessage> {
        self.topics.get(topic).map(|retained| self.locate_message(retained))
    }

    /// Calls `found` for each match of `filter` after the topic `after`, in order. Stops when `found` returns true,
    /// after `max_found` matches, or after examining `max_scanned` topics. Returns the last topic examined, or `None`
    /// if the scan is complete.
    pub(crate) fn scan_matching_topics(
        &self,
        filter: &str,
        after: Option<&str>,
        max_scanned: usize,
        max_found: usize,
        found: &mut dyn FnMut(LocatedMessage) -> bool,
    ) -> Option<Arc<str>> {
        if !matching::has_wildcard(filter) {
            if let Some(retained) = self.topics.get(filter).filter(|_| after.is_none_or(|after| after < filter)) {
                found(self.locate_message(retained));
            }
            return None;
        }
        let start = matching::topic_lower_bound(filter);
        let from = match after {
            Some(after) if after >= start => Bound::Excluded(after),
            _ => Bound::Included(start),
        };
        let mut topics = self.topics.range::<str, _>((from, Bound::Unbounded));
        let mut target: Option<String> = None;
        let mut walked = 0;
        let (mut scanned_left, mut found_left) = (max_scanned.max(1), max_found.max(1));
        while let Some((topic, retained)) = topics.next() {
            scanned_left -= 1;
            if let Some(to) = target.as_deref().filter(|to| &**topic < *to) {
                walked += 1;
                if walked == SEEK_AFTER_TOPICS {
                    topics = self.topics.range::<str, _>((Bound::Included(to), Bound::Unbounded));
                    target = None;
                }
            } else {
                match matching::match_topic(filter, topic) {
                    MatchResult::Match => {
                        let enough = found(self.locate_message(retained));
                        found_left = if enough { 0 } else { found_left - 1 };
                    }
                    MatchResult::Mismatch => {}
                    MatchResult::Seek(to) => (target, walked) = (Some(to), 0),
                    MatchResult::End => return None,
                }
            }
            if scanned_left == 0 || found_left == 0 {
                return Some(topic.clone());
            }
        }
        None
    }

    fn has_large_message(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|retained| is_large_message(retained.bytes))
    }

    fn locate_message(&self, retained: &Retained) -> LocatedMessage {
        let Retained { log_index: index, present_since_index, retained_at: at, row_number: row, bytes, .. } = *retained;
        let message = retained.message.clone().or_else(|| self.loaded_messages.get(row, index));
        let parts = if message.is_some() { 0 } else { self.rows.get(&row).map_or(0, |row| row.part_count) };
        LocatedMessage {
            log_index: index,
            present_since_index,
            retained_at: at,
            bytes: bytes as usize,
            message,
            row_number: row,
            row_part_count: parts,
        }
    }

    /// Begins a freeze. Returns the rows to write, and adds the removed rows to `deleted`.
    pub(crate) fn begin_freeze(&mut self, deleted: &mut DeletedRows) -> Vec<u64> {
        deleted.delete_retained_rows(std::mem::take(&mut self.deleted_rows));
        self.dirty_bytes = 0;
        let (rows, mark) = self.dirty_rows.take_for_freeze();
        self.unwritten_row_flag = mark;
        rows
    }

    fn write_before_change(&mut self, number: u64, freezer: &mut Freezer) {
        if self.rows.get(&number).is_some_and(|row| row.dirty != Dirty::Clean && row.dirty == self.unwritten_row_flag) {
            self.write_row(number, freezer);
        }
    }

    /// Writes a row for the freeze in progress, unless it is already written. If the row holds a large message, that
    /// message leaves memory.
    pub(crate) fn write_row(&mut self, number: u64, freezer: &mut Freezer) {
        let Some(row) = self.rows.get_mut(&number).filter(|row| row.dirty == self.unwritten_row_flag) else { return };
        row.dirty = Dirty::Clean;
        let mut packed = Vec::with_capacity(row.topics.len());
        for topic in &row.topics {
            let Some(retained) = self.topics.get_mut(topic) else { continue };
            // This never skips a message. Only a large message leaves memory, and its row holds no other message and is
            // no longer dirty by then.
            let Some(message) = retained.message.clone() else { continue };
            if row.topics.len() == 1 && is_large_message(retained.bytes) {
                (retained.message, row.bridge_stamp) = (None, stamp_of(&message).map(Box::from));
                self.loaded_messages.register(number, retained.log_index, &message);
            }
            packed.push(RetainedV1 { index: retained.log_index, at: retained.retained_at, message });
        }
        row.part_count = freezer.write_retained_row(number, &packed, row.part_count);
    }

    /// Packs messages into new rows for an import. The store only reserves the row numbers, and does not index the
    /// messages.
    pub(crate) fn pack_rows_for_import(&mut self, shard: ShardId, mut messages: &[RetainedV1]) -> Vec<Change> {
        let mut changes = Vec::new();
        while !messages.is_empty() {
            let mut bytes = 0_u32;
            let fits = |retained: &&RetainedV1| {
                let size = size_of_message(&retained.message);
                bytes = bytes.saturating_add(size);
                !is_large_message(size) && bytes <= TARGET_ROW_BYTES
            };
            let (row, rest) = messages.split_at(messages.iter().take_while(fits).count().max(1));
            self.last_row_number += 1;
            parts::put(&mut changes, &keys::retained_key(shard, self.last_row_number), codec::encode(&row), 0);
            messages = rest;
        }
        changes
    }

    /// Restores one row during a load. Returns its topics and their expiry times.
    pub(crate) fn restore_row(
        &mut self,
        number: u64,
        parts: u16,
        key: &[u8],
        value: &[u8],
    ) -> Result<RestoredTopics, TablesError> {
        let packed: Vec<RetainedV1> = codec::decode(key, value)?;
        let alone = packed.len() == 1;
        let mut row = Row { part_count: parts, ..Row::default() };
        let mut restored = Vec::with_capacity(packed.len());
        for RetainedV1 { index, at, message } in packed {
            let topic: Arc<str> = message.topic().into();
            let (expires, bytes) = (message.expires, size_of_message(&message));
            // A message may leave memory only if it is alone in its row, because reads return a row's first message.
            let stays = !alone || !is_large_message(bytes);
            if !stays {
                row.bridge_stamp = stamp_of(&message).map(Box::from);
            }
            let message = stays.then_some(message);
            let retained = Retained {
                log_index: index,
                present_since_index: index,
                retained_at: at,
                expires,
                row_number: number,
                message,
                bytes,
            };
            if self.topics.insert(topic.clone(), retained).is_some() {
                return Err(TablesError::corrupt(key, "its topic is in another row too"));
            }
            self.bytes += u64::from(bytes);
            row.bytes += bytes;
            row.topics.push(topic.clone());
            restored.push((topic, expires));
        }
        // Reuse a half-empty row for new small messages, unless it holds a large message, which must stay alone.
        if row.bytes < TARGET_ROW_BYTES / 2 && !row.topics.first().is_some_and(|topic| self.has_large_message(topic)) {
            self.open_row_number = number;
        }
        self.rows.insert(number, row);
        self.last_row_number = self.last_row_number.max(number);
        Ok(restored)
    }
}

/// The number and total size of the messages in a row.
pub(crate) fn count_messages_and_bytes(key: &[u8], value: &[u8]) -> Result<(u64, u64), TablesError> {
    let packed: Vec<RetainedV1> = codec::decode(key, value)?;
    let bytes = packed.iter().map(|retained| u64::from(size_of_message(&retained.message))).sum();
    Ok((packed.len() as u64, bytes))
}

fn size_of_message(message: &Message) -> u32 {
    u32::try_from(message.size()).unwrap_or(u32::MAX)
}

fn is_large_message(bytes: u32) -> bool {
    bytes as usize > MAX_RESIDENT_BYTES
}

impl LocatedMessage {
    /// Prefetches the rows of the messages that are not in memory.
    pub(crate) fn prefetch(found: &[Self], shard: ShardId, reader: &RowReader<'_>) -> Result<(), TablesError> {
        let absent = found.iter().filter(|found| found.message.is_none());
        // The log index serves as the row's version, because it changes whenever the message is replaced.
        reader.prefetch(
            absent.map(|found| (keys::retained_key(shard, found.row_number), found.row_part_count, found.log_index)),
        )
    }

    /// Returns the message, reading it from the tables if necessary.
    pub(crate) fn load_message(
        self,
        shard: ShardId,
        store: &RetainedStore,
        reader: &RowReader<'_>,
    ) -> Result<Arc<Message>, TablesError> {
        if let Some(message) = self.message {
            return Ok(message);
        }
        let base = keys::retained_key(shard, self.row_number);
        let value = reader.read_row(&base, self.row_part_count)?;
        let packed: Vec<RetainedV1> = codec::decode(&base, &value)?;
        match packed.into_iter().next() {
            Some(RetainedV1 { message, .. }) => {
                store.loaded_messages.register(self.row_number, self.log_index, &message);
                Ok(message)
            }
            None => Err(TablesError::corrupt(&base, "it holds no message")),
        }
    }
}
