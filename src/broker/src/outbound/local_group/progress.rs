//! Detects when this node's members stop consuming a group's in-memory queue.

use nightjar_base::Tick;
use nightjar_mqtt::Message;
use std::sync::{Arc, Weak};

/// Tracks whether this node's members are consuming a shared subscription's in-memory queue.
#[derive(Default)]
pub(crate) struct Progress {
    /// The oldest message at the last check, and when the queue stalled.
    stalled: Option<(Weak<Message>, Tick)>,
    /// Whether a member has taken a message since the last check.
    pub(crate) has_dispatched: bool,
}

impl Progress {
    /// For how many milliseconds the members have taken no message, or have left the oldest one in the queue.
    pub(crate) fn update_stall_ms(&mut self, oldest: &Arc<Message>, now: Tick) -> u64 {
        let oldest = Arc::downgrade(oldest);
        let is_served = std::mem::take(&mut self.has_dispatched);
        let stalled = self.stalled.take().filter(|(last, _)| !is_served || last.ptr_eq(&oldest));
        let since = stalled.map_or(now, |(_, since)| since);
        self.stalled = Some((oldest, since));
        now.since(since)
    }
}
