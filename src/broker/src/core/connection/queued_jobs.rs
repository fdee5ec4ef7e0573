//! Preserves the order of one publisher's messages to a shared subscription.
//!
//! A message for a group's stored queue is invisible until its operation is applied. Until then, the publisher's later
//! messages also go through the store, even if their route uses the queue in memory. If the message is queued without a
//! member, the later ones are too, even if a member has room again.

use crate::core::message::PendingGroupQueue;
use nightjar_base::Position;
use nightjar_mqtt::QoS;
use nightjar_shard::{GroupTarget, Op};
use std::sync::Arc;

/// The shared-subscription queues for which one connection has messages that are not applied yet.
#[derive(Default)]
#[allow(clippy::box_collection, reason = "most clients have none")]
pub(crate) struct PendingGroupQueues(Option<Box<Vec<PendingGroupQueue>>>);

impl PendingGroupQueues {
    /// The client's pending messages for each shared subscription, sorted by the subscription's name.
    pub(super) fn all(&self) -> &[PendingGroupQueue] {
        self.0.as_ref().map_or(&[], |jobs| jobs)
    }

    /// Stops tracking the shared-subscription queues for which all of the client's messages are applied.
    #[inline]
    pub(super) fn remove_applied(&mut self, applied: impl FnOnce() -> Position) {
        let Some(jobs) = &mut self.0 else { return };
        let applied = applied();
        jobs.retain(|job| job.submitted_at.is_none_or(|at| at > applied));
        self.0.take_if(|jobs| jobs.is_empty());
    }

    /// Records the shared subscriptions for which `op` queues a message. Call it before submitting `op`.
    #[inline]
    pub(super) fn record_op(&mut self, op: &Op) {
        if let Op::Publish { details, .. } = op {
            details.groups.iter().filter(|group| group.qos > QoS::AtMostOnce).for_each(|group| self.add(group));
        }
    }

    fn add(&mut self, GroupTarget { share, holder, .. }: &GroupTarget) {
        let jobs = self.0.get_or_insert_default();
        let has_unassigned = holder.is_none();
        match jobs.binary_search_by(|job| job.share.cmp(share)) {
            Ok(at) => {
                (jobs[at].has_unassigned_messages, jobs[at].submitted_at) =
                    (jobs[at].has_unassigned_messages || has_unassigned, None)
            }
            Err(at) => jobs.insert(
                at,
                PendingGroupQueue {
                    share: Arc::clone(share),
                    has_unassigned_messages: has_unassigned,
                    submitted_at: None,
                },
            ),
        }
    }

    /// Records that all messages so far were submitted at or before `position`.
    #[inline]
    pub(super) fn record_submitted_position(&mut self, position: Position) {
        for job in self.0.iter_mut().flat_map(|jobs| jobs.iter_mut()) {
            job.submitted_at.get_or_insert(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_shard::QueueLimits;

    fn group_target(share: &str) -> GroupTarget {
        let qos = QoS::AtLeastOnce;
        let limits = QueueLimits::UNLIMITED;
        GroupTarget { share: share.into(), qos, limits, holder: None, incarnation: 0 }
    }

    fn shares_pending_after(jobs: &mut PendingGroupQueues, applied: u64) -> Vec<&str> {
        jobs.remove_applied(|| Position(applied));
        jobs.all().iter().map(|job| &*job.share).collect()
    }

    #[test]
    fn a_queue_is_remembered_until_its_last_message_is_applied() {
        let mut jobs = PendingGroupQueues::default();
        ["b", "a"].into_iter().for_each(|share| jobs.add(&group_target(share)));
        assert_eq!(shares_pending_after(&mut jobs, 9), ["a", "b"], "nothing was submitted");
        jobs.record_submitted_position(Position(10));
        jobs.add(&group_target("a"));
        assert_eq!(shares_pending_after(&mut jobs, 10), ["a"]);
        jobs.record_submitted_position(Position(12));
        jobs.record_submitted_position(Position(13));
        assert_eq!(shares_pending_after(&mut jobs, 11), ["a"]);
        assert!(shares_pending_after(&mut jobs, 12).is_empty());
    }
}
