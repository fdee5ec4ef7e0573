//! State shared by the store's threads and its handle.

use super::Waiter;
use super::config::{Durability, StoreConfig};
use super::files::{Files, FolderLock};
use super::journal::SegmentList;
use super::stats::{Counters, HealthCell};
use crate::account::Account;
use crate::compaction::CompactionStatus;
use crate::group_log::{EntryId, Log, LogEntry};
use crate::segment_pool::SegmentPool;
use crate::snapshot_copy::CheckpointFeed;
use crate::state_machine::StateMachine;
use crate::table_engine::{AppliedState, TableEngine};
use bytes::Bytes;
use nightjar_base::ShardId;
use nightjar_platform::thread::{Condvar, Thread};
use nightjar_shard::Shard;
use nightjar_shard::internal::Op;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use tokio::sync::Semaphore;

/// Ops that become durable together.
pub(crate) struct Submission {
    pub(crate) ops: usize,
    pub(crate) bytes: usize,
    pub(crate) waiter: Option<Arc<dyn Waiter>>,
    /// False if a standalone node may apply the ops once they are written, and sync them later.
    pub(crate) needs_sync: bool,
}

/// What the checkpoint thread asks of the journal thread.
pub(crate) enum JournalRequest {
    /// Writes a part of a checkpoint.
    Part { shard: ShardId, index: u64, payload: Vec<u8> },
    /// Continues in a new segment, so that the current one can be freed.
    NewSegment,
}

/// A request that the checkpoint thread waits for.
pub(crate) struct CheckpointJob {
    pub(crate) request: JournalRequest,
    /// Notified when the result is on disk; dropped if it never will be.
    pub(crate) done: SyncSender<()>,
}

/// Called on the journal thread when the data it belongs to is on disk; dropped if it never will be.
pub(crate) type DurableCallback = Box<dyn FnOnce() + Send>;

/// A change of a group's log that the journal thread has to write.
pub(crate) struct LogJob {
    pub(crate) group: ShardId,
    pub(crate) write: LogWrite,
    pub(crate) done: Option<DurableCallback>,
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
    /// Approximate bytes in a record.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Append(entries) => entries.iter().map(|entry| entry.payload.len() + 24).sum(),
            Self::Vote(vote) => vote.len() + 24,
            Self::Truncate(_) | Self::Purge(_) | Self::Install(_) => 64,
        }
    }

    /// Whether it must be on disk before it is reported, whatever the durability setting: losing a vote could elect two
    /// leaders in one term, and no other node could repair that.
    pub(crate) fn must_sync(&self) -> bool {
        matches!(self, Self::Vote(_) | Self::Install(_))
    }
}

/// What a cluster node has in addition to the shards.
pub(crate) struct Replicated {
    /// The state of the control group.
    pub(crate) control: Arc<Mutex<dyn StateMachine>>,
    /// The log of each group.
    pub(crate) logs: Box<[Mutex<Log>]>,
    /// Called when something was submitted.
    pub(crate) submitted: Box<dyn Fn() + Send + Sync>,
    /// Limit for log entries of all groups that are cached in memory.
    pub(crate) max_cached_bytes: usize,
}

/// Work for the journal thread.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) ops: VecDeque<(ShardId, Op)>,
    pub(crate) submissions: VecDeque<Submission>,
    pub(crate) checkpoint_job: Option<CheckpointJob>,
    pub(crate) jobs: VecDeque<LogJob>,
    /// When the oldest urgent submission was made, in the clock's microseconds.
    pub(crate) oldest_micros: u64,
    /// The position of the newest submission.
    pub(crate) submitted: u64,
    /// A submission is among them that must not wait for others.
    pub(crate) is_urgent: bool,
    /// Whoever takes the submissions looks again within [`DEFERRAL`](crate::DEFERRAL), without being woken.
    pub(crate) looks_again: bool,
    /// The journal thread sleeps and must be woken.
    pub(crate) writer_asleep: bool,
    /// In a cluster: the submission queue was emptied, so the next submission must call [`Replicated::submitted`].
    pub(crate) notify_submission: bool,
    pub(crate) stop: bool,
    /// The journal thread has ended: submissions are never acknowledged.
    pub(crate) closed: bool,
}

