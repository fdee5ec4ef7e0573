//! The store: makes submitted operations durable, then applies them.
//!
//! Operations are submitted from any thread, gathered by the journal's thread, written and synced as one record, applied to
//! their shards, and only then seen by anyone. A checkpoint moves older changes into the tables (sled).
//!
//! ```text
//! submit ─► queue ─► journal's thread: one write, one sync ─► Shard::apply_op ─► EffectHandler, waiters
//!                                ▲ checkpoint records              │ changes in memory
//!                                └──────── checkpoint's thread ◄───┘ ─► tables, chunk by chunk
//! ```
//!
//! | file | what it does |
//! | --- | --- |
//! | `record`, `segment`, `journal`, `segment_pool` | the journal: its format, its files, and files that are allocated ahead |
//! | `writer` | group commit |
//! | `checkpoint`, `table_engine`, `sled` | the tables, and how changes get there |
//! | `compaction` | returns the dead space of the tables to the file system |
//! | `state_machine` | what the store needs of a shard or of the control group |
//! | `unlocked_reads` | reads the tables while no shard is locked |
//! | `recovery` | reads the journal at a start |
//! | `backup`, `restore` | copies the state while it changes; puts a copy into a new folder |
//! | `contents`, `export` | what a folder holds, damaged or not: as a state, and as bytes |
//! | `group_log`, `log_writer`, `replicated` | the same journal and state for Raft groups |
//! | `snapshot`, `snapshot_copy` | a group's state for a follower that is too far behind |
//! | `stats`, `latency`, `files` | figures; the system calls that the store needs |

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

