//! Keeps what one publisher sends to a shared subscription in its order.
//!
//! A message that finds no member with room waits in the group's queue, which nobody knows before that is applied. Until
//! then all that follow go to the queue as well, even if a member has room again.

use nightjar_base::Position;
use std::sync::Arc;

/// The shared subscriptions in whose queues messages of one connection wait, as far as that is not applied yet. Most
/// clients have none.
#[derive(Default)]
pub(crate) struct QueuedJobs(Option<Box<Queued>>);

#[derive(Default)]
struct Queued {
    shares: Vec<Arc<str>>,
    /// Where the last of them was submitted, if it was.
    submitted: Option<Position>,
}

impl QueuedJobs {
    /// `$share/group/filter` of each.
    pub(super) fn shares(&self) -> &[Arc<str>] {
        self.0.as_ref().map_or(&[], |queued| &queued.shares)
    }

    /// Everything up to `applied` is known.
    #[inline]
    pub(super) fn forget(&mut self, applied: impl FnOnce() -> Position) {
        if self.0.as_ref().is_some_and(|queued| queued.submitted.is_some_and(|at| at <= applied())) {
            self.0 = None;
        }
    }

    /// Messages are about to be submitted for the queues of `shares`.
    pub(super) fn note(&mut self, shares: Vec<Arc<str>>) {
        let queued = self.0.get_or_insert_default();
        queued.submitted = None;
        queued.shares.extend(shares);
        queued.shares.sort_unstable();
        queued.shares.dedup();
    }

    /// All messages so far were submitted at `position` or before.
    #[inline]
    pub(super) fn submitted(&mut self, position: Position) {
        if let Some(queued) = &mut self.0 {
            queued.submitted.get_or_insert(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_remembered_until_its_last_message_is_applied() {
        let mut jobs = QueuedJobs::default();
        jobs.note(vec!["b".into(), "a".into()]);
        jobs.forget(|| Position(9));
        assert_eq!(jobs.shares().len(), 2, "nothing was submitted");
        jobs.submitted(Position(10));
        jobs.note(vec!["a".into()]);
        jobs.forget(|| Position(10));
        jobs.submitted(Position(12));
        jobs.submitted(Position(13));
        jobs.forget(|| Position(11));
        assert_eq!(jobs.shares().len(), 2);
        jobs.forget(|| Position(12));
        assert!(jobs.shares().is_empty());
    }
}
