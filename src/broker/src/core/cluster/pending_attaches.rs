//! Tracks the session attachments that this node's connections have submitted, until their outcome is known.

use parking_lot::Mutex;
use std::collections::HashMap;

/// The outcome of attaching a connection to its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttachOutcome {
    /// This node has not seen the attach operation applied. It may still have been applied before a snapshot replaced
    /// the shard, or before this process was fenced.
    Unknown,
    /// The shard ignored the attach operation.
    Refused,
    Attached {
        /// Whether there was a session to resume.
        present: bool,
    },
}

/// The outcomes of submitted attachments, by connection epoch.
#[derive(Default)]
pub(crate) struct PendingAttaches(Mutex<HashMap<u64, AttachOutcome>>);

/// Keeps the entry for one connection's attach operation in [`PendingAttaches`] until the guard is dropped.
pub(crate) struct AttachGuard<'a> {
    pending_attaches: &'a PendingAttaches,
    epoch: u64,
}

impl PendingAttaches {
    pub(crate) fn register(&self, epoch: u64) -> AttachGuard<'_> {
        self.0.lock().insert(epoch, AttachOutcome::Unknown);
        AttachGuard { pending_attaches: self, epoch }
    }

    pub(crate) fn set_outcome(&self, epoch: u64, outcome: AttachOutcome) {
        if let Some(expected) = self.0.lock().get_mut(&epoch) {
            *expected = outcome;
        }
    }
}

impl AttachGuard<'_> {
    pub(crate) fn outcome(&self) -> AttachOutcome {
        self.pending_attaches.0.lock().get(&self.epoch).copied().unwrap_or(AttachOutcome::Unknown)
    }
}

impl Drop for AttachGuard<'_> {
    fn drop(&mut self) {
        self.pending_attaches.0.lock().remove(&self.epoch);
    }
}
