//! Checkpoints: writes the net changes of each group into the tables and frees old journal segments.
//!
//! ```text
//! freeze (in short locked steps) ─► checkpoint record (synced) ─► tables (in chunks, synced) ─► thaw (locked)
//! ```
//! After the record is written, recovery completes an interrupted checkpoint; before that the tables are unchanged. A
//! segment is freed one round after the checkpoints of all groups have passed it.

pub(crate) mod feed;
pub(crate) mod scheduler;

use super::backup::ShardTotals;
use super::core::{CheckpointJob, Core, JournalRequest};
use super::record::encode_checkpoint_parts;
use super::segment;
use super::stats::Counters;
use crate::allowance::CHECKPOINT_SPACE_PER_CHANGE;
use crate::state_machine::StateMachine;
use crate::table_engine::{AppliedState, EngineError, copy_into_write_chunks};
use crate::unlocked_reads::{FetchedRows, UnlockedShard};
use nightjar_base::{FrozenRows, ShardId};
use nightjar_platform::thread;
use nightjar_shard::{Change, FreezeTask};
use nightjar_telemetry::LogThrottle;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const MAX_PART_BYTES: usize = 512 << 10;
/// The units of work (one per entry or KiB encoded) that a checkpoint does each time it locks a shard. That takes 1 to
/// 2 ms, during which no durable operation is acknowledged.
const FREEZE_WORK_PER_STEP: usize = 1000;
/// How long a checkpoint pauses between its steps while a message is being queued for many subscribers. That fan-out
/// needs the same shard lock, and delays all acknowledgements until it ends.
const FAN_OUT_PAUSE: Duration = Duration::from_millis(20);
/// The most journal space that is kept for other records during a checkpoint.
const JOURNAL_HEADROOM_BYTES: u64 = 1 << 20;
/// The minimum free space for using `TableEngine::preinsert_keys`. Preinserted rows are packed so densely that deleting
/// them first needs new sled segments. Without preinsertion, sled leaves unused segments that allow a full disk to be
/// emptied.
pub(crate) const AMPLE_SPACE_BYTES: u64 = 256 << 20;
/// Without cleaning, a large deletion grows the database by up to half of the deleted data. This much cleaning lets the
/// deletion reuse the segments that it has emptied.
const CLEANING_WRITES_PER_DELETION: usize = 5;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the checkpoint thread checks for a shutdown while it waits to retry after an error.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The shortest time between two warnings about the same fault. Under load, rounds are only milliseconds apart.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

struct Checkpointer {
    core: Arc<Core>,
    /// For each Raft group, the log index of its checkpoint before the latest round of checkpoints.
    previous_checkpoint_indexes: Vec<u64>,
    /// Whether at least [`AMPLE_SPACE_BYTES`] of disk space was free when the current checkpoint began.
    has_ample_space: bool,
    /// Whether the free space was less than the database when the current checkpoint began.
    is_cramped: bool,
    free_space_warnings: LogThrottle,
    segment_removal_warnings: LogThrottle,
}

/// The error for a round of checkpoints that was aborted because the store is stopping or the journal has failed.
struct CheckpointAborted;

impl Core {
    /// The journal space that is kept for other records during a checkpoint.
    pub(crate) fn journal_headroom_bytes(&self) -> u64 {
        JOURNAL_HEADROOM_BYTES.min(self.config.segment_bytes)
    }
}

impl Checkpointer {
    fn new(core: Arc<Core>) -> Self {
        let previous_checkpoints = vec![0; core.checkpointed_indexes.len()];
        Self {
            core,
            previous_checkpoint_indexes: previous_checkpoints,
            has_ample_space: false,
            is_cramped: false,
            free_space_warnings: LogThrottle::new(WARNING_INTERVAL),
            segment_removal_warnings: LogThrottle::new(WARNING_INTERVAL),
        }
    }

    fn checkpointed_index(&self, group: usize) -> u64 {
        self.core.checkpointed_indexes[group].load(Ordering::Acquire)
    }

