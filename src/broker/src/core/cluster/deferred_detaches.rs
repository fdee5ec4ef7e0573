//! Delays the detach of a session that has neither a queue nor a will, so that it shares a log entry with the next CONNECT.
//!
//! No client waits for such a detach, and losing it is harmless, because fencing detaches all sessions of a process.

use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_shard::Op;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

const MAX_DETACH_DELAY: Duration = Duration::from_millis(250);
/// When this many detaches are deferred, they are submitted without waiting for a CONNECT.
const MAX_DEFERRED_DETACHES: usize = 64;

#[derive(Default)]
pub(crate) struct DeferredDetaches {
    ops: Mutex<Vec<(ShardId, Op)>>,
    on_detach_added: Notify,
}

impl DeferredDetaches {
    /// Defers the operation that detaches a client's session. The caller must ensure that all earlier operations of the
    /// client are applied.
    pub(crate) fn push(&self, store: &Store, detach: (ShardId, Op)) {
        let mut ops = self.ops.lock();
        ops.push(detach);
        let is_full = ops.len() >= MAX_DEFERRED_DETACHES;
        drop(ops);
        if is_full { self.submit(store) } else { self.on_detach_added.notify_one() }
    }

    /// Removes and returns the deferred detach operations for `shard`. The caller must submit them.
    pub(crate) fn take_for_shard(&self, shard: ShardId) -> Vec<(ShardId, Op)> {
        self.ops.lock().extract_if(.., |op| op.0 == shard).collect()
    }

    /// Submits all deferred detach operations now.
    pub(crate) fn submit(&self, store: &Store) {
        let mut ops = std::mem::take(&mut *self.ops.lock());
        if !ops.is_empty() {
            store.submit(&mut ops, None);
        }
    }

    /// Submits the deferred detaches that were not submitted together with a CONNECT within [`MAX_DETACH_DELAY`]. Runs until
    /// the task is dropped.
    pub(crate) async fn run(&self, store: &Store) {
        loop {
            self.on_detach_added.notified().await;
            task::sleep(MAX_DETACH_DELAY).await;
            self.submit(store);
        }
    }
}
