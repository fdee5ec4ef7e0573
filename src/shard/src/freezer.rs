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
use crate::footprint::Savings;
use crate::frozen_tail::FrozenTail;
use crate::keys;
use crate::large_messages::{
    ALWAYS_INLINE_BYTES, LONG_MESSAGE_BYTES, LargeMessages, MAX_COPIED_BYTES, MAX_INLINE_BYTES, MessageLocation,
};
use crate::page::{self, PageLimits, PagePacker, PageRef};
use crate::page_encoding::{EncodedPage, EntryBatch};
use crate::rows::RowReader;
use crate::session::{RetainedCursor, Session};
use crate::streams::is_stream;
use crate::summary::{self, MIN_SUMMARIZED_BYTES};
use crate::weight::Weight;
use long_rows::{LongRowValue, LongRows};
use nightjar_base::{Change, ChangedRows, SessionId, ShardId, TablesError, parts};
use nightjar_mqtt::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of written bytes that count as one unit of work. Writing one queue entry also counts as one unit.
const BYTES_PER_WORK_UNIT: usize = 1024;
/// The units of work (about one per entry) that one step may spend on a session's queue or subscriptions.
const SESSION_WORK_PER_STEP: usize = 256;
/// The maximum number of passes that write a session's subscriptions before a freeze begins. A limit is needed, because
/// a client may keep changing its subscriptions.
const MAX_WRITE_AHEAD_PASSES: usize = 4;
/// The cost of writing one session, in units of work. One unit corresponds to writing one queue entry.
const WORK_PER_SESSION: usize = 8;
/// The number of deleted pages to read in one step, to find the messages that they reference.
const DELETED_PAGES_READ_PER_STEP: usize = 64;

/// Fewer new messages of a queue than this many bytes are not compressed, because they would save little.
const MIN_COMPRESSED_BYTES: usize = 4 << 10;
/// The limits of the entries that one task compresses.
const MAX_BATCH_ENTRIES: usize = 4096;
const MAX_BATCH_BYTES: usize = 2 << 20;

/// The rows that the freeze in progress has written, and the state needed to write the rest.
#[derive(Debug)]
pub(crate) struct Freezer {
    shard: ShardId,
    /// The dirty flag of the sessions that this freeze has not written yet.
    unwritten_session_flag: Dirty,
    /// Whether large rows get a [summary](crate::summary). Set only if all nodes of the cluster can read summaries.
    writes_summaries: bool,
    /// The rows that this freeze has written so far. For reads, they take precedence over the tables and earlier
    /// freezes.
    pub(crate) rows: ChangedRows,
    pub(crate) large_messages: LargeMessages,
    pub(crate) savings: Savings,
    pending_long_rows: LongRows,
    /// The queue entries that still have to be packed into pages, by session. Contains only queues whose own row is
    /// already written.
    unpacked_entries_by_queue: BTreeMap<SessionId, FrozenTail>,
    /// Pages whose entries have all left their queue, and that still have to be deleted.
    consumed_pages: Vec<(SessionId, PageRef)>,
    /// Deleted pages that reference large messages. These pages must be read to release the references.
    deleted_pages: Vec<(SessionId, PageRef)>,
    /// The bytes of the queue entries that were packed into pages since the last [`Self::take_packed_bytes`].
    packed_bytes: u64,
    /// The units of work done since the last [`Self::take_work_units`]: about one per entry or KiB written.
    work_units: usize,
    /// The session whose subscriptions are being written before the freeze begins, and how many more subscription rows
    /// may be written for it.
    write_ahead_progress: Option<(SessionId, usize)>,
}

