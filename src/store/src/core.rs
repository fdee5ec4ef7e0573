//! State shared by the store's threads and its handle.

use super::Waiter;
use super::config::{Durability, StoreConfig};
use super::files::{DirectoryLock, Files};
use super::journal::SegmentList;
use super::stats::{Counters, HealthCell};
use crate::account::UsageTotals;
use crate::allowance::AllowanceState;
use crate::checkpoint::feed::CheckpointFeed;
use crate::compaction::CompactionStatus;
use crate::compaction::reserve::CompactionReserve;
use crate::group_log::{EntryId, Log, LogEntry};
use crate::progress::Progress;
use crate::segment_pool::SegmentPool;
use crate::state_machine::StateMachine;
use crate::table_engine::{AppliedState, TableEngine};
use bytes::Bytes;
use nightjar_base::{ShardId, Tick};
use nightjar_platform::thread::{Condvar, Thread};
use nightjar_shard::{Op, Shard};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use tokio::sync::Semaphore;

/// A group of operations that a caller submitted together, and that become durable together.
pub(crate) struct Submission {
    pub(crate) op_count: usize,
    pub(crate) bytes: usize,
    pub(crate) waiter: Option<Arc<dyn Waiter>>,
    /// False if a standalone node may apply the ops once they are written, and sync them later.
    pub(crate) needs_sync: bool,
}

/// A request from the checkpoint thread to the journal thread.
pub(crate) enum JournalRequest {
    /// Writes a part of a checkpoint.
    Part { shard: ShardId, index: u64, payload: Vec<u8> },
    /// Continues in a new segment, so that the current one can be freed.
    NewSegment,
}

/// A request that the checkpoint thread waits for.
pub(crate) struct CheckpointJob {
    pub(crate) request: JournalRequest,
    /// Notified when the result is durable. Dropped if the write fails.
    pub(crate) done_sender: SyncSender<()>,
}

/// Called on the journal thread when the associated write is durable. Dropped if the write fails.
pub(crate) type DurableCallback = Box<dyn FnOnce() + Send>;

/// A write to a Raft group's log that is queued for the journal thread.
pub(crate) struct LogJob {
    pub(crate) group: ShardId,
    pub(crate) write: LogWrite,
    pub(crate) on_durable: Option<DurableCallback>,
}

pub(crate) enum LogWrite {
    Append(Vec<LogEntry>),
    /// Removes the entries after this index.
    Truncate(u64),
    Vote(Bytes),
    Purge(EntryId),
    Install(super::snapshot::SnapshotInstall),
}

impl LogWrite {
    /// The approximate number of bytes that this write takes in a journal record.
    pub(crate) fn encoded_size(&self) -> usize {
        match self {
            Self::Append(entries) => entries.iter().map(|entry| entry.payload.len() + 24).sum(),
            Self::Vote(vote) => vote.len() + 24,
            Self::Truncate(_) | Self::Purge(_) | Self::Install(_) => 64,
        }
    }

    /// Whether the write must be synced before it completes, regardless of the durability setting. Losing a vote could
    /// elect two leaders in one term, and no other node could repair that.
    pub(crate) fn must_sync(&self) -> bool {
        matches!(self, Self::Vote(_) | Self::Install(_))
    }
}

/// The state that only a cluster node has.
pub(crate) struct ReplicationState {
    /// The state of the control group.
    pub(crate) control_state: Arc<Mutex<dyn StateMachine>>,
    /// The log of each group.
    pub(crate) logs: Box<[Mutex<Log>]>,
    /// Notifies the cluster that there are new submissions to replicate.
    pub(crate) on_submit: Box<dyn Fn() + Send + Sync>,
    /// The maximum total size of the log entries that all Raft groups cache in memory.
    pub(crate) max_cached_bytes: usize,
}

