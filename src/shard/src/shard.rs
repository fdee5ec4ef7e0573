//! The shard's state and its queries.

use crate::added_bytes::AddedBytes;
use crate::batch_dedup::BatchDedup;
use crate::crowded::CrowdedQueues;
use crate::dead_letters::{DeadLetterIndex, DeadLetterTotals};
use crate::deadlines::{Deadline, Deadlines};
use crate::delayed::DelayedStore;
use crate::dirty::DirtyList;
use crate::effect::{Due, Entry};
use crate::fan_out::FanOuts;
use crate::freeze::{DeletedRows, FreezeProgress};
use crate::ledger::ShardLedger;
use crate::pinned::Pins;
use crate::publication_dedup::PublicationDedup;
use crate::queue_reader;
use crate::records::Records;
use crate::reserve::Reservations;
use crate::retained::{self, LocatedMessage, RetainedAge, RetainedTopic};
use crate::rows::RowReader;
use crate::session::Session;
use crate::sessions::Sessions;
use crate::stored_entry::StoredEntry;
use crate::users::Users;
use nightjar_base::{FrozenRows, SessionId, ShardId, Tables, TablesError, Wall};
use nightjar_dynsec::Directory;
use nightjar_mqtt::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Sums over all sessions and queues.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) subscriptions: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// The bytes of the entries that no completed freeze has written.
    pub(crate) unfrozen_bytes: u64,
}

/// A retained message that matches a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedMessage {
    /// The message.
    pub message: Arc<Message>,
    /// The log index since which the topic has continuously had a message. After a load, the index of the loaded
    /// message.
    pub present_since_index: u64,
    /// When this message was retained.
    pub at: Wall,
}

/// The number of message bytes after which a page of retained messages ends.
const RETAINED_PAGE_BYTES: usize = 256 * 1024;
/// The approximate size of the rows that a freeze writes for a changed session.
const DIRTY_SESSION_BYTES: usize = 256;

/// A deterministic state machine: sessions with their queues, retained messages, and in shard 0 all users, groups and roles.
///
/// [`apply`](Self::apply) takes operations in the order of the log and returns their effects. The same operations give the same
/// state on every node.
#[derive(Debug)]
pub struct Shard {
    pub(crate) id: ShardId,
    pub(crate) applied: u64,
    pub(crate) sessions: Sessions,
    /// The queues of shared subscriptions, by `$share/group/filter`. The queues themselves are stored in `sessions`.
    pub(crate) groups: BTreeMap<Arc<str>, SessionId>,
    /// Queues of shared subscriptions that still hold messages for sessions that have unsubscribed.
    pub(crate) groups_with_departed_members: BTreeSet<SessionId>,
    pub(crate) next_session: u64,
    pub(crate) totals: Totals,
    pub(crate) deadlines: Deadlines,
    /// The bytes of the filters, wills and client identifiers added since the last freeze.
    pub(crate) unfrozen_session_bytes: usize,
    pub(crate) retained: retained::RetainedStore,
    pub(crate) delayed: DelayedStore,
    /// Sessions with changes for the next freeze; some may have ended.
    pub(crate) dirty_sessions: DirtyList<SessionId>,
    /// The number of `dirty_sessions` that [`Self::prepare_freeze`] has finished.
    pub(crate) prepared_sessions: usize,
    /// The freeze in progress.
    pub(crate) freezing: Option<Box<FreezeProgress>>,
    pub(crate) deleted_rows: DeletedRows,
    pub(crate) batch_dedup: BatchDedup,
    pub(crate) publication_dedup: PublicationDedup,
    /// The applied index that the last freeze captured.
    pub(crate) frozen_applied: u64,
    /// The changes of freezes that were not thawed.
    pub(crate) frozen: FrozenRows,
    /// Whether other nodes apply the same ops.
    pub(crate) replicated: bool,
    /// The number of times that the state was replaced.
    pub(crate) generation: u64,
    pub(crate) reservations: Reservations,
    pub(crate) users: Users,
    pub(crate) records: Records,
    /// `None` until all nodes speak cluster protocol 5.
    pub(crate) ledger: Option<ShardLedger>,
    pub(crate) dead_letters: DeadLetterIndex,
    pub(crate) added_bytes: AddedBytes,
    pub(crate) crowded: CrowdedQueues,
    pub(crate) fan_outs: FanOuts,
    pub(crate) pins: Pins,
    /// The placeholder message for entries that await PUBCOMP.
    empty_message: Arc<Message>,
}

