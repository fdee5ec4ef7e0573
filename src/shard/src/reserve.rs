//! Reservations: places in queues for messages that were accepted and not applied yet.
//!
//! A message is refused or accepted before its operation is applied. An accepted one holds its place from then on, so
//! limits are exact however many messages arrive at once. Reservations are neither durable nor replicated: a place is
//! released when the operation that carries this process's token is applied.

use crate::op::{GroupTarget, QueueLimits, Target};
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{Overflow, SessionId};
use nightjar_mqtt::Message;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;

/// The messages of a shard, including accepted ones that are not applied yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// Messages in queues, and pending delayed messages.
    pub queued: u64,
    /// Their bytes.
    pub queued_bytes: u64,
    /// Retained messages.
    pub retained: u64,
    /// Their bytes.
    pub retained_bytes: u64,
}

/// What a limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// Messages.
    Messages,
    /// Their bytes.
    Bytes,
}

/// A queue in which places are reserved.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueueKey {
    /// A session's.
    Session(SessionId),
    /// A shared subscription's: `$share/group/filter`. It may not exist yet.
    Group(Arc<str>),
}

/// The kind of session that owns a queue, which decides about its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueOwner {
    /// A session with a connection: messages that fit its window are in flight at once.
    Connected,
    /// A session without one, even if the end of the last one is not applied yet.
    Absent,
    /// A shared subscription, with the limits of its queue.
    Group(QueueLimits),
}

/// The messages that are on their way to one queue.
#[derive(Clone, Copy, Debug, Default)]
struct Reserved {
    messages: u64,
    bytes: u64,
}

/// The retained messages that are on their way to one topic: the last of them counts.
#[derive(Clone, Copy, Debug, Default)]
struct Replacement {
    pending: u64,
    bytes: u64,
}

/// Room that was reserved for a retained message.
#[derive(Clone, Copy, Debug)]
pub struct RetainedReservation {
    replaced: Replacement,
    growth: (i64, i64),
}

impl RetainedReservation {
    /// By how many the retained messages grow.
    #[must_use]
    pub fn messages_growth(&self) -> i64 {
        self.growth.0
    }

    /// By how many bytes they grow.
    #[must_use]
    pub fn bytes_growth(&self) -> i64 {
        self.growth.1
    }
}

/// All reservations of this process in a shard.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    token: u64,
    queues: HashMap<QueueKey, Reserved>,
    total: Reserved,
    topics: HashMap<Arc<str>, Replacement>,
    /// By how much the retained messages will have grown when all is applied.
    retained_growth: i64,
    retained_bytes_growth: i64,
}

impl Reservations {
    /// No reservations, under the same token. The state was replaced: the new one contains the accepted messages, or
    /// they still arrive.
    pub(crate) fn forget(&self) -> Self {
        Self { token: self.token, ..Self::default() }
    }
}

/// The bytes that a message with `identifiers` subscription identifiers counts in a queue.
#[must_use]
pub fn bytes_in_queue(topic: usize, properties: usize, payload: usize, identifiers: usize) -> u64 {
    /// The bytes that an entry counts besides its message's topic, properties and payload.
    const ENTRY: usize = 64;
    (ENTRY + topic + properties + payload + 4 * identifiers) as u64
}

pub(crate) fn bytes_of(message: &Message, identifiers: usize) -> u64 {
    bytes_in_queue(message.topic_bytes().len(), message.properties().len(), message.payload().len(), identifiers)
}

impl QueueLimits {
    /// The limit that leaves no room for `bytes` more in a queue where `messages` wait with `waiting_bytes`.
    #[must_use]
    pub fn reached(&self, messages: u64, waiting_bytes: u64, bytes: u64) -> Option<Quantity> {
        if messages >= self.messages {
            return Some(Quantity::Messages);
        }
        (bytes > self.bytes.saturating_sub(waiting_bytes)).then_some(Quantity::Bytes)
    }
}

impl Shard {
    /// Sets this process's token: applying an operation with this token releases its reservations.
    pub fn set_reservation_token(&mut self, token: u64) {
        self.reservations = Reservations { token, ..Reservations::default() };
    }

    /// Reserves a place for a message of `bytes`.
    ///
    /// # Errors
    /// When the queue is full and its policy is to refuse: the limit that it has reached.
    pub fn reserve(&mut self, queue: &QueueKey, owner: QueueOwner, bytes: u64) -> Result<(), Quantity> {
        let session = match queue {
            QueueKey::Session(id) => self.sessions.get(id),
            QueueKey::Group(share) => self.groups.get(share).and_then(|id| self.sessions.get(id)),
        };
        let limits = match owner {
            QueueOwner::Group(limits) => Some(limits),
            _ => session.map(|session| session.limits),
        };
        let Some(limits) = limits else { return Ok(()) };
        let reserved = self.reservations.queues.get(queue).copied().unwrap_or_default();
        if limits.policy == Overflow::Refuse {
            let (messages, waiting_bytes) = session.map_or((0, 0), |session| session.waiting());
            let window = session.filter(|_| owner == QueueOwner::Connected).map_or(0, |session| session.free_window());
            let beyond = (reserved.messages + 1).saturating_sub(window);
            if beyond > 0
                && let Some(full) = limits.reached(messages + beyond - 1, waiting_bytes + reserved.bytes, bytes)
            {
                return Err(full);
            }
        }
        let reserved = self.reservations.queues.entry(queue.clone()).or_default();
        reserved.messages += 1;
        reserved.bytes += bytes;
        self.reservations.total.messages += 1;
        self.reservations.total.bytes += bytes;
        Ok(())
    }