/// The submissions and jobs that are waiting for the journal thread.
#[derive(Default)]
pub(crate) struct JournalQueue {
    pub(crate) ops: VecDeque<(ShardId, Op)>,
    pub(crate) submissions: VecDeque<Submission>,
    pub(crate) checkpoint_job: Option<CheckpointJob>,
    pub(crate) log_jobs: VecDeque<LogJob>,
    /// When the oldest urgent submission was made, in the clock's microseconds.
    pub(crate) oldest_urgent_at_micros: u64,
    /// The position of the newest submission.
    pub(crate) last_submitted_position: u64,
    /// Whether a queued submission must be processed without deferral.
    pub(crate) has_urgent_submission: bool,
    /// Whether the thread that consumes this queue will poll it again within [`DEFERRAL`](crate::DEFERRAL), so that
    /// deferred submissions need not wake it.
    pub(crate) is_being_polled: bool,
    /// Whether the journal thread is asleep and must be woken for new work.
    pub(crate) is_writer_asleep: bool,
    /// Whether the next submission must call [`ReplicationState::on_submit`], because a cluster node has emptied this
    /// queue.
    pub(crate) must_notify_on_submit: bool,
    pub(crate) stop: bool,
    /// Whether the journal thread has ended. Later submissions are never acknowledged.
    pub(crate) closed: bool,
}

impl JournalQueue {
    /// Called when a [`DEFERRAL`](crate::DEFERRAL) has elapsed. If the queue is empty, polling stops and the next
    /// submission wakes the consumer.
    pub(crate) fn end_deferral(&mut self) {
        self.is_being_polled &= !self.submissions.is_empty();
    }
}

/// The requests that wake the checkpoint thread.
#[derive(Default)]
pub(crate) struct CheckpointSignal {
    pub(crate) requested: bool,
    pub(crate) stop: bool,
    /// Whether to abandon the running checkpoint, because the shutdown timeout has expired. Changes that are not in the
    /// tables remain in the journal.
    pub(crate) must_abandon_checkpoint: bool,
}