impl Freezer {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self {
            shard,
            unwritten_session_flag: Dirty::Clean,
            writes_summaries: false,
            rows: ChangedRows::default(),
            large_messages: LargeMessages::default(),
            savings: Savings::default(),
            pending_long_rows: LongRows::default(),
            unpacked_entries_by_queue: BTreeMap::new(),
            consumed_pages: Vec::new(),
            deleted_pages: Vec::new(),
            packed_bytes: 0,
            work_units: 0,
            write_ahead_progress: None,
        }
    }

    /// Begins a freeze. Sessions whose dirty flag equals `unwritten` are written before they change.
    pub(crate) fn begin(&mut self, unwritten: Dirty, writes_summaries: bool) {
        self.writes_summaries = writes_summaries;
        self.unwritten_session_flag = unwritten;
    }

    /// Ends the freeze and returns its rows.
    pub(crate) fn finish(&mut self) -> ChangedRows {
        self.unwritten_session_flag = Dirty::Clean;
        self.large_messages.forget_dropped_message_addresses();
        std::mem::take(&mut self.rows)
    }

    /// Returns the units of work done since the last call, and resets the count.
    pub(crate) fn take_work_units(&mut self) -> usize {
        std::mem::take(&mut self.work_units)
    }

    pub(crate) fn add_work_units(&mut self, entries: usize) {
        self.work_units += entries;
    }

    /// The bytes of the queue entries that this freeze has packed into pages. `Totals::unfrozen_bytes` includes them
    /// until the freeze finishes.
    pub(crate) fn packed_bytes(&self) -> u64 {
        self.packed_bytes
    }

    pub(crate) fn take_packed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.packed_bytes)
    }

    pub(crate) fn write_changes(&mut self, changes: Vec<Change>) {
        let bytes: usize = changes.iter().filter_map(|change| change.value.as_ref()).map(Vec::len).sum();
        self.work_units += bytes / BYTES_PER_WORK_UNIT;
        changes.into_iter().for_each(|change| self.rows.insert(change));
    }

    /// Writes a row of retained messages. `old` is the row's previous number of parts, and the result is its new number
    /// of parts.
    pub(crate) fn write_retained_row(&mut self, number: u64, messages: &[RetainedV1], old: u16) -> u16 {
        let (base, mut changes) = (keys::retained_key(self.shard, number), Vec::new());
        let parts = match messages {
            [alone] if alone.message.size() >= LONG_MESSAGE_BYTES => {
                let parts = self.pending_long_rows.add(base.clone(), LongRowValue::Retained(messages.to_vec()));
                changes.extend((parts..old).map(|part| Change { key: parts::key(&base, part), value: None }));
                parts
            }
            _ => parts::put(&mut changes, &base, codec::encode(&messages), old),
        };
        self.work_units += 1 + messages.len();
        self.write_changes(changes);
        parts
    }

    /// Whether the freeze in progress still has to write the session's rows.
    #[inline]
    pub(crate) fn is_write_pending(&self, session: &Session) -> bool {
        session.rows.dirty != Dirty::Clean && session.rows.dirty == self.unwritten_session_flag
    }

    /// Writes the session's rows if the freeze in progress has not captured them yet. Call this before changing the
    /// session.
    #[inline]
    pub(crate) fn write_before_change(&mut self, session: &mut Session) {
        if self.is_write_pending(session) {
            self.write_session(session);
        }
    }

    fn write_session(&mut self, session: &mut Session) {
        let appended = std::mem::take(&mut session.rows.appended_during_freeze);
        session.rows.dirty = if appended > 0 { self.unwritten_session_flag.next_generation() } else { Dirty::Clean };
        self.work_units += WORK_PER_SESSION;
        let mut changes = Vec::new();
        write_session_row(self.shard, session, &mut changes);
        self.work_units += write_subscriptions(self.shard, session, usize::MAX, &mut changes);
        write_assignments_row(self.shard, session, &mut changes);
        if std::mem::replace(&mut session.rows.queue_row_dirty, appended > 0) {
            let next = session.queue.next_sequence() - u64::from(appended);
            for mut page in session.queue.take_consumed_pages() {
                *self.savings.of_mut(session.id) -= u64::from(std::mem::take(&mut page.saved_bytes));
                self.consumed_pages.push((session.id, page));
            }
            let tail = session.queue.take_tail_for_freeze(next);
            if !tail.is_empty() {
                self.unpacked_entries_by_queue.insert(session.id, tail);
            }
            write_queue_row(self.shard, session, next, &mut changes);
        }
        self.write_changes(changes);
    }

    /// Writes a session's changed subscriptions before the freeze begins, for up to `limit` units of work. Returns true
    /// when the freeze itself can write the remaining subscriptions. Later changes overwrite these rows.
    pub(crate) fn write_subscriptions_ahead(&mut self, session: &mut Session, limit: usize) -> bool {
        let progress = self.write_ahead_progress.take().filter(|&(id, _)| id == session.id);
        let mut remaining =
            progress.map_or(MAX_WRITE_AHEAD_PASSES * changed_subscription_count(session), |(_, remaining)| remaining);
        while self.work_units < limit.max(1) {
            if remaining == 0 || changed_subscription_count(session) <= SESSION_WORK_PER_STEP {
                self.work_units += 1;
                return true;
            }
            let mut changes = Vec::new();
            let written = write_subscriptions(self.shard, session, SESSION_WORK_PER_STEP, &mut changes);
            remaining = remaining.saturating_sub(written);
            self.work_units += written;
            self.write_changes(changes);
        }
        self.write_ahead_progress = Some((session.id, remaining));
        false
    }

    /// The entries of a session's queue that this freeze has taken but not yet packed into pages.
    pub(crate) fn unpacked_entries(&self, session: SessionId) -> Option<&FrozenTail> {
        self.unpacked_entries_by_queue.get(&session)
    }

    /// Copies the oldest unpacked entries of the next queue for compression, unless they are few. They stay readable
    /// until [`Self::write_packed_entries`].
    pub(crate) fn next_batch(&mut self) -> Option<(SessionId, EntryBatch)> {
        let mut bytes = 0;
        self.unpacked_entries_by_queue.first_key_value()?.1.iter().find(|entry| {
            bytes += entry.message.size();
            bytes >= MIN_COMPRESSED_BYTES
        })?;
        let (id, tail) = self.unpacked_entries_by_queue.pop_first()?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in tail.iter().take(MAX_BATCH_ENTRIES) {
            // Decide before the entry is cloned, because the number of holders tells whether the message is shared.
            let large_message = self.get_or_create_message_row(&entry.message);
            entries.push((entry.clone(), large_message));
            bytes += entry.message.size();
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        self.unpacked_entries_by_queue.insert(id, tail);
        Some((id, EntryBatch { entries, is_log: is_stream(id) }))
    }

    /// Writes the pages that contain the oldest `count` unpacked entries of a queue.
    pub(crate) fn write_packed_entries(
        &mut self,
        id: SessionId,
        count: usize,
        pages: Vec<EncodedPage>,
    ) -> Vec<PageRef> {
        if let Some(mut tail) = self.unpacked_entries_by_queue.remove(&id) {
            let packed = std::iter::from_fn(|| tail.pop()).take(count);
            self.packed_bytes += packed.map(|entry| Weight::of_stored_entry(&entry).bytes()).sum::<u64>();
            self.unpacked_entries_by_queue.extend((!tail.is_empty()).then_some((id, tail)));
        }
        pages.into_iter().map(|page| self.write_page(id, page)).collect()
    }

    /// Packs the oldest unpacked entries of one queue, without compression. Returns the session and its new pages, or
    /// `None` if no entries remain.
    pub(crate) fn pack_next_entries(&mut self) -> Option<(SessionId, Vec<PageRef>)> {
        let (id, mut tail) = self.unpacked_entries_by_queue.pop_first()?;
        let (mut packer, mut pages, until) =
            (PagePacker::new(PageLimits::UNCOMPRESSED), Vec::new(), self.work_units + SESSION_WORK_PER_STEP);
        let has_summaries = self.writes_summaries;
        let encode = |packed| EncodedPage::uncompressed(packed, has_summaries);
        while self.work_units < until
            && let Some(entry) = tail.pop()
        {
            let weight = Weight::of_stored_entry(&entry);
            let large_message = self.get_or_create_message_row(&entry.message);
            pages.extend(packer.add(&entry, weight, large_message).map(|page| self.write_page(id, encode(page))));
            self.packed_bytes += weight.bytes();
            self.work_units += 1;
        }
        pages.extend(packer.finish().map(|page| self.write_page(id, encode(page))));
        if !tail.is_empty() {
            self.unpacked_entries_by_queue.insert(id, tail);
        }
        Some((id, pages))
    }

    pub(crate) fn write_page(&mut self, session: SessionId, encoded: EncodedPage) -> PageRef {
        let (EncodedPage { page, contents, summary }, mut changes) = (encoded, Vec::new());
        *self.savings.of_mut(session) += u64::from(page.saved_bytes);
        parts::put(&mut changes, &page.key(self.shard, session), contents, 0);
        if let Some(summary) = summary {
            // The summary fits in one part: an entry's summary is shorter than its record, and a page that exceeds one
            // part has few records.
            parts::put(&mut changes, &keys::page_key(self.shard, session, page.first_sequence), summary, 0);
        }
        self.write_changes(changes);
        page
    }

    /// Returns the ID of the message's own row, creating the row if needed, or 0 to store the message inline. A message
    /// gets its own row if it is very large, if it is large and shared, or if very many queues share it.
    fn get_or_create_message_row(&mut self, message: &Arc<Message>) -> u64 {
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
        let mut location = MessageLocation {
            part_count: 0,
            has_summary: self.writes_summaries && message.size() >= MIN_SUMMARIZED_BYTES,
        };
        location.part_count = match is_long {
            true => self.write_message_later(location.key(self.shard, id), message),
            false => parts::put(&mut changes, &location.key(self.shard, id), codec::encode(&**message), 0),
        };
        if location.has_summary {
            let summary = summary::encode(summary::MESSAGE_SUMMARY_VERSION, location.part_count, &message.expires);
            parts::put(&mut changes, &keys::message_key(self.shard, id), summary, 0);
        }
        self.write_changes(changes);
        self.large_messages.add(message, location);
        id
    }

    /// Schedules a message to be written by later steps of this freeze. Returns the number of parts of its row.
    pub(crate) fn write_message_later(&mut self, base: Vec<u8>, message: &Arc<Message>) -> u16 {
        self.pending_long_rows.add(base, LongRowValue::Queued(Arc::clone(message)))
    }

    pub(crate) fn delete_row(&mut self, base: &[u8], parts: u16) {
        let mut changes = Vec::new();
        parts::remove(&mut changes, base, parts);
        self.work_units += usize::from(parts);
        self.write_changes(changes);
    }

    /// Deletes a page that an earlier freeze wrote.
    pub(crate) fn delete_page(&mut self, session: SessionId, page: PageRef) {
        if page.has_large_messages {
            self.deleted_pages.push((session, page));
        }
        self.delete_page_rows(session, page);
    }

    /// Deletes a page's rows, without releasing the messages that it references.
    pub(crate) fn delete_page_rows(&mut self, session: SessionId, page: PageRef) {
        *self.savings.of_mut(session) -= u64::from(page.saved_bytes);
        self.delete_row(&page.key(self.shard, session), page.part_count);
        if page.has_summary {
            self.delete_row(&keys::page_key(self.shard, session, page.first_sequence), 1);
        }
    }

    /// Deletes one page that has no entries left, or writes one part of a very large message. Returns true if there was
    /// nothing to do.
    pub(crate) fn run_deferred_work(&mut self) -> bool {
        if let Some((session, page)) = self.consumed_pages.pop() {
            self.delete_page(session, page);
        } else if let Some(part) = self.pending_long_rows.encode_next_part() {
            self.write_changes(vec![part]);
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
        let read = self.deleted_pages.len().saturating_sub(DELETED_PAGES_READ_PER_STEP);
        let pages = self.deleted_pages[read..].iter();
        let pages: Vec<_> = pages.map(|(id, page)| (page.key(self.shard, *id), page)).collect();
        below.prefetch(pages.iter().map(|(key, page)| (key.clone(), page.part_count, 0)))?;
        let mut ids = Vec::new();
        for (key, page) in pages {
            let contents = page::expand(&key, below.read_row(&key, page.part_count)?)?;
            for record in page::parse_records(&key, page.first_sequence, &contents)? {
                ids.extend(Some(record?.large_message_id).filter(|&id| id != 0));
            }
        }
        self.deleted_pages.truncate(read);
        self.work_units += DELETED_PAGES_READ_PER_STEP;
        ids.into_iter().for_each(|id| self.release_message(id));
        Ok(self.deleted_pages.is_empty())
    }

    /// Releases a page's reference to the message `id`, and deletes the message if no other page references it.
    pub(crate) fn release_message(&mut self, id: u64) {
        if let Some(location) = self.large_messages.release_reference(id) {
            self.delete_row(&location.key(self.shard, id), location.part_count);
            if location.has_summary {
                self.delete_row(&keys::message_key(self.shard, id), 1);
            }
        }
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
        expiry: session.expiry_seconds,
        expires: session.expires_at,
        first_unsent: session.first_unsent,
        will: session.will.as_deref().cloned(),
        will_due: session.will_due_at,
        limits: session.limits,
    };
    let value =
        codec::encode_session_row(session_row, session.incarnation, session.dead_letter_info(), session.login());
    let base = keys::session_key(shard, session.id);
    session.rows.session_row_parts = parts::put(changes, &base, value, session.rows.session_row_parts);
}

/// The number of a session's subscriptions with unwritten changes.
fn changed_subscription_count(session: &Session) -> usize {
    session
        .rows
        .subscription_changes
        .as_ref()
        .map_or(0, |changes| changes.removed_rows.len() + changes.changed_filters.len())
}

/// Takes up to `limit` items from the end of a list.
fn take_last<T>(items: &mut Vec<T>, limit: usize) -> Vec<T> {
    if items.len() <= limit { std::mem::take(items) } else { items.split_off(items.len() - limit) }
}

/// Writes up to `limit` changed subscriptions, and returns how many it wrote.
fn write_subscriptions(shard: ShardId, session: &mut Session, limit: usize, changes: &mut Vec<Change>) -> usize {
    let Some(pending) = &mut session.rows.subscription_changes else { return 0 };
    let removed = take_last(&mut pending.removed_rows, limit);
    let dirty = take_last(&mut pending.changed_filters, limit - removed.len());
    session
        .rows
        .subscription_changes
        .take_if(|pending| pending.removed_rows.is_empty() && pending.changed_filters.is_empty());
    let count = removed.len() + dirty.len();
    for (row, parts) in removed {
        parts::remove(changes, &keys::subscription_key(shard, session.id, row), parts);
    }
    for filter in dirty {
        let Some(subscribed) = session.subscriptions.get_mut(&filter).filter(|subscribed| subscribed.dirty) else {
            continue;
        };
        subscribed.dirty = false;
        if subscribed.row_number == 0 {
            session.rows.last_subscription_row += 1;
            subscribed.row_number = session.rows.last_subscription_row;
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
        let base = keys::subscription_key(shard, session.id, subscribed.row_number);
        subscribed.part_count = parts::put(changes, &base, value, subscribed.part_count);
    }
    count
}

fn write_assignments_row(shard: ShardId, session: &mut Session, changes: &mut Vec<Change>) {
    let Some(assignments) = session.assignments.as_ref().filter(|_| session.rows.queue_row_dirty) else { return };
    let base = keys::assignments_key(shard, session.id);
    if !assignments.holders_by_sequence().is_empty() {
        let value = codec::encode(&GroupV1 { held: assignments.holders_by_sequence() });
        session.rows.assignments_row_parts = parts::put(changes, &base, value, session.rows.assignments_row_parts);
    } else if session.rows.assignments_row_parts > 0 {
        parts::remove(changes, &base, std::mem::take(&mut session.rows.assignments_row_parts));
    }
}

/// Writes the queue's row as it was when its next sequence was `next`, excluding the entries appended since.
fn write_queue_row(shard: ShardId, session: &mut Session, next: u64, changes: &mut Vec<Change>) {
    let queue = &session.queue;
    let (window, end) = queue.stored_in_flight();
    let row = QueueV1 {
        head: queue.head(),
        next,
        gone: queue.removed_sequences(),
        received: queue.awaiting_pubcomp().collect(),
        inbound: session.inbound().to_vec(),
    };
    let flight = InFlightV2 { stragglers: queue.straggler_sequences().collect(), window, end: end.min(next) };
    let digests = session.inbound_digests();
    let digests = if digests.iter().all(|&digest| digest == 0) { Vec::new() } else { digests.to_vec() };
    let identifiers = IdentifiersV3 { digests, packet_ids: session.packet_ids().collect() };
    let value = codec::encode_queue(row, flight, identifiers, &session.ledger);
    let base = keys::queue_key(shard, session.id);
    session.rows.queue_row_parts = parts::put(changes, &base, value, session.rows.queue_row_parts);
}