    /// Releases a place, since the message was not published.
    pub fn cancel(&mut self, queue: &QueueKey, bytes: u64) {
        let Some(reserved) = self.reservations.queues.get_mut(queue) else { return };
        reserved.messages -= 1;
        reserved.bytes = reserved.bytes.saturating_sub(bytes);
        if reserved.messages == 0 {
            self.reservations.queues.remove(queue);
        }
        self.reservations.total.messages -= 1;
        self.reservations.total.bytes = self.reservations.total.bytes.saturating_sub(bytes);
    }

    /// How many messages are on their way to a session.
    #[must_use]
    pub fn reserved_for(&self, session: SessionId) -> u64 {
        self.reservations.queues.get(&QueueKey::Session(session)).map_or(0, |reserved| reserved.messages)
    }

    /// Whether any message is on its way to a queue.
    #[must_use]
    pub fn is_reserved(&self, queue: &QueueKey) -> bool {
        self.reservations.queues.get(queue).is_some_and(|reserved| reserved.messages > 0)
    }

    /// Notes that `message` is on its way to be its topic's retained one. By how much the retained ones grow is in the result.
    pub fn reserve_retained(&mut self, message: &Message) -> RetainedReservation {
        let bytes = if message.payload().is_empty() { 0 } else { message.size() as u64 };
        let before = self.growth_of(message.topic());
        let replacement = self.reservations.topics.entry(message.topic().into()).or_default();
        let replaced = *replacement;
        *replacement = Replacement { pending: replaced.pending + 1, bytes };
        let growth = self.note_growth(message.topic(), before);
        RetainedReservation { replaced, growth }
    }

    /// Releases the room, since the message was not published. Nothing else may have been reserved in between.
    pub fn cancel_retained(&mut self, topic: &str, reservation: RetainedReservation) {
        let before = self.growth_of(topic);
        if reservation.replaced.pending == 0 {
            self.reservations.topics.remove(topic);
        } else if let Some(replacement) = self.reservations.topics.get_mut(topic) {
            *replacement = reservation.replaced;
        }
        self.note_growth(topic, before);
    }

    /// The messages of this shard, including accepted ones that are not applied yet.
    #[must_use]
    pub fn stored(&self) -> Stored {
        let grown = |now: u64, by: i64| now.saturating_add_signed(by);
        Stored {
            queued: self.totals.messages + self.reservations.total.messages + self.delayed_count() as u64,
            queued_bytes: self.totals.bytes + self.reservations.total.bytes + self.delayed_bytes(),
            retained: grown(self.retained.len() as u64, self.reservations.retained_growth),
            retained_bytes: grown(self.retained.bytes(), self.reservations.retained_bytes_growth),
        }
    }

    /// Releases the places of messages whose operation, with `token`, is being applied.
    pub(crate) fn release_reservations(
        &mut self,
        token: u64,
        message: &Message,
        targets: &[Target],
        groups: &[GroupTarget],
    ) {
        if token == 0 || token != self.reservations.token {
            return;
        }
        for target in targets.iter().filter(|target| !crate::streams::is_stream(target.session)) {
            self.cancel(&QueueKey::Session(target.session), bytes_of(message, target.identifiers.len()));
        }
        for group in groups.iter().filter(|group| group.holder.is_none()) {
            self.cancel(&QueueKey::Group(group.share.clone()), bytes_of(message, 0));
        }
    }

    /// By how much a topic's retained message will have grown when all is applied.
    pub(crate) fn growth_of(&self, topic: &str) -> (i64, i64) {
        let Some(replacement) = self.reservations.topics.get(topic) else { return (0, 0) };
        let now = self.retained.size_of(topic);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let messages = i64::from(replacement.bytes > 0) - i64::from(now > 0);
        (messages, signed(replacement.bytes) - signed(now))
    }

    /// A retained message was applied to `topic`.
    pub(crate) fn retained_applied(&mut self, topic: &str, before: (i64, i64)) {
        if let Some(replacement) = self.reservations.topics.get_mut(topic) {
            replacement.pending -= 1;
            if replacement.pending == 0 {
                self.reservations.topics.remove(topic);
            }
        }
        self.note_growth(topic, before);
    }

    pub(crate) fn note_growth(&mut self, topic: &str, before: (i64, i64)) -> (i64, i64) {
        let now = self.growth_of(topic);
        let (messages, bytes) = (now.0 - before.0, now.1 - before.1);
        self.reservations.retained_growth += messages;
        self.reservations.retained_bytes_growth += bytes;
        (messages, bytes)
    }
}

impl Session {
    /// How many messages more would be in flight at once.
    fn free_window(&self) -> u64 {
        if self.assignments.is_some() || self.waiting().0 > 0 { 0 } else { self.queue.free_window() }
    }
}
