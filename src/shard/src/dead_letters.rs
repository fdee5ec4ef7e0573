//! Dead letters: messages that left their queue undelivered, and are kept for an operator.
//!
//! A dead-letter queue has one destination and one reason. It is stored like a session's queue, so an ending session is
//! converted without copying its pages. An operation that moves single messages includes their contents, because
//! applying an operation never reads the tables.

use crate::apply::mark_dirty;
use crate::effect::{Effect, Entry, GroupEntry};
use crate::ledger::{self, Reason};
use crate::op::{QueueLimits, STANDALONE};
use crate::protocol::BASE_PROTOCOL;
use crate::queue::ReleasedEntry;
use crate::queue_ops::queue_name;
use crate::reserve::QueueKey;
use crate::session::{RowState, Session};
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::{Owner, SessionId, Wall};
use nightjar_mqtt::Message;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// How long after its creation a dead-letter queue accepts more messages. Later messages start a new queue, because the
/// age limit evicts whole queues.
const APPEND_WINDOW_MS: u64 = 3_600_000;

/// The reason and the times of a dead-letter queue's messages. This is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    /// Why the messages were not delivered.
    pub reason: Reason,
    /// When the first message was added.
    pub since: Wall,
    /// When the last message was added.
    pub latest: Wall,
}

impl DeadLetterInfo {
    /// The original destination of a dead-letter queue with this name and user.
    #[must_use]
    pub fn destination<'a>(&self, name: &'a str, user: Option<&str>) -> Owner<'a> {
        // A client may have chosen the name of a group. A group has neither a user nor a session.
        match Owner::of_name(name) {
            _ if matches!(self.reason, Reason::SessionDeleted | Reason::SessionReplaced | Reason::PublishDenied) => {
                Owner::of_client_id(name)
            }
            Owner::Group(_) if user.is_some() => Owner::Client(name),
            owner => owner,
        }
    }
}

/// The size of a set of dead-letter queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterTotals {
    /// The number of queues.
    pub queues: u64,
    /// The number of messages.
    pub messages: u64,
    /// The size of the messages.
    pub bytes: u64,
}

/// Indexes of the dead-letter queues. A queue must be removed from the indexes before it changes, and inserted again
/// afterwards.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterIndex {
    by_destination: BTreeSet<(Arc<str>, Reason, SessionId)>,
    /// The queues by the time of their last message. Element 1 is for the queues whose reason
    /// [needs attention](Reason::needs_attention), and element 0 for the others.
    by_age: [BTreeSet<(Wall, SessionId)>; 2],
    /// The totals of the queues in each element of `by_age`.
    totals: [DeadLetterTotals; 2],
}

impl DeadLetterIndex {
    fn insert(&mut self, queue: &Session) {
        let Some(info) = queue.dead_letter_info() else { return };
        let class = usize::from(info.reason.needs_attention());
        self.by_destination.insert((Arc::clone(&queue.client_id), info.reason, queue.id));
        self.by_age[class].insert((info.latest, queue.id));
        self.totals[class].queues += 1;
        self.totals[class].messages += queue.queued();
        self.totals[class].bytes += queue.queued_bytes();
    }

    fn remove(&mut self, queue: &Session) {
        let Some(info) = queue.dead_letter_info() else { return };
        let class = usize::from(info.reason.needs_attention());
        self.by_destination.remove(&(Arc::clone(&queue.client_id), info.reason, queue.id));
        self.by_age[class].remove(&(info.latest, queue.id));
        self.totals[class].queues -= 1;
        self.totals[class].messages -= queue.queued();
        self.totals[class].bytes -= queue.queued_bytes();
    }
}

impl std::iter::Sum for DeadLetterTotals {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            queues: sum.queues + part.queues,
            messages: sum.messages + part.messages,
            bytes: sum.bytes + part.bytes,
        })
    }
}

impl Session {
    /// The metadata of a dead-letter queue, or `None` for any other queue. A dead-letter queue's client ID names the
    /// original destination of its messages.
    #[must_use]
    pub fn dead_letter_info(&self) -> Option<DeadLetterInfo> {
        self.dead_letter_info.as_deref().copied()
    }
}

impl Shard {
    /// The dead-letter queues whose ID is at least `from`, in ID order. None of them is empty.
    pub fn dead_letter_queues(&self, from: SessionId) -> impl DoubleEndedIterator<Item = &Session> {
        self.sessions.dead_letters.range(from..).map(|(_, queue)| &**queue)
    }

