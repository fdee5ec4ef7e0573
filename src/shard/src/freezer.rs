//! Writes the rows of a freeze incrementally, while operations continue to be applied.
//!
//! A freeze captures the state at one log index. Any item that it has not written yet is therefore written just before
//! an operation changes it: a session in [`Sessions::get_mut`](crate::sessions::Sessions::get_mut), and a row of
//! retained messages in [`RetainedStore`](crate::retained::RetainedStore).
//!
//! These writes must be fast. Queue entries, very large messages and page deletions are deferred to later steps, and
//! long subscription lists are written before the freeze begins. Appending to a queue only increments a counter,
//! because one broadcast would otherwise write every session.

mod long_rows;

use crate::codec::{self, GroupV1, IdentifiersV3, InFlightV2, QueueV1, RetainedV1, SessionRowV1, SubscriptionV1};
use crate::dirty::Dirty;
use crate::frozen_tail::FrozenTail;
use crate::keys;
use crate::large_messages::{
    ALWAYS_INLINE_BYTES, LONG_MESSAGE_BYTES, LargeMessages, MAX_COPIED_BYTES, MAX_INLINE_BYTES, MessageLocation,
};
use crate::page::{self, PackedPage, Packer, PageRef};
use crate::rows::RowReader;
use crate::session::{RetainedCursor, Session};
use crate::summary::{self, MIN_BODY_BYTES};
use crate::weight::Weight;
use long_rows::{LongRowValue, LongRows};
use nightjar_base::{Change, ChangedRows, SessionId, ShardId, TablesError, parts};
use nightjar_mqtt::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Work is measured in entries. Writing this many bytes counts as one entry.
const BYTES_PER_WORK: usize = 1024;
/// The work that one step may spend on a session's queue or subscriptions.
const SESSION_STEP: usize = 256;
/// Limits the passes that write a session's subscriptions in advance, because a client may keep changing them.
const MAX_WRITE_AHEAD_PASSES: usize = 4;
/// The work of writing one session, in entries.
const SESSION_WORK: usize = 8;
/// The number of deleted pages to read in one step, to find the messages that they reference.
const PAGE_READ_BATCH: usize = 64;

/// The rows that the freeze in progress has written, and the state needed to write the rest.
#[derive(Debug)]
pub(crate) struct Freezer {
    shard: ShardId,
    /// The dirty flag of the sessions that this freeze has not written yet.
    unwritten: Dirty,
    /// Whether all nodes can read summaries.
    writes_summaries: bool,
    /// The rows written so far. Reads see them layered over all other rows.
    pub(crate) rows: ChangedRows,
    pub(crate) large_messages: LargeMessages,
    long_rows: LongRows,
    /// The entries that still need packing into pages, for each queue whose row was written.
    tails: BTreeMap<SessionId, FrozenTail>,
    /// Fully consumed pages that still need deleting.
    consumed_pages: Vec<(SessionId, PageRef)>,
    /// Deleted pages that reference large messages. They must be read to release those references.
    deleted_pages: Vec<(SessionId, PageRef)>,
    /// Bytes of the entries that have left memory since [`Self::take_packed_bytes`].
    packed_bytes: u64,
    /// The work done since the last [`Self::take_work`], in entries.
    work: usize,
    /// The session whose subscriptions are being written in advance, and how many more of them may be written.
    write_ahead_progress: Option<(SessionId, usize)>,
}

