//! Freezing: turns what was applied since the last freeze into absolute changes to rows.
//!
//! A freeze goes on in steps, and operations may be applied in between: see [`Freezer`].

use crate::codec::{self, MetaV1};
use crate::freezer::Freezer;
use crate::keys;
use crate::ledger::ShardLedger;
use crate::page::PageRef;
use crate::rows::RowReader;
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{Change, FrozenRows, SessionId, ShardId, Tables, TablesError, parts};
use nightjar_dynsec::{Id, Row as UserRow};
use std::sync::Arc;

/// Deleted rows that are written at a time.
const AT_A_TIME: usize = 64;

/// The rows of sessions that have ended and of retained messages that are gone, which the next freeze deletes.
#[derive(Debug, Default)]
pub(crate) struct DeletedRows {
    /// Bases of rows with their number of parts.
    rows: Vec<(Row, u16)>,
    pages: Vec<(SessionId, PageRef)>,
}

#[derive(Debug)]
enum Row {
    Session(SessionId),
    Queue(SessionId),
    Subscription(SessionId, u32),
    Group(SessionId),
    Retained(u64),
}

impl DeletedRows {
    /// Records the rows of a session for deletion.
    pub(crate) fn delete_session(&mut self, session: &Session) {
        self.add(Row::Session(session.id), session.rows.session_row_parts);
        self.add(Row::Queue(session.id), session.rows.queue_parts);
        self.delete_memberships(session);
        self.pages.extend(session.queue.pages.iter().map(|&page| (session.id, page)));
    }

    /// The same for only its subscriptions, or the holders of a shared subscription.
    pub(crate) fn delete_memberships(&mut self, session: &Session) {
        self.add(Row::Group(session.id), session.rows.group_parts);
        for &(row, parts) in session.rows.subscription_changes.iter().flat_map(|changes| &changes.removed) {
            self.add(Row::Subscription(session.id, row), parts);
        }
        for (_, subscribed) in session.subscriptions.iter() {
            self.add(Row::Subscription(session.id, subscribed.row), subscribed.parts);
        }
    }

    fn add(&mut self, row: Row, parts: u16) {
        if parts != 0 {
            self.rows.push((row, parts));
        }
    }

    /// Records rows of retained messages for deletion: the number of each, and its parts.
    pub(crate) fn delete_retained(&mut self, rows: Vec<(u64, u16)>) {
        self.rows.extend(rows.into_iter().map(|(number, parts)| (Row::Retained(number), parts)));
    }

    /// The memory that this takes, roughly.
    pub(crate) fn memory(&self) -> usize {
        self.rows.len() * size_of::<(Row, u16)>() + self.pages.len() * size_of::<(SessionId, PageRef)>()
    }

    /// Deletes some of these rows. Returns whether that was all.
    fn write(&mut self, shard: ShardId, freezer: &mut Freezer) -> bool {
        let pages = self.pages.len().saturating_sub(AT_A_TIME);
        let mut changes = Vec::new();
        while changes.len() < AT_A_TIME
            && let Some((row, parts)) = self.rows.pop()
        {
            let base = match row {
                Row::Session(id) => keys::session(shard, id),
                Row::Queue(id) => keys::queue(shard, id),
                Row::Group(id) => keys::group(shard, id),
                Row::Retained(number) => keys::retained(shard, number),
                Row::Subscription(id, row) => keys::subscription(shard, id, row),
            };
            parts::remove(&mut changes, &base, parts);
        }
        freezer.note_work(changes.len());
        freezer.write(changes);
        self.pages.drain(pages..).for_each(|(id, page)| freezer.delete_page(id, page));
        self.rows.is_empty() && self.pages.is_empty()
    }
}

/// What a freeze has still to write, and the state that it stands for.
#[derive(Debug)]
pub(crate) struct Freezing {
    applied: u64,
    next_session: u64,
    last_delayed: u64,
    ledger: Option<ShardLedger>,
    sessions: Vec<SessionId>,
    deleted: DeletedRows,
    /// Rows of retained messages.
    retained: Vec<u64>,
    users: Vec<(Id, Option<UserRow>)>,
}

