//! Delayed messages, ordered by the time at which they are due.
//!
//! Each message has a row that never changes. After the next freeze, only its ID and size remain in memory.

use crate::freezer::Freezer;
use crate::ledger::Reason;
use crate::login::Publisher;
use crate::publication_dedup::PublicationKind;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::{Entry, PublicationId, codec, keys};
use nightjar_base::{Owner, SessionId, ShardId, Tables, TablesError, Wall, fnv1a, parts};
use nightjar_mqtt::Message;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// `read_delayed` stops once it has read this many bytes of messages.
const MAX_READ_BYTES: usize = 1 << 20;
/// The approximate memory of an unwritten message or deletion, in addition to the message itself.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// The bit that distinguishes a [`DelayedId::publisher`] number from a real session ID.
const PSEUDO_SESSION_ID_BIT: u64 = 1 << 63;

/// Identifies a delayed message within its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DelayedId {
    /// When the message is due.
    pub due: Wall,
    /// A per-shard serial number, which orders messages with the same due time.
    pub number: u64,
}

impl DelayedId {
    /// Creates an ID from a message's due time and serial number.
    #[must_use]
    pub fn new(due: Wall, number: u64) -> Self {
        Self { due, number }
    }

    /// The pseudo session ID under which publishing this message is deduplicated. All messages that are due in the same
    /// second share the ID, so their deduplication entries share a row and can be removed together.
    #[must_use]
    pub fn publisher(self) -> SessionId {
        SessionId(PSEUDO_SESSION_ID_BIT | (self.due.0 / 1_000))
    }
}

/// A message whose publication is delayed. This struct is also the stored format of the message's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedMessage {
    /// The message, with the topic to which it will be published.
    pub message: Arc<Message>,
    /// When the message is due.
    pub due: Wall,
    /// The publisher's client ID, or `None` if the message came from the broker itself.
    pub client_id: Option<Arc<str>>,
    /// The publisher's login. Not serialized with this struct: since cluster protocol 5, operations and rows store it
    /// separately.
    #[serde(skip)]
    pub publisher: Option<Box<Publisher>>,
}

impl DelayedMessage {
    /// A message that is due at `due`.
    #[must_use]
    pub fn new(message: Arc<Message>, due: Wall, client_id: Option<Arc<str>>) -> Self {
        Self { message, due, client_id, publisher: None }
    }

    /// Reconstructs the delayed message from its dead letter, if `entry` is one. The due time is rounded up to a
    /// second.
    #[must_use]
    pub fn of_dead_letter(destination: Owner<'_>, entry: &StoredEntry) -> Option<Self> {
        let Owner::Delayed(client_id) = destination else { return None };
        let second = entry.history.as_ref()?.queue.0.checked_sub(PSEUDO_SESSION_ID_BIT)?;
        let mut message = Message::clone(&entry.message);
        message.retain = entry.retain;
        Some(Self::new(Arc::new(message), Wall(1_000).plus_seconds(second), Some(client_id.into())))
    }

    /// The user name of its publisher, if that is known.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.publisher.as_ref()?.user.as_ref()
    }
}

#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    /// The hash of the publisher's user name, for finding a user's messages without reading all rows.
    user_hash: u64,
    message_bytes: u32,
    /// The number of parts in which the message's row is stored, or 0 if the row is not written yet.
    row_part_count: u16,
}

/// The delayed messages of a shard.
#[derive(Debug, Default)]
pub(crate) struct DelayedStore {
    index: BTreeMap<DelayedId, IndexEntry>,
    pub(crate) last_serial_number: u64,
    total_message_bytes: u64,
    /// The messages that were added since the last freeze began.
    added_since_freeze: BTreeMap<DelayedId, DelayedMessage>,
    added_bytes: usize,
    removed_since_freeze: Vec<(DelayedId, u16)>,
    /// The messages that the freeze in progress has not written yet.
    unwritten_messages: BTreeMap<DelayedId, DelayedMessage>,
    pending_deletions: Vec<(DelayedId, u16)>,
}

