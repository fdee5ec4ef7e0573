//! Writes the rows of a freeze, a few at a time, while operations go on.
//!
//! A freeze stands for the state at one index. So what it has still to write is written before an operation changes it:
//! each session in [`Sessions::get_mut`](crate::sessions::Sessions::get_mut), each row of retained messages in
//! [`RetainedStore`](crate::retained::RetainedStore). Neither may take long. So the entries of a queue, very large
//! messages and the deletion of pages are left for later steps, and long lists of filters are written ahead, before the
//! freeze begins. A new entry at the end of a queue is only counted, since one message may be for all sessions.

mod long_rows;

use crate::codec::{self, FlightV2, GroupV1, IdentifiersV3, QueueV1, RetainedV1, SessionRowV1, SubscriptionV1};
use crate::dirty::Dirty;
use crate::frozen_tail::FrozenTail;
use crate::keys;
use crate::large_messages::{LONG_MESSAGE, LargeMessages, MAX_COPIED, Place, THRESHOLD, TINY};
use crate::page::{self, Packed, Packer, PageRef};
use crate::rows::RowReader;
use crate::session::{RetainedCursor, Session};
use crate::summary::{self, MIN_BODY_BYTES};
use crate::weight::Weight;
use long_rows::{LongRows, Value};
use nightjar_base::{Change, ChangedRows, SessionId, ShardId, TablesError, parts};
use nightjar_mqtt::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Work is counted in entries. So many bytes cost as much as one.
const BYTES_PER_WORK: usize = 1024;
/// The work for the queue of one session at a time, or for its filters.
const SESSION_STEP: usize = 256;
/// How often the filters of a session are written ahead: a client may change them without an end.
const MOST_PASSES: usize = 4;
/// Writing a session costs as much as so many entries.
const SESSION_WORK: usize = 8;
/// Deleted pages that are read at a time, for the messages that they name.
const PAGES_READ: usize = 64;