impl Freezer {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self {
            shard,
            unwritten: Dirty::Clean,
            writes_summaries: false,
            rows: ChangedRows::default(),
            large_messages: LargeMessages::default(),
            long_rows: LongRows::default(),
            tails: BTreeMap::new(),
            consumed_pages: Vec::new(),
            deleted_pages: Vec::new(),
            packed_bytes: 0,
            work: 0,
            write_ahead_progress: None,
        }
    }

    /// Begins a freeze. Sessions whose dirty flag equals `unwritten` are written before they change.
    pub(crate) fn begin(&mut self, unwritten: Dirty, writes_summaries: bool) {
        self.writes_summaries = writes_summaries;
        self.unwritten = unwritten;
    }

    /// Ends the freeze and returns its rows.
    pub(crate) fn finish(&mut self) -> ChangedRows {
        self.unwritten = Dirty::Clean;
        self.large_messages.prune_addresses();
        std::mem::take(&mut self.rows)
    }

    /// The work since the last call.
    pub(crate) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    pub(crate) fn add_work(&mut self, entries: usize) {
        self.work += entries;
    }

    /// The bytes of the entries that this freeze has packed into pages. The shard's totals still count them as
    /// unfrozen.
    pub(crate) fn packed_bytes(&self) -> u64 {
        self.packed_bytes
    }

    pub(crate) fn take_packed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.packed_bytes)
    }

    pub(crate) fn write(&mut self, changes: Vec<Change>) {
        let bytes: usize = changes.iter().filter_map(|change| change.value.as_ref()).map(Vec::len).sum();
        self.work += bytes / BYTES_PER_WORK;
        changes.into_iter().for_each(|change| self.rows.insert(change));
    }

    /// Writes a row of retained messages that previously had `old` parts. Returns its new number of parts.
    pub(crate) fn write_retained(&mut self, number: u64, messages: &[RetainedV1], old: u16) -> u16 {
        let (base, mut changes) = (keys::retained(self.shard, number), Vec::new());
        let parts = match messages {
            [alone] if alone.message.size() >= LONG_MESSAGE_BYTES => {
                let parts = self.long_rows.add(base.clone(), LongRowValue::Retained(messages.to_vec()));
                changes.extend((parts..old).map(|part| Change { key: parts::key(&base, part), value: None }));
                parts
            }
            _ => parts::put(&mut changes, &base, codec::encode(&messages), old),
        };
        self.work += 1 + messages.len();
        self.write(changes);
        parts
    }

    /// Whether the freeze in progress still has to write the session's rows.
    #[inline]
    pub(crate) fn is_write_pending(&self, session: &Session) -> bool {
        session.rows.dirty != Dirty::Clean && session.rows.dirty == self.unwritten
    }

    /// Writes the session's rows if the freeze in progress still needs them.
    #[inline]
    pub(crate) fn write_before_change(&mut self, session: &mut Session) {
        if self.is_write_pending(session) {
            self.write_session(session);
        }
    }

    fn write_session(&mut self, session: &mut Session) {
        let appended = std::mem::take(&mut session.rows.appended);
        session.rows.dirty = if appended > 0 { self.unwritten.next_generation() } else { Dirty::Clean };
        self.work += SESSION_WORK;
        let mut changes = Vec::new();
        write_session_row(self.shard, session, &mut changes);
        self.work += write_subscriptions(self.shard, session, usize::MAX, &mut changes);
        write_group(self.shard, session, &mut changes);
        if std::mem::replace(&mut session.rows.queue_dirty, appended > 0) {
            let next = session.queue.next() - u64::from(appended);
            self.consumed_pages.extend(session.queue.take_consumed_pages().into_iter().map(|page| (session.id, page)));
            let tail = session.queue.freeze_tail(next);
            if !tail.is_empty() {
                self.tails.insert(session.id, tail);
            }
            write_queue(self.shard, session, next, &mut changes);
        }
        self.write(changes);
    }

    /// Writes a session's changed subscriptions before the freeze begins, until the work reaches `limit`. Returns true
    /// when few remain. The rows are provisional: later changes overwrite them.
    pub(crate) fn write_ahead(&mut self, session: &mut Session, limit: usize) -> bool {
        let progress = self.write_ahead_progress.take().filter(|&(id, _)| id == session.id);
        let mut remaining =
            progress.map_or(MAX_WRITE_AHEAD_PASSES * changed_filters(session), |(_, remaining)| remaining);
        while self.work < limit.max(1) {
            if remaining == 0 || changed_filters(session) <= SESSION_STEP {
                self.work += 1;
                return true;
            }
            let mut changes = Vec::new();
            let written = write_subscriptions(self.shard, session, SESSION_STEP, &mut changes);
            remaining = remaining.saturating_sub(written);
            self.work += written;
            self.write(changes);
        }
        self.write_ahead_progress = Some((session.id, remaining));
        false
    }

    /// The entries of a session's queue that are still to be packed.
    pub(crate) fn tail(&self, session: SessionId) -> Option<&FrozenTail> {
        self.tails.get(&session)
    }

    /// Packs the oldest unpacked entries of one queue. Returns the session and its new pages, or `None` if no entries
    /// remain.
    pub(crate) fn pack_next_entries(&mut self) -> Option<(SessionId, Vec<PageRef>)> {
        let (id, mut tail) = self.tails.pop_first()?;
        let (mut packer, mut pages, until) = (Packer::default(), Vec::new(), self.work + SESSION_STEP);
        while self.work < until
            && let Some(entry) = tail.pop()
        {
            let weight = Weight::of_stored(&entry);
            let large_message = self.message_row_id(&entry.message);
            pages.extend(packer.add(&entry, weight, large_message).map(|page| self.write_page(id, page)));
            self.packed_bytes += weight.bytes();
            self.work += 1;
        }
        pages.extend(packer.finish().map(|page| self.write_page(id, page)));
        if !tail.is_empty() {
            self.tails.insert(id, tail);
        }
        Some((id, pages))
    }

    fn write_page(&mut self, session: SessionId, (mut page, value, entries): PackedPage) -> PageRef {
        let mut changes = Vec::new();
        page.has_summary = self.writes_summaries && value.len() >= MIN_BODY_BYTES;
        page.parts = parts::put(&mut changes, &page.key(self.shard, session), value, 0);
        if page.has_summary {
            // The summary fits in one part: an entry's summary is shorter than its record, and only a page with a
            // single record can exceed one part.
            let summary = summary::encode(summary::PAGE_VERSION, page.parts, &entries);
            parts::put(&mut changes, &keys::page(self.shard, session, page.first), summary, 0);
        }
        self.write(changes);
        page
    }

    /// Returns the ID of the message's own row, creating the row if needed, or 0 to store the message inline. A message
    /// gets its own row if it is very large, if it is large and shared, or if very many queues share it.
    fn message_row_id(&mut self, message: &Arc<Message>) -> u64 {
        if message.size() <= ALWAYS_INLINE_BYTES {
            return 0;
        }
        if let Some(id) = self.large_messages.add_reference(message) {
            return id;
        }
        let is_long = message.size() >= LONG_MESSAGE_BYTES;
        let holders = Arc::strong_count(message);
        let is_shared =
            if message.size() > MAX_INLINE_BYTES { holders > 1 } else { holders * message.size() > MAX_COPIED_BYTES };
        if !is_long && !is_shared {
            return 0;
        }
        let id = self.large_messages.next_id();
        let mut changes = Vec::new();
        let mut location =
            MessageLocation { parts: 0, has_summary: self.writes_summaries && message.size() >= MIN_BODY_BYTES };
        location.parts = match is_long {
            true => self.write_message_later(location.key(self.shard, id), message),
            false => parts::put(&mut changes, &location.key(self.shard, id), codec::encode(&**message), 0),
        };
        if location.has_summary {
            let summary = summary::encode(summary::MESSAGE_VERSION, location.parts, &message.expires);
            parts::put(&mut changes, &keys::message(self.shard, id), summary, 0);
        }
        self.write(changes);
        self.large_messages.add(message, location);
        id
    }

    /// Schedules a message to be written by later steps of this freeze. Returns the number of parts of its row.
    pub(crate) fn write_message_later(&mut self, base: Vec<u8>, message: &Arc<Message>) -> u16 {
        self.long_rows.add(base, LongRowValue::Queued(Arc::clone(message)))
    }

    pub(crate) fn delete(&mut self, base: &[u8], parts: u16) {
        let mut changes = Vec::new();
        parts::remove(&mut changes, base, parts);
        self.work += usize::from(parts);
        self.write(changes);
    }

    /// Deletes a page of an earlier freeze.
    pub(crate) fn delete_page(&mut self, session: SessionId, page: PageRef) {
        if page.has_large_messages {
            self.deleted_pages.push((session, page));
        }
        self.delete(&page.key(self.shard, session), page.parts);
        if page.has_summary {
            self.delete(&keys::page(self.shard, session, page.first), 1);
        }
    }

    /// Deletes one consumed page or writes one part of a long row. Returns true if no such work remained.
    pub(crate) fn run_deferred_work(&mut self) -> bool {
        if let Some((session, page)) = self.consumed_pages.pop() {
            self.delete_page(session, page);
        } else if let Some(part) = self.long_rows.next_part() {
            self.write(vec![part]);
        } else {
            return true;
        }
        false
    }

    /// Reads a batch of deleted pages, and deletes the messages that no other page references. `below` reads the rows
    /// as they were before this freeze. Returns true if no deleted pages remain.
    ///
    /// # Errors
    /// When the pages cannot be read or are not loaded yet. The state is then unchanged.
    pub(crate) fn release_deleted_pages(&mut self, below: &RowReader<'_>) -> Result<bool, TablesError> {
        let read = self.deleted_pages.len().saturating_sub(PAGE_READ_BATCH);
        let pages = self.deleted_pages[read..].iter();
        let pages: Vec<_> = pages.map(|(id, page)| (page.key(self.shard, *id), page)).collect();
        below.prepare(pages.iter().map(|(key, page)| (key.clone(), page.parts, 0)))?;
        let mut ids = Vec::new();
        for (key, page) in pages {
            for record in page::records(&key, page.first, &below.row(&key, page.parts)?)? {
                ids.extend(Some(record?.large_message).filter(|&id| id != 0));
            }
        }
        self.deleted_pages.truncate(read);
        self.work += PAGE_READ_BATCH;
        for id in ids {
            if let Some(location) = self.large_messages.release(id) {
                self.delete(&location.key(self.shard, id), location.parts);
                if location.has_summary {
                    self.delete(&keys::message(self.shard, id), 1);
                }
            }
        }
        Ok(self.deleted_pages.is_empty())
    }
}