pub(crate) struct Core {
    pub(crate) config: StoreConfig,
    pub(crate) node_id: u64,
    /// See [`Store::active_protocol`](crate::Store::active_protocol).
    pub(crate) active_protocol: AtomicU16,
    pub(crate) files: Arc<dyn Files>,
    pub(crate) engine: Arc<dyn TableEngine>,
    pub(crate) segment_pool: Arc<SegmentPool>,
    pub(crate) segments: Arc<SegmentList>,
    pub(crate) shards: Box<[Mutex<Shard>]>,
    /// For each Raft group, its last applied log entry and its members. An entry is locked only while the group's state
    /// is locked.
    pub(crate) applied_states: Box<[Mutex<AppliedState>]>,
    /// For each group, the log index up to which the effect handler has processed all effects.
    pub(crate) visible_indexes: Box<[AtomicU64]>,
    /// For each Raft group, the log index of its last checkpoint.
    pub(crate) checkpointed_indexes: Box<[AtomicU64]>,
    /// For each Raft group, whether a checkpoint or a snapshot installation is writing its rows.
    pub(crate) is_writing_rows: Box<[AtomicBool]>,
    /// For each Raft group, the feed that passes its checkpoint changes to a concurrent backup or snapshot copy.
    pub(crate) checkpoint_feeds: Box<[CheckpointFeed]>,
    /// The replication state, which is set only on a cluster node.
    pub(crate) replicated: OnceLock<ReplicationState>,
    /// For each Raft group, its last measured contributions to `overlay_bytes` and `unbounded_overlay_bytes`.
    pub(crate) overlay_bytes_by_group: Box<[[AtomicUsize; 2]]>,
    pub(crate) overlay_bytes: AtomicUsize,
    /// The part of `overlay_bytes` that grows without bound unless publishers are slowed down.
    pub(crate) unbounded_overlay_bytes: AtomicUsize,
    /// The part of `unbounded_overlay_bytes` that the running checkpoint holds until it has written the tables. The
    /// value is capped at the checkpoint threshold, so that publishers can always write that much in addition.
    pub(crate) checkpoint_in_progress_bytes: AtomicUsize,
    pub(crate) usage: UsageTotals,
    /// The token that identifies the currently valid reservations of queue capacity.
    pub(crate) reservation_token: AtomicU64,
    pub(crate) queue: Mutex<JournalQueue>,
    pub(crate) writer_wakeup: Condvar,
    /// The position of the newest submission that has been applied.
    pub(crate) applied_position: AtomicU64,
    /// The position of the newest submission that is applied and as durable as the durability setting requires.
    pub(crate) durable_position: AtomicU64,
    pub(crate) pending_submission_bytes: AtomicUsize,
    /// The size of the journal, in bytes that recovery would read.
    pub(crate) journal_bytes: AtomicU64,
    /// The part of `journal_bytes` that checkpoints can free.
    pub(crate) finished_journal_bytes: AtomicU64,
    pub(crate) allowance: AllowanceState,
    pub(crate) progress: Progress,
    /// When a snapshot from another node was last refused for lack of disk space, unless one was installed since.
    pub(crate) snapshot_refused_at: Mutex<Option<Tick>>,
    pub(crate) checkpoint_signal: Mutex<CheckpointSignal>,
    pub(crate) checkpoint_wakeup: Condvar,
    pub(crate) compaction_status: Mutex<CompactionStatus>,
    pub(crate) compaction_reserve: CompactionReserve,
    /// The total size of all [`TemporarySpace`](crate::space::TemporarySpace).
    pub(crate) temporary_bytes: Arc<AtomicU64>,
    /// See [`Store::set_low_watermark`](crate::Store::set_low_watermark).
    pub(crate) low_watermark: AtomicU64,
    /// Whether the store is stopping, in which case no thread may wait for disk space.
    pub(crate) stopping: AtomicBool,
    pub(crate) health: HealthCell,
    pub(crate) counters: Counters,
    pub(crate) threads: Mutex<Vec<Thread>>,
    /// Limits the number of threads that read the tables on behalf of async tasks.
    pub(crate) reader_permits: Arc<Semaphore>,
    pub(crate) lock: Mutex<Option<DirectoryLock>>,
}

