//! Tracks the memory of all outboxes and transient queues. They share one limit, and the largest are shrunk when it is
//! exceeded.
//!
//! Messages are shared, so a running total cannot be exact. Instead, lagging connections report what they add. When
//! those additions could have used up the remaining room, the backlog reader measures all connections.

use nightjar_mqtt::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A message's memory divided by the number of references to it.
pub(super) fn memory_share(message: &Arc<Message>) -> usize {
    message.size() / Arc::strong_count(message)
}

/// The memory of one client's backlog.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldMemory {
    pub(crate) outbox: usize,
    pub(crate) queue: usize,
}

impl HeldMemory {
    pub(crate) fn bytes(self) -> usize {
        self.outbox + self.queue
    }
}

/// Decides when the backlogs must be measured again.
#[derive(Debug, Default)]
pub(crate) struct BacklogMemory {
    /// The bytes that were added to backlogs since the last measurement, and how many more that measurement allowed.
    added: AtomicUsize,
    room: AtomicUsize,
    is_due: AtomicBool,
}

impl BacklogMemory {
    /// Records `bytes` of growth. Returns true for the one call that makes a measurement due.
    pub(crate) fn add(&self, bytes: usize) -> bool {
        let added = self.added.fetch_add(bytes, Ordering::Relaxed) + bytes;
        added > self.room.load(Ordering::Relaxed) && self.mark_due()
    }

    /// Marks a measurement as due. Returns false if it already was.
    pub(crate) fn mark_due(&self) -> bool {
        !self.is_due.swap(true, Ordering::AcqRel)
    }

    /// Starts a measurement. Later growth counts towards the next one.
    pub(crate) fn begin_measurement(&self) {
        self.added.store(0, Ordering::Relaxed);
    }

    /// Ends a measurement that found `room` for this many more bytes.
    pub(crate) fn end_measurement(&self, room: usize) {
        self.room.store(room, Ordering::Relaxed);
        self.is_due.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_is_requested_once_when_the_room_is_used() {
        let account = BacklogMemory::default();
        account.end_measurement(100);
        assert_eq!([account.add(100), account.add(1), account.add(1)], [false, true, false]);
    }
}
