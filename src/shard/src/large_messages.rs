//! Messages that are stored in their own rows instead of inline in pages: large messages that several queues share, and
//! all very large messages.

use crate::loaded::{self, LoadedMessages};
use crate::rows::RowReader;
use crate::weight::Weight;
use crate::{codec, keys};
use nightjar_base::{ShardId, TablesError};
use nightjar_mqtt::{Message, MessageStart};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

/// A message up to this size that goes to several queues is normally copied into each queue's page, which is cheaper
/// than an extra read.
pub(crate) const MAX_INLINE_BYTES: usize = 1024;
/// A small message still gets its own row if its copies together would exceed this size.
pub(crate) const MAX_COPIED_BYTES: usize = 64 << 10;
/// A message up to this size is always stored inside its queue's page, and never gets its own row.
pub(crate) const ALWAYS_INLINE_BYTES: usize = 128;
/// A message of at least this size is encoded in several steps, because one step would take too long.
pub(crate) const LONG_MESSAGE_BYTES: usize = 64 << 10;

/// The messages that have their own rows, with the number of page entries that reference each.
#[derive(Debug, Default)]
pub(crate) struct LargeMessages {
    rows: BTreeMap<u64, MessageRow>,
    /// The last assigned message ID. IDs begin at 1, because 0 in a page means "inline".
    last_id: u64,
    /// The bytes saved by storing shared messages once: a message's size counts for each reference except the first.
    bytes_saved_by_sharing: u64,
    loaded_messages: LoadedMessages,
    /// The IDs of written messages, by memory address. The weak reference prevents reuse of the address. Iteration
    /// order must never affect the state.
    ids_by_memory_address: HashMap<usize, (Weak<Message>, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct MessageRow {
    location: MessageLocation,
    weight: Weight,
    reference_count: u64,
}

/// Where the contents of a message are stored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MessageLocation {
    pub(crate) part_count: u16,
    /// Whether the contents are in a separate body row, with a [summary](crate::summary) in the message's own row.
    pub(crate) has_summary: bool,
}

impl MessageLocation {
    pub(crate) fn key(self, shard: ShardId, id: u64) -> Vec<u8> {
        if self.has_summary {
            keys::body_key(shard, keys::MESSAGE_BODY_OWNER, id)
        } else {
            keys::message_key(shard, id)
        }
    }
}

impl LargeMessages {
    /// Restores the last assigned ID during a load.
    pub(crate) fn restore_last_id(&mut self, last_id: u64) {
        self.last_id = last_id;
    }

    pub(crate) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Restores a message's location during a load.
    pub(crate) fn restore_row(&mut self, id: u64, location: MessageLocation) {
        self.rows.entry(id).or_default().location = location;
    }

    /// The ID of a message that a page references but that has no row. Checked at the end of a load.
    pub(crate) fn first_missing_id(&self) -> Option<u64> {
        self.rows.iter().find(|(_, row)| row.location.part_count == 0).map(|(&id, _)| id)
    }

    /// The ID that the next message with its own row will get.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    /// Registers a message under [the next ID](Self::next_id), with one reference from a new page.
    pub(crate) fn add(&mut self, message: &Arc<Message>, location: MessageLocation) {
        self.last_id += 1;
        self.rows.insert(
            self.last_id,
            MessageRow { location, weight: Weight::of_message(message, &[]), reference_count: 1 },
        );
        self.loaded_messages.register(self.last_id, 0, message);
        self.ids_by_memory_address.insert(Arc::as_ptr(message) as usize, (Arc::downgrade(message), self.last_id));
    }

    /// If the message already has a row, counts one more reference to that row and returns the message's ID.
    pub(crate) fn add_reference(&mut self, message: &Arc<Message>) -> Option<u64> {
        let &(_, id) = self.ids_by_memory_address.get(&(Arc::as_ptr(message) as usize))?;
        let row = self.rows.get_mut(&id)?;
        row.reference_count += 1;
        self.bytes_saved_by_sharing += row.weight.bytes();
        Some(id)
    }

    /// Forgets the addresses of messages that have left memory.
    pub(crate) fn forget_dropped_message_addresses(&mut self) {
        self.ids_by_memory_address.retain(|_, (message, _)| message.strong_count() > 0);
        self.ids_by_memory_address.shrink_to_fit();
    }

    /// Counts a page entry's reference to the message during a load.
    pub(crate) fn restore_reference(&mut self, id: u64, weight: Weight) {
        let row = self.rows.entry(id).or_default();
        match row.reference_count {
            0 => row.weight = weight,
            _ => self.bytes_saved_by_sharing += row.weight.bytes(),
        }
        row.reference_count += 1;
    }

    /// The bytes that are saved by storing shared messages once.
    pub(crate) fn bytes_saved_by_sharing(&self) -> u64 {
        self.bytes_saved_by_sharing
    }

    /// Releases a deleted page entry's reference to the message `id`. If that was the last reference, returns the
    /// location of the message's row, which the caller must delete.
    pub(crate) fn release_reference(&mut self, id: u64) -> Option<MessageLocation> {
        let row = self.rows.get_mut(&id)?;
        row.reference_count = row.reference_count.saturating_sub(1);
        if row.reference_count == 0 {
            return self.rows.remove(&id).map(|row| row.location);
        }
        self.bytes_saved_by_sharing -= row.weight.bytes();
        None
    }

    /// Prefetches the rows of the messages `ids`.
    pub(crate) fn prefetch(&self, shard: ShardId, ids: &[u64], reader: &RowReader<'_>) -> Result<(), TablesError> {
        let absent = ids.iter().filter(|&&id| self.loaded_messages.get(id, 0).is_none());
        reader.prefetch(
            absent.filter_map(|&id| {
                self.rows.get(&id).map(|row| (row.location.key(shard, id), row.location.part_count, 0))
            }),
        )
    }

    /// Reads only the topic of the message `id`. Returns `None` if there is no such message.
    pub(crate) fn read_topic(
        &self,
        shard: ShardId,
        id: u64,
        reader: &RowReader<'_>,
    ) -> Result<Option<String>, TablesError> {
        let Some(row) = self.rows.get(&id) else { return Ok(None) };
        if let Some(message) = self.loaded_messages.get(id, 0) {
            return Ok(Some(message.topic().to_owned()));
        }
        let key = row.location.key(shard, id);
        let first_part = reader.read_row(&key, 1)?;
        let start: MessageStart = codec::deserialize_leading_fields(&key, codec::strip_version(&key, &first_part)?)?;
        // The length of the body precedes the topic.
        let at = codec::encoded_length(&start) + size_of::<u64>();
        let topic = reader.read_range(&key, at..at + start.topic_length(), 0)?;
        String::from_utf8(topic).map(Some).map_err(|error| TablesError::corrupt(&key, error))
    }

    /// Reads the message `id`. `key` is the referencing page, for error messages.
    pub(crate) fn read(
        &self,
        shard: ShardId,
        key: &[u8],
        id: u64,
        reader: &RowReader<'_>,
    ) -> Result<Arc<Message>, TablesError> {
        let Some(row) = self.rows.get(&id) else {
            return Err(TablesError::corrupt(key, format_args!("it names message {id}, which does not exist")));
        };
        if let Some(message) = self.loaded_messages.get(id, 0) {
            return Ok(message);
        }
        let base = row.location.key(shard, id);
        let message =
            loaded::intern(Arc::new(codec::decode(&base, &reader.read_row(&base, row.location.part_count)?)?), None);
        self.loaded_messages.register(id, 0, &message);
        Ok(message)
    }
}
