//! The journal thread: group commit.
//!
//! While one batch is being synced, the next one accumulates. Each batch is written and synced as one record, and then
//! applied, which makes its effects visible. A batch that no acknowledgement depends on is applied after the write, and
//! shares a later sync.

use super::config::Durability;
use super::core::{CheckpointJob, Core, JournalQueue, JournalRequest, LogJob, LogWrite, Submission};
use super::journal::{AppendError, Journal, SMALL_SEGMENT_BYTES};
use super::log_writer::LogJobs;
use super::record::{EntryKind, RecordBuilder};
use super::stats::Counters;
use super::{Content, DEFERRAL, EffectHandler, Waiter};
use nightjar_base::{Position, ShardId, Tick};
use nightjar_platform::thread;
use nightjar_proposals::{encode_ops, required_protocol};
use nightjar_shard::{Effect, NEWEST_PROTOCOL, Op};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The size at which a journal record takes no more submissions. A record can be larger, because a submission is never
/// split.
pub(crate) const RECORD_TARGET_BYTES: usize = 1 << 20;
/// The Raft term of a standalone node, which never changes.
pub(crate) const STANDALONE_RAFT_TERM: u64 = 1;
/// The longest time that a record stays unsynced with `durability = "sync"`. Each sync rewrites a disk block, so a
/// shorter time multiplies the writes of a small installation.
const MAX_SYNC_DELAY: Duration = Duration::from_secs(5);
/// The limit on unsynced bytes with `durability = "sync"`, because the next acknowledgement has to wait for them.
const MAX_UNSYNCED_BYTES: usize = 256 << 10;
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which heartbeats tell the other nodes that this node has no allowance left.
const CLUSTER_LIMIT_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct JournalThread {
    core: Arc<Core>,
    effect_handler: Box<dyn EffectHandler>,
    /// The journal, or `None` with `durability = "memory"`.
    journal: Option<Journal>,
    record_builder: RecordBuilder,
    fetched_work: WorkBatch,
    /// For each shard, the log index of its newest journal entry.
    newest_index_by_shard: Vec<u64>,
    /// For each shard, its operations in the journal record that is being built.
    ops_by_shard: Vec<Vec<Op>>,
    /// The shards in the current record, and the indexes of their entries.
    record_entries: Vec<(ShardId, u64)>,
    waiters: Vec<(Arc<dyn Waiter>, Position)>,
    log_jobs: LogJobs,
    effects: Vec<Effect>,
    last_position: u64,
    /// When the oldest unsynced record was written.
    unsynced_since: Tick,
    unsynced_bytes: usize,
}

/// Totals of the submissions in one record.
#[derive(Default)]
struct RecordTotals {
    bytes: usize,
    op_count: u64,
    needs_sync: bool,
}

/// Work that was fetched from the queue and is not written yet.
#[derive(Default)]
struct WorkBatch {
    ops: VecDeque<(ShardId, Op)>,
    submissions: VecDeque<Submission>,
    checkpoint_job: Option<CheckpointJob>,
    log_jobs: VecDeque<LogJob>,
    /// When the oldest urgent submission was made.
    oldest_urgent_at_micros: Option<u64>,
}

impl WorkBatch {
    fn is_empty(&self) -> bool {
        self.submissions.is_empty() && self.checkpoint_job.is_none() && self.log_jobs.is_empty()
    }

    /// The protocol version that the journal needs for this work. It exceeds the active version if the work finalizes
    /// an upgrade, or if a follower receives newer operations before it learns of the finalization.
    fn required_protocol(&self, core: &Core) -> u16 {
        let active = core.active_protocol();
        if active == NEWEST_PROTOCOL {
            return active;
        }
        let shard_jobs = self.log_jobs.iter().filter(|job| usize::from(job.group.0) < core.shards.len());
        let entries = shard_jobs.flat_map(|job| match &job.write {
            LogWrite::Append(entries) => entries.as_slice(),
            _ => &[],
        });
        let batches = entries.filter(|entry| entry.content == Content::Batches);
        let replicated = batches.map(|entry| required_protocol(&entry.payload));
        self.ops.iter().map(|(_, op)| op.min_protocol()).chain(replicated).fold(active, u16::max)
    }
}

/// The reason why the journal thread ends.
enum StopReason {
    Requested,
    Failed(String),
}