    /// Checkpoints the groups that have changed, and frees old journal segments. If `with_shards` is false, only the
    /// control group is written: it is small, and a restarted node needs it to find the other nodes.
    fn checkpoint_groups(&mut self, with_shards: bool) -> Result<(), CheckpointAborted> {
        let mut is_paused = false;
        for group in 0..self.core.group_count() {
            // This frees the segments before the group's last checkpoint, even if there is no space for another one.
            self.previous_checkpoint_indexes[group] = self.checkpointed_index(group);
            let applied = self.core.with_group_state(group, |state, _| state.applied());
            if applied <= self.checkpointed_index(group) || (!with_shards && group < self.core.shards.len()) {
                continue;
            }
            let changes = self.core.overlay_bytes_by_group[group][0].load(Ordering::Relaxed) as u64;
            if !self.reserve_space(changes) {
                is_paused = true;
            } else if self.core.try_claim_rows(group) {
                self.core.allowance.checkpoint_bytes.store(changes, Ordering::Relaxed);
                let done = self.checkpoint_group(group);
                self.core.checkpoint_in_progress_bytes.store(0, Ordering::Relaxed);
                self.core.allowance.checkpoint_bytes.store(0, Ordering::Relaxed);
                self.core.release_row_claim(group);
                done?;
            }
        }
        self.trim_journal()?;
        self.record_pause(is_paused);
        self.core.progress.save();
        self.core.measure_allowance();
        if is_paused {
            // Publishers may be waiting for the checkpoint, so retry soon.
            thread::sleep(MIN_RETRY_DELAY);
            self.core.request_checkpoint();
        }
        Ok(())
    }

    /// Returns whether the disk has room for a checkpoint of `changes` bytes. The allowance keeps that room free, but
    /// other programs and replicated entries can take it.
    ///
    /// sled recovers badly from a full disk, so the journal must hit the limit first: when space is low, sled's share
    /// is preallocated.
    fn reserve_space(&mut self, changes: u64) -> bool {
        let core = Arc::clone(&self.core);
        if core.is_in_memory() {
            return true;
        }
        self.trim_spare_segments();
        let free = core.segment_pool.measure_space(core.segments.size().allocated_bytes).unwrap_or_else(|error| {
            if let Some(held_back) = self.free_space_warnings.admit(core.config.clock.tick()) {
                tracing::warn!(%error, held_back, "cannot determine the free disk space");
            }
            u64::MAX
        });
        let (needed, (tables, preallocated)) = (CHECKPOINT_SPACE_PER_CHANGE * changes, core.engine.size());
        self.has_ample_space = free >= AMPLE_SPACE_BYTES + needed + changes;
        self.is_cramped = free < tables;
        if !self.is_space_low(free, changes) {
            return true;
        }
        // The journal's share must stay free: otherwise the journal waits for space while the checkpoint waits for it.
        let share = needed / 2;
        let in_journal = share + core.journal_headroom_bytes();
        let room = (free + preallocated).saturating_sub(in_journal.saturating_sub(core.segment_pool.spare_bytes()));
        share <= room && core.engine.reserve(share, share.max(room / 2)).is_ok()
    }

    fn record_pause(&self, is_paused: bool) {
        if is_paused != self.core.counters.are_checkpoints_paused.swap(is_paused, Ordering::Relaxed) {
            let folder = self.core.files.directory().display();
            if is_paused {
                tracing::warn!(%folder, "the disk is nearly full: checkpoints are paused until space is freed");
            } else {
                tracing::info!(%folder, "disk space is available again: checkpoints resume");
            }
        }
    }

    fn checkpoint_group(&mut self, number: usize) -> Result<(), CheckpointAborted> {
        let id = ShardId(u16::try_from(number).expect("there are at most 1025 groups"));
        let [_, unbounded] = &self.core.overlay_bytes_by_group[number];
        let frozen_bytes = unbounded.load(Ordering::Relaxed).min(self.core.config.checkpoint_overlay_bytes);
        let (applied_state, totals, changes) = self.freeze_group(number)?;
        self.core.checkpoint_in_progress_bytes.store(frozen_bytes, Ordering::Relaxed);
        let applied_states = [applied_state.to_row(id)];
        if !self.core.is_in_memory() {
            // A standalone node omits the applied-state row from the journal, because recovery derives it from the
            // index.
            let trailing_rows: &[Change] = if applied_state.members.is_empty() { &[] } else { &applied_states };
            self.write_parts_to_journal(id, applied_state.point.index, &changes, trailing_rows)?;
        }
        let feed = &self.core.checkpoint_feeds[number];
        feed.begin_checkpoint(&changes, &applied_state, totals);
        self.write_tables(&changes, &applied_states)?;
        feed.end_checkpoint();
        self.core.with_group_state(number, |state, _| {
            state.thaw();
            self.core.update_state_totals(number, state);
        });
        self.core.checkpointed_indexes[number].store(applied_state.point.index, Ordering::Release);
        Counters::add(&self.core.counters.completed_checkpoints, 1);
        Counters::add(&self.core.counters.checkpointed_rows, changes.len() as u64);
        Ok(())
    }

