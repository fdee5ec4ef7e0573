//! Freezing: converts the changes since the last freeze into row writes and deletions for a checkpoint.
//!
//! A freeze runs in steps, and operations may be applied between them: see [`Freezer`].

use crate::codec::{self, MetaV1};
use crate::erasure::Erasure;
use crate::freeze_task::{FreezeTask, Work};
use crate::freezer::Freezer;
use crate::keys;
use crate::ledger::ShardLedger;
use crate::page::PageRef;
use crate::protocol::{BASE_PROTOCOL, allows_row};
use crate::rows::RowReader;
use crate::session::Session;
use crate::shard::Shard;
use crate::topic_index::IndexUpdate;
use nightjar_base::{Change, FrozenRows, SessionId, ShardId, Tables, TablesError, parts};
use nightjar_dynsec::{Id, Row as UserRow};
use std::sync::Arc;

/// The number of rows or pages to delete in one step.
const DELETIONS_PER_STEP: usize = 64;

/// The rows of ended sessions and removed retained messages, which the next freeze deletes.
#[derive(Debug, Default)]
pub(crate) struct DeletedRows {
    /// The rows to delete, each with the number of parts in which it is stored.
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
    /// Schedules the deletion of a session's rows.
    pub(crate) fn delete_session(&mut self, session: &Session) {
        self.add(DeletedRow::Session(session.id), session.rows.session_row_parts);
        self.add(DeletedRow::Queue(session.id), session.rows.queue_row_parts);
        self.delete_subscriptions_and_assignments(session);
        self.pages.extend(session.queue.pages.iter().map(|&page| (session.id, page)));
    }

    /// Schedules the deletion of a session's subscription rows, or of the row with a shared subscription's assignments.
    /// The queue's rows are kept.
    pub(crate) fn delete_subscriptions_and_assignments(&mut self, session: &Session) {
        self.add(DeletedRow::Group(session.id), session.rows.assignments_row_parts);
        for &(row, parts) in session.rows.subscription_changes.iter().flat_map(|changes| &changes.removed_rows) {
            self.add(DeletedRow::Subscription(session.id, row), parts);
        }
        for (_, subscribed) in session.subscriptions.iter() {
            self.add(DeletedRow::Subscription(session.id, subscribed.row_number), subscribed.part_count);
        }
    }

    fn add(&mut self, row: DeletedRow, parts: u16) {
        if parts != 0 {
            self.rows.push((row, parts));
        }
    }

    /// Schedules the deletion of rows of retained messages, given as (row number, number of parts).
    pub(crate) fn delete_retained_rows(&mut self, rows: Vec<(u64, u16)>) {
        self.rows.extend(rows.into_iter().map(|(number, parts)| (DeletedRow::Retained(number), parts)));
    }

    /// The approximate memory, in bytes, used by the lists of rows and pages to delete.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.rows.len() * size_of::<(DeletedRow, u16)>() + self.pages.len() * size_of::<(SessionId, PageRef)>()
    }

    /// Deletes one batch of rows. Returns true if none remain.
    fn delete_next_batch(&mut self, shard: ShardId, freezer: &mut Freezer) -> bool {
        let pages = self.pages.len().saturating_sub(DELETIONS_PER_STEP);
        let mut changes = Vec::new();
        while changes.len() < DELETIONS_PER_STEP
            && let Some((row, parts)) = self.rows.pop()
        {
            let base = match row {
                DeletedRow::Session(id) => keys::session_key(shard, id),
                DeletedRow::Queue(id) => keys::queue_key(shard, id),
                DeletedRow::Group(id) => keys::assignments_key(shard, id),
                DeletedRow::Retained(number) => keys::retained_key(shard, number),
                DeletedRow::Subscription(id, row) => keys::subscription_key(shard, id, row),
            };
            parts::remove(&mut changes, &base, parts);
        }
        freezer.add_work_units(changes.len());
        freezer.write_changes(changes);
        self.pages.drain(pages..).for_each(|(id, page)| freezer.delete_page(id, page));
        self.rows.is_empty() && self.pages.is_empty()
    }
}

