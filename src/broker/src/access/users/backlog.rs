//! Changes to users that affect so many sessions that a background task applies them.

use nightjar_base::Wall;
use nightjar_dynsec::Concerned;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The changes to users, groups and roles that the background task has yet to enforce on sessions.
pub(crate) struct UserChangeBacklog {
    /// The users that the pending changes affect, and the total number of changes ever added.
    pub(crate) affected_users_and_count: Mutex<(Concerned, u64)>,
    /// The number of changes that the task has applied.
    pub(crate) applied_change_count: watch::Sender<u64>,
    pub(crate) on_change_added: Notify,
    /// The time from which the background task looks for expired users. No session's rights were computed before this
    /// time.
    pub(crate) started_at: Wall,
}

impl UserChangeBacklog {
    pub(crate) fn new(since: Wall) -> Self {
        Self {
            affected_users_and_count: Mutex::default(),
            applied_change_count: watch::Sender::new(0),
            on_change_added: Notify::new(),
            started_at: since,
        }
    }

    pub(crate) fn add(&self, concerned: Concerned) {
        let (all, count) = &mut *self.affected_users_and_count.lock();
        all.merge(concerned);
        *count += 1;
    }

    /// Waits until all changes added so far are applied.
    pub(crate) async fn wait_until_applied(&self) {
        let wanted = self.affected_users_and_count.lock().1;
        // `self` owns the sender, so this cannot fail.
        let _ = self.applied_change_count.subscribe().wait_for(|applied| *applied >= wanted).await;
    }

    /// Whether any change is not applied yet.
    pub(crate) fn has_pending(&self) -> bool {
        let count = self.affected_users_and_count.lock().1;
        *self.applied_change_count.borrow() < count
    }
}
