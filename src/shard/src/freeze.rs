//! Freezing: converts the changes since the last freeze into row writes and deletions for a checkpoint.
//!
//! A freeze runs in steps, and operations may be applied between them: see [`Freezer`].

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

/// The number of rows or pages to delete in one step.
const DELETE_BATCH: usize = 64;

/// The rows of ended sessions and removed retained messages, which the next freeze deletes.
#[derive(Debug, Default)]
pub(crate) struct DeletedRows {
    /// Each row with its number of parts.
    rows: Vec<(DeletedRow, u16)>,
    pages: Vec<(SessionId, PageRef)>,
}

#[derive(Debug)]
enum DeletedRow {
    Session(SessionId),
    Queue(SessionId),
    Subscription(SessionId, u32),
    Group(SessionId),
    Retained(u64),
}

impl DeletedRows {
    /// Records the rows of a session for deletion.
    pub(crate) fn delete_session(&mut self, session: &Session) {
        self.add(DeletedRow::Session(session.id), session.rows.session_row_parts);
        self.add(DeletedRow::Queue(session.id), session.rows.queue_parts);
        self.delete_memberships(session);
        self.pages.extend(session.queue.pages.iter().map(|&page| (session.id, page)));
    }

    /// Records only a session's subscription rows, or a shared subscription's holder row, for deletion.
    pub(crate) fn delete_memberships(&mut self, session: &Session) {
        self.add(DeletedRow::Group(session.id), session.rows.group_parts);
        for &(row, parts) in session.rows.subscription_changes.iter().flat_map(|changes| &changes.removed) {
            self.add(DeletedRow::Subscription(session.id, row), parts);
        }
        for (_, subscribed) in session.subscriptions.iter() {
            self.add(DeletedRow::Subscription(session.id, subscribed.row), subscribed.parts);
        }
    }

    fn add(&mut self, row: DeletedRow, parts: u16) {
        if parts != 0 {
            self.rows.push((row, parts));
        }
    }

    /// Records rows of retained messages for deletion: the number of each, and its parts.
    pub(crate) fn delete_retained(&mut self, rows: Vec<(u64, u16)>) {
        self.rows.extend(rows.into_iter().map(|(number, parts)| (DeletedRow::Retained(number), parts)));
    }

    /// The approximate memory used by these lists.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.rows.len() * size_of::<(DeletedRow, u16)>() + self.pages.len() * size_of::<(SessionId, PageRef)>()
    }

    /// Deletes one batch of rows. Returns true if none remain.
    fn write(&mut self, shard: ShardId, freezer: &mut Freezer) -> bool {
        let pages = self.pages.len().saturating_sub(DELETE_BATCH);
        let mut changes = Vec::new();
        while changes.len() < DELETE_BATCH
            && let Some((row, parts)) = self.rows.pop()
        {
            let base = match row {
                DeletedRow::Session(id) => keys::session(shard, id),
                DeletedRow::Queue(id) => keys::queue(shard, id),
                DeletedRow::Group(id) => keys::group(shard, id),
                DeletedRow::Retained(number) => keys::retained(shard, number),
                DeletedRow::Subscription(id, row) => keys::subscription(shard, id, row),
            };
            parts::remove(&mut changes, &base, parts);
        }
        freezer.add_work(changes.len());
        freezer.write(changes);
        self.pages.drain(pages..).for_each(|(id, page)| freezer.delete_page(id, page));
        self.rows.is_empty() && self.pages.is_empty()
    }
}

/// The remaining work of a freeze, and the shard's counters from when it began.
#[derive(Debug)]
pub(crate) struct FreezeProgress {
    applied: u64,
    next_session: u64,
    last_delayed: u64,
    ledger: Option<ShardLedger>,
    sessions: Vec<SessionId>,
    deleted: DeletedRows,
    /// The numbers of the retained-message rows to write.
    retained: Vec<u64>,
    users: Vec<(Id, Option<UserRow>)>,
}