impl DelayedStore {
    pub(crate) fn add(&mut self, delayed: DelayedMessage) {
        self.last_serial_number += 1;
        let id = DelayedId::new(delayed.due, self.last_serial_number);
        self.insert(id, &delayed, 0);
        self.added_bytes += delayed.message.size();
        self.added_since_freeze.insert(id, delayed);
    }

    fn insert(&mut self, id: DelayedId, delayed: &DelayedMessage, parts: u16) {
        let bytes = u32::try_from(delayed.message.size()).unwrap_or(u32::MAX);
        self.total_message_bytes += u64::from(bytes);
        let user_hash = delayed.user().map_or(0, |user| fnv1a(user.as_bytes()));
        self.index.insert(id, IndexEntry { user_hash, message_bytes: bytes, row_part_count: parts });
    }

    pub(crate) fn remove(&mut self, shard: ShardId, id: DelayedId, freezer: &mut Freezer) {
        // Write the message before removing it, because the checkpoint in progress captures an earlier state that still
        // contains the message.
        if let Some(delayed) = self.unwritten_messages.remove(&id) {
            self.write_message_row(shard, id, &delayed, freezer);
        }
        let Some(slot) = self.index.remove(&id) else { return };
        self.total_message_bytes -= u64::from(slot.message_bytes);
        match self.added_since_freeze.remove(&id) {
            Some(delayed) => self.added_bytes -= delayed.message.size(),
            None => self.removed_since_freeze.push((id, slot.row_part_count)),
        }
    }

    fn write_message_row(&mut self, shard: ShardId, id: DelayedId, delayed: &DelayedMessage, freezer: &mut Freezer) {
        let mut changes = Vec::new();
        let parts = parts::put(&mut changes, &keys::delayed_key(shard, id), codec::encode_delayed(delayed), 0);
        self.index.entry(id).and_modify(|slot| slot.row_part_count = parts);
        freezer.write_changes(changes);
    }

    pub(crate) fn begin_freeze(&mut self) {
        (self.unwritten_messages, self.pending_deletions) =
            (std::mem::take(&mut self.added_since_freeze), std::mem::take(&mut self.removed_since_freeze));
        self.added_bytes = 0;
    }

    /// Writes or deletes one delayed message's row for the checkpoint in progress. Returns false if no row was left.
    pub(crate) fn write_next_row(&mut self, shard: ShardId, freezer: &mut Freezer) -> bool {
        if let Some((id, delayed)) = self.unwritten_messages.pop_first() {
            self.write_message_row(shard, id, &delayed, freezer);
        } else if let Some((id, parts)) = self.pending_deletions.pop() {
            let mut changes = Vec::new();
            parts::remove(&mut changes, &keys::delayed_key(shard, id), parts);
            freezer.write_changes(changes);
        } else {
            return false;
        }
        freezer.add_work_units(1);
        true
    }

    /// Restores one delayed message from its row while the shard is loaded.
    pub(crate) fn restore_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let id = DelayedId::new(Wall(keys::read_u64(base, 3)), keys::read_u64(base, 11));
        self.insert(id, &codec::decode_delayed(base, value)?, parts);
        Ok(())
    }

    /// The approximate memory used by the changes since the last freeze began.
    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.added_bytes + (self.added_since_freeze.len() + self.removed_since_freeze.len()) * ENTRY_OVERHEAD_BYTES
    }

    pub(crate) fn total_message_bytes(&self) -> u64 {
        self.total_message_bytes
    }
}

impl Shard {
    pub(crate) fn add_delayed_message(&mut self, delayed: DelayedMessage, publication: Option<(PublicationId, u64)>) {
        if publication
            .is_none_or(|(id, digest)| self.publication_dedup.record_if_new(id, PublicationKind::Enqueued, digest))
        {
            self.delayed.add(delayed);
        }
    }

