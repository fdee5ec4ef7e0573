//! The store: makes submitted operations durable, then applies them.
//!
//! Any thread can submit operations. The journal thread batches them, writes and syncs each batch as one record, and
//! applies it to the shards. Only then are the changes visible. A checkpoint moves older changes into the tables
//! (sled).
//!
//! ```text
//! submit ─► queue ─► journal thread: one write, one sync ─► Shard::apply_op ─► EffectHandler, waiters
//!                                ▲ checkpoint records             │ changes in memory
//!                                └──────── checkpoint thread ◄────┘ ─► tables, chunk by chunk
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `record`, `segment`, `journal`, `segment_pool` | the journal's format, files and preallocated segments |
//! | `writer` | group commit |
//! | `checkpoint`, `table_engine`, `sled` | the tables, and the checkpoints that write them |
//! | `compaction` | returns the dead space of the tables to the file system |
//! | `state_machine` | the store's interface to a shard or the control group |
//! | `unlocked_reads` | reads the tables without holding a shard lock |
//! | `recovery` | replays the journal at startup |
//! | `backup`, `restore` | online backup, and restore into a new directory |
//! | `contents`, `export` | offline reads of a possibly damaged directory, as state or as raw rows |
//! | `group_log`, `log_writer`, `replicated` | the same journal and state for Raft groups |
//! | `snapshot`, `snapshot_copy` | Raft snapshots for followers that are too far behind |
//! | `stats`, `latency`, `files` | statistics, and the file system interface |

mod account;
mod backup;
mod checkpoint;
mod compaction;
mod compat;
mod config;
mod contents;
mod core;
mod effect_handler;
mod error;
mod export;
mod files;
mod group_log;
mod journal;
mod latency;
mod log_writer;
mod open;
mod quantity;
mod record;
mod recovery;
mod replicated;
mod restore;
mod segment;
mod segment_pool;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated_disk;
mod sled;
mod snapshot;
mod snapshot_copy;
mod state_machine;
mod stats;
mod table_engine;
#[cfg(test)]
mod tests;
mod unlocked_reads;
mod writer;

pub use crate::group_log::{Content, EntryId, LogEntry, LogState};
pub use crate::replicated::{Applier, BatchOutcome, GroupLog, SnapshotWriter, SubmissionQueue};
pub use crate::sled::install_recovery_guard;
pub use crate::snapshot_copy::{SnapshotCopy, SnapshotReader};
pub use account::Full;
pub use backup::ShardTotals;
pub use compaction::DiskUsage;
#[allow(deprecated)]
pub use compat::EffectHandler;
pub use config::{Durability, Fatal, StoreConfig};
pub use contents::{Contents, Damage, Stray};
pub use effect_handler::DiscardEffects;
pub use error::StoreError;
pub use export::{CLUSTER_NOTE, export, find_aside, set_aside, set_aside_within};
pub use latency::{BUCKET_BOUNDS_MICROS, Latency};
pub use nightjar_proposals::Batch;
pub use open::{InitialGroupState, RecoveredStore, Replication};
pub use quantity::quantity;
pub use restore::{Restoration, RestoredShard};
pub use stats::{Health, Stats};
pub use table_engine::AppliedState;

use self::core::{Core, Submission};
pub use self::state_machine::{LoadedState, Loader, StateMachine};
use nightjar_base::{Position, ShardId, fnv1a};
use nightjar_platform::thread::{self, Thread};
use nightjar_shard::internal::Op;
use nightjar_shard::{Shard, Tables, TablesError};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Unstable: for Nightjar's own crates only. Any release may change these items.
#[doc(hidden)]
pub mod internal {
    pub use crate::effect_handler::EffectHandler;
}

/// The maximum time that a [deferred submission](Store::submit_ops_deferred) waits to share a write.
pub const DEFERRAL: Duration = Duration::from_millis(5);
/// How often [`Store::apply_ops_blocking`] checks whether the store is writable.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A callback for the completion of a submission.
pub trait Waiter: Send + Sync {
    /// The submission at `position` is durable and applied. Called on the journal thread, once for each submission that
    /// this waiter was passed with.
    fn durable(self: Arc<Self>, position: Position);
}