/// The remaining work of a freeze, together with the values that the shard's counters had when the freeze began.
#[derive(Debug)]
pub(crate) struct FreezeProgress {
    applied_index: u64,
    protocol: u16,
    next_session_id: u64,
    last_delayed_number: u64,
    ledger: Option<ShardLedger>,
    sessions_to_write: Vec<SessionId>,
    rows_to_delete: DeletedRows,
    /// The numbers of the retained-message rows to write.
    retained_rows_to_write: Vec<u64>,
    user_rows_to_write: Vec<(Id, Option<UserRow>)>,
    erasures: Vec<Erasure>,
    index_updates: Vec<IndexUpdate>,
}

impl Shard {
    /// Captures the state for a checkpoint. Returns the net row changes since the last freeze, in key order. They
    /// include the applied index.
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

    /// Prepares the next freeze by writing long subscription lists in advance, so that no session is slow to write
    /// later. Stops after about `work` units (one per subscription or KiB written). Returns true when the freeze may
    /// begin.
    pub fn prepare_freeze(&mut self, work: usize) -> bool {
        self.sessions.freezer.take_work_units();
        while let Some(id) = self.dirty_sessions.items().get(self.prepared_session_count) {
            if self.freeze_progress.is_some() || !self.is_dirty() {
                break;
            }
            if !self.sessions.write_subscriptions_ahead(id, work) {
                return false;
            }
            self.prepared_session_count += 1;
        }
        true
    }

    /// Begins capturing the current state for a checkpoint, unless a freeze is already in progress. Later operations
    /// belong to the next freeze.
    pub fn begin_freeze(&mut self) {
        if self.freeze_progress.is_some() || !self.is_dirty() {
            return;
        }
        (self.prepared_session_count, self.unfrozen_session_bytes) = (0, 0);
        let (sessions, mark) = self.dirty_sessions.take_for_freeze();
        let freezer = &mut self.sessions.freezer;
        debug_assert!(self.pending_fan_outs.is_empty(), "a freeze must not begin within an operation");
        freezer.begin(mark, self.ledger.is_some());
        self.pinned_messages.begin_freeze(self.id, freezer);
        self.records.begin_freeze(self.id, freezer);
        self.added_bytes.begin_freeze();
        let mut changes = Vec::new();
        self.batch_dedup.append_row_changes(self.id, &mut changes);
        freezer.write_changes(changes);
        self.publication_dedup.begin_freeze();
        self.delayed.begin_freeze();
        let retained = self.retained.begin_freeze(&mut self.deleted_rows);
        self.freeze_progress = Some(Box::new(FreezeProgress {
            applied_index: self.applied_index,
            protocol: self.protocol,
            next_session_id: self.next_session_id,
            last_delayed_number: self.delayed.last_serial_number,
            ledger: self.ledger.clone(),
            sessions_to_write: sessions,
            rows_to_delete: std::mem::take(&mut self.deleted_rows),
            retained_rows_to_write: retained,
            user_rows_to_write: self.users.directory.take_changed_rows(),
            erasures: self.take_erasures(),
            index_updates: match self.protocol > BASE_PROTOCOL {
                true => self.plan_index_updates(),
                false => Vec::new(),
            },
        }));
    }

    /// Continues the freeze for about `work` units (one per entry or KiB written). When the freeze is complete, returns
    /// its row changes, including those of earlier freezes that were not [thawed](Self::thaw).
    ///
    /// # Errors
    /// When the tables cannot be read. The next call resumes the freeze.
    pub fn continue_freeze(&mut self, tables: &dyn Tables, work: usize) -> Result<Option<FrozenRows>, TablesError> {
        self.sessions.freezer.take_work_units();
        let mut done = 0;
        while done < work {
            if self.write_next_rows(tables)? {
                self.finish_freeze();
                return Ok(Some(self.frozen_rows.clone()));
            }
            if self.freeze_task.is_some() {
                break;
            }
            done += self.sessions.freezer.take_work_units();
        }
        Ok(None)
    }

