//! Reservations of queue space for messages that were accepted but not yet applied.
//!
//! A message is accepted or refused before its operation is applied. Accepting it reserves its space, so the limits are
//! exact even if many messages arrive at once. Reservations are neither durable nor replicated. Each is released when
//! its operation, which carries this process's token, is applied.

use crate::op::{GroupTarget, QueueLimits, Target};
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{Overflow, SessionId};
use nightjar_mqtt::Message;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;

/// The number and size of a shard's messages, including accepted messages that are not applied yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The number of queued messages and pending delayed messages.
    pub queued: u64,
    /// The total size of the queued and delayed messages.
    pub queued_bytes: u64,
    /// The number of retained messages.
    pub retained: u64,
    /// The total size of the retained messages.
    pub retained_bytes: u64,
}

/// The quantity that a queue limit restricts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// The number of messages.
    Messages,
    /// The total size of the messages.
    Bytes,
}

/// Identifies a queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueueKey {
    /// A session's queue.
    Session(SessionId),
    /// The queue of a shared subscription, by `$share/group/filter`. It may not exist yet.
    Group(Arc<str>),
}

/// The kind of a queue's owner, which determines how the limits apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueOwner {
    /// A connected session. Messages that fit in its send window do not count towards the limits.
    Connected,
    /// A disconnected session, even if its `Detach` is not applied yet.
    Absent,
    /// A shared subscription, with the limits of its queue.
    Group(QueueLimits),
}

/// The number and total size of accepted messages that are not yet applied.
#[derive(Clone, Copy, Debug, Default)]
struct ReservedSpace {
    message_count: u64,
    bytes: u64,
}

/// The number of retained messages for one topic that were accepted but not yet applied, and the size of the latest
/// such message.
#[derive(Clone, Copy, Debug, Default)]
struct PendingRetainedUsage {
    message_count: u64,
    bytes: u64,
}

/// Room that was reserved for a retained message.
#[derive(Clone, Copy, Debug)]
pub struct RetainedReservation {
    previous_pending: PendingRetainedUsage,
    count_and_bytes_growth: (i64, i64),
}

impl RetainedReservation {
    /// The change in the number of retained messages.
    #[must_use]
    pub fn messages_growth(&self) -> i64 {
        self.count_and_bytes_growth.0
    }

    /// The change in the total size of the retained messages.
    #[must_use]
    pub fn bytes_growth(&self) -> i64 {
        self.count_and_bytes_growth.1
    }
}

/// All reservations of this process in a shard.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    process_token: u64,
    space_by_queue: HashMap<QueueKey, ReservedSpace>,
    total: ReservedSpace,
    pending_retained_by_topic: HashMap<Arc<str>, PendingRetainedUsage>,
    /// The change in the number of retained messages once all reservations are applied.
    retained_count_growth: i64,
    retained_bytes_growth: i64,
}

impl Reservations {
    /// Returns empty reservations with the same token, for use when the shard's state is replaced. Each accepted
    /// message is either in the new state or still to be applied.
    pub(crate) fn empty_with_same_token(&self) -> Self {
        Self { process_token: self.process_token, ..Self::default() }
    }
}

/// The size that counts towards a queue's limit for a message with these field lengths and `identifiers` subscription
/// identifiers.
#[must_use]
pub fn bytes_in_queue(topic: usize, properties: usize, payload: usize, identifiers: usize) -> u64 {
    /// The fixed overhead of an entry, in bytes.
    const ENTRY_OVERHEAD_BYTES: usize = 64;
    (ENTRY_OVERHEAD_BYTES + topic + properties + payload + 4 * identifiers) as u64
}

pub(crate) fn entry_bytes(message: &Message, identifiers: usize) -> u64 {
    bytes_in_queue(message.topic_bytes().len(), message.properties().len(), message.payload().len(), identifiers)
}

impl QueueLimits {
    /// The limit, if any, that a new message of `bytes` would exceed in a queue with `messages` waiting entries that
    /// total `waiting_bytes`.
    #[must_use]
    pub fn reached(&self, messages: u64, waiting_bytes: u64, bytes: u64) -> Option<Quantity> {
        if messages >= self.messages {
            return Some(Quantity::Messages);
        }
        (bytes > self.bytes.saturating_sub(waiting_bytes)).then_some(Quantity::Bytes)
    }
}

impl Shard {
    /// Sets the token that marks this process's operations. Applying an operation with this token releases the queue
    /// space that was reserved for it.
    pub fn set_reservation_token(&mut self, token: u64) {
        self.reservations = Reservations { process_token: token, ..Reservations::default() };
    }

    /// Reserves queue space for a message of `bytes`.
    ///
    /// # Errors
    /// Returns the limit that was reached, if the queue is full and its policy is to refuse.
    pub fn reserve(&mut self, queue: &QueueKey, owner: QueueOwner, bytes: u64) -> Result<(), Quantity> {
        let session = match queue {
            QueueKey::Session(id) => self.sessions.get(id),
            QueueKey::Group(share) => self.group_queue_ids.get(share).and_then(|id| self.sessions.get(id)),
        };
        let limits = match owner {
            QueueOwner::Group(limits) => Some(limits),
            _ => session.map(|session| session.limits),
        };
        let Some(limits) = limits else { return Ok(()) };
        let reserved = self.reservations.space_by_queue.get(queue).copied().unwrap_or_default();
        if limits.policy == Overflow::Refuse {
            let (messages, waiting_bytes) = session.map_or((0, 0), |session| session.waiting());
            let window =
                session.filter(|_| owner == QueueOwner::Connected).map_or(0, |session| session.free_window_slots());
            let beyond = (reserved.message_count + 1).saturating_sub(window);
            if beyond > 0
                && let Some(full) = limits.reached(messages + beyond - 1, waiting_bytes + reserved.bytes, bytes)
            {
                return Err(full);
            }
        }
        let reserved = self.reservations.space_by_queue.entry(queue.clone()).or_default();
        reserved.message_count += 1;
        reserved.bytes += bytes;
        self.reservations.total.message_count += 1;
        self.reservations.total.bytes += bytes;
        Ok(())
    }