    /// The dead-letter queues of one destination and reason, oldest first.
    pub fn dead_letters_for(
        &self,
        destination: &Arc<str>,
        reason: Reason,
    ) -> impl DoubleEndedIterator<Item = &Session> {
        let key = |id| (Arc::clone(destination), reason, SessionId(id));
        let found = self.dead_letters.by_destination.range(key(0)..=key(u64::MAX));
        found.filter_map(|(.., id)| self.sessions.get_any_queue(id))
    }

    /// The dead-letter queues whose [`Reason::needs_attention`] equals `needs_attention`, oldest first.
    pub fn dead_letters_by_age(&self, needs_attention: bool) -> impl Iterator<Item = &Session> {
        self.dead_letters.by_age[usize::from(needs_attention)]
            .iter()
            .filter_map(|(_, id)| self.sessions.get_any_queue(id))
    }

    /// Two sets of totals: first for the dead letters that raise no alert, then for the dead letters that raise one.
    #[must_use]
    pub fn dead_letter_totals(&self) -> [DeadLetterTotals; 2] {
        self.dead_letters.totals
    }

    /// The number of dead letters.
    #[must_use]
    pub fn dead_letter_count(&self) -> u64 {
        self.dead_letters.totals.iter().map(|totals| totals.messages).sum()
    }

    /// Appends dead letters without removing them from any queue. Only an import may call this directly.
    pub fn add_dead_letters(
        &mut self,
        destination: Arc<str>,
        user: Option<Arc<str>>,
        reason: Reason,
        entries: Vec<StoredEntry>,
        now: Wall,
    ) {
        let is_open = |queue: &&Session| {
            let is_recent = |info: DeadLetterInfo| info.since.0.abs_diff(now.0) < APPEND_WINDOW_MS;
            queue.user == user && queue.dead_letter_info().is_some_and(is_recent)
        };
        let open = self.dead_letters_for(&destination, reason).next_back().filter(is_open).map(Session::id);
        let mut queue = open.and_then(|id| self.take_dead_letter_queue(id)).unwrap_or_else(|| {
            Box::new(Session { user, ..Session::new(self.allocate_session_id(), destination, QueueLimits::UNLIMITED) })
        });
        let info =
            queue.dead_letter_info.get_or_insert_with(|| Box::new(DeadLetterInfo { reason, since: now, latest: now }));
        info.latest = info.latest.max(now);
        for mut stored in entries {
            stored.entry.sequence = queue.queue.next_sequence();
            let weight = Weight::of_stored_entry(&stored);
            self.totals.unfrozen_bytes += weight.bytes();
            self.added_bytes.add(&stored.message, weight);
            queue.queue.push(stored, weight);
        }
        self.save_dead_letter_queue(queue);
    }

    /// The user of a queue's dead letters. An anonymous client that is named like a group gets an empty user name,
    /// which keeps its dead letters apart from those of the group. Logs from before protocol 6 replay without that.
    fn dead_letter_user(&self, queue: &Session) -> Option<Arc<str>> {
        let is_ambiguous = matches!(Owner::of_name(&queue.client_id), Owner::Group(_));
        queue.user.clone().or_else(|| (is_ambiguous && self.protocol > BASE_PROTOCOL).then(Arc::default))
    }

    pub(crate) fn move_to_dead_letters(
        &mut self,
        queue: SessionId,
        reason: Reason,
        mut entries: Vec<StoredEntry>,
        now: Wall,
    ) {
        entries.retain(|entry| self.remove_entry_as_undelivered(queue, entry.sequence, reason));
        if let Some(session) = self.session(queue).filter(|_| !entries.is_empty()) {
            self.add_dead_letters(queue_name(session), self.dead_letter_user(session), reason, entries, now);
        }
    }

    /// Stores messages that have never been in a queue.
    pub(crate) fn keep_unpublished(
        &mut self,
        destination: Arc<str>,
        user: Option<Arc<str>>,
        reason: Reason,
        messages: Vec<Arc<Message>>,
        now: Wall,
    ) {
        let stored = |message: Arc<Message>| {
            self.advance_arrival_time(now);
            let entry = Entry {
                sequence: 0,
                qos: message.qos,
                message,
                retain: false,
                identifiers: None,
                share: None,
                pubrec_received: false,
            };
            StoredEntry { entry, arrived: self.last_arrival_time(), history: None }
        };
        let entries = messages.into_iter().map(stored).collect();
        self.add_dead_letters(destination, user, reason, entries, now);
    }

