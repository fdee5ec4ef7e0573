//! Checkpoints: writes the net changes of each group into the tables and frees old journal segments.
//!
//! ```text
//! shard locked, again and again: freeze ──► checkpoint record, synced ──► tables, chunk by chunk, each synced ──► shard locked: thaw
//! ```
//! After the record is written, recovery completes an interrupted checkpoint; before that the tables are unchanged. A
//! segment is freed one round after the checkpoints of all groups have passed it.

pub(crate) mod scheduler;

use super::backup::ShardTotals;
use super::core::{CheckpointJob, Core, JournalRequest};
use super::record::encode_parts;
use super::segment;
use super::stats::Counters;
use crate::compaction::Size;
use crate::state_machine::StateMachine;
use crate::table_engine::{AppliedState, EngineError, chunks, frozen_batches};
use crate::unlocked_reads::FetchedRows;
use nightjar_base::{FrozenRows, ShardId};
use nightjar_platform::thread;
use nightjar_shard::Change;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const MAX_PART_BYTES: usize = 512 << 10;
/// Entries or KiB that are encoded while a shard is locked, roughly: a millisecond or two, in which nothing durable is
/// acknowledged.
const FREEZE_WORK: usize = 1000;
/// The pause between such steps during a large fan-out. It needs the same lock, and all acknowledgements wait for it.
const FAN_OUT_PAUSE: Duration = Duration::from_millis(20);
/// How much more may be stored where space is scarce: a few values that are a little longer stop nobody.
const MAX_GROWTH: u64 = 1 << 20;
/// Space that the journal needs besides twice the changes, of which a part may fill a segment only half: other records are
/// written meanwhile.
const JOURNAL_ROOM: u64 = 1 << 20;
/// The space that a change takes until its checkpoint has ended: twice its size in the journal, and up to three times in sled,
/// which writes a row again when its page is split.
const SPACE_PER_CHANGE: u64 = 5;
/// Free space from which on rows are announced to the tables. They then lie so densely that to delete them takes new segments
/// first; otherwise sled leaves unused ones between them, with which a full disk can be emptied.
pub(crate) const AMPLE_SPACE: u64 = 256 << 20;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a longer pause checks whether the store stops.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

struct Checkpointer {
    core: Arc<Core>,
    /// By group: the index of the checkpoint before the last round.
    previous: Vec<u64>,
    /// Bytes of the messages that were stored when there was enough free space the last time.
    stored: u64,
    /// Whether [`AMPLE_SPACE`] was free when this round began.
    has_ample_space: bool,
}

/// The round was aborted: the store stops, or the journal has failed.
struct CheckpointAborted;

impl Checkpointer {
    fn new(core: Arc<Core>) -> Self {
        let previous = vec![0; core.checkpointed.len()];
        // sled reuses dead space, so a file that once held more messages can take them again without growing.
        let stored = core.account.bytes() + Size::of(&core).reusable_bytes();
        Self { core, previous, stored, has_ample_space: false }
    }

    fn checkpointed(&self, group: usize) -> u64 {
        self.core.checkpointed[group].load(Ordering::Acquire)
    }

    /// Writes the groups that have changed, and frees old segments. The control group is written even without
    /// `with_shards`: it is small, and a restarted node needs it to find the others.
    fn checkpoint_groups(&mut self, with_shards: bool) -> Result<(), CheckpointAborted> {
        let held = self.is_disk_nearly_full();
        for group in 0..self.core.groups() {
            let applied = self.core.with_state(group, |state, _| state.applied());
            if applied <= self.checkpointed(group) || (!with_shards && group < self.core.shards.len()) {
                self.previous[group] = self.checkpointed(group);
            } else if !held && self.core.begin_writing(group) {
                let done = self.checkpoint_group(group);
                self.core.frozen_bytes.store(0, Ordering::Relaxed);
                self.core.end_writing(group);
                done?;
            }
        }
        self.trim_journal()?;
        self.end_plan();
        if held {
            // Publishers may wait for it, so it looks again soon.
            thread::sleep(MIN_RETRY_DELAY);
            self.core.request_checkpoint();
        }
        Ok(())
    }