/// How soon a submission is written and synced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    Synced,
    Unsynced,
    Deferred,
}

/// Submits ops after everything submitted before is applied.
struct SubmitAfterPending {
    store: Store,
    ops: Mutex<Vec<(ShardId, Op)>>,
}

impl Waiter for SubmitAfterPending {
    fn durable(self: Arc<Self>, _: Position) {
        let mut ops = std::mem::take(&mut *self.ops.lock());
        self.store.submit_ops(&mut ops, None);
    }
}

/// A handle to the store; clones share it.
///
/// [`submit`](Self::submit) accepts operations from any thread and returns their position. Callers that need durability
/// wait for that position.
#[derive(Clone)]
pub struct Store {
    core: Arc<Core>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("folder", &self.core.config.folder).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens or creates the data directory and recovers its state. Nothing is written before [`RecoveredStore::start`].
    ///
    /// # Errors
    /// When the directory is in use, is damaged or has a newer format, or an I/O operation fails.
    pub fn open(config: StoreConfig) -> Result<RecoveredStore, StoreError> {
        RecoveredStore::open(config)
    }

    /// Submits `ops`, and calls `waiter` when all of them are durable and applied.
    ///
    /// A standalone node writes them in one journal record, so a crash keeps all or none. In a cluster each shard
    /// commits independently, so one shard's operations can be durable without those of another.
    ///
    /// Never waits for a disk. After [`Store::stop`] `ops` are dropped and `waiter` is never called.
    #[doc(hidden)]
    pub fn submit_ops(&self, ops: &mut Vec<(ShardId, Op)>, waiter: Option<Arc<dyn Waiter>>) -> Position {
        self.enqueue(ops, waiter, Priority::Synced)
    }

    /// Submits `ops` that no acknowledgement depends on.
    ///
    /// A standalone node writes and applies them at once, so they survive a crash of the process. They share the next
    /// sync, which follows within a few seconds or when a caller [waits](Self::wait) for them. In a cluster they are
    /// committed like any other submission.
    #[doc(hidden)]
    pub fn submit_ops_unsynced(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.enqueue(ops, None, Priority::Unsynced)
    }

    /// Like [`Self::submit_ops_unsynced`], but `ops` may wait up to [`DEFERRAL`] to share a write with other
    /// submissions.
    #[doc(hidden)]
    pub fn submit_ops_deferred(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.enqueue(ops, None, Priority::Deferred)
    }

    fn enqueue(&self, ops: &mut Vec<(ShardId, Op)>, waiter: Option<Arc<dyn Waiter>>, priority: Priority) -> Position {
        let bytes = ops.iter().map(|(_, op)| op.weight()).sum();
        self.core.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut queue = self.core.queue.lock();
        queue.submitted += 1;
        let position = Position(queue.submitted);
        if queue.closed {
            ops.clear();
            return position;
        }
        queue.submissions.push_back(Submission {
            ops: ops.len(),
            bytes,
            waiter,
            needs_sync: priority == Priority::Synced,
        });
        queue.ops.extend(ops.drain(..));
        // The first deferred submission is processed at once, because the consumer has to be woken anyway.
        if priority == Priority::Deferred && std::mem::replace(&mut queue.is_polling, true) {
            return position;
        }
        if !std::mem::replace(&mut queue.is_urgent, true) {
            queue.oldest_micros = self.core.config.clock.micros();
        }
        if let Some(replicated) = self.core.replicated.get() {
            let must_notify = std::mem::take(&mut queue.notify_submission);
            drop(queue);
            if must_notify {
                (replicated.submitted)();
            }
            return position;
        }
        let wake = std::mem::take(&mut queue.writer_asleep);
        drop(queue);
        if wake {
            self.core.writer_wakeup.notify_one();
        }
        position
    }

