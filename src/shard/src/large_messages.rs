//! Messages with rows of their own: large ones that several sessions have in their queues, stored once, and very large ones.

use crate::codec;
use crate::keys;
use crate::loaded::{self, LoadedMessages};
use crate::rows::RowReader;
use crate::weight::Weight;
use nightjar_base::{ShardId, TablesError};
use nightjar_mqtt::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

/// Smaller messages are written into every queue: a read more costs more than the bytes.
pub(crate) const THRESHOLD: usize = 1024;
/// Unless the copies take more than this together,
pub(crate) const MAX_COPIED: usize = 64 << 10;
/// and the message is larger than this.
pub(crate) const TINY: usize = 128;
/// The size from which on a message takes too long to be encoded at once.
pub(crate) const LONG_MESSAGE: usize = 64 << 10;

/// Which messages have rows, and how many entries in pages name each.
#[derive(Debug, Default)]
pub(crate) struct LargeMessages {
    rows: BTreeMap<u64, Row>,
    /// The id that the next message gets, less one; ids begin at 1, since 0 in a page means "inline".
    last: u64,
    /// The bytes that copies would take: each reference to a message counts, except the first.
    saved_bytes: u64,
    loaded: LoadedMessages,
    /// The ids of messages that were written, by their address in memory. The weak reference keeps others from getting that
    /// address. Never iterated where the order could show.
    by_address: HashMap<usize, (Weak<Message>, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    place: Place,
    weight: Weight,
    references: u64,
}

/// Where the contents of a message are stored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Place {
    pub(crate) parts: u16,
    /// Whether they are in a separate row behind a [summary](crate::summary).
    pub(crate) has_summary: bool,
}

impl Place {
    pub(crate) fn key(self, shard: ShardId, id: u64) -> Vec<u8> {
        if self.has_summary { keys::body(shard, keys::MESSAGES, id) } else { keys::message(shard, id) }
    }
}

impl LargeMessages {
    /// During a load: the id given last.
    pub(crate) fn restore(&mut self, last: u64) {
        self.last = last;
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Restores the place of a message, during a load.
    pub(crate) fn restore_row(&mut self, id: u64, place: Place) {
        self.rows.entry(id).or_default().place = place;
    }

    /// A message that is named but has no row, at the end of a load.
    pub(crate) fn missing(&self) -> Option<u64> {
        self.rows.iter().find(|(_, row)| row.place.parts == 0).map(|(&id, _)| id)
    }

    /// The id that the next message gets.
    pub(crate) fn next_id(&self) -> u64 {
        self.last + 1
    }

    /// An entry of a new page names a message, whose row has [the next id](Self::next_id).
    pub(crate) fn add(&mut self, message: &Arc<Message>, place: Place) {
        self.last += 1;
        self.rows.insert(self.last, Row { place, weight: Weight::of_entry(message, &[]), references: 1 });
        self.loaded.note(self.last, 0, message);
        self.by_address.insert(Arc::as_ptr(message) as usize, (Arc::downgrade(message), self.last));
    }

    /// Another entry of a new page names the message, if that has a row. Returns its id then.
    pub(crate) fn refer_again(&mut self, message: &Arc<Message>) -> Option<u64> {
        let &(_, id) = self.by_address.get(&(Arc::as_ptr(message) as usize))?;
        let row = self.rows.get_mut(&id)?;
        row.references += 1;
        self.saved_bytes += row.weight.bytes();
        Some(id)
    }

    /// Forgets the addresses of messages that have left memory.
    pub(crate) fn forget_addresses(&mut self) {
        self.by_address.retain(|_, (message, _)| message.strong_count() > 0);
        self.by_address.shrink_to_fit();
    }

    /// During a load: an entry of a page names the message.
    pub(crate) fn refer(&mut self, id: u64, weight: Weight) {
        let row = self.rows.entry(id).or_default();
        match row.references {
            0 => row.weight = weight,
            _ => self.saved_bytes += row.weight.bytes(),
        }
        row.references += 1;
    }

    /// The bytes that are saved by storing shared messages once.
    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    /// An entry that named the message was deleted with its page. With the last one its row must be deleted, whose place
    /// is returned then.
    pub(crate) fn release(&mut self, id: u64) -> Option<Place> {
        let row = self.rows.get_mut(&id)?;
        row.references = row.references.saturating_sub(1);
        if row.references == 0 {
            return self.rows.remove(&id).map(|row| row.place);
        }
        self.saved_bytes -= row.weight.bytes();
        None
    }

    /// Says that the messages `ids` are read next.
    pub(crate) fn prepare(&self, shard: ShardId, ids: &[u64], reader: &RowReader<'_>) -> Result<(), TablesError> {
        let absent = ids.iter().filter(|&&id| self.loaded.get(id, 0).is_none());
        reader.prepare(
            absent.filter_map(|&id| self.rows.get(&id).map(|row| (row.place.key(shard, id), row.place.parts, 0))),
        )
    }

    /// Reads the message that `key` names.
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
        if let Some(message) = self.loaded.get(id, 0) {
            return Ok(message);
        }
        let base = row.place.key(shard, id);
        let message = loaded::share(Arc::new(codec::decode(&base, &reader.row(&base, row.place.parts)?)?), None);
        self.loaded.note(id, 0, &message);
        Ok(message)
    }
}