    /// Writes the next few rows of the freeze in progress. Returns true if none remain.
    fn write_next_rows(&mut self, tables: &dyn Tables) -> Result<bool, TablesError> {
        if self.complete_freeze_task(tables)? {
            return Ok(false);
        }
        let Some(freeze_progress) = &mut self.freeze_progress else { return Ok(true) };
        if freeze_progress.protocol > BASE_PROTOCOL
            && let Some((id, batch)) = self.sessions.freezer.next_batch()
        {
            self.freeze_task = Some(FreezeTask::new(id, Work::Pack(batch)));
            return Ok(false);
        }
        if let Some((id, pages)) = self.sessions.freezer.pack_next_entries() {
            self.add_pages(id, pages);
            return Ok(false);
        }
        if let Some(id) = freeze_progress.sessions_to_write.pop() {
            if let Some((session, freezer)) = self.sessions.any_queue_mut_without_write(&id) {
                freezer.write_before_change(session);
            }
            return Ok(false);
        }
        if let Some(row) = freeze_progress.retained_rows_to_write.pop() {
            self.retained.write_row(row, &mut self.sessions.freezer);
            return Ok(false);
        }
        if let Some(changes) = self.publication_dedup.take_next_row_changes(self.id) {
            self.sessions.freezer.add_work_units(1);
            self.sessions.freezer.write_changes(changes);
            return Ok(false);
        }
        if self.delayed.write_next_row(self.id, &mut self.sessions.freezer) {
            return Ok(false);
        }
        if let Some(row) = freeze_progress.user_rows_to_write.pop() {
            self.users.write_row(self.id, row, &mut self.sessions.freezer);
            return Ok(false);
        }
        if !freeze_progress.rows_to_delete.delete_next_batch(self.id, &mut self.sessions.freezer)
            || !self.sessions.freezer.run_deferred_work()
            || !self.update_history_rows()
        {
            return Ok(false);
        }
        self.sessions.freezer.release_deleted_pages(&RowReader {
            tables,
            frozen_rows: &self.frozen_rows,
            current_freeze_rows: None,
        })
    }

    pub(crate) fn add_pages(&mut self, id: SessionId, pages: Vec<PageRef>) {
        match self.sessions.any_queue_mut_without_write(&id) {
            Some((session, _)) => pages.into_iter().for_each(|page| session.queue.add_page(page)),
            // The session has ended since the freeze began, so the next freeze deletes the new pages.
            None => self.deleted_rows.pages.extend(pages.into_iter().map(|page| (id, page))),
        }
    }

    /// Takes the next step in erasing messages from the rows and in indexing streams. Returns true if none remains.
    fn update_history_rows(&mut self) -> bool {
        let Some(mut progress) = self.freeze_progress.take() else { return true };
        let FreezeProgress { erasures, index_updates, .. } = &mut *progress;
        let is_done = erasures.is_empty() && index_updates.is_empty();
        if self.delete_trimmed_segment(index_updates) {
            self.sessions.freezer.add_work_units(1);
        } else if let Some(erasure) = erasures.last_mut() {
            self.freeze_task = self.next_erasure_task(erasure);
            erasures.pop_if(|_| self.freeze_task.is_none());
        } else if let Some(update) = index_updates.last_mut() {
            self.freeze_task = self.next_index_task(update);
            index_updates.pop_if(|_| self.freeze_task.is_none());
        }
        self.freeze_progress = Some(progress);
        is_done
    }

    fn finish_freeze(&mut self) {
        let Some(freeze_progress) = self.freeze_progress.take() else { return };
        let freezer = &mut self.sessions.freezer;
        self.totals.unfrozen_bytes -= freezer.take_packed_bytes();
        self.added_bytes.finish_freeze();
        let (
            FreezeProgress { applied_index, protocol, next_session_id, last_delayed_number, ledger, .. },
            next_message,
        ) = (*freeze_progress, freezer.large_messages.last_id());
        let mut changes = Vec::new();
        let meta = MetaV1 { applied: applied_index, next_session: next_session_id, next_message };
        parts::put(
            &mut changes,
            &keys::meta_key(self.id),
            codec::encode_meta_row(meta, last_delayed_number, ledger, protocol),
            1,
        );
        freezer.write_changes(changes);
        self.frozen_rows.push(freezer.finish());
        debug_assert!(
            self.frozen_rows.iter().all(|(key, value)| value.is_none_or(|value| allows_row(protocol, key, value))),
            "a row has a format that protocol {protocol} does not allow"
        );
        self.last_frozen_index = applied_index;
    }

    /// Frees the in-memory copy of the changes that were captured for a checkpoint. Call this after they were written
    /// to the tables.
    pub fn thaw(&mut self) {
        self.frozen_rows = FrozenRows::default();
    }
}