impl Queue {
    /// A [`DEFERRAL`](crate::DEFERRAL) has passed. If nothing came, the next submission wakes its taker again.
    pub(crate) fn end_deferral(&mut self) {
        self.looks_again &= !self.submissions.is_empty();
    }
}

/// Wakes the checkpoint thread.
#[derive(Default)]
pub(crate) struct CheckpointSignal {
    pub(crate) requested: bool,
    pub(crate) stop: bool,
    /// The stop waits no longer: what is not in the tables stays in the journal.
    pub(crate) abandon: bool,
}

pub(crate) struct Core {
    pub(crate) config: StoreConfig,
    pub(crate) node: u64,
    pub(crate) files: Arc<dyn Files>,
    pub(crate) engine: Arc<dyn TableEngine>,
    pub(crate) segment_pool: Arc<SegmentPool>,
    pub(crate) segments: Arc<SegmentList>,
    pub(crate) shards: Box<[Mutex<Shard>]>,
    /// By group: the last applied entry and the members. Locked only while the group's state is locked.
    pub(crate) applied_states: Box<[Mutex<AppliedState>]>,
    /// By group: the index up to which all effects were handled.
    pub(crate) visible_indexes: Box<[AtomicU64]>,
    /// By group: the index of the last checkpoint.
    pub(crate) checkpointed: Box<[AtomicU64]>,
    /// By group: whether a checkpoint or a snapshot writes its rows.
    pub(crate) writing: Box<[AtomicBool]>,
    /// By group: what checkpoints write, for a copy that is made meanwhile.
    pub(crate) checkpoint_feeds: Box<[CheckpointFeed]>,
    /// Set if a cluster runs the groups.
    pub(crate) replicated: OnceLock<Replicated>,
    /// By group: its shares of the two sums below when they were last measured.
    pub(crate) overlay_sizes: Box<[[AtomicUsize; 2]]>,
    pub(crate) overlay_bytes: AtomicUsize,
    /// The part of the overlays that only backpressure can limit.
    pub(crate) unbounded_overlay_bytes: AtomicUsize,
    /// What the running checkpoint has taken from that part, and holds until it has written the tables. At most the size of one
    /// checkpoint, so that publishers always have as much again.
    pub(crate) frozen_bytes: AtomicUsize,
    pub(crate) account: Account,
    /// The token under which places in queues are reserved.
    pub(crate) reservations: AtomicU64,
    pub(crate) queue: Mutex<Queue>,
    pub(crate) writer_wakeup: Condvar,
    /// The highest position that is applied.
    pub(crate) applied: AtomicU64,
    /// The highest position that is applied and as durable as the durability setting requires.
    pub(crate) durable: AtomicU64,
    pub(crate) pending_bytes: AtomicUsize,
    /// What the journal holds, and the part of it that checkpoints can free.
    pub(crate) journal_bytes: AtomicU64,
    pub(crate) finished_journal_bytes: AtomicU64,
    /// Where space is scarce, during a checkpoint: the bytes ever written to the journal beyond which publishers wait for its end.
    pub(crate) planned_journal_bytes: AtomicU64,
    pub(crate) checkpoint_signal: Mutex<CheckpointSignal>,
    pub(crate) checkpoint_wakeup: Condvar,
    pub(crate) compaction: Mutex<CompactionStatus>,
    /// The store stops: nothing may wait for the disk any more.
    pub(crate) stopping: AtomicBool,
    pub(crate) health: HealthCell,
    pub(crate) counters: Counters,
    pub(crate) threads: Mutex<Vec<Thread>>,
    /// Limits the threads that read the tables for tasks.
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) lock: Mutex<Option<FolderLock>>,
}