fn write_session_row(shard: ShardId, session: &mut Session, changes: &mut Vec<Change>) {
    if !std::mem::take(&mut session.rows.session_row_dirty) {
        return;
    }
    let session_row = SessionRowV1 {
        client_id: session.client_id.clone(),
        user: session.user.clone(),
        epoch: session.epoch,
        attached: session.attached,
        expiry: session.expiry,
        expires: session.expires,
        first_unsent: session.first_unsent,
        will: session.will.as_deref().cloned(),
        will_due: session.will_due,
        limits: session.limits,
    };
    let value =
        codec::encode_session_row(session_row, session.incarnation, session.dead_letter_info(), session.login());
    let base = keys::session(shard, session.id);
    session.rows.session_row_parts = parts::put(changes, &base, value, session.rows.session_row_parts);
}

/// The number of a session's subscriptions with unwritten changes.
fn changed_filters(session: &Session) -> usize {
    session.rows.subscription_changes.as_ref().map_or(0, |changes| changes.removed.len() + changes.dirty.len())
}

/// Takes up to `limit` items from the end of a list.
fn take_last<T>(items: &mut Vec<T>, limit: usize) -> Vec<T> {
    if items.len() <= limit { std::mem::take(items) } else { items.split_off(items.len() - limit) }
}