impl Core {
    /// Queues a job for the journal thread. Returns false if the thread has exited.
    pub(crate) fn push_log_job(&self, job: LogJob) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed {
            return false;
        }
        queue.log_jobs.push_back(job);
        let wake = std::mem::take(&mut queue.is_writer_asleep);
        drop(queue);
        if wake {
            self.writer_wakeup.notify_one();
        }
        true
    }

    /// Whether [`Store::stop`](super::Store::stop) was called. Long operations check this to end early.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed) || self.checkpoint_signal.lock().stop
    }

    /// Claims exclusive write access to the rows of `group` until [`Self::release_row_claim`]. Returns false if another
    /// writer has it.
    pub(crate) fn try_claim_rows(&self, group: usize) -> bool {
        !self.is_writing_rows[group].swap(true, Ordering::Acquire)
    }

    pub(crate) fn release_row_claim(&self, group: usize) {
        self.is_writing_rows[group].store(false, Ordering::Release);
    }

    /// The number of Raft groups: one per shard, plus the control group in a cluster.
    pub(crate) fn group_count(&self) -> usize {
        self.shards.len() + usize::from(self.replicated.get().is_some())
    }

    /// Locks a Raft group's state machine and its [`AppliedState`], and calls `work` with both.
    pub(crate) fn with_group_state<T>(
        &self,
        group: usize,
        work: impl FnOnce(&mut dyn StateMachine, &mut AppliedState) -> T,
    ) -> T {
        match self.shards.get(group) {
            Some(shard) => work(&mut *shard.lock(), &mut self.applied_states[group].lock()),
            None => {
                let replicated = self.replicated.get().expect("only a cluster has a control group");
                work(&mut *replicated.control_state.lock(), &mut self.applied_states[group].lock())
            }
        }
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.config.durability == Durability::Memory
    }

    /// The effective journal budget. It is at least four segments, or the journal could never be trimmed below it. On a
    /// small or nearly full disk, both the budget and the segments shrink.
    pub(crate) fn journal_budget(&self) -> u64 {
        let budget = self.config.journal_budget.max(self.config.segment_bytes.saturating_mul(4));
        budget.min(self.segment_pool.max_journal_bytes())
    }

    /// Updates the store-wide totals of uncheckpointed changes and stored messages, and the active protocol version,
    /// from a group's state. The caller must hold the state's lock.
    pub(crate) fn update_state_totals(&self, group: usize, state: &dyn StateMachine) {
        self.raise_protocol(state.protocol());
        let size = state.overlay_bytes();
        let growth = size.saturating_sub(self.overlay_bytes_by_group[group][0].load(Ordering::Relaxed));
        Counters::add(&self.allowance.change_growth, growth as u64);
        let sums = [(&self.overlay_bytes, size), (&self.unbounded_overlay_bytes, size - state.bounded_overlay_bytes())];
        for ((sum, size), share) in sums.into_iter().zip(&self.overlay_bytes_by_group[group]) {
            // Wrapping arithmetic keeps the sum correct in any order of updates.
            sum.fetch_add(size.wrapping_sub(share.swap(size, Ordering::Relaxed)), Ordering::Relaxed);
        }
        if group < self.shards.len() {
            self.usage.update_shard(group, state.stored());
        }
    }

    /// Requests a checkpoint if memory or disk space needs one before its interval has passed. Call this after writes,
    /// without holding a shard's lock.
    pub(crate) fn request_checkpoint_if_needed(&self) {
        self.measure_allowance_if_due();
        if self.overlay_bytes.load(Ordering::Relaxed) > self.config.checkpoint_overlay_bytes || self.is_journal_large()
        {
            self.request_checkpoint();
        }
    }

    /// Refreshes the cached journal sizes.
    pub(crate) fn update_journal_size(&self) {
        let size = self.segments.size();
        self.journal_bytes.store(size.used_bytes, Ordering::Relaxed);
        self.finished_journal_bytes.store(size.freeable_bytes, Ordering::Relaxed);
    }

    /// Whether the journal is so large that segments should be freed early.
    pub(crate) fn is_journal_large(&self) -> bool {
        self.finished_journal_bytes.load(Ordering::Relaxed) > self.journal_budget() / 2
    }

    /// Whether publishers must be slowed down until segments are freed.
    pub(crate) fn is_journal_too_large(&self) -> bool {
        self.finished_journal_bytes.load(Ordering::Relaxed) > self.journal_budget()
    }

    /// Whether the changes in memory are twice the size that starts a checkpoint. The tables cannot keep up then,
    /// and publishers must be slowed down before memory runs out.
    pub(crate) fn is_overlay_too_large(&self) -> bool {
        !self.is_in_memory()
            && self
                .unbounded_overlay_bytes
                .load(Ordering::Relaxed)
                .saturating_add(self.checkpoint_in_progress_bytes.load(Ordering::Relaxed))
                > self.config.checkpoint_overlay_bytes.saturating_mul(2)
    }

    /// Requests a checkpoint now.
    pub(crate) fn request_checkpoint(&self) {
        let mut signal = self.checkpoint_signal.lock();
        if !signal.requested {
            signal.requested = true;
            self.checkpoint_wakeup.notify_one();
        }
    }

    /// Reports a fatal error: nothing can be acknowledged any more.
    pub(crate) fn report_fatal_error(&self, why: &str) {
        self.health.mark_failed(why.to_owned());
        self.stopping.store(true, Ordering::Relaxed);
        (self.config.fatal)(why);
    }
}