/// How long [deferred submissions](Store::submit_ops_deferred) wait for another one at most.
pub const DEFERRAL: Duration = Duration::from_millis(5);
/// How often [`Store::apply_ops_blocking`] looks whether the store can write.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Is called when a submission is durable.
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
/// [`submit`](Self::submit) accepts operations from any thread and returns their position. Whatever must wait until
/// they are durable waits for that position.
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
    /// Opens or creates the data folder and recovers its state. Nothing is written before [`RecoveredStore::start`].
    ///
    /// # Errors
    /// When the folder is in use, damaged or of a newer format, or the system refuses.
    pub fn open(config: StoreConfig) -> Result<RecoveredStore, StoreError> {
        RecoveredStore::open(config)
    }

    /// Submits `ops`, and calls `waiter` when all of them are durable and applied.
    ///
    /// On a standalone node they are in one record of the journal, so a crash keeps all or none. In a cluster each
    /// shard commits its own, and those of one shard can be durable without those of another.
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

    /// Like [`Self::submit_ops_unsynced`], but `ops` may wait up to [`DEFERRAL`] to share a write with other submissions.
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
        // The first that could wait is taken at once, since its taker has to be woken anyway.
        if priority == Priority::Deferred && std::mem::replace(&mut queue.looks_again, true) {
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

    /// Returns when `position` is durable and applied; never, if the store stops before.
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

    /// Like [`Store::wait`], for threads that may block. False after `timeout`, or if the store stopped before.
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
    /// Why the store cannot write, as soon as that is known.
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

    /// Returns when all that was submitted is applied, and what follows from it: the end of a connection, for example, is
    /// submitted only when all before it is applied.
    pub async fn wait_idle(&self) {
        for _ in 0..2 {
            self.wait(self.submitted()).await;
        }
    }

    /// Like [`Store::wait_idle`], for threads that may block.
    pub fn wait_idle_blocking(&self, timeout: Duration) {
        for _ in 0..2 {
            // The caller goes on in any case.
            let _ = self.wait_blocking(self.submitted(), timeout);
        }
    }

    /// The shard of a client identifier or topic. Part of the format: without a seed, and never changed.
    #[must_use]
    pub fn shard_of(&self, key: &str) -> ShardId {
        shard_of(key, self.shard_count())
    }

    /// The number of shards of this data folder.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        u16::try_from(self.core.shards.len()).unwrap_or(u16::MAX)
    }

    /// This node's id: a random number, created with the folder.
    #[must_use]
    pub fn node(&self) -> u64 {
        self.core.node
    }

    /// Locks a shard for reading. This blocks the journal thread, so hold the lock briefly, and never two at a time.
    pub fn lock(&self, shard: ShardId) -> MutexGuard<'_, Shard> {
        self.core.shards[usize::from(shard.0)].lock()
    }

    /// The tables that a shard needs for its reads.
    #[must_use]
    pub fn tables(&self) -> &dyn Tables {
        &*self.core.engine
    }

    /// The store error that follows from an error of [`Self::tables`].
    #[must_use]
    pub fn store_error(&self, error: TablesError) -> StoreError {
        recovery::tables_error(&*self.core.files, error)
    }

    /// Whether to stop reading from publishers: too much is pending, the journal is over its budget, or it cannot be
    /// written.
    #[must_use]
    pub fn congested(&self) -> bool {
        self.holds_too_much() || self.is_behind_with_checkpoints() || !self.core.health.is_writable()
    }

    /// Whether it is congested because its checkpoints lag. Unlike what is pending, that is so whichever node publishes.
    #[must_use]
    pub fn is_behind_with_checkpoints(&self) -> bool {
        self.core.is_overlay_too_large() || self.core.is_journal_too_large() || self.core.is_ahead_of_checkpoint()
    }

    /// Whether it is congested so that not even one more message of each publisher fits, into memory or onto the disk.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.holds_too_much() || self.lacks_space()
    }

    /// Whether it is congested by its disk, which is nearly full or cannot be written.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        !self.core.health.is_writable()
            || self.core.is_ahead_of_checkpoint()
            || (self.core.counters.checkpoint_held.load(Ordering::Relaxed) && self.congested())
    }

    /// Whether more waits in memory for the journal or for a checkpoint than may.
    fn holds_too_much(&self) -> bool {
        self.core.pending_bytes.load(Ordering::Relaxed) > self.core.config.pending_bytes
            || self.core.is_overlay_too_large()
    }

    /// Free bytes on the disk of the data folder; `None` without a disk, or if the system does not say.
    #[must_use]
    pub fn free_space(&self) -> Option<u64> {
        self.core.files.free_space().ok()
    }

    /// The data folder.
    #[must_use]
    pub fn folder(&self) -> &std::path::Path {
        &self.core.config.folder
    }

    /// When acknowledgements are given.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.core.config.durability
    }

    /// Whether anything can be written: not while the disk is full.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.core.health.is_writable()
    }

    /// Whether acknowledgements are possible.
    #[must_use]
    pub fn health(&self) -> Health {
        self.core.health.get()
    }

    /// Whether the store has failed for good.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.health(), Health::Failed { .. })
    }

    /// Reports a fatal error of a component that builds on the store, as if the store itself had failed.
    pub fn fail(&self, why: &str) {
        self.core.fail(why);
    }

    /// Current figures.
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

    /// Duration of the last write and sync of the journal in milliseconds, if that was in the last ten seconds, or of the running
    /// one if that takes longer.
    #[must_use]
    pub fn recent_sync_millis(&self) -> u64 {
        const RECENT_MICROS: u64 = 10_000_000;
        let (counters, now) = (&self.core.counters, self.core.config.clock.micros());
        let since = |time: &AtomicU64| now.saturating_sub(time.load(Ordering::Relaxed));
        let is_running = counters.write_began.load(Ordering::Relaxed) > 0;
        let running = if is_running { since(&counters.write_began) / 1000 } else { 0 };
        let is_recent = since(&counters.sync_ended) < RECENT_MICROS;
        let last = if is_recent { counters.last_sync_millis.load(Ordering::Relaxed) } else { 0 };
        last.max(running)
    }

    /// By group: the log index up to which compaction would free old journal segments. `None` unless the journal holds
    /// more than a quarter of its budget.
    #[must_use]
    pub fn compaction_targets(&self) -> Option<Vec<u64>> {
        self.core.segments.newest_outside(self.core.journal_budget() / 4)
    }

    /// Like [`Self::compaction_targets`], for the time when no node is offline. The journal then keeps only as much as
    /// the recent load needs.
    #[must_use]
    pub fn compaction_targets_for_load(&self) -> Option<Vec<u64>> {
        let kept = self.core.segment_pool.journal_bytes_for_load();
        self.compaction_targets().or_else(|| self.core.segments.newest_beyond_allocation(kept))
    }

    /// Requests a checkpoint now.
    pub fn checkpoint(&self) {
        self.core.request_checkpoint();
    }

    /// Writes everything submitted, makes a last checkpoint and ends the threads. Later submissions through other
    /// handles are dropped. If the disk is full, unwritten submissions are dropped; none of them was acknowledged. In a
    /// cluster uncommitted submissions are dropped too, and the groups must have stopped before.
    pub fn stop(self) {
        self.stop_within(Duration::MAX);
    }

    /// Like [`Self::stop`], but abandons the checkpoint after about `timeout`. No data is lost: the next start reads more of
    /// the journal.
    pub fn stop_within(self, timeout: Duration) {
        self.stop_threads(timeout);
        *self.core.lock.lock() = None;
    }

    /// Like [`Self::stop_within`], and also closes the database. The data directory can then be opened again in this process,
    /// even if other handles of the store remain. Reads through those handles fail.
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
        let begun = clock.tick();
        while threads.last().is_some_and(|checkpoint| !checkpoint.is_finished()) {
            if Duration::from_millis(clock.tick().since(begun)) >= timeout {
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