    /// Captures a group's changes since its last checkpoint, in short steps so that operations are not blocked for
    /// long. Returns the applied state, the totals and the changes.
    fn freeze_group(&self, number: usize) -> Result<(AppliedState, ShardTotals, FrozenRows), CheckpointAborted> {
        let replicated = self.core.replicated.get().is_some();
        while !self.core.with_group_state(number, |state, _| state.prepare_freeze(FREEZE_WORK_PER_STEP)) {}
        let position = |state: &dyn StateMachine, applied_state: &AppliedState| {
            let applied = if replicated { applied_state.clone() } else { AppliedState::standalone(state.applied()) };
            (applied, state.totals())
        };
        let frozen_position = loop {
            let frozen_position = self.core.with_group_state(number, |state, applied| {
                (!state.is_within_entry()).then(|| state.begin_freeze().then(|| position(state, applied)))
            });
            match frozen_position {
                Some(frozen_position) => break frozen_position,
                // A log entry is half applied and may never be finished during shutdown. Aborting is safe, because the
                // journal contains the whole entry.
                None if self.core.is_stopping() => return Err(CheckpointAborted),
                None => thread::sleep(crate::replicated::CHECKPOINT_POLL_INTERVAL),
            }
        };
        let (mut pause, mut rows) = (MIN_RETRY_DELAY, FetchedRows::default());
        let mut task: Option<Arc<FreezeTask>> = None;
        loop {
            self.check_not_abandoned()?;
            if self.core.with_group_state(number, |state, _| state.is_within_entry()) {
                thread::sleep(FAN_OUT_PAUSE);
            }
            if let Some(Err(error)) = task.take().map(|task| task.run(&UnlockedShard::new(&self.core, number))) {
                self.reopen_tables(&error.to_string(), &mut pause)?;
                task = self.core.with_group_state(number, |state, _| state.freeze_task());
                continue;
            }
            let (frozen, (applied_state, totals)) = self.core.with_group_state(number, |state, applied| {
                let frozen = state.continue_freeze(&rows, FREEZE_WORK_PER_STEP);
                task = state.freeze_task();
                self.core.update_state_totals(number, state);
                (frozen, frozen_position.clone().unwrap_or_else(|| position(state, applied)))
            });
            if rows.should_discard() {
                // Discard the fetched rows to bound memory, because a checkpoint may read every page of a long queue.
                rows = FetchedRows::default();
                continue;
            }
            match rows
                .fetch_missing_rows(&*self.core.engine)
                .and_then(|fetched| if fetched { Ok(None) } else { frozen })
            {
                Ok(Some(changes)) => return Ok((applied_state, totals, changes)),
                Ok(None) => {}
                Err(error) => self.reopen_tables(&error.to_string(), &mut pause)?,
            }
        }
    }

    /// Writes the changes into the journal in parts, so that memory does not hold a second copy of them.
    fn write_parts_to_journal(
        &self,
        shard: ShardId,
        index: u64,
        changes: &FrozenRows,
        trailing_rows: &[Change],
    ) -> Result<(), CheckpointAborted> {
        let base = self.checkpointed_index(usize::from(shard.0));
        for payload in encode_checkpoint_parts(
            base,
            changes.iter().chain(trailing_rows.iter().map(Change::as_row)),
            MAX_PART_BYTES,
        ) {
            self.check_not_abandoned()?;
            self.request_and_wait(JournalRequest::Part { shard, index, payload })?;
        }
        Ok(())
    }

    /// Passes `request` to the journal thread, and waits until the result is on disk.
    fn request_and_wait(&self, request: JournalRequest) -> Result<(), CheckpointAborted> {
        let (done, written) = mpsc::sync_channel(1);
        {
            let mut queue = self.core.queue.lock();
            if queue.closed {
                return Err(CheckpointAborted);
            }
            queue.checkpoint_job = Some(CheckpointJob { request, done_sender: done });
            self.core.writer_wakeup.notify_one();
        }
        thread::recv(&written).map_err(|_| CheckpointAborted)
    }

    /// Writes the changes into the tables. They are absolute values, so a retry overwrites a failed attempt.
    fn write_tables(&self, changes: &FrozenRows, last: &[Change]) -> Result<(), CheckpointAborted> {
        let mut pause = MIN_RETRY_DELAY;
        loop {
            let engine = &self.core.engine;
            // Write the rows without syncing, because recovery can restore them from the journal. The applied-state row
            // is written after the sync, and marks them as durable.
            let preinserted = if self.has_ample_space { engine.preinsert_keys(&mut changes.iter()) } else { Ok(()) };
            let written = preinserted.and_then(|()| {
                copy_into_write_chunks(changes)
                    .take_while(|_| self.check_not_abandoned().is_ok())
                    .try_for_each(|chunk| self.write_chunk(&chunk))
            });
            self.check_not_abandoned()?;
            let written = written.and_then(|()| engine.sync()).and_then(|()| engine.write(last));
            match written {
                Ok(()) => return Ok(()),
                Err(EngineError::Retry(error)) => self.reopen_tables(&error.to_string(), &mut pause)?,
                Err(EngineError::Lost(why)) => return Err(self.report_fatal_error(&why)),
            }
        }
    }