impl Shard {
    /// An empty shard.
    #[must_use]
    pub fn new(id: ShardId) -> Self {
        Self {
            id,
            applied: 0,
            sessions: Sessions::new(id),
            groups: BTreeMap::new(),
            groups_with_departed_members: BTreeSet::new(),
            next_session: 1,
            totals: Totals::default(),
            deadlines: Deadlines::default(),
            unfrozen_session_bytes: 0,
            retained: retained::RetainedStore::default(),
            delayed: DelayedStore::default(),
            dirty_sessions: DirtyList::default(),
            prepared_sessions: 0,
            freezing: None,
            deleted_rows: DeletedRows::default(),
            batch_dedup: BatchDedup::default(),
            publication_dedup: PublicationDedup::default(),
            frozen_applied: 0,
            frozen: FrozenRows::default(),
            replicated: false,
            generation: 0,
            reservations: Reservations::default(),
            users: Users::default(),
            records: Records::default(),
            ledger: None,
            dead_letters: DeadLetterIndex::default(),
            added_bytes: AddedBytes::default(),
            crowded: CrowdedQueues::default(),
            fan_outs: FanOuts::new(),
            pins: Pins::default(),
            empty_message: Arc::new(Message::new("", &[], &[])),
        }
    }

    /// Resets the shard to an empty one.
    pub fn clear(&mut self) {
        self.swap(&mut Self::new(self.id));
    }

    /// A counter that changes with each [`Self::clear`] and [`Self::reload`]. Rows read under an earlier generation are
    /// stale.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The shard's ID.
    #[must_use]
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Sets whether other nodes apply the same operations. If so, subscription changes produce effects, because only
    /// the node that handled a SUBSCRIBE has added its route. The state is the same either way.
    pub fn set_replicated(&mut self, replicated: bool) {
        self.replicated = replicated;
    }