    /// Lets publishers add as much as the checkpoint that begins has space for, beyond its `changes`. It takes along what comes
    /// until it freezes, and fast publishers would make it twice as large as it was measured.
    fn plan(&self, changes: u64, space: u64) {
        // They are in the journal once.
        let more = space.saturating_sub((SPACE_PER_CHANGE - 1) * changes) / SPACE_PER_CHANGE;
        let written = self.core.counters.bytes.load(Ordering::Relaxed);
        self.core.planned_journal_bytes.store(written + more.max(JOURNAL_ROOM), Ordering::Relaxed);
    }

    fn end_plan(&self) {
        self.core.planned_journal_bytes.store(u64::MAX, Ordering::Relaxed);
    }

    /// Whether there is too little disk space for what a checkpoint writes. The journal must notice a full disk first, since
    /// sled recovers badly from one: where space is scarce, it is reserved for sled. And where more messages are stored than
    /// before, some must stay free for the time when they leave the tables: that is written too before it frees any.
    fn is_disk_nearly_full(&mut self) -> bool {
        if self.core.is_memory() {
            return false;
        }
        let (changes, stored) = (self.core.overlay_bytes.load(Ordering::Relaxed) as u64, self.core.account.bytes());
        let floor = self.core.config.free_space_floor;
        let journal = self.core.segments.size();
        self.trim_spares();
        let free = match self.core.segment_pool.measure_space(journal.allocated) {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free disk space");
                u64::MAX
            }
        };
        self.has_ample_space = free >= AMPLE_SPACE.saturating_add(SPACE_PER_CHANGE * changes);
        let held = if !self.is_scarce(free, changes) {
            self.stored = stored;
            false
        } else {
            let (tables, reserved) = self.core.engine.size();
            let all = free + journal.allocated + tables;
            // Half of it may be what the journal has finished, which checkpoints free.
            let (now, soon) = (free + reserved, free + reserved + journal.finished);
            self.plan(changes, now.saturating_sub(floor.min(all / 6)));
            let has_floor = now >= 3 * changes + floor.min(all / 6) && soon >= 3 * changes + floor.min(all / 3);
            if has_floor {
                self.stored = stored;
            }
            // The changes go into the journal, for which what was allocated ahead is given up, and into the tables. What the
            // journal needs must stay free: it waits for space, and the checkpoint waits for the journal.
            let in_journal = (2 * changes + JOURNAL_ROOM).saturating_sub(self.core.segment_pool.spare_bytes());
            let room = (free + reserved).saturating_sub(in_journal);
            let may_grow = has_floor || stored <= self.stored + MAX_GROWTH;
            !(may_grow && 2 * changes <= room && self.core.engine.reserve(2 * changes, room).is_ok())
        };
        if held != self.core.counters.checkpoint_held.swap(held, Ordering::Relaxed) {
            let folder = self.core.files.folder().display();
            if held {
                tracing::warn!(%folder, "the disk is nearly full: checkpoints are paused until space is freed");
            } else {
                tracing::info!(%folder, "disk space is available again: checkpoints resume");
            }
        }
        held
    }

    fn checkpoint_group(&mut self, number: usize) -> Result<(), CheckpointAborted> {
        let id = ShardId(u16::try_from(number).expect("there are at most 1025 groups"));
        let [_, unbounded] = &self.core.overlay_sizes[number];
        let frozen_bytes = unbounded.load(Ordering::Relaxed).min(self.core.config.checkpoint_overlay_bytes);
        let (applied_state, totals, changes) = self.freeze_group(number)?;
        self.core.frozen_bytes.store(frozen_bytes, Ordering::Relaxed);
        let applied_states = [applied_state.to_row(id)];
        if !self.core.is_memory() {
            // A standalone node derives this row from the index and does not write it.
            let ends: &[Change] = if applied_state.members.is_empty() { &[] } else { &applied_states };
            self.write_parts(id, applied_state.point.index, &changes, ends)?;
        }
        let feed = &self.core.checkpoint_feeds[number];
        feed.begin(&changes, &applied_state, totals);
        self.write_tables(&changes, &applied_states)?;
        feed.end();
        self.core.with_state(number, |state, _| {
            state.thaw();
            self.core.note_state(number, state);
        });
        self.previous[number] = self.checkpointed(number);
        self.core.checkpointed[number].store(applied_state.point.index, Ordering::Release);
        Counters::add(&self.core.counters.checkpoints, 1);
        Counters::add(&self.core.counters.rows, changes.len() as u64);
        Ok(())
    }

    /// The changes up to now, the state that they lead to, and what it holds. They are gathered in steps, so that operations need not wait.
    fn freeze_group(&self, number: usize) -> Result<(AppliedState, ShardTotals, FrozenRows), CheckpointAborted> {
        let replicated = self.core.replicated.get().is_some();
        while !self.core.with_state(number, |state, _| state.prepare_freeze(FREEZE_WORK)) {}
        let position = |state: &dyn StateMachine, applied_state: &AppliedState| {
            let applied = if replicated { applied_state.clone() } else { AppliedState::standalone(state.applied()) };
            (applied, state.totals())
        };
        let begun = loop {
            let begun = self.core.with_state(number, |state, applied| {
                (!state.is_within_entry()).then(|| state.begin_freeze().then(|| position(state, applied)))
            });
            match begun {
                Some(begun) => break begun,
                // The rest of the entry may never be applied. The journal has all of it.
                None if self.core.is_stopping() => return Err(CheckpointAborted),
                None => thread::sleep(crate::replicated::CHECKPOINT_POLL_INTERVAL),
            }
        };
        let (mut pause, mut rows) = (MIN_RETRY_DELAY, FetchedRows::default());
        loop {
            self.go_on()?;
            if self.core.with_state(number, |state, _| state.is_within_entry()) {
                thread::sleep(FAN_OUT_PAUSE);
            }
            let (frozen, (applied_state, totals)) = self.core.with_state(number, |state, applied| {
                let frozen = state.continue_freeze(&rows, FREEZE_WORK);
                self.core.note_state(number, state);
                (frozen, begun.clone().unwrap_or_else(|| position(state, applied)))
            });
            if rows.are_spent() {
                // All pages of a long queue may be read.
                rows = FetchedRows::default();
                continue;
            }
            match rows.fetch(&*self.core.engine).and_then(|fetched| if fetched { Ok(None) } else { frozen }) {
                Ok(Some(changes)) => return Ok((applied_state, totals, changes)),
                Ok(None) => {}
                Err(error) => self.reopen_tables(&error.to_string(), &mut pause)?,
            }
        }
    }

    /// Writes the changes into the journal in parts, so that memory does not hold a second copy of them.
    fn write_parts(
        &self,
        shard: ShardId,
        index: u64,
        changes: &FrozenRows,
        ends: &[Change],
    ) -> Result<(), CheckpointAborted> {
        let base = self.checkpointed(usize::from(shard.0));
        for payload in encode_parts(base, changes.iter().chain(ends.iter().map(Change::as_row)), MAX_PART_BYTES) {
            self.go_on()?;
            // The plan is about what others write.
            let with_part = |planned: u64| planned.checked_add(payload.len() as u64);
            let _ = self.core.planned_journal_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, with_part);
            self.ask_journal(JournalRequest::Part { shard, index, payload })?;
        }
        Ok(())
    }

    /// Passes `request` to the journal thread, and waits until the result is on disk.
    fn ask_journal(&self, request: JournalRequest) -> Result<(), CheckpointAborted> {
        let (done, written) = mpsc::sync_channel(1);
        {
            let mut queue = self.core.queue.lock();
            if queue.closed {
                return Err(CheckpointAborted);
            }
            queue.checkpoint_job = Some(CheckpointJob { request, done });
            self.core.writer_wakeup.notify_one();
        }
        thread::recv(&written).map_err(|_| CheckpointAborted)
    }

    /// Writes the changes into the tables. They are absolute, so they overwrite what an earlier attempt has left.
    fn write_tables(&self, changes: &FrozenRows, last: &[Change]) -> Result<(), CheckpointAborted> {
        let mut pause = MIN_RETRY_DELAY;
        loop {
            let engine = &self.core.engine;
            // What a power cut takes of them is in the journal. The last row says that the others are on disk.
            let written = frozen_batches(changes).take_while(|_| self.go_on().is_ok()).try_for_each(|batch| {
                if self.has_ample_space {
                    engine.announce(&batch)?;
                }
                chunks(&batch).take_while(|_| self.go_on().is_ok()).try_for_each(|chunk| engine.write_unsynced(chunk))
            });
            self.go_on()?;
            let written = written.and_then(|()| engine.sync()).and_then(|()| engine.write(last));
            match written {
                Ok(()) => return Ok(()),
                Err(EngineError::Retry(error)) => self.reopen_tables(&error.to_string(), &mut pause)?,
                Err(EngineError::Lost(why)) => return Err(self.fail(&why)),
            }
        }
    }

    /// Opens the tables again after an error, with increasing delays.
    fn reopen_tables(&self, error: &str, pause: &mut Duration) -> Result<(), CheckpointAborted> {
        Counters::add(&self.core.counters.tables_errors, 1);
        tracing::error!(%error, "writing the tables failed: reopening the database; the journal still has the unwritten changes");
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
            Err(EngineError::Lost(why)) => Err(self.fail(&why)),
            Err(EngineError::Retry(error)) => {
                tracing::error!(%error, "cannot reopen the database");
                Ok(())
            }
        }
    }

    /// Fails from the moment on at which a stop waits no longer. A start finds the same as after a crash at this point.
    fn go_on(&self) -> Result<(), CheckpointAborted> {
        if self.core.checkpoint_signal.lock().abandon { Err(CheckpointAborted) } else { Ok(()) }
    }

    fn fail(&self, why: &str) -> CheckpointAborted {
        self.core.fail(why);
        CheckpointAborted
    }

    /// By group: the index up to which the journal is not needed. Followers may need what a group's log contains.
    fn unneeded_indexes(&self) -> Vec<u64> {
        let Some(replicated) = self.core.replicated.get() else { return self.previous.clone() };
        let purged = replicated.logs.iter().map(|log| log.lock().durable_purged().index);
        self.previous.iter().zip(purged).map(|(previous, purged)| purged.min(*previous)).collect()
    }

    fn trim_journal(&self) -> Result<(), CheckpointAborted> {
        while let Some(old) = self.core.segments.take_obsolete(&self.unneeded_indexes()) {
            let name = segment::file_name(old.first_record);
            let retired = match self.core.segment_pool.retire(&name) {
                Ok(retired) => retired,
                // Otherwise it would stand before all later ones for ever.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                Err(error) => {
                    // Recovery skips it. It only takes up space until the next start.
                    tracing::warn!(%error, segment = %name, "cannot remove a segment of the journal");
                    self.core.segments.put_back(old);
                    break;
                }
            };
            if let Err(error) = self.core.files.sync_folder() {
                return Err(self.fail(&format!("the data directory could not be synced: {error}")));
            }
            retired.into_iter().for_each(|name| self.core.segment_pool.take_back(name, old.length));
        }
        self.core.segments.note_kept_for_followers(&self.previous);
        self.core.note_journal();
        self.trim_spares();
        Ok(())
    }

    /// Keeps freed segments for reuse within the journal's budget, unless the tables may need their space.
    fn trim_spares(&self) {
        let core = &self.core;
        let changes = core.overlay_bytes.load(Ordering::Relaxed) as u64;
        let is_scarce = core.files.free_space().is_ok_and(|free| self.is_scarce(free, changes));
        core.segment_pool.trim(if is_scarce { 0 } else { core.journal_budget() });
    }

    /// Whether `free` bytes are so few that the space for a checkpoint of `changes` has to be planned.
    fn is_scarce(&self, free: u64, changes: u64) -> bool {
        free / 2 < self.core.config.free_space_floor.saturating_add(3 * changes)
    }
}