    /// Turns the queue of a session that has ended into a dead-letter queue.
    pub(crate) fn keep_as_dead_letters(&mut self, ended: Session, reason: Reason, now: Wall) {
        self.deleted_rows.delete_subscriptions_and_assignments(&ended);
        let RowState { dirty, session_row_parts, queue_row_parts: queue_parts, .. } = ended.rows;
        let blank = Session::new(ended.id, queue_name(&ended), QueueLimits::UNLIMITED);
        self.save_dead_letter_queue(Box::new(Session {
            user: self.dead_letter_user(&ended),
            queue: ended.queue,
            dead_letter_info: Some(Box::new(DeadLetterInfo { reason, since: now, latest: now })),
            rows: RowState { dirty, session_row_parts, queue_row_parts: queue_parts, ..RowState::default() },
            ..blank
        }));
    }

    /// Appends entries to a queue, ignoring its limits. If `source` is set, only the entries still in that dead-letter
    /// queue are moved.
    pub(crate) fn requeue_entries(
        &mut self,
        source: Option<SessionId>,
        target: &QueueKey,
        mut entries: Vec<StoredEntry>,
        effects: &mut Vec<Effect>,
    ) {
        let id = match target {
            QueueKey::Session(id) if self.session(*id).is_none() => return,
            QueueKey::Session(id) => *id,
            // If this call creates the group's queue, the next message that is published to the group sets the real
            // limits.
            QueueKey::Group(share) => self.get_or_create_group_queue(share, QueueLimits::UNLIMITED),
        };
        if let Some(source) = source {
            let Some(mut queue) = self.take_dead_letter_queue(source) else { return };
            entries.retain(|entry| self.release_dead_letter(&mut queue, entry.sequence));
            self.save_dead_letter_queue(queue);
        }
        if let QueueKey::Session(session) = *target {
            effects.push(Effect::Replayed { session, count: entries.len() as u64 });
        }
        for mut stored in entries {
            stored.entry.sequence = self.session(id).map_or(0, Session::next_sequence);
            let entry = stored.entry.clone();
            let weight = Weight::of_stored_entry(&stored);
            self.push_stored_entry(id, stored, weight);
            effects.push(match target {
                QueueKey::Session(_) => Effect::Queued { session: id, entry },
                QueueKey::Group(share) => {
                    let share = Arc::clone(share);
                    let queued = GroupEntry { queue: id, share, entry, holder: None, incarnation: STANDALONE };
                    Effect::QueuedForGroup(Box::new(queued))
                }
            });
        }
    }

    pub(crate) fn remove_dead_letters(&mut self, id: SessionId, sequences: &[u64], reason: Option<Reason>) {
        let Some(mut queue) = self.take_dead_letter_queue(id) else { return };
        let removed = sequences.iter().filter(|sequence| self.release_dead_letter(&mut queue, **sequence)).count();
        if let Some(reason) = reason {
            ledger::count_undelivered(&mut self.ledger, &mut queue, reason, removed as u64);
        }
        self.save_dead_letter_queue(queue);
    }

    fn release_dead_letter(&mut self, queue: &mut Session, sequence: u64) -> bool {
        let Some(ReleasedEntry { bytes, was_in_memory }) = queue.queue.remove_and_refill_window(sequence) else {
            return false;
        };
        self.totals.unfrozen_bytes -= if was_in_memory { bytes } else { 0 };
        true
    }

    fn take_dead_letter_queue(&mut self, id: SessionId) -> Option<Box<Session>> {
        let mut queue = self.sessions.dead_letters.remove(&id)?;
        self.sessions.freezer.write_before_change(&mut queue);
        self.dead_letters.remove(&queue);
        Some(queue)
    }

    /// Stores a changed dead-letter queue, or deletes the queue if it is empty.
    fn save_dead_letter_queue(&mut self, mut queue: Box<Session>) {
        if queue.queued() == 0 {
            return self.deleted_rows.delete_session(&queue);
        }
        queue.rows.session_row_dirty = true;
        queue.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, &mut queue);
        self.insert_dead_letter_queue(queue);
    }

    pub(crate) fn insert_dead_letter_queue(&mut self, mut queue: Box<Session>) {
        queue.queue.clear_delivery_state();
        self.dead_letters.insert(&queue);
        self.sessions.dead_letters.insert(queue.id, queue);
    }
}
