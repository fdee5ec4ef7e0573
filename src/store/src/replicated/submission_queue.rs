//! Hands submissions to the replicator, and completes them once they are applied.

use crate::Waiter;
use crate::core::{Core, Submission};
use nightjar_base::{Position, ShardId};
use nightjar_shard::Op;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The submissions that are waiting to be committed through Raft. The cluster's replicator owns the only instance.
pub struct SubmissionQueue {
    core: Arc<Core>,
    waiters: VecDeque<(usize, Option<Arc<dyn Waiter>>)>,
}

impl SubmissionQueue {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core, waiters: VecDeque::new() }
    }

    /// Takes all new submissions. Appends their operations to `ops`, and each submission's number of operations to
    /// `counts`. Returns the position of the last submission.
    pub fn take(&mut self, counts: &mut Vec<usize>, ops: &mut VecDeque<(ShardId, Op)>) -> Position {
        let mut queue = self.core.queue.lock();
        (queue.must_notify_on_submit, queue.has_urgent_submission) = (true, false);
        ops.append(&mut queue.ops);
        for Submission { op_count, bytes, waiter, .. } in queue.submissions.drain(..) {
            counts.push(op_count);
            self.waiters.push_back((bytes, waiter));
        }
        Position(queue.last_submitted_position)
    }

    /// Whether deferred submissions may arrive without a notification. If so, the caller must call [`take`](Self::take)
    /// again within [`DEFERRAL`](crate::DEFERRAL).
    #[must_use]
    pub fn defers(&self) -> bool {
        self.core.queue.lock().is_being_polled
    }

    /// Reports that [`DEFERRAL`](crate::DEFERRAL) has elapsed.
    pub fn end_deferral(&self) {
        self.core.queue.lock().end_deferral();
    }

    /// Calls the waiters of all submissions up to `position`, which are applied on this node.
    pub fn complete(&mut self, position: Position) {
        let before = self.core.applied_position.load(Ordering::Acquire);
        self.core.applied_position.store(position.0, Ordering::Release);
        self.core.durable_position.store(position.0, Ordering::Release);
        for number in before + 1..=position.0 {
            let Some((bytes, waiter)) = self.waiters.pop_front() else { return };
            self.core.pending_submission_bytes.fetch_sub(bytes, Ordering::Relaxed);
            if let Some(waiter) = waiter {
                waiter.durable(Position(number));
            }
        }
    }

    /// Releases all queue reservations. Call this when submissions that were taken will never be applied.
    pub fn forget_reservations(&self) {
        self.core.reset_reservations();
    }
}