    /// Calls `waiter` when everything submitted before is durable and applied.
    pub fn barrier(&self, waiter: Arc<dyn Waiter>) -> Position {
        self.submit_ops(&mut Vec::new(), Some(waiter))
    }

    /// Submits `ops` after everything submitted before them is applied.
    #[doc(hidden)]
    pub fn submit_ops_after_pending(&self, ops: Vec<(ShardId, Op)>) {
        self.barrier(Arc::new(SubmitAfterPending { store: self.clone(), ops: Mutex::new(ops) }));
    }

    /// The highest position that is applied. All submissions up to it are durable, except trailing
    /// [unsynced](Self::submit_ops_unsynced) ones.
    #[must_use]
    pub fn applied(&self) -> Position {
        Position(self.core.applied.load(Ordering::Acquire))
    }

    fn is_durable(&self, position: Position) -> bool {
        self.core.durable.load(Ordering::Acquire) >= position.0
    }

    /// The highest position that was assigned.
    #[must_use]
    pub fn submitted(&self) -> Position {
        Position(self.core.queue.lock().submitted)
    }

    /// Waits until `position` is durable and applied. Never completes if the store stops first.
    pub async fn wait(&self, position: Position) {
        if self.is_durable(position) {
            return;
        }
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.barrier(Arc::new(NotifyTask(Mutex::new(Some(sender)))));
        if receiver.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Blocking version of [`Store::wait`]. Returns false on timeout, or if the store stops first.
    #[must_use]
    pub fn wait_blocking(&self, position: Position, timeout: Duration) -> bool {
        if self.is_durable(position) {
            return true;
        }
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        self.barrier(Arc::new(NotifyThread(sender)));
        receiver.recv_timeout(timeout).is_ok()
    }

    /// Submits `ops` and waits until they are durable and applied, for threads that may block.
    ///
    /// # Errors
    /// The reason, as soon as the store is found to be stalled or failed.
    #[doc(hidden)]
    pub fn apply_ops_blocking(&self, ops: &mut Vec<(ShardId, Op)>) -> Result<(), String> {
        let position = self.submit_ops(ops, None);
        while !self.wait_blocking(position, HEALTH_CHECK_INTERVAL) {
            if let Health::Stalled { why, .. } | Health::Failed { why } = self.health() {
                return Err(why);
            }
        }
        Ok(())
    }

    /// Waits until all submissions and their follow-up submissions are applied. For example, the end of a connection is
    /// submitted only after the connection's earlier operations are applied.
    pub async fn wait_idle(&self) {
        for _ in 0..2 {
            self.wait(self.submitted()).await;
        }
    }

    /// Like [`Store::wait_idle`], for threads that may block.
    pub fn wait_idle_blocking(&self, timeout: Duration) {
        for _ in 0..2 {
            // The caller continues even after a timeout.
            let _ = self.wait_blocking(self.submitted(), timeout);
        }
    }

    /// The shard of a client identifier or topic. The unseeded hash is part of the storage format and must never
    /// change.
    #[must_use]
    pub fn shard_of(&self, key: &str) -> ShardId {
        shard_of(key, self.shard_count())
    }

    /// The number of shards of this data directory.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        u16::try_from(self.core.shards.len()).unwrap_or(u16::MAX)
    }

    /// This node's ID: a random number, created with the directory.
    #[must_use]
    pub fn node(&self) -> u64 {
        self.core.node
    }