/// Writes up to `limit` changed subscriptions, and returns their number.
fn write_subscriptions(shard: ShardId, session: &mut Session, limit: usize, changes: &mut Vec<Change>) -> usize {
    let Some(pending) = &mut session.rows.subscription_changes else { return 0 };
    let removed = take_last(&mut pending.removed, limit);
    let dirty = take_last(&mut pending.dirty, limit - removed.len());
    session.rows.subscription_changes.take_if(|pending| pending.removed.is_empty() && pending.dirty.is_empty());
    let count = removed.len() + dirty.len();
    for (row, parts) in removed {
        parts::remove(changes, &keys::subscription(shard, session.id, row), parts);
    }
    for filter in dirty {
        let Some(subscribed) = session.subscriptions.get_mut(&filter).filter(|subscribed| subscribed.dirty) else {
            continue;
        };
        subscribed.dirty = false;
        if subscribed.row == 0 {
            session.rows.last_subscription += 1;
            subscribed.row = session.rows.last_subscription;
        }
        let row = SubscriptionV1 {
            filter,
            options: subscribed.options,
            replaying: subscribed.replay.is_some(),
            replay_requested_at: subscribed.replay_requested_at,
            after: match &subscribed.replay {
                Some(RetainedCursor::After(topic)) => Some(topic.clone()),
                _ => None,
            },
        };
        let value = codec::encode_subscription(&row, subscribed.stream_position());
        let base = keys::subscription(shard, session.id, subscribed.row);
        subscribed.parts = parts::put(changes, &base, value, subscribed.parts);
    }
    count
}

fn write_group(shard: ShardId, session: &mut Session, changes: &mut Vec<Change>) {
    let Some(assignments) = session.assignments.as_ref().filter(|_| session.rows.queue_dirty) else { return };
    let base = keys::group(shard, session.id);
    if !assignments.held().is_empty() {
        let value = codec::encode(&GroupV1 { held: assignments.held() });
        session.rows.group_parts = parts::put(changes, &base, value, session.rows.group_parts);
    } else if session.rows.group_parts > 0 {
        parts::remove(changes, &base, std::mem::take(&mut session.rows.group_parts));
    }
}

/// Writes the queue's row as it was before the entries from `next` on were appended.
fn write_queue(shard: ShardId, session: &mut Session, next: u64, changes: &mut Vec<Change>) {
    let queue = &session.queue;
    let (window, end) = queue.stored_in_flight();
    let row = QueueV1 {
        head: queue.head(),
        next,
        gone: queue.removed_sequences(),
        received: queue.received().collect(),
        inbound: session.inbound().to_vec(),
    };
    let flight = InFlightV2 { stragglers: queue.stragglers().collect(), window, end: end.min(next) };
    let digests = session.inbound_digests();
    let digests = if digests.iter().all(|&digest| digest == 0) { Vec::new() } else { digests.to_vec() };
    let identifiers = IdentifiersV3 { digests, packet_ids: session.packet_ids().collect() };
    let value = codec::encode_queue(row, flight, identifiers, &session.ledger);
    let base = keys::queue(shard, session.id);
    session.rows.queue_parts = parts::put(changes, &base, value, session.rows.queue_parts);
}
