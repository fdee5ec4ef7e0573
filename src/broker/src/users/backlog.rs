//! Changes to users that affect so many sessions that a background task applies them.

use nightjar_base::Wall;
use nightjar_dynsec::Concerned;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The changes that the task has yet to apply.
pub(crate) struct Backlog {
    /// The users that the pending changes affect, and the total number of changes ever added.
    pub(crate) waiting: Mutex<(Concerned, u64)>,
    /// The number of changes that the task has applied.
    pub(crate) followed: watch::Sender<u64>,
    pub(crate) changed: Notify,
    /// No session's rights were computed before this time.
    pub(crate) since: Wall,
}

impl Backlog {
    pub(crate) fn new(since: Wall) -> Self {
        Self { waiting: Mutex::default(), followed: watch::Sender::new(0), changed: Notify::new(), since }
    }

    pub(crate) fn add(&self, concerned: Concerned) {
        let (all, count) = &mut *self.waiting.lock();
        all.merge(concerned);
        *count += 1;
    }

    /// Waits until all changes added so far are applied.
    pub(crate) async fn followed(&self) {
        let wanted = self.waiting.lock().1;
        // `self` owns the sender, so this cannot fail.
        let _ = self.followed.subscribe().wait_for(|followed| *followed >= wanted).await;
    }

    /// Whether any change is not applied yet.
    pub(crate) fn has_some(&self) -> bool {
        let count = self.waiting.lock().1;
        *self.followed.borrow() < count
    }
}
