//! Streams: [logs](crate::logs) of published messages, and the positions of their readers. Requires cluster protocol 5.
//!
//! The ID of a stream follows from its name, and its first message creates it. A node can therefore record from its
//! first PUBLISH on, without waiting for any definition. A log is never deleted, so an offset is never used twice.

mod cursor;
pub(crate) mod read;
pub(crate) mod topics;

use crate::apply::mark_dirty;
use crate::effect::{Effect, Entry};
use crate::loaded::share_message;
use crate::logs::new_log;
use crate::op::Op;
use crate::queue::FIRST_SEQUENCE;
use crate::records::RecordChange;
use crate::reserve::QueueKey;
use crate::session::{Session, SubscriptionState};
use crate::shard::Shard;
use crate::stored_entry::{ArrivalTime, StoredEntry};
use nightjar_base::{SessionId, Wall, fnv1a};
use nightjar_mqtt::Message;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// The lowest ID of a stream. Session IDs start at 1 and never reach this value, so the two kinds of ID cannot collide.
const FIRST_STREAM_ID: u64 = 1 << 62;

/// The ID of the stream with this name. These IDs are stored, so the computation must never change.
#[must_use]
pub fn stream_id(name: &str) -> SessionId {
    SessionId(FIRST_STREAM_ID + fnv1a(name.as_bytes()) % FIRST_STREAM_ID)
}

pub(crate) fn is_stream(id: SessionId) -> bool {
    id.0 >= FIRST_STREAM_ID
}

/// The position in a stream at which a subscription continues reading. This is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamPosition {
    /// Reading continues at this offset.
    Offset(u64),
    /// Reading continues at the first message that arrived at or after this time. Finding that message's offset
    /// requires reading the tables, which a SUBSCRIBE cannot wait for.
    Time(Wall),
}

impl SubscriptionState {
    /// The position of the next message to queue, if this subscription reads a stream.
    #[must_use]
    pub fn stream_position(&self) -> Option<StreamPosition> {
        self.stream_position.as_deref().copied()
    }
}

impl Session {
    /// The sequence and the size in bytes of each queued entry at or after `from`, in ascending order.
    pub fn entry_sizes_from(&self, from: u64) -> impl Iterator<Item = (u64, u64)> {
        self.queue.entry_weights_from(from).map(|(sequence, weight)| (sequence, weight.bytes()))
    }
}

impl Shard {
    /// The stream with this ID, if it has ever had a message. [`Self::read_stored`] reads its entries.
    #[must_use]
    pub fn stream(&self, id: SessionId) -> Option<&Session> {
        self.sessions.logs.get(&id).map(|log| &**log)
    }

    /// The streams that have ever had a message.
    pub fn streams(&self) -> impl Iterator<Item = &Session> {
        self.sessions.logs.range(SessionId(FIRST_STREAM_ID)..).map(|(_, log)| &**log)
    }

    /// The offsets of a stream's messages.
    #[must_use]
    pub fn stream_offsets(&self, id: SessionId) -> Range<u64> {
        self.stream(id).map_or(FIRST_SEQUENCE..FIRST_SEQUENCE, |log| log.first_unfinished()..log.next_sequence())
    }

    /// Enables the ledger if `op` appends a message to a stream. Streams need arrival times, which only the ledger
    /// records.
    #[cold]
    pub(crate) fn enable_ledger_for_streams(&mut self, op: &Op) {
        if let Op::Enqueue { targets, .. } | Op::EnqueueOnce { targets, .. } | Op::Publish { targets, .. } = op
            && targets.iter().any(|target| is_stream(target.session))
        {
            self.enable_ledger();
        }
    }

    pub(crate) fn append_to_stream(
        &mut self,
        id: SessionId,
        entry: Entry,
        arrived: Option<ArrivalTime>,
        effects: &mut Vec<Effect>,
    ) {
        let create = || new_log(id, &format!("stream {}", id.0));
        let offset = self.sessions.logs.entry(id).or_insert_with(create).next_sequence();
        effects.push(Effect::Recorded { stream: id, offset, message: Arc::clone(&entry.message) });
        self.push_to_log(id, StoredEntry { entry, arrived, history: None });
    }

    pub(crate) fn append_qos0_to_stream(
        &mut self,
        stream: SessionId,
        message: Arc<Message>,
        retain: bool,
        now: Wall,
        effects: &mut Vec<Effect>,
    ) {
        self.enable_ledger();
        // A cluster batches these operations, so their times can be out of order. Never move the shard's last arrival
        // time backwards, or queue entries would get duplicate arrival times.
        let arrived = ArrivalTime::next(self.last_arrival_time(), now);
        if arrived > self.last_arrival_time() {
            self.advance_arrival_time(now);
        }
        let entry = Entry {
            sequence: 0,
            qos: message.qos,
            message,
            retain,
            identifiers: None,
            share: None,
            pubrec_received: false,
        };
        self.append_to_stream(stream, entry, arrived, effects);
    }

    /// Moves a subscription's read position in its stream and queues `entries`. Does nothing if the position is no
    /// longer `from`.
    pub(crate) fn queue_from_stream(
        &mut self,
        (id, filter): (SessionId, Arc<str>),
        (from, to): (Option<StreamPosition>, StreamPosition),
        mut entries: Vec<StoredEntry>,
        effects: &mut Vec<Effect>,
    ) {
        // The journal and other nodes provide a separate copy of a message for each reader.
        entries.iter_mut().for_each(|stored| stored.entry.message = share_message(Arc::clone(&stored.message)));
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let subscription = session.subscriptions.get_mut(&filter);
        let Some(subscription) = subscription.filter(|subscription| subscription.stream_position() == from) else {
            return;
        };
        (subscription.stream_position, subscription.replay) = (Some(Box::new(to)), None);
        if !std::mem::replace(&mut subscription.dirty, true) {
            session.rows.subscription_changes.get_or_insert_default().changed_filters.push(filter);
        }
        mark_dirty(&mut self.dirty_sessions, session);
        self.requeue_entries(None, &QueueKey::Session(id), entries, effects);
    }

    /// Changes a key-value record and queues `entries`, unless the change's condition fails or the session has ended.
    pub(crate) fn requeue_if_record_changes(
        &mut self,
        change: RecordChange,
        session: SessionId,
        entries: Vec<StoredEntry>,
        now: Wall,
        effects: &mut Vec<Effect>,
    ) {
        if self.session(session).is_some() && self.records.apply(vec![change], now) {
            self.requeue_entries(None, &QueueKey::Session(session), entries, effects);
        }
    }
}
