//! Changes to users that affect so many sessions that a background task applies them.

use nightjar_base::Wall;
use nightjar_dynsec::Concerned;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The changes to users, groups and roles that the background task has yet to enforce on sessions.
pub(crate) struct ChangeBacklog {
    /// The users that the pending changes affect, and the total number of changes ever added.
    pub(crate) pending: Mutex<(Concerned, u64)>,
    /// The number of changes that the task has applied.
    pub(crate) applied: watch::Sender<u64>,
    pub(crate) changed: Notify,
    /// The time from which the task looks for expired users. No session's rights were computed earlier.
    pub(crate) started_at: Wall,
}

impl ChangeBacklog {
    pub(crate) fn new(since: Wall) -> Self {
        Self { pending: Mutex::default(), applied: watch::Sender::new(0), changed: Notify::new(), started_at: since }
    }

    pub(crate) fn add(&self, concerned: Concerned) {
        let (all, count) = &mut *self.pending.lock();
        all.merge(concerned);
        *count += 1;
    }

    /// Waits until all changes added so far are applied.
    pub(crate) async fn wait_applied(&self) {
        let wanted = self.pending.lock().1;
        // `self` owns the sender, so this cannot fail.
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= wanted).await;
    }

    /// Whether any change is not applied yet.
    pub(crate) fn has_pending(&self) -> bool {
        let count = self.pending.lock().1;
        *self.applied.borrow() < count
    }
}