    /// Locks a shard for reading. This blocks the journal thread, so hold the lock briefly, and never two at a time.
    pub fn lock(&self, shard: ShardId) -> MutexGuard<'_, Shard> {
        self.core.shards[usize::from(shard.0)].lock()
    }

    /// The tables to pass to a shard's read methods.
    #[must_use]
    pub fn tables(&self) -> &dyn Tables {
        &*self.core.engine
    }

    /// Converts an error from [`Self::tables`] into a store error.
    #[must_use]
    pub fn store_error(&self, error: TablesError) -> StoreError {
        recovery::tables_error(&*self.core.files, error)
    }

    /// Whether to stop reading from publishers: too much is pending, the journal is over its budget, or it cannot be
    /// written.
    #[must_use]
    pub fn congested(&self) -> bool {
        self.exceeds_memory_limits() || self.is_behind_with_checkpoints() || !self.core.health.is_writable()
    }

    /// Whether the store is congested because checkpoints lag. Unlike pending submissions, this lag builds up
    /// regardless of which node receives the messages.
    #[must_use]
    pub fn is_behind_with_checkpoints(&self) -> bool {
        self.core.is_overlay_too_large() || self.core.is_journal_too_large() || self.core.exceeds_write_limit()
    }

    /// Whether memory or disk space is too low to accept even one more message from each publisher.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.exceeds_memory_limits() || self.lacks_space()
    }

    /// Whether the store is congested because its disk is nearly full or not writable.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        !self.core.health.is_writable()
            || self.core.exceeds_write_limit()
            || (self.core.counters.checkpoint_held.load(Ordering::Relaxed) && self.congested())
    }

    /// Whether pending submissions or changes that await a checkpoint exceed their memory limits.
    fn exceeds_memory_limits(&self) -> bool {
        self.core.pending_bytes.load(Ordering::Relaxed) > self.core.config.pending_bytes
            || self.core.is_overlay_too_large()
    }

    /// The free bytes on the data directory's disk, or `None` if the query fails. A store in memory reports `u64::MAX`.
    #[must_use]
    pub fn free_space(&self) -> Option<u64> {
        self.core.files.free_space().ok()
    }

    /// The data directory.
    #[must_use]
    pub fn folder(&self) -> &std::path::Path {
        &self.core.config.folder
    }

    /// The durability setting.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.core.config.durability
    }

    /// Whether the journal is writable. It is not while the disk is full or after a fatal error.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.core.health.is_writable()
    }

    /// Whether acknowledgements are possible.
    #[must_use]
    pub fn health(&self) -> Health {
        self.core.health.get()
    }

    /// Whether the store has failed permanently.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.health(), Health::Failed { .. })
    }

    /// Reports a fatal error of a component that builds on the store, as if the store itself had failed.
    pub fn fail(&self, why: &str) {
        self.core.fail(why);
    }

    /// The current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            journal_bytes: self.core.journal_bytes.load(Ordering::Relaxed),
            journal_budget: self.core.journal_budget(),
            overlay_bytes: self.core.overlay_bytes.load(Ordering::Relaxed) as u64,
            pending_bytes: self.core.pending_bytes.load(Ordering::Relaxed) as u64,
            ..self.core.counters.read()
        }
    }

    /// The duration in milliseconds of the last journal write and sync, if it ended within the last ten seconds.
    /// Returns the elapsed time of the write in progress if that is longer.
    #[must_use]
    pub fn recent_sync_millis(&self) -> u64 {
        const RECENT_MICROS: u64 = 10_000_000;
        let (counters, now) = (&self.core.counters, self.core.config.clock.micros());
        let since = |time: &AtomicU64| now.saturating_sub(time.load(Ordering::Relaxed));
        let is_running = counters.write_started_micros.load(Ordering::Relaxed) > 0;
        let running = if is_running { since(&counters.write_started_micros) / 1000 } else { 0 };
        let is_recent = since(&counters.sync_ended_micros) < RECENT_MICROS;
        let last = if is_recent { counters.last_sync_millis.load(Ordering::Relaxed) } else { 0 };
        last.max(running)
    }

    /// By group: the log index up to which compaction would free old journal segments. `None` unless the journal holds
    /// more than a quarter of its budget.
    #[must_use]
    pub fn compaction_targets(&self) -> Option<Vec<u64>> {
        self.core.segments.newest_before_recent(self.core.journal_budget() / 4)
    }

    /// Like [`Self::compaction_targets`], for use while all nodes are online. The journal is then trimmed to the size
    /// that the recent load needs.
    #[must_use]
    pub fn compaction_targets_for_load(&self) -> Option<Vec<u64>> {
        let kept = self.core.segment_pool.journal_bytes_for_load();
        self.compaction_targets().or_else(|| self.core.segments.newest_beyond_allocation(kept))
    }

    /// Requests a checkpoint now.
    pub fn checkpoint(&self) {
        self.core.request_checkpoint();
    }

    /// Writes all submissions, takes a final checkpoint and stops the threads. Later submissions through other handles
    /// are dropped. If the disk is full, unwritten submissions are dropped; none of them was acknowledged. In a
    /// cluster, uncommitted submissions are dropped too, and the Raft groups must be stopped first.
    pub fn stop(self) {
        self.stop_within(Duration::MAX);
    }

    /// Like [`Self::stop`], but abandons the checkpoint after about `timeout`. No data is lost: the next start reads
    /// more of the journal.
    pub fn stop_within(self, timeout: Duration) {
        self.stop_threads(timeout);
        *self.core.lock.lock() = None;
    }

    /// Like [`Self::stop_within`], and also closes the database. The data directory can then be opened again in this
    /// process, even if other handles of the store remain. Reads through those handles fail.
    pub fn close_within(self, timeout: Duration) {
        self.stop_threads(timeout);
        self.core.engine.close();
        *self.core.lock.lock() = None;
    }

    fn stop_threads(&self, timeout: Duration) {
        let core = &self.core;
        // A store that was never started applies nothing.
        while !core.threads.lock().is_empty() {
            let queue = core.queue.lock();
            if queue.closed
                || core.replicated.get().is_some()
                || core.applied.load(Ordering::Acquire) >= queue.submitted
            {
                break;
            }
            drop(queue);
            if !core.health.is_writable() {
                core.stopping.store(true, Ordering::Relaxed);
            }
            thread::sleep(Duration::from_millis(1));
        }
        {
            let mut signal = core.checkpoint_signal.lock();
            (signal.stop, signal.abandon) = (true, timeout.is_zero());
        }
        core.checkpoint_wakeup.notify_all();
        let mut threads = std::mem::take(&mut *core.threads.lock());
        let clock = nightjar_platform::clock::Clock::machine();
        let started = clock.tick();
        while threads.last().is_some_and(|checkpoint| !checkpoint.is_finished()) {
            if Duration::from_millis(clock.tick().since(started)) >= timeout {
                core.checkpoint_signal.lock().abandon = true;
                break;
            }
            thread::sleep(Duration::from_millis(1));
        }
        let join = |thread: Option<Thread>| thread.into_iter().for_each(Thread::join);
        // Threads were started in the order spares, journal, checkpoint, and each needs those before it: join in
        // reverse.
        join(threads.pop());
        core.queue.lock().stop = true;
        core.writer_wakeup.notify_all();
        join(threads.pop());
        core.segment_pool.stop();
        join(threads.pop());
    }
}

struct NotifyTask(Mutex<Option<tokio::sync::oneshot::Sender<()>>>);

impl Waiter for NotifyTask {
    fn durable(self: Arc<Self>, _: Position) {
        if let Some(sender) = self.0.lock().take() {
            // The task that waited may have been dropped.
            let _ = sender.send(());
        }
    }
}

struct NotifyThread(std::sync::mpsc::SyncSender<()>);

impl Waiter for NotifyThread {
    fn durable(self: Arc<Self>, _: Position) {
        let _ = self.0.try_send(());
    }
}

/// Must give the same result on every machine.
fn shard_of(key: &str, shards: u16) -> ShardId {
    if shards <= 1 {
        return ShardId(0);
    }
    let hash = fnv1a(key.as_bytes());
    let folded = hash ^ (hash >> 32);
    ShardId(u16::try_from(folded % u64::from(shards)).expect("a remainder is below its divisor, a u16"))
}