impl JournalThread {
    pub(crate) fn new(core: Arc<Core>, handler: Box<dyn EffectHandler>, journal: Option<Journal>) -> Self {
        let indexes: Vec<u64> = core.shards.iter().map(|shard| shard.lock().applied()).collect();
        Self {
            effect_handler: handler,
            journal,
            record_builder: RecordBuilder::default(),
            fetched_work: WorkBatch::default(),
            ops_by_shard: indexes.iter().map(|_| Vec::new()).collect(),
            newest_index_by_shard: indexes,
            record_entries: Vec::new(),
            waiters: Vec::new(),
            log_jobs: LogJobs::default(),
            effects: Vec::new(),
            last_position: 0,
            unsynced_since: core.config.clock.tick(),
            unsynced_bytes: 0,
            core,
        }
    }

    /// The main function of the journal thread.
    pub(crate) fn run(mut self) {
        let stop = catch_unwind(AssertUnwindSafe(|| self.run_until_stopped()));
        {
            let mut queue = self.core.queue.lock();
            queue.closed = true;
            queue.checkpoint_job = None;
            queue.log_jobs.clear();
        }
        self.fetched_work.checkpoint_job = None;
        self.fetched_work.log_jobs.clear();
        match stop {
            Ok(StopReason::Requested) => {}
            Ok(StopReason::Failed(why)) => self.core.report_fatal_error(&why),
            Err(_) => self.core.report_fatal_error("the journal's thread panicked"),
        }
    }

    fn run_until_stopped(&mut self) -> StopReason {
        loop {
            if !self.fetch_work() {
                return match self.sync() {
                    Ok(()) => StopReason::Requested,
                    Err(stop) => stop,
                };
            }
            if let Some(journal) = &mut self.journal {
                journal.raise_protocol(self.fetched_work.required_protocol(&self.core));
            }
            while !self.fetched_work.is_empty() {
                if let Err(stop) = self.write_batch() {
                    return stop;
                }
            }
            if let Err(stop) = self.sync_if_due() {
                return stop;
            }
        }
    }

    /// Fetches queued work, sleeping until some arrives. Returns false if the store is stopping.
    fn fetch_work(&mut self) -> bool {
        let core = Arc::clone(&self.core);
        let mut queue = core.queue.lock();
        // In a cluster, submissions go to the groups first and come back as log entries.
        let replicated = core.replicated.get().is_some();
        while (replicated || !queue.has_urgent_submission)
            && queue.checkpoint_job.is_none()
            && queue.log_jobs.is_empty()
        {
            if queue.stop {
                if replicated || queue.submissions.is_empty() {
                    return false;
                }
                break;
            }
            let deferral = (queue.is_being_polled && !replicated).then_some(DEFERRAL);
            queue.is_writer_asleep = true;
            let is_due = match self.time_until_sync().into_iter().chain(deferral).min() {
                None => {
                    core.writer_wakeup.wait(&mut queue);
                    false
                }
                Some(timeout) => core.writer_wakeup.wait_for(&mut queue, timeout),
            };
            queue.is_writer_asleep = false;
            if is_due {
                if deferral.is_some() {
                    queue.end_deferral();
                }
                break;
            }
        }
        let JournalQueue {
            ops,
            submissions,
            checkpoint_job,
            log_jobs: jobs,
            oldest_urgent_at_micros,
            has_urgent_submission: is_urgent,
            ..
        } = &mut *queue;
        self.fetched_work.checkpoint_job = checkpoint_job.take();
        std::mem::swap(jobs, &mut self.fetched_work.log_jobs);
        if !replicated {
            self.fetched_work.oldest_urgent_at_micros = std::mem::take(is_urgent).then_some(*oldest_urgent_at_micros);
            std::mem::swap(ops, &mut self.fetched_work.ops);
            std::mem::swap(submissions, &mut self.fetched_work.submissions);
        }
        true
    }