    /// The index of the last entry that was applied.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Whether anything was applied since the last freeze.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.applied != self.frozen_applied
    }

    /// The approximate size of the overlay: the changes since the last freeze, which are only in memory.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.unwritten_entry_bytes(self.added_bytes.total())
            + self.pins.unwritten_bytes()
            + (self.dirty_sessions.len() * DIRTY_SESSION_BYTES).max(self.unfrozen_session_bytes)
            + self.retained.overlay_bytes()
            + self.delayed.overlay_bytes()
            + self.deleted_rows.memory_bytes()
            + self.batch_dedup.overlay_bytes()
            + self.publication_dedup.overlay_bytes()
            + self.users.overlay_bytes()
            + self.records.overlay_bytes()
    }

    /// The part of [`Self::overlay_bytes`] that cannot grow beyond a constant for each session. A broadcast changes every
    /// session, and blocking publishers would not make that smaller.
    #[doc(hidden)]
    #[must_use]
    pub fn bounded_overlay_bytes(&self) -> usize {
        let total_without_broadcasts = self.added_bytes.total_without_broadcasts(self.sessions.len());
        self.unwritten_entry_bytes(self.added_bytes.total()) - self.unwritten_entry_bytes(total_without_broadcasts)
            + (self.dirty_sessions.len().min(self.sessions.len()) * DIRTY_SESSION_BYTES)
                .saturating_sub(self.unfrozen_session_bytes)
    }

    /// Returns the smaller of two upper bounds: the queues count a shared payload once per recipient, and `added`
    /// includes messages that were already delivered.
    fn unwritten_entry_bytes(&self, added: u64) -> usize {
        let in_queues = self.totals.unfrozen_bytes - self.sessions.freezer.packed_bytes();
        usize::try_from(in_queues.min(added)).unwrap_or(usize::MAX)
    }

    /// An estimate of the disk space that this shard's rows need.
    #[must_use]
    pub fn table_bytes(&self) -> u64 {
        /// A small row, with its share of the database's index pages.
        const ROW_BYTES: u64 = 320;
        const MESSAGE_HEADER_BYTES: u64 = 16;
        let Totals { subscriptions, messages, bytes, unfrozen_bytes } = self.totals;
        let (users, groups, roles) = self.directory().read().counts();
        let dead: DeadLetterTotals = self.dead_letter_totals().into_iter().sum();
        let logs = || self.sessions.logs.values();
        let messages = messages + dead.messages + logs().map(|log| log.queued()).sum::<u64>();
        let bytes = bytes + dead.bytes + logs().map(|log| log.queued_bytes()).sum::<u64>();
        let sessions = self.sessions.len() as u64 + dead.queues;
        // A session has two rows, and at least one more if it has messages.
        let rows = 2 * sessions
            + sessions.min(messages)
            + subscriptions
            + (users + groups + roles + self.delayed_count()) as u64;
        bytes.saturating_sub(unfrozen_bytes + self.sessions.freezer.large_messages.saved_bytes())
            + self.retained_bytes()
            + self.delayed.bytes()
            + self.pinned().map(|(_, message)| message.size() as u64).sum::<u64>()
            + MESSAGE_HEADER_BYTES * (messages + self.retained_count() as u64)
            + ROW_BYTES * rows
    }

    /// Whether users, groups or roles, or the records with dashboard accounts, have changed since the last freeze.
    #[must_use]
    pub fn has_user_changes(&self) -> bool {
        self.users.overlay_bytes() + self.records.overlay_bytes() > 0
    }

    /// The users, groups and roles, if this is shard 0. The handle remains valid when the state is replaced.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.users.directory
    }

    /// The ID of a client's session.
    #[must_use]
    pub fn session_id_by_client(&self, client_id: &str) -> Option<SessionId> {
        self.sessions.get_by_client(client_id).map(Session::id)
    }

    /// The session with this client identifier.
    #[must_use]
    pub fn session_by_client(&self, client_id: &str) -> Option<&Session> {
        self.sessions.get_by_client(client_id)
    }

    /// The session with this ID.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id)
    }

    /// The queue of a shared subscription (`$share/group/filter`). It exists only after a message was queued for the
    /// group.
    #[must_use]
    pub fn group(&self, share: &str) -> Option<&Session> {
        self.session(*self.groups.get(share)?)
    }

    /// The queues of shared subscriptions, by `$share/group/filter`.
    pub fn groups(&self) -> impl Iterator<Item = (&Arc<str>, &Session)> {
        self.groups.iter().filter_map(|(share, &id)| Some((share, self.session(id)?)))
    }

    /// The queues of shared subscriptions that hold messages for `session`, which has unsubscribed.
    pub fn left_groups(&self, session: (ShardId, SessionId)) -> impl Iterator<Item = &Arc<str>> {
        let has_some = move |queue: &Session| queue.held_by(session).any(|(_, holder)| holder.left);
        let queues = self.groups.iter().filter(|_| !self.groups_with_departed_members.is_empty());
        queues
            .filter(move |(_, id)| {
                self.groups_with_departed_members.contains(id) && self.session(**id).is_some_and(has_some)
            })
            .map(|group| group.0)
    }

    /// All sessions in the order of their ids.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions_where(|_| true)
    }

    /// The sessions that `is_wanted` accepts, in the order of their ids.
    pub fn sessions_where(&self, mut is_wanted: impl FnMut(&&Session) -> bool) -> impl Iterator<Item = &Session> {
        let wanted = self.sessions.values().filter(|session| is_wanted(session) && session.assignments.is_none());
        // Collected, so that the iterator does not hold the predicate.
        wanted.collect::<Vec<_>>().into_iter()
    }

    /// The sessions that are connected at `incarnation`, in the order of their ids.
    pub fn sessions_at(&self, incarnation: u64) -> impl Iterator<Item = &Session> {
        self.connected_sessions().filter(move |session| session.incarnation == incarnation)
    }

    /// The sessions that have a connection. It does not visit the others.
    #[doc(hidden)]
    pub fn connected_sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.connected()
    }

    /// The number of sessions that have a connection.
    #[must_use]
    pub fn attached_count(&self) -> usize {
        self.sessions.attached.len()
    }

    /// How many sessions there are.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len() - self.groups.len()
    }

    /// The number of entries in all session and shared subscription queues.
    #[must_use]
    pub fn queued_messages(&self) -> u64 {
        self.totals.messages
    }

    /// The total size of the queued entries.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// Reads a queue's entries in order from the sequence `from`, including those that await PUBCOMP. Reads at most
    /// `max_entries` entries and `max_bytes` bytes, although the first entry may exceed `max_bytes`. Returns the
    /// sequence at which to continue, which is `next_sequence` at the end of the queue.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn read_queue(
        &self,
        tables: &dyn Tables,
        session: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<Entry>,
    ) -> Result<u64, TablesError> {
        if self.session(session).is_none() {
            return Ok(from);
        }
        self.read_stored(tables, session, from, max_entries, max_bytes, out)
    }

    /// Like [`Self::read_queue`], but also for dead-letter queues and logs, and optionally with arrival times.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    #[doc(hidden)]
    pub fn read_stored(
        &self,
        tables: &dyn Tables,
        queue: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<impl From<StoredEntry>>,
    ) -> Result<u64, TablesError> {
        let Some(session) = self.sessions.stored(&queue) else { return Ok(from) };
        let mut queue_reader =
            queue_reader::QueueReader::new(&session.queue, from, max_entries, max_bytes, &self.empty_message, out);
        if !queue_reader::take_pages(
            &mut queue_reader,
            self.id,
            session,
            &self.sessions.freezer.large_messages,
            &self.reader(tables),
        )? {
            return Ok(queue_reader.position());
        }
        Ok(queue_reader.take_tail(self.sessions.freezer.tail(session.id)))
    }

    /// Like [`Self::read_queue`], but returns `None` and leaves `out` unchanged if the read would need the tables.
    pub fn read_queue_from_memory(
        &self,
        session: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<Entry>,
    ) -> Option<u64> {
        let Some(session) = self.sessions.get(&session) else { return Some(from) };
        if session.queue.pages_from(from).next().is_some() {
            return None;
        }
        let queue_reader =
            queue_reader::QueueReader::new(&session.queue, from, max_entries, max_bytes, &self.empty_message, out);
        Some(queue_reader.take_tail(self.sessions.freezer.tail(session.id)))
    }

    /// The retained message of a topic, and the index at which it was retained.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn retained(&self, tables: &dyn Tables, topic: &str) -> Result<Option<(Arc<Message>, u64)>, TablesError> {
        let Some(found) = self.retained.get(topic) else { return Ok(None) };
        let (index, reader) = (found.index, self.reader(tables));
        LocatedMessage::prepare(std::slice::from_ref(&found), self.id, &reader)?;
        Ok(Some((found.message(self.id, &self.retained, &reader)?, index)))
    }

    /// Reads the retained messages that match `filter` (without `$share`) after the topic `after`, in topic order.
    /// Stops after `max_found` messages, after 256 KiB, or after examining `max_scanned` topics. Returns the last topic
    /// examined, or `None` if the scan is complete.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn retained_page(
        &self,
        tables: &dyn Tables,
        filter: &str,
        after: Option<&str>,
        max_scanned: usize,
        max_found: usize,
        out: &mut Vec<RetainedMessage>,
    ) -> Result<Option<Arc<str>>, TablesError> {
        let (mut bytes, mut page) = (0, Vec::new());
        let last = self.retained.scan(filter, after, max_scanned, max_found, &mut |found| {
            bytes += found.bytes;
            page.push(found);
            bytes >= RETAINED_PAGE_BYTES
        });
        let reader = self.reader(tables);
        LocatedMessage::prepare(&page, self.id, &reader)?;
        for found in page {
            let (present_since_index, at) = (found.present_since_index, found.at);
            let message = found.message(self.id, &self.retained, &reader)?;
            out.push(RetainedMessage { message, present_since_index, at });
        }
        Ok(last)
    }

    /// All topics that have a retained message, in order, including those that begin with `$`.
    pub fn retained_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.retained.topics()
    }

    /// The topics from `from` on that have a retained message, in order.
    pub fn retained_topics_from(&self, from: Bound<&str>) -> impl Iterator<Item = RetainedTopic> {
        self.retained.topics_from(from)
    }

    /// The timestamps of a topic's retained message.
    #[must_use]
    pub fn retained_age(&self, topic: &str) -> Option<RetainedAge<'_>> {
        self.retained.age_of(topic)
    }

    /// Whether retaining `message` would add a topic or use substantially more memory than the topic's current message.
    #[must_use]
    pub fn grows_retained(&self, message: &Message) -> bool {
        self.retained.would_grow(message)
    }

    /// Whether `message` is larger than its topic's current retained message by any amount.
    #[must_use]
    pub fn enlarges_retained(&self, message: &Message) -> bool {
        self.retained.is_larger(message)
    }

    /// Whether `topic` has a retained message.
    #[must_use]
    pub fn has_retained(&self, topic: &str) -> bool {
        self.retained.index_of(topic).is_some()
    }

    /// How many messages are retained.
    #[must_use]
    pub fn retained_count(&self) -> usize {
        self.retained.len()
    }

    /// The total size of the retained messages.
    #[must_use]
    pub fn retained_bytes(&self) -> u64 {
        self.retained.bytes()
    }

    /// Removes the deadlines that have passed at `now` and appends them to `out`. A session's will precedes its expiry.
    /// A deadline is reported again only after a load, or if it is set again.
    pub fn due(&mut self, now: Wall, out: &mut Vec<Due>) {
        while let Some((at, deadline)) = self.deadlines.pop(now) {
            match deadline {
                Deadline::Will(id) => out.extend(self.due_will(id)),
                Deadline::Expiry(id) => {
                    let Some(session) = self.sessions.get(&id) else { continue };
                    out.push(Due::Expired { session: id, client_id: session.client_id.clone(), expires: at });
                }
                Deadline::Messages(id) => {
                    let Some((session, _)) = self.sessions.get_mut_without_write(&id) else { continue };
                    session.queue.deadline = session.queue.next_expiry(now);
                    if let Some(at) = session.queue.deadline {
                        self.deadlines.set(at, deadline);
                    }
                    out.push(Due::Messages { session: id });
                }
                Deadline::Retained(topic) => {
                    let Some(index) = self.retained.index_of(&topic) else { continue };
                    out.push(Due::Retained { topic, index });
                }
            }
        }
    }

    /// Like [`Self::due`], but only for the wills that are due in `(after, now]`.
    pub fn due_wills(&mut self, after: Wall, now: Wall, out: &mut Vec<Due>) {
        let wills = self.deadlines.take_wills(after, now);
        out.extend(wills.into_iter().filter_map(|id| self.due_will(id)));
    }

    fn due_will(&self, id: SessionId) -> Option<Due> {
        let session = self.sessions.get(&id)?;
        let (client_id, message) = (session.client_id.clone(), session.will.as_ref()?.message.clone());
        Some(Due::Will { session: id, client_id, epoch: session.epoch, message })
    }

    /// The time of the earliest pending deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Wall> {
        self.deadlines.next()
    }

    pub(crate) fn reader<'a>(&'a self, tables: &'a dyn Tables) -> RowReader<'a> {
        RowReader { tables, frozen: &self.frozen, in_progress: Some(&self.sessions.freezer.rows) }
    }
}