/// The rows that a freeze has written so far, and what it needs to write the others.
#[derive(Debug)]
pub(crate) struct Freezer {
    shard: ShardId,
    /// The mark of sessions that are still to be written.
    unwritten: Dirty,
    /// Whether all nodes can read summaries.
    writes_summaries: bool,
    /// They are read above all other rows.
    pub(crate) rows: ChangedRows,
    pub(crate) large_messages: LargeMessages,
    long_rows: LongRows,
    /// What the queues that were written have still to pack.
    tails: BTreeMap<SessionId, FrozenTail>,
    /// Pages with nothing left, which are still to be deleted.
    passed_pages: Vec<(SessionId, PageRef)>,
    /// Deleted pages that name large messages, and have to be read for that.
    deleted_pages: Vec<(SessionId, PageRef)>,
    /// Bytes of the entries that have left memory since [`Self::take_packed_bytes`].
    packed_bytes: u64,
    /// What was done, in entries.
    work: usize,
    /// The session whose filters are being written ahead, and how many more of them at most.
    ahead: Option<(SessionId, usize)>,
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
            passed_pages: Vec::new(),
            deleted_pages: Vec::new(),
            packed_bytes: 0,
            work: 0,
            ahead: None,
        }
    }

    /// A freeze begins: sessions with this mark are written before they change.
    pub(crate) fn begin(&mut self, unwritten: Dirty, writes_summaries: bool) {
        self.writes_summaries = writes_summaries;
        self.unwritten = unwritten;
    }

    /// Everything is written. Returns the rows.
    pub(crate) fn finish(&mut self) -> ChangedRows {
        self.unwritten = Dirty::Clean;
        self.large_messages.forget_addresses();
        std::mem::take(&mut self.rows)
    }

    /// The work since the last call.
    pub(crate) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    pub(crate) fn note_work(&mut self, entries: usize) {
        self.work += entries;
    }

    /// Bytes of queue entries that are in pages now, and still count as memory.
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

    /// Writes a row of retained messages, which had `old` parts; returns how many it has now.
    pub(crate) fn write_retained(&mut self, number: u64, messages: &[RetainedV1], old: u16) -> u16 {
        let (base, mut changes) = (keys::retained(self.shard, number), Vec::new());
        let parts = match messages {
            [alone] if alone.message.size() >= LONG_MESSAGE => {
                let parts = self.long_rows.add(base.clone(), Value::Retained(messages.to_vec()));
                changes.extend((parts..old).map(|part| Change { key: parts::key(&base, part), value: None }));
                parts
            }
            _ => parts::put(&mut changes, &base, codec::encode(&messages), old),
        };
        self.work += 1 + messages.len();
        self.write(changes);
        parts
    }

    /// Whether a freeze has still to write the session's rows.
    #[inline]
    pub(crate) fn has_to_write(&self, session: &Session) -> bool {
        session.rows.dirty != Dirty::Clean && session.rows.dirty == self.unwritten
    }

    /// Writes them then.
    #[inline]
    pub(crate) fn write_before_change(&mut self, session: &mut Session) {
        if self.has_to_write(session) {
            self.write_session(session);
        }
    }

    fn write_session(&mut self, session: &mut Session) {
        let appended = std::mem::take(&mut session.rows.appended);
        session.rows.dirty = if appended > 0 { self.unwritten.following() } else { Dirty::Clean };
        self.work += SESSION_WORK;
        let mut changes = Vec::new();
        write_identity(self.shard, session, &mut changes);
        self.work += write_subscriptions(self.shard, session, usize::MAX, &mut changes);
        write_group(self.shard, session, &mut changes);
        if std::mem::replace(&mut session.rows.queue_dirty, appended > 0) {
            let next = session.queue.next() - u64::from(appended);
            self.passed_pages.extend(session.queue.take_passed_pages().into_iter().map(|page| (session.id, page)));
            let tail = session.queue.freeze_tail(next);
            if !tail.is_empty() {
                self.tails.insert(session.id, tail);
            }
            write_queue(self.shard, session, next, &mut changes);
        }
        self.write(changes);
    }

    /// Writes filters of which many have changed, until the work has reached `most`. Returns whether few are left. The rows
    /// stand for no state yet: what changes them later is written over them.
    pub(crate) fn write_ahead(&mut self, session: &mut Session, most: usize) -> bool {
        let begun = self.ahead.take().filter(|&(id, _)| id == session.id);
        let mut left = begun.map_or(MOST_PASSES * changed_filters(session), |(_, left)| left);
        while self.work < most.max(1) {
            if left == 0 || changed_filters(session) <= SESSION_STEP {
                self.work += 1;
                return true;
            }
            let mut changes = Vec::new();
            let written = write_subscriptions(self.shard, session, SESSION_STEP, &mut changes);
            left = left.saturating_sub(written);
            self.work += written;
            self.write(changes);
        }
        self.ahead = Some((session.id, left));
        false
    }

    /// The entries of a session's queue that are still to be packed.
    pub(crate) fn tail(&self, session: SessionId) -> Option<&FrozenTail> {
        self.tails.get(&session)
    }

    /// Packs the oldest entries of one such queue. Returns its session and the new pages; `None` when nothing is left.
    pub(crate) fn pack_some(&mut self) -> Option<(SessionId, Vec<PageRef>)> {
        let (id, mut tail) = self.tails.pop_first()?;
        let (mut packer, mut pages, until) = (Packer::default(), Vec::new(), self.work + SESSION_STEP);
        while self.work < until
            && let Some(entry) = tail.pop()
        {
            let weight = Weight::of_stored(&entry);
            let large_message = self.name_of(&entry.message);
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

    fn write_page(&mut self, session: SessionId, (mut page, value, entries): Packed) -> PageRef {
        let mut changes = Vec::new();
        page.has_summary = self.writes_summaries && value.len() >= MIN_BODY_BYTES;
        page.parts = parts::put(&mut changes, &page.key(self.shard, session), value, 0);
        if page.has_summary {
            // It has one part: an entry's summary is shorter than its record, and only a single record exceeds a part.
            let summary = summary::encode(summary::PAGE_VERSION, page.parts, &entries);
            parts::put(&mut changes, &keys::page(self.shard, session, page.first), summary, 0);
        }
        self.write(changes);
        page
    }

    /// The id under which a page names a message: a large one that others hold too has a row of its own, and so have a very
    /// large one and one that very many hold. 0 for all others.
    fn name_of(&mut self, message: &Arc<Message>) -> u64 {
        if message.size() <= TINY {
            return 0;
        }
        if let Some(id) = self.large_messages.refer_again(message) {
            return id;
        }
        let is_long = message.size() >= LONG_MESSAGE;
        let holders = Arc::strong_count(message);
        let is_shared = if message.size() > THRESHOLD { holders > 1 } else { holders * message.size() > MAX_COPIED };
        if !is_long && !is_shared {
            return 0;
        }
        let id = self.large_messages.next_id();
        let mut changes = Vec::new();
        let mut place = Place { parts: 0, has_summary: self.writes_summaries && message.size() >= MIN_BODY_BYTES };
        place.parts = match is_long {
            true => self.write_message_later(place.key(self.shard, id), message),
            false => parts::put(&mut changes, &place.key(self.shard, id), codec::encode(&**message), 0),
        };
        if place.has_summary {
            let summary = summary::encode(summary::MESSAGE_VERSION, place.parts, &message.expires);
            parts::put(&mut changes, &keys::message(self.shard, id), summary, 0);
        }
        self.write(changes);
        self.large_messages.add(message, place);
        id
    }

    /// Has later steps of this freeze write a message. Returns the number of parts of its row.
    pub(crate) fn write_message_later(&mut self, base: Vec<u8>, message: &Arc<Message>) -> u16 {
        self.long_rows.add(base, Value::Queued(Arc::clone(message)))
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

    /// Does a little of what was left for later. Returns whether nothing was left.
    pub(crate) fn catch_up(&mut self) -> bool {
        if let Some((session, page)) = self.passed_pages.pop() {
            self.delete_page(session, page);
        } else if let Some(part) = self.long_rows.next_part() {
            self.write(vec![part]);
        } else {
            return true;
        }
        false
    }

    /// Reads some of the deleted pages, and deletes the messages that no other page names. `below` reads the rows of before this
    /// freeze. Returns whether that was all.
    ///
    /// # Errors
    /// When pages cannot be read, or are not there yet; then nothing has changed.
    pub(crate) fn release_deleted_pages(&mut self, below: &RowReader<'_>) -> Result<bool, TablesError> {
        let read = self.deleted_pages.len().saturating_sub(PAGES_READ);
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
        self.work += PAGES_READ;
        for id in ids {
            if let Some(place) = self.large_messages.release(id) {
                self.delete(&place.key(self.shard, id), place.parts);
                if place.has_summary {
                    self.delete(&keys::message(self.shard, id), 1);
                }
            }
        }
        Ok(self.deleted_pages.is_empty())
    }
}

fn write_identity(shard: ShardId, session: &mut Session, changes: &mut Vec<Change>) {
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

/// How many filters of a session differ from their rows.
fn changed_filters(session: &Session) -> usize {
    session.rows.subscription_changes.as_ref().map_or(0, |changes| changes.removed.len() + changes.dirty.len())
}

/// Takes up to `most` items from the end of a list.
fn take_last<T>(items: &mut Vec<T>, most: usize) -> Vec<T> {
    if items.len() <= most { std::mem::take(items) } else { items.split_off(items.len() - most) }
}

/// Writes up to `most` of the changed filters. Returns how many they were.
fn write_subscriptions(shard: ShardId, session: &mut Session, most: usize, changes: &mut Vec<Change>) -> usize {
    let Some(pending) = &mut session.rows.subscription_changes else { return 0 };
    let removed = take_last(&mut pending.removed, most);
    let dirty = take_last(&mut pending.dirty, most - removed.len());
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

/// Writes the queue's row as it was before the entries from `next` on came.
fn write_queue(shard: ShardId, session: &mut Session, next: u64, changes: &mut Vec<Change>) {
    let queue = &session.queue;
    let (window, end) = queue.flight();
    let row = QueueV1 {
        head: queue.head(),
        next,
        gone: queue.gone(),
        received: queue.received().collect(),
        inbound: session.inbound().to_vec(),
    };
    let flight = FlightV2 { stragglers: queue.stragglers().collect(), window, end: end.min(next) };
    let digests = session.inbound_digests();
    let digests = if digests.iter().all(|&digest| digest == 0) { Vec::new() } else { digests.to_vec() };
    let identifiers = IdentifiersV3 { digests, packet_ids: session.packet_ids().collect() };
    let value = codec::encode_queue(row, flight, identifiers, &session.ledger);
    let base = keys::queue(shard, session.id);
    session.rows.queue_parts = parts::put(changes, &base, value, session.rows.queue_parts);
}