impl Core {
    /// Queues a job for the journal thread. False if it has ended.
    pub(crate) fn push_job(&self, job: LogJob) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed {
            return false;
        }
        queue.jobs.push_back(job);
        let wake = std::mem::take(&mut queue.writer_asleep);
        drop(queue);
        if wake {
            self.writer_wakeup.notify_one();
        }
        true
    }

    /// Whether [`Store::stop`](super::Store::stop) was called: what may take long ends early then.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed) || self.checkpoint_signal.lock().stop
    }

    /// Reserves the rows of `group` for writing until [`Self::end_writing`]. False if they are being written.
    pub(crate) fn begin_writing(&self, group: usize) -> bool {
        !self.writing[group].swap(true, Ordering::Acquire)
    }

    pub(crate) fn end_writing(&self, group: usize) {
        self.writing[group].store(false, Ordering::Release);
    }

    /// The number of groups: the shards, and in a cluster the control group.
    pub(crate) fn groups(&self) -> usize {
        self.shards.len() + usize::from(self.replicated.get().is_some())
    }

    /// Calls `work` with the state of a group and its applied entry, both locked.
    pub(crate) fn with_state<T>(
        &self,
        group: usize,
        work: impl FnOnce(&mut dyn StateMachine, &mut AppliedState) -> T,
    ) -> T {
        match self.shards.get(group) {
            Some(shard) => work(&mut *shard.lock(), &mut self.applied_states[group].lock()),
            None => {
                let replicated = self.replicated.get().expect("only a cluster has a group behind the shards");
                work(&mut *replicated.control.lock(), &mut self.applied_states[group].lock())
            }
        }
    }

    pub(crate) fn is_memory(&self) -> bool {
        self.config.durability == Durability::Memory
    }

    /// The effective budget. With less than four segments the journal could never be trimmed below it. On a small disk, or
    /// one that others have filled, it is smaller, and so are the segments.
    pub(crate) fn journal_budget(&self) -> u64 {
        let budget = self.config.journal_budget.max(self.config.segment_bytes.saturating_mul(4));
        budget.min(self.segment_pool.journal_share())
    }

    /// Records what a group's state holds, which the caller has locked.
    pub(crate) fn note_state(&self, group: usize, state: &dyn StateMachine) {
        let size = state.overlay_bytes();
        let sums = [(&self.overlay_bytes, size), (&self.unbounded_overlay_bytes, size - state.bounded_overlay_bytes())];
        for ((sum, size), share) in sums.into_iter().zip(&self.overlay_sizes[group]) {
            // Wrapping arithmetic keeps the sum correct in any order of updates.
            sum.fetch_add(size.wrapping_sub(share.swap(size, Ordering::Relaxed)), Ordering::Relaxed);
        }
        if group < self.shards.len() {
            self.account.note(group, state.stored());
        }
    }

    /// Whether a checkpoint should start before its interval has passed.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.overlay_bytes.load(Ordering::Relaxed) > self.config.checkpoint_overlay_bytes || self.is_journal_large()
    }

    /// Records how large the journal is.
    pub(crate) fn note_journal(&self) {
        let size = self.segments.size();
        self.journal_bytes.store(size.used, Ordering::Relaxed);
        self.finished_journal_bytes.store(size.finished, Ordering::Relaxed);
    }

    /// Whether the journal is so large that segments should be freed early.
    pub(crate) fn is_journal_large(&self) -> bool {
        self.finished_journal_bytes.load(Ordering::Relaxed) > self.journal_budget() / 2
    }

    /// Whether publishers must be slowed down until segments are freed.
    pub(crate) fn is_journal_too_large(&self) -> bool {
        self.finished_journal_bytes.load(Ordering::Relaxed) > self.journal_budget()
    }

    /// Whether more has come during a checkpoint than it has space for.
    pub(crate) fn is_ahead_of_checkpoint(&self) -> bool {
        let planned = self.planned_journal_bytes.load(Ordering::Relaxed);
        planned != u64::MAX
            && self.counters.bytes.load(Ordering::Relaxed) + self.pending_bytes.load(Ordering::Relaxed) as u64 > planned
    }

    /// Whether the changes in memory are twice the size that starts a checkpoint. The tables cannot keep up then,
    /// and publishers must be slowed down before memory runs out.
    pub(crate) fn is_overlay_too_large(&self) -> bool {
        !self.is_memory()
            && self
                .unbounded_overlay_bytes
                .load(Ordering::Relaxed)
                .saturating_add(self.frozen_bytes.load(Ordering::Relaxed))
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
    pub(crate) fn fail(&self, why: &str) {
        self.health.fail(why.to_owned());
        self.stopping.store(true, Ordering::Relaxed);
        (self.config.fatal)(why);
    }
}