    fn write_chunk(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.core.engine.write_unsynced(chunk)?;
        if !self.is_cramped {
            return Ok(());
        }
        let deletions = chunk.iter().filter(|row| row.value.is_none()).count();
        self.core.engine.clean(CLEANING_WRITES_PER_DELETION * deletions)
    }

    /// Opens the tables again after an error, with increasing delays.
    fn reopen_tables(&self, error: &str, pause: &mut Duration) -> Result<(), CheckpointAborted> {
        Counters::add(&self.core.counters.tables_errors, 1);
        tracing::error!(%error, "writing the tables failed: reopening the database; the journal still has the unwritten changes");
        // sled can need more space than the checkpoint has reserved. No data can be deleted until the checkpoint ends.
        let free = self.core.files.free_space().unwrap_or(u64::MAX);
        if free < self.core.compaction_reserve.bytes() {
            self.core.compaction_reserve.release();
        } else if free < JOURNAL_HEADROOM_BYTES {
            self.record_pause(true);
        }
        let mut waited = Duration::ZERO;
        while waited < *pause {
            if self.core.is_stopping() {
                return Err(CheckpointAborted);
            }
            thread::sleep(STOP_POLL_INTERVAL);
            waited += STOP_POLL_INTERVAL;
        }
        *pause = (*pause * 2).min(MAX_RETRY_DELAY);
        match self.core.engine.reopen() {
            Ok(()) => Ok(()),
            Err(EngineError::Lost(why)) => Err(self.report_fatal_error(&why)),
            Err(EngineError::Retry(error)) => {
                tracing::error!(%error, "cannot reopen the database");
                Ok(())
            }
        }
    }

    /// Fails once the shutdown timeout has expired. Recovery treats the abandoned checkpoint like a crash.
    fn check_not_abandoned(&self) -> Result<(), CheckpointAborted> {
        if self.core.checkpoint_signal.lock().must_abandon_checkpoint { Err(CheckpointAborted) } else { Ok(()) }
    }

    fn report_fatal_error(&self, why: &str) -> CheckpointAborted {
        self.core.report_fatal_error(why);
        CheckpointAborted
    }

    /// For each group, the index up to which the journal is obsolete. Unpurged log entries are kept for followers.
    fn obsolete_log_indexes(&self) -> Vec<u64> {
        let Some(replicated) = self.core.replicated.get() else { return self.previous_checkpoint_indexes.clone() };
        let purged = replicated.logs.iter().map(|log| log.lock().last_durably_purged().index);
        self.previous_checkpoint_indexes
            .iter()
            .zip(purged)
            .map(|(previous_checkpoints, purged)| purged.min(*previous_checkpoints))
            .collect()
    }

    fn trim_journal(&self) -> Result<(), CheckpointAborted> {
        while let Some(old) = self.core.segments.take_obsolete_segment(&self.obsolete_log_indexes()) {
            let name = segment::file_name(old.first_record);
            let retired = match self.core.segment_pool.retire_segment(&name) {
                Ok(retired) => retired,
                // Treat a missing file as removed, or it would block the removal of all later segments forever.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                Err(error) => {
                    // Recovery skips the segment, so it only wastes space until the next start.
                    if let Some(held_back) = self.segment_removal_warnings.admit(self.core.config.clock.tick()) {
                        tracing::warn!(%error, segment = %name, held_back, "cannot remove a segment of the journal");
                    }
                    self.core.segments.put_back(old);
                    break;
                }
            };
            if let Err(error) = self.core.files.sync_directory() {
                return Err(self.report_fatal_error(&format!("the data directory could not be synced: {error}")));
            }
            retired.into_iter().for_each(|name| self.core.segment_pool.recycle(name, old.length));
        }
        self.core.segments.record_kept_for_followers(&self.previous_checkpoint_indexes);
        self.core.update_journal_size();
        self.trim_spare_segments();
        Ok(())
    }

    /// Deletes the spare segment files that exceed the journal's budget. When disk space is low, keeps only the
    /// minimum, because the tables may need the space.
    fn trim_spare_segments(&self) {
        let core = &self.core;
        let changes = core.overlay_bytes.load(Ordering::Relaxed) as u64;
        let is_space_low = core.files.free_space().is_ok_and(|free| self.is_space_low(free, changes));
        core.segment_pool.delete_surplus_spares(if is_space_low { 0 } else { core.journal_budget() });
    }

    /// Whether `free` is so low that the space for a checkpoint of `changes` bytes must be budgeted.
    fn is_space_low(&self, free: u64, changes: u64) -> bool {
        free / 2 < self.core.config.free_space_floor.saturating_add(3 * changes)
    }
}