    /// Releases a reservation, for example because the message was not published.
    pub fn cancel(&mut self, queue: &QueueKey, bytes: u64) {
        let Some(reserved) = self.reservations.space_by_queue.get_mut(queue) else { return };
        reserved.message_count -= 1;
        reserved.bytes = reserved.bytes.saturating_sub(bytes);
        if reserved.message_count == 0 {
            self.reservations.space_by_queue.remove(queue);
        }
        self.reservations.total.message_count -= 1;
        self.reservations.total.bytes = self.reservations.total.bytes.saturating_sub(bytes);
    }

    /// The number of accepted messages for a session that are not yet applied.
    #[must_use]
    pub fn reserved_for(&self, session: SessionId) -> u64 {
        self.reservations.space_by_queue.get(&QueueKey::Session(session)).map_or(0, |reserved| reserved.message_count)
    }

    /// Whether a queue has accepted messages that are not yet applied.
    #[must_use]
    pub fn is_reserved(&self, queue: &QueueKey) -> bool {
        self.reservations.space_by_queue.get(queue).is_some_and(|reserved| reserved.message_count > 0)
    }

    /// Reserves space for a retained message. The result reports how much the number and total size of the retained
    /// messages will grow.
    pub fn reserve_retained(&mut self, message: &Message) -> RetainedReservation {
        let bytes = if message.payload().is_empty() { 0 } else { message.size() as u64 };
        let before = self.pending_retained_growth(message.topic());
        let replacement = self.reservations.pending_retained_by_topic.entry(message.topic().into()).or_default();
        let replaced = *replacement;
        *replacement = PendingRetainedUsage { message_count: replaced.message_count + 1, bytes };
        let growth = self.update_retained_growth(message.topic(), before);
        RetainedReservation { previous_pending: replaced, count_and_bytes_growth: growth }
    }

    /// Cancels a reservation whose message was not published. It must be the most recent reservation.
    pub fn cancel_retained(&mut self, topic: &str, reservation: RetainedReservation) {
        let before = self.pending_retained_growth(topic);
        if reservation.previous_pending.message_count == 0 {
            self.reservations.pending_retained_by_topic.remove(topic);
        } else if let Some(replacement) = self.reservations.pending_retained_by_topic.get_mut(topic) {
            *replacement = reservation.previous_pending;
        }
        self.update_retained_growth(topic, before);
    }

    /// The number and size of this shard's messages, including accepted messages that are not applied yet.
    #[must_use]
    pub fn stored(&self) -> Stored {
        let grown = |now: u64, by: i64| now.saturating_add_signed(by);
        Stored {
            queued: self.totals.message_count + self.reservations.total.message_count + self.delayed_count() as u64,
            queued_bytes: self.totals.queued_bytes + self.reservations.total.bytes + self.delayed_bytes(),
            retained: grown(self.retained.len() as u64, self.reservations.retained_count_growth),
            retained_bytes: grown(self.retained.bytes(), self.reservations.retained_bytes_growth),
        }
    }

    /// Releases the reservations of an operation that is being applied, if `token` belongs to this process.
    pub(crate) fn release_reservations(
        &mut self,
        token: u64,
        message: &Message,
        targets: &[Target],
        groups: &[GroupTarget],
    ) {
        if token == 0 || token != self.reservations.process_token {
            return;
        }
        for target in targets.iter().filter(|target| !crate::streams::is_stream(target.session)) {
            self.cancel(&QueueKey::Session(target.session), entry_bytes(message, target.identifiers.len()));
        }
        for group in groups.iter().filter(|group| group.holder.is_none()) {
            self.cancel(&QueueKey::Group(group.share.clone()), entry_bytes(message, 0));
        }
    }

    /// The change in the number and total size of retained messages once the topic's accepted messages are applied.
    pub(crate) fn pending_retained_growth(&self, topic: &str) -> (i64, i64) {
        let Some(replacement) = self.reservations.pending_retained_by_topic.get(topic) else { return (0, 0) };
        let now = self.retained.message_size_of(topic);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let messages = i64::from(replacement.bytes > 0) - i64::from(now > 0);
        (messages, signed(replacement.bytes) - signed(now))
    }

    /// Releases one of the topic's reservations after a retained message was applied. `before` is the result of
    /// [`Self::pending_retained_growth`] from before that message.
    pub(crate) fn release_retained_reservation(&mut self, topic: &str, before: (i64, i64)) {
        if let Some(replacement) = self.reservations.pending_retained_by_topic.get_mut(topic) {
            replacement.message_count -= 1;
            if replacement.message_count == 0 {
                self.reservations.pending_retained_by_topic.remove(topic);
            }
        }
        self.update_retained_growth(topic, before);
    }

    pub(crate) fn update_retained_growth(&mut self, topic: &str, before: (i64, i64)) -> (i64, i64) {
        let now = self.pending_retained_growth(topic);
        let (messages, bytes) = (now.0 - before.0, now.1 - before.1);
        self.reservations.retained_count_growth += messages;
        self.reservations.retained_bytes_growth += bytes;
        (messages, bytes)
    }
}

impl Session {
    /// The number of new messages that would be in flight immediately.
    fn free_window_slots(&self) -> u64 {
        if self.assignments.is_some() || self.waiting().0 > 0 { 0 } else { self.queue.free_window_slots() }
    }
}
