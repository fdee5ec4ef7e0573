//! Submits operations, and waits until they are durable and applied.

use crate::core::Submission;
use crate::{Health, Store};
use nightjar_base::{Position, ShardId};
use nightjar_shard::Op;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum time that a [deferred submission](Store::submit_deferred) waits to share a write.
pub const DEFERRAL: Duration = Duration::from_millis(5);
/// How often [`Store::apply_blocking`] checks whether the store is writable.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A callback for the completion of a submission.
pub trait Waiter: Send + Sync {
    /// The submission at `position` is durable and applied. Called once for each submission that this waiter was passed
    /// with. The caller is the journal thread, or in a cluster the replicator.
    fn durable(self: Arc<Self>, position: Position);
}

/// How soon a submission is written and synced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SubmissionPriority {
    Synced,
    Unsynced,
    Deferred,
}

/// A waiter that submits `ops` once all earlier submissions are applied.
struct SubmitAfterPending {
    store: Store,
    ops: Mutex<Vec<(ShardId, Op)>>,
}

impl Waiter for SubmitAfterPending {
    fn durable(self: Arc<Self>, _: Position) {
        let mut ops = std::mem::take(&mut *self.ops.lock());
        self.store.submit(&mut ops, None);
    }
}

impl Store {
    /// Submits `ops`, and calls `waiter` when all of them are durable and applied.
    ///
    /// A standalone node writes them in one journal record, so a crash keeps all or none. In a cluster each shard
    /// commits independently, so one shard's operations can be durable without those of another.
    ///
    /// Never waits for a disk. After [`Store::stop`] `ops` are dropped and `waiter` is never called.
    pub fn submit(&self, ops: &mut Vec<(ShardId, Op)>, waiter: Option<Arc<dyn Waiter>>) -> Position {
        self.enqueue_submission(ops, waiter, SubmissionPriority::Synced)
    }

    /// Submits `ops` that no acknowledgement depends on.
    ///
    /// A standalone node writes and applies them at once, so they survive a crash of the process. They share the next
    /// sync, which follows within a few seconds or when a caller [waits](Self::wait) for them. In a cluster they are
    /// committed like any other submission.
    pub fn submit_unsynced(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.enqueue_submission(ops, None, SubmissionPriority::Unsynced)
    }

    /// Like [`Self::submit_unsynced`], but `ops` may wait up to [`DEFERRAL`] to share a write with other
    /// submissions.
    pub fn submit_deferred(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.enqueue_submission(ops, None, SubmissionPriority::Deferred)
    }

    fn enqueue_submission(
        &self,
        ops: &mut Vec<(ShardId, Op)>,
        waiter: Option<Arc<dyn Waiter>>,
        priority: SubmissionPriority,
    ) -> Position {
        debug_assert!(ops.iter().all(|(_, op)| self.core.allows(op)), "an operation needs a newer protocol: {ops:?}");
        let bytes = ops.iter().map(|(_, op)| op.weight()).sum();
        self.core.pending_submission_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut queue = self.core.queue.lock();
        queue.last_submitted_position += 1;
        let position = Position(queue.last_submitted_position);
        if queue.closed {
            ops.clear();
            return position;
        }
        queue.submissions.push_back(Submission {
            op_count: ops.len(),
            bytes,
            waiter,
            needs_sync: priority == SubmissionPriority::Synced,
        });
        queue.ops.extend(ops.drain(..));
        // A deferred submission waits only if the queue is already being polled. Otherwise the consuming thread has to
        // be woken anyway, so it processes the submission at once.
        if priority == SubmissionPriority::Deferred && std::mem::replace(&mut queue.is_being_polled, true) {
            return position;
        }
        if !std::mem::replace(&mut queue.has_urgent_submission, true) {
            queue.oldest_urgent_at_micros = self.core.config.clock.micros();
        }
        if let Some(replicated) = self.core.replicated.get() {
            let must_notify = std::mem::take(&mut queue.must_notify_on_submit);
            drop(queue);
            if must_notify {
                (replicated.on_submit)();
            }
            return position;
        }
        let wake = std::mem::take(&mut queue.is_writer_asleep);
        drop(queue);
        if wake {
            self.core.writer_wakeup.notify_one();
        }
        position
    }

    /// Calls `waiter` when everything submitted before is durable and applied.
    pub fn barrier(&self, waiter: Arc<dyn Waiter>) -> Position {
        self.submit(&mut Vec::new(), Some(waiter))
    }

    /// Submits `ops` after everything submitted before them is applied.
    pub fn submit_after_pending(&self, ops: Vec<(ShardId, Op)>) {
        self.barrier(Arc::new(SubmitAfterPending { store: self.clone(), ops: Mutex::new(ops) }));
    }

    /// The position of the newest applied submission. All submissions up to it are durable, except trailing
    /// [unsynced](Self::submit_unsynced) ones.
    #[must_use]
    pub fn applied(&self) -> Position {
        Position(self.core.applied_position.load(Ordering::Acquire))
    }

    fn is_durable(&self, position: Position) -> bool {
        self.core.durable_position.load(Ordering::Acquire) >= position.0
    }

    /// The position of the newest submission.
    #[must_use]
    pub fn submitted(&self) -> Position {
        Position(self.core.queue.lock().last_submitted_position)
    }

    /// Waits until `position` is durable and applied. Never completes if the store stops first.
    pub async fn wait(&self, position: Position) {
        if self.is_durable(position) {
            return;
        }
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.barrier(Arc::new(AsyncWaiter(Mutex::new(Some(sender)))));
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
        self.barrier(Arc::new(BlockingWaiter(sender)));
        receiver.recv_timeout(timeout).is_ok()
    }

    /// Submits `ops` and waits until they are durable and applied, for threads that may block.
    ///
    /// # Errors
    /// The reason, as soon as the store is found to be stalled or failed.
    pub fn apply_blocking(&self, ops: &mut Vec<(ShardId, Op)>) -> Result<(), String> {
        let position = self.submit(ops, None);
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
            #[expect(clippy::disallowed_methods, reason = "it only orders later operations")]
            self.wait(self.submitted()).await;
        }
    }

    /// Like [`Store::wait_idle`], for threads that may block.
    pub fn wait_idle_blocking(&self, timeout: Duration) {
        for _ in 0..2 {
            // Ignore a timeout, because the caller continues in either case.
            let _ = self.wait_blocking(self.submitted(), timeout);
        }
    }
}

struct AsyncWaiter(Mutex<Option<tokio::sync::oneshot::Sender<()>>>);

impl Waiter for AsyncWaiter {
    fn durable(self: Arc<Self>, _: Position) {
        if let Some(sender) = self.0.lock().take() {
            // Ignore a failed send, because the waiting task may have been dropped.
            let _ = sender.send(());
        }
    }
}

struct BlockingWaiter(std::sync::mpsc::SyncSender<()>);

impl Waiter for BlockingWaiter {
    fn durable(self: Arc<Self>, _: Position) {
        let _ = self.0.try_send(());
    }
}