    /// Writes, syncs and applies one record.
    fn write_batch(&mut self) -> Result<(), StopReason> {
        let RecordTotals { bytes, op_count: ops, needs_sync } = self.fill_record();
        let checkpoint_job = self.fetched_work.checkpoint_job.take();
        let request = checkpoint_job.as_ref().map(|job| &job.request);
        self.encode_record(request);
        let begins_segment = matches!(request, Some(JournalRequest::NewSegment));
        if begins_segment && let Some(journal) = &mut self.journal {
            journal.close_segment();
        }
        // Log writes count as awaited, because Raft treats an entry as stored once its job completes.
        let is_awaited = needs_sync || !self.fetched_work.log_jobs.is_empty();
        let must_sync =
            self.log_jobs.encode(&mut self.fetched_work.log_jobs, &mut self.record_builder, &mut self.record_entries);
        let syncs_acks = self.core.config.durability == Durability::Sync;
        let is_sync_due = is_awaited || self.unsynced_bytes + self.record_builder.len() > MAX_UNSYNCED_BYTES;
        // Write a record into a new segment even if it is empty, because older segments are freed only after that.
        let has_record = begins_segment || !self.record_builder.is_empty();
        self.append_and_sync_record(has_record, request.is_some() || must_sync || (syncs_acks && is_sync_due))?;
        self.log_jobs.call_durable_callbacks();
        if self.core.replicated.get().is_some() {
            self.finish_checkpoint_job(checkpoint_job);
            return Ok(());
        }
        self.apply_ops();
        self.core.applied_position.store(self.last_position, Ordering::Release);
        if !syncs_acks || self.unsynced_bytes == 0 {
            self.core.durable_position.store(self.last_position, Ordering::Release);
        }
        self.core.pending_submission_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.finish_checkpoint_job(checkpoint_job);
        for (waiter, position) in self.waiters.drain(..) {
            waiter.durable(position);
        }
        self.effect_handler.applied(Position(self.last_position));
        if let Some(oldest) = self.fetched_work.oldest_urgent_at_micros.filter(|_| needs_sync) {
            let waited = self.core.config.clock.micros().saturating_sub(oldest);
            self.core.counters.ack_times.record(waited);
        }
        Counters::add(&self.core.counters.applied_batches, 1);
        Counters::add(&self.core.counters.applied_ops, ops);
        Ok(())
    }

    fn finish_checkpoint_job(&self, checkpoint_job: Option<CheckpointJob>) {
        if let Some(checkpoint_job) = checkpoint_job {
            // Ignore the result, because the checkpoint thread may have stopped waiting.
            let _ = checkpoint_job.done_sender.try_send(());
        }
        self.core.request_checkpoint_if_needed();
    }

    /// Moves whole submissions into `ops_by_shard` until the record is full.
    fn fill_record(&mut self) -> RecordTotals {
        let mut totals = RecordTotals::default();
        self.record_entries.clear();
        while let Some(submission) = self.fetched_work.submissions.pop_front() {
            self.last_position += 1;
            totals.bytes += submission.bytes;
            totals.op_count += submission.op_count as u64;
            totals.needs_sync |= submission.needs_sync;
            for (shard, op) in self.fetched_work.ops.drain(..submission.op_count) {
                let bucket = &mut self.ops_by_shard[usize::from(shard.0)];
                if bucket.is_empty() {
                    let index = &mut self.newest_index_by_shard[usize::from(shard.0)];
                    *index += 1;
                    self.record_entries.push((shard, *index));
                }
                bucket.push(op);
            }
            if let Some(waiter) = submission.waiter {
                self.waiters.push((waiter, Position(self.last_position)));
            }
            if totals.bytes >= RECORD_TARGET_BYTES {
                break;
            }
        }
        totals
    }

    fn encode_record(&mut self, request: Option<&JournalRequest>) {
        self.record_builder.reset();
        if self.journal.is_none() {
            return;
        }
        for &(shard, index) in &self.record_entries {
            let ops = &self.ops_by_shard[usize::from(shard.0)];
            self.record_builder
                .add_entry(shard, EntryKind::Ops, index, STANDALONE_RAFT_TERM, |out| encode_ops(ops, out));
        }
        if let Some(JournalRequest::Part { shard, index, payload }) = request {
            let write = |out: &mut Vec<u8>| out.extend_from_slice(payload);
            self.record_builder.add_entry(*shard, EntryKind::Checkpoint, *index, STANDALONE_RAFT_TERM, write);
            self.record_entries.push((*shard, *index));
        }
    }