impl Shard {
    /// The net absolute changes since the last freeze, ordered by key, the position they stand for among them.
    ///
    /// Until [`thaw`](Self::thaw) reads look at them above the tables. A freeze before that gives the union of both. This does
    /// at once what [`begin_freeze`](Self::begin_freeze) and [`continue_freeze`](Self::continue_freeze) do in steps.
    ///
    /// # Errors
    /// When the tables cannot be read; the next call goes on where this one has stopped.
    pub fn freeze(&mut self, tables: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError> {
        while !self.prepare_freeze(usize::MAX) {}
        self.begin_freeze();
        loop {
            if let Some(rows) = self.continue_freeze(tables, usize::MAX)? {
                return Ok(Arc::new(rows.to_changes()));
            }
        }
    }

    /// Writes long lists of filters ahead, so that no session takes long to write later: as much work as writing `work`
    /// entries or KiB is, roughly. Returns whether a freeze may begin.
    pub fn prepare_freeze(&mut self, work: usize) -> bool {
        self.sessions.freezer.take_work();
        while let Some(id) = self.dirty_sessions.noted().get(self.prepared_sessions) {
            if self.freezing.is_some() || !self.is_dirty() {
                break;
            }
            if !self.sessions.write_ahead(id, work) {
                return false;
            }
            self.prepared_sessions += 1;
        }
        true
    }

    /// Begins a freeze of the state as it is now, unless one is under way. What is applied from here on belongs to the next.
    pub fn begin_freeze(&mut self) {
        if self.freezing.is_some() || !self.is_dirty() {
            return;
        }
        (self.prepared_sessions, self.unfrozen_session_bytes) = (0, 0);
        let (sessions, mark) = self.dirty_sessions.take();
        let freezer = &mut self.sessions.freezer;
        debug_assert!(self.fan_outs.is_empty(), "a freeze stands for whole operations");
        freezer.begin(mark, self.ledger.is_some());
        self.pins.begin_freeze(self.id, freezer);
        self.records.begin_freeze(self.id, freezer);
        self.added.begin_freeze();
        let mut changes = Vec::new();
        self.batch_dedup.freeze(self.id, &mut changes);
        freezer.write(changes);
        self.publication_dedup.begin_freeze();
        self.delayed.begin_freeze();
        let retained = self.retained.begin_freeze(&mut self.deleted_rows);
        self.freezing = Some(Box::new(Freezing {
            applied: self.applied,
            next_session: self.next_session,
            last_delayed: self.delayed.last_number,
            ledger: self.ledger.clone(),
            sessions,
            deleted: std::mem::take(&mut self.deleted_rows),
            retained,
            users: self.users.directory.take_changed_rows(),
        }));
    }

    /// Writes more rows, about as many entries or KiB as `work` says. Returns the changes when all are there, together with those of freezes
    /// that were not thawed.
    ///
    /// # Errors
    /// When the tables cannot be read; the next call goes on where this one has stopped.
    pub fn continue_freeze(&mut self, tables: &dyn Tables, work: usize) -> Result<Option<FrozenRows>, TablesError> {
        self.sessions.freezer.take_work();
        let mut done = 0;
        while done < work {
            if self.write_next(tables)? {
                self.finish_freeze();
                return Ok(Some(self.frozen.clone()));
            }
            done += self.sessions.freezer.take_work();
        }
        Ok(None)
    }

    /// Writes a few more rows. Returns whether that was all.
    fn write_next(&mut self, tables: &dyn Tables) -> Result<bool, TablesError> {
        let Some(freezing) = &mut self.freezing else { return Ok(true) };
        if let Some((id, pages)) = self.sessions.freezer.pack_some() {
            match self.sessions.stored_unwritten(&id) {
                Some((session, _)) => pages.into_iter().for_each(|page| session.queue.add_page(page)),
                // It has ended since the freeze began.
                None => self.deleted_rows.pages.extend(pages.into_iter().map(|page| (id, page))),
            }
            return Ok(false);
        }
        if let Some(id) = freezing.sessions.pop() {
            if let Some((session, freezer)) = self.sessions.stored_unwritten(&id) {
                freezer.write_before_change(session);
            }
            return Ok(false);
        }
        if let Some(row) = freezing.retained.pop() {
            self.retained.write_row(row, &mut self.sessions.freezer);
            return Ok(false);
        }
        if let Some(changes) = self.publication_dedup.next_row(self.id) {
            self.sessions.freezer.note_work(1);
            self.sessions.freezer.write(changes);
            return Ok(false);
        }
        if self.delayed.write_next(self.id, &mut self.sessions.freezer) {
            return Ok(false);
        }
        if let Some(row) = freezing.users.pop() {
            self.users.write_row(self.id, row, &mut self.sessions.freezer);
            return Ok(false);
        }
        if !freezing.deleted.write(self.id, &mut self.sessions.freezer) || !self.sessions.freezer.catch_up() {
            return Ok(false);
        }
        self.sessions.freezer.release_deleted_pages(&RowReader { tables, frozen: &self.frozen, fresh: None })
    }

    fn finish_freeze(&mut self) {
        let Some(freezing) = self.freezing.take() else { return };
        let freezer = &mut self.sessions.freezer;
        self.totals.unfrozen_bytes -= freezer.take_packed_bytes();
        self.added.finish_freeze();
        let (Freezing { applied, next_session, last_delayed, ledger, .. }, next_message) =
            (*freezing, freezer.large_messages.last());
        let mut changes = Vec::new();
        let meta = MetaV1 { applied, next_session, next_message };
        parts::put(&mut changes, &keys::meta(self.id), codec::encode_meta(meta, last_delayed, ledger), 1);
        freezer.write(changes);
        self.frozen.push(freezer.finish());
        self.frozen_applied = applied;
    }

    /// The frozen changes are in the tables now.
    pub fn thaw(&mut self) {
        self.frozen = FrozenRows::default();
    }
}
