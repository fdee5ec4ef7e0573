//! Changes of users that concern so many sessions that a task follows them.

use nightjar_base::Wall;
use nightjar_dynsec::Concerned;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The changes that the task has still to follow.
pub(crate) struct Backlog {
    /// Whom they concern, and how many there have ever been.
    pub(crate) waiting: Mutex<(Concerned, u64)>,
    /// How many it has followed.
    pub(crate) followed: watch::Sender<u64>,
    pub(crate) changed: Notify,
    /// No session had rights before this time.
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

    /// Waits until all changes so far have been followed.
    pub(crate) async fn followed(&self) {
        let wanted = self.waiting.lock().1;
        // The sender is here, so this cannot fail.
        let _ = self.followed.subscribe().wait_for(|followed| *followed >= wanted).await;
    }

    /// Whether a change has yet to be followed.
    pub(crate) fn has_some(&self) -> bool {
        let count = self.waiting.lock().1;
        *self.followed.borrow() < count
    }
}