    /// Appends the record if `write` is set, syncs the journal if `sync` is set, and records the time that this takes.
    fn append_and_sync_record(&mut self, write: bool, sync: bool) -> Result<(), StopReason> {
        if !write && self.unsynced_bytes == 0 {
            return Ok(());
        }
        let started = self.core.config.clock.micros();
        self.core.counters.write_started_micros.store(started, Ordering::Relaxed);
        if write {
            self.append_record()?;
        }
        if sync {
            self.sync()?;
            let now = self.core.config.clock.micros();
            let elapsed = now.saturating_sub(started);
            self.core.counters.last_sync_millis.store(elapsed / 1000, Ordering::Relaxed);
            self.core.counters.sync_ended_micros.store(now, Ordering::Relaxed);
            self.core.counters.sync_times.record(elapsed);
        }
        self.core.counters.write_started_micros.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Appends the record. Waits for space if the disk is full.
    fn append_record(&mut self) -> Result<(), StopReason> {
        let Some(journal) = &mut self.journal else { return Ok(()) };
        let mut small_segment = false;
        let location = loop {
            match self.log_jobs.append_record(
                &self.core,
                journal,
                &mut self.record_builder,
                &self.record_entries,
                small_segment,
            ) {
                Ok(location) => break location,
                Err(AppendError::Broken(error)) => return Err(write_failure_reason(&error)),
                Err(AppendError::Full(error)) => {
                    // Stop the publishers before the reserve is released.
                    self.core.measure_allowance();
                    let is_replicated = self.core.replicated.get().is_some();
                    if is_replicated && self.core.segment_pool.has_reserve() {
                        thread::sleep(CLUSTER_LIMIT_DELAY);
                    }
                    // A cluster node keeps its last reserve for as long as the other nodes serve without it.
                    let needed = SMALL_SEGMENT_BYTES + self.record_builder.len() as u64;
                    let has_freed_space = self.core.segment_pool.delete_reserve_and_spares()
                        || (!is_replicated && self.core.compaction_reserve.shrink(needed));
                    if !has_freed_space {
                        // Do not report the wait for space as disk latency.
                        self.core.counters.write_started_micros.store(0, Ordering::Relaxed);
                        let why =
                            format!("{error}: free space on the disk with {}", self.core.files.directory().display());
                        self.core.health.mark_stalled(why, self.core.config.clock.tick());
                        // Request a checkpoint even on a full disk, because it may free segments without writing
                        // anything.
                        self.core.request_checkpoint();
                        // Give up during shutdown: [`Store::stop`](super::Store::stop) waits for the checkpoint thread,
                        // which may be waiting for this record.
                        if self.core.is_stopping() {
                            return Err(StopReason::Requested);
                        }
                        thread::sleep(FULL_DISK_RETRY_INTERVAL);
                    }
                    small_segment = true;
                }
            }
        };
        self.log_jobs.record_entry_locations(&self.core, location);
        self.core.health.mark_writable_again(&self.core.config.clock);
        Counters::add(&self.core.counters.journal_bytes_written, self.record_builder.len() as u64);
        self.core.update_journal_size();
        if self.unsynced_bytes == 0 {
            self.unsynced_since = self.core.config.clock.tick();
        }
        self.unsynced_bytes += self.record_builder.len();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StopReason> {
        if let Some(journal) = &mut self.journal
            && !journal.is_synced()
        {
            journal.sync().map_err(|error| match error {
                AppendError::Full(error) | AppendError::Broken(error) => write_failure_reason(&error),
            })?;
            Counters::add(&self.core.counters.sync_count, 1);
            if self.core.replicated.get().is_some() {
                self.core.progress.record_sync(journal.last_synced_record());
            }
        }
        self.unsynced_bytes = 0;
        Ok(())
    }

    /// The time until the unsynced records must be synced, if there are any.
    fn time_until_sync(&self) -> Option<Duration> {
        let delay = match self.core.config.durability {
            Durability::Interval(interval) => interval,
            Durability::Sync | Durability::Memory => MAX_SYNC_DELAY,
        };
        (self.unsynced_bytes > 0).then(|| {
            let passed = self.core.config.clock.tick().since(self.unsynced_since);
            delay.saturating_sub(Duration::from_millis(passed))
        })
    }

    fn sync_if_due(&mut self) -> Result<(), StopReason> {
        if self.time_until_sync().is_some_and(|rest| rest.is_zero()) { self.sync() } else { Ok(()) }
    }

    fn apply_ops(&mut self) {
        for &(id, index) in &self.record_entries {
            let bucket = &mut self.ops_by_shard[usize::from(id.0)];
            if bucket.is_empty() {
                continue;
            }
            {
                let mut shard = self.core.shards[usize::from(id.0)].lock();
                for op in bucket.drain(..) {
                    shard.apply(index, op, &mut self.effects);
                }
                self.core.update_state_totals(usize::from(id.0), &*shard);
            }
            self.effect_handler.effects(id, &mut self.effects);
            self.effects.clear();
        }
    }
}

fn write_failure_reason(error: &std::io::Error) -> StopReason {
    StopReason::Failed(format!("the journal could not be written: {error}"))
}