    pub(crate) fn move_delayed_to_dead_letters(
        &mut self,
        id: DelayedId,
        delayed: DelayedMessage,
        user: Option<Arc<str>>,
        reason: Reason,
        now: Wall,
    ) {
        if !self.has_delayed(id) {
            return;
        }
        self.delayed.remove(self.id, id, &mut self.sessions.freezer);
        if let Some(ledger) = &mut self.ledger {
            *ledger.undelivered.entry(reason).or_default() += 1;
        }
        let DelayedMessage { message, client_id, .. } = delayed;
        let entry = Entry {
            sequence: id.number,
            qos: message.qos,
            retain: message.retain,
            message,
            identifiers: None,
            share: None,
            pubrec_received: false,
        };
        let entry = StoredEntry { entry, arrived: None, history: None }.leaving(id.publisher(), "");
        let destination = Owner::Delayed(&client_id.unwrap_or_default()).to_string();
        self.add_dead_letters(destination.into(), user, reason, vec![entry], now);
    }

    /// The pending delayed messages whose publisher has a user name, each with the [`fnv1a`] hash of that name.
    pub fn delayed_users(&self) -> impl Iterator<Item = (DelayedId, u64)> {
        self.delayed.index.iter().map(|(id, slot)| (*id, slot.user_hash)).filter(|(_, hash)| *hash != 0)
    }

    /// The size of the pending delayed messages.
    #[must_use]
    pub fn delayed_bytes(&self) -> u64 {
        self.delayed.total_message_bytes
    }

    /// The number of pending delayed messages.
    #[must_use]
    pub fn delayed_count(&self) -> usize {
        self.delayed.index.len()
    }

    /// The pending delayed messages after `after`, in the order in which they are due.
    pub fn delayed_ids(&self, after: Option<DelayedId>) -> impl Iterator<Item = DelayedId> {
        self.delayed.index.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)).map(|(id, _)| *id)
    }

    /// Whether this delayed message is pending.
    #[must_use]
    pub fn has_delayed(&self, id: DelayedId) -> bool {
        self.delayed.index.contains_key(&id)
    }

    /// Whether a delayed message with this [`DelayedId::publisher`] may still be published again. That is the case if
    /// such a message is pending, or if the second in which it was due begins at or after `since`. False if `publisher`
    /// is a real session ID.
    #[must_use]
    pub fn may_repeat_delayed(&self, publisher: SessionId, since: Wall) -> bool {
        let Some(second) = publisher.0.checked_sub(PSEUDO_SESSION_ID_BIT) else { return false };
        let start = DelayedId::new(Wall(second.saturating_mul(1_000)), 0);
        start.due >= since || self.delayed_ids(Some(start)).next().is_some_and(|id| id.publisher() == publisher)
    }

    /// Reads the delayed messages with these IDs, skipping any that are not pending. Stops after 1 MiB.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn read_delayed(
        &self,
        tables: &dyn Tables,
        ids: impl IntoIterator<Item = DelayedId>,
    ) -> Result<Vec<(DelayedId, DelayedMessage)>, TablesError> {
        let (store, reader, mut bytes) = (&self.delayed, self.row_reader(tables), 0);
        let fits = |(_, slot): &(DelayedId, IndexEntry)| {
            let had_room = bytes < MAX_READ_BYTES;
            bytes += slot.message_bytes as usize;
            had_room
        };
        let page: Vec<_> =
            ids.into_iter().filter_map(|id| Some((id, *store.index.get(&id)?))).take_while(fits).collect();
        reader.prefetch(page.iter().map(|(id, slot)| (keys::delayed_key(self.id, *id), slot.row_part_count, 0)))?;
        let read = |(id, slot): (DelayedId, IndexEntry)| match store
            .added_since_freeze
            .get(&id)
            .or_else(|| store.unwritten_messages.get(&id))
        {
            Some(delayed) => Ok((id, delayed.clone())),
            None => {
                let base = keys::delayed_key(self.id, id);
                Ok((id, codec::decode_delayed(&base, &reader.read_row(&base, slot.row_part_count)?)?))
            }
        };
        page.into_iter().map(read).collect()
    }
}
