//! Pins: large retained messages that are being sent to new subscribers in this shard. The journal stores each message
//! once, and later operations refer to it by a key.
//!
//! An operation cannot refer to the retained message itself, which may be in another shard, may have been replaced, or
//! may be only in the tables. Applying an operation never reads the tables.
//!
//! A pin is kept while a connected session replays a filter that matches its topic. A node that sees the pin during
//! such a replay can therefore rely on it, regardless of the operations that are applied before its own.

use crate::freezer::Freezer;
use crate::{Session, Shard, codec, keys, loaded};
use nightjar_base::{ShardId, TablesError, Wall};
use nightjar_mqtt::{Message, topic};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
struct PinnedMessage {
    message: Arc<Message>,
    /// The number of parts in which the message's row is stored, or 0 if the row is not written yet.
    row_part_count: u16,
    /// When the pinned message was last used. The time is not stored, because only the leader needs it, to decide when
    /// to propose `Unpin`.
    last_used_at: Wall,
}

#[derive(Debug, Default)]
pub(crate) struct PinnedMessages {
    by_key: BTreeMap<u64, PinnedMessage>,
    /// The size of the messages that were pinned since the last freeze began.
    unwritten_bytes: usize,
    /// The rows of unpinned messages that the next freeze deletes, as (pin key, number of parts).
    deleted_rows: Vec<(u64, u16)>,
}

impl PinnedMessages {
    pub(crate) fn add(&mut self, key: u64, message: Arc<Message>, now: Wall) {
        self.unwritten_bytes += message.size();
        self.by_key.entry(key).or_insert(PinnedMessage {
            message: loaded::intern(message, None),
            row_part_count: 0,
            last_used_at: now,
        });
    }

    pub(crate) fn join_pieces(&mut self, key: u64, head: &Message, pieces: &[u64], now: Wall) {
        let payloads: Option<Vec<_>> =
            pieces.iter().map(|piece| Some(self.by_key.get(piece)?.message.payload())).collect();
        let Some(whole) = payloads.map(|payloads| head.with_payload(&payloads)) else { return };
        pieces.iter().for_each(|piece| self.remove(*piece));
        self.add(key, Arc::new(whole), now);
    }

    fn remove(&mut self, key: u64) {
        match self.by_key.remove(&key) {
            Some(PinnedMessage { row_part_count: 0, message, .. }) => self.unwritten_bytes -= message.size(),
            written => self.deleted_rows.extend(written.map(|pin| (key, pin.row_part_count))),
        }
    }

    pub(crate) fn get_and_mark_used(&mut self, key: u64, now: Wall) -> Option<Arc<Message>> {
        let pin = self.by_key.get_mut(&key)?;
        pin.last_used_at = now;
        Some(Arc::clone(&pin.message))
    }

    pub(crate) fn restore_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let message = loaded::intern(Arc::new(codec::decode(base, value)?), None);
        self.by_key
            .insert(keys::read_u64(base, 3), PinnedMessage { message, row_part_count: parts, last_used_at: Wall(0) });
        Ok(())
    }

    pub(crate) fn begin_freeze(&mut self, shard: ShardId, freezer: &mut Freezer) {
        self.unwritten_bytes = 0;
        for (key, parts) in self.deleted_rows.drain(..) {
            freezer.delete_row(&keys::pinned_message_key(shard, key), parts);
        }
        for (key, pin) in self.by_key.iter_mut().filter(|(_, pin)| pin.row_part_count == 0) {
            pin.row_part_count = freezer.write_message_later(keys::pinned_message_key(shard, *key), &pin.message);
        }
    }

    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }
}

impl Shard {
    /// The pinned messages with their keys.
    pub fn pinned(&self) -> impl Iterator<Item = (u64, &Arc<Message>)> {
        self.pinned_messages.by_key.iter().map(|(key, pin)| (*key, &pin.message))
    }

    /// The keys of the pinned messages whose last use is more than `millis` before or after `now`.
    #[must_use]
    pub fn idle_pins(&self, now: Wall, millis: u64) -> Vec<u64> {
        self.pinned_messages
            .by_key
            .iter()
            .filter(|(_, pin)| pin.last_used_at.0.abs_diff(now.0) > millis)
            .map(|(key, _)| *key)
            .collect()
    }

    pub(crate) fn unpin(&mut self, keys: &[u64], now: Wall) {
        let connected = self.sessions.connected();
        let replaying: Vec<_> =
            connected.flat_map(Session::subscriptions).filter(|(_, state)| state.replay.is_some()).collect();
        for &key in keys {
            let is_needed =
                |message: Arc<Message>| replaying.iter().any(|(filter, _)| topic::matches(filter, message.topic()));
            if !self.pinned_messages.get_and_mark_used(key, now).is_some_and(is_needed) {
                self.pinned_messages.remove(key);
            }
        }
    }
}