impl Shard {
    /// Returns the net row changes since the last freeze, in key order. They include the applied index.
    ///
    /// Until [`thaw`](Self::thaw) is called, reads see these changes layered over the tables, and another freeze
    /// returns the union of both. This is the single-step form of [`begin_freeze`](Self::begin_freeze) and
    /// [`continue_freeze`](Self::continue_freeze).
    ///
    /// # Errors
    /// When the tables cannot be read. The next call resumes the freeze.
    pub fn freeze(&mut self, tables: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError> {
        while !self.prepare_freeze(usize::MAX) {}
        self.begin_freeze();
        loop {
            if let Some(rows) = self.continue_freeze(tables, usize::MAX)? {
                return Ok(Arc::new(rows.to_changes()));
            }
        }
    }

    /// Writes long subscription lists in advance, so that no session is slow to write during the freeze. Stops after
    /// about `work` entries or KiB. Returns whether the freeze may begin.
    pub fn prepare_freeze(&mut self, work: usize) -> bool {
        self.sessions.freezer.take_work();
        while let Some(id) = self.dirty_sessions.items().get(self.prepared_sessions) {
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

    /// Begins a freeze of the current state, unless one is in progress. Later operations belong to the next freeze.
    pub fn begin_freeze(&mut self) {
        if self.freezing.is_some() || !self.is_dirty() {
            return;
        }
        (self.prepared_sessions, self.unfrozen_session_bytes) = (0, 0);
        let (sessions, mark) = self.dirty_sessions.take();
        let freezer = &mut self.sessions.freezer;
        debug_assert!(self.fan_outs.is_empty(), "a freeze must not begin within an operation");
        freezer.begin(mark, self.ledger.is_some());
        self.pins.begin_freeze(self.id, freezer);
        self.records.begin_freeze(self.id, freezer);
        self.added_bytes.begin_freeze();
        let mut changes = Vec::new();
        self.batch_dedup.freeze(self.id, &mut changes);
        freezer.write(changes);
        self.publication_dedup.begin_freeze();
        self.delayed.begin_freeze();
        let retained = self.retained.begin_freeze(&mut self.deleted_rows);
        self.freezing = Some(Box::new(FreezeProgress {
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

    /// Writes about `work` more entries or KiB. When the freeze is complete, returns its changes, including those of
    /// earlier freezes that were not thawed.
    ///
    /// # Errors
    /// When the tables cannot be read. The next call resumes the freeze.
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

    /// Writes a few more rows. Returns true if none remain.
    fn write_next(&mut self, tables: &dyn Tables) -> Result<bool, TablesError> {
        let Some(freezing) = &mut self.freezing else { return Ok(true) };
        if let Some((id, pages)) = self.sessions.freezer.pack_next_entries() {
            match self.sessions.stored_mut_without_write(&id) {
                Some((session, _)) => pages.into_iter().for_each(|page| session.queue.add_page(page)),
                // The session has ended since the freeze began.
                None => self.deleted_rows.pages.extend(pages.into_iter().map(|page| (id, page))),
            }
            return Ok(false);
        }
        if let Some(id) = freezing.sessions.pop() {
            if let Some((session, freezer)) = self.sessions.stored_mut_without_write(&id) {
                freezer.write_before_change(session);
            }
            return Ok(false);
        }
        if let Some(row) = freezing.retained.pop() {
            self.retained.write_row(row, &mut self.sessions.freezer);
            return Ok(false);
        }
        if let Some(changes) = self.publication_dedup.next_row(self.id) {
            self.sessions.freezer.add_work(1);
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
        if !freezing.deleted.write(self.id, &mut self.sessions.freezer) || !self.sessions.freezer.run_deferred_work() {
            return Ok(false);
        }
        self.sessions.freezer.release_deleted_pages(&RowReader { tables, frozen: &self.frozen, in_progress: None })
    }

    fn finish_freeze(&mut self) {
        let Some(freezing) = self.freezing.take() else { return };
        let freezer = &mut self.sessions.freezer;
        self.totals.unfrozen_bytes -= freezer.take_packed_bytes();
        self.added_bytes.finish_freeze();
        let (FreezeProgress { applied, next_session, last_delayed, ledger, .. }, next_message) =
            (*freezing, freezer.large_messages.last_id());
        let mut changes = Vec::new();
        let meta = MetaV1 { applied, next_session, next_message };
        parts::put(&mut changes, &keys::meta(self.id), codec::encode_meta(meta, last_delayed, ledger), 1);
        freezer.write(changes);
        self.frozen.push(freezer.finish());
        self.frozen_applied = applied;
    }

    /// Drops the frozen changes from memory. Call this after they were written to the tables.
    pub fn thaw(&mut self) {
        self.frozen = FrozenRows::default();
    }
}
