//! Queues a message for very many sessions in slices, so that the applying thread can do other work in between.

use crate::effect::Effect;
use crate::{Shard, Target};
use nightjar_mqtt::Message;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of recipients for which a message is queued in one step. A step takes about two milliseconds.
const RECIPIENTS_PER_STEP: usize = 1024;

/// The messages of the current operation, each with the recipients for which that message is not queued yet.
pub(crate) type PendingFanOuts = VecDeque<(Arc<Message>, std::vec::IntoIter<Target>)>;

impl Shard {
    pub(crate) fn enqueue(&mut self, message: &Arc<Message>, targets: Vec<Target>, effects: &mut Vec<Effect>) {
        if targets.len() > RECIPIENTS_PER_STEP || self.is_within_op() {
            return self.pending_fan_outs.push_back((Arc::clone(message), targets.into_iter()));
        }
        for target in targets {
            self.enqueue_for_session(message, target, effects);
        }
    }

    /// Whether an operation started by [`Self::begin_op`] is unfinished. No other operation or freeze may begin until
    /// it finishes.
    #[must_use]
    #[inline]
    pub fn is_within_op(&self) -> bool {
        !self.pending_fan_outs.is_empty()
    }

    /// Queues the message of the unfinished operation, if there is one, for its next batch of recipients.
    pub fn continue_op(&mut self, effects: &mut Vec<Effect>) {
        let Some((message, mut targets)) = self.pending_fan_outs.pop_front() else { return };
        for target in targets.by_ref().take(RECIPIENTS_PER_STEP) {
            self.enqueue_for_session(&message, target, effects);
        }
        if targets.len() > 0 {
            self.pending_fan_outs.push_front((message, targets));
        }
    }
}
