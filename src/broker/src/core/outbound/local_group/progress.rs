//! Detects when this node's members stop consuming a group's in-memory queue.

use nightjar_base::Tick;
use nightjar_mqtt::Message;
use std::sync::{Arc, Weak};

/// Tracks whether this node's members are consuming a shared subscription's in-memory queue.
#[derive(Default)]
pub(crate) struct QueueStallDetector {
    /// The queue's oldest message at the last check, and the time at which the stall began.
    oldest_and_stall_start: Option<(Weak<Message>, Tick)>,
    /// Whether a member has taken a message since the last check.
    pub(crate) has_dispatched_since_check: bool,
}

impl QueueStallDetector {
    /// Updates the stall state, and returns how many milliseconds the queue has been stalled. A queue is stalled while
    /// the members take no message, or leave its oldest message in place.
    pub(crate) fn update_stall_ms(&mut self, oldest: &Arc<Message>, now: Tick) -> u64 {
        let oldest = Arc::downgrade(oldest);
        let is_served = std::mem::take(&mut self.has_dispatched_since_check);
        let stalled = self.oldest_and_stall_start.take().filter(|(last, _)| !is_served || last.ptr_eq(&oldest));
        let since = stalled.map_or(now, |(_, since)| since);
        self.oldest_and_stall_start = Some((oldest, since));
        now.since(since)
    }
}
