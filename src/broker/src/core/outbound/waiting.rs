//! Tracks the memory of all outboxes and transient queues. They share one limit, and the largest are shrunk when it is
//! exceeded.
//!
//! Messages are shared, so a running total cannot be exact. Instead, lagging connections report what they add. When
//! those additions could have used up the remaining room, the backlog reader measures all connections.

use nightjar_mqtt::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A message's memory divided by the number of references to it.
pub(super) fn memory_per_reference(message: &Arc<Message>) -> usize {
    message.size() / Arc::strong_count(message)
}

/// The memory of one client's backlog.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClientBacklogMemory {
    pub(crate) outbox_bytes: usize,
    pub(crate) queue_bytes: usize,
}

impl ClientBacklogMemory {
    pub(crate) fn total_bytes(self) -> usize {
        self.outbox_bytes + self.queue_bytes
    }
}

/// Decides when the backlogs must be measured again.
#[derive(Debug, Default)]
pub(crate) struct BacklogMemory {
    /// The number of bytes that were added to backlogs since the last measurement.
    bytes_since_measurement: AtomicUsize,
    allowed_growth_bytes: AtomicUsize,
    is_measurement_due: AtomicBool,
}

impl BacklogMemory {
    /// Records `bytes` of growth. Returns true for the one call that makes a measurement due.
    pub(crate) fn record_growth(&self, bytes: usize) -> bool {
        let added = self.bytes_since_measurement.fetch_add(bytes, Ordering::Relaxed) + bytes;
        added > self.allowed_growth_bytes.load(Ordering::Relaxed) && self.mark_measurement_due()
    }

    /// Marks a measurement as due. Returns false if it already was.
    pub(crate) fn mark_measurement_due(&self) -> bool {
        !self.is_measurement_due.swap(true, Ordering::AcqRel)
    }

    /// Starts a measurement. Later growth counts towards the next one.
    pub(crate) fn begin_measurement(&self) {
        self.bytes_since_measurement.store(0, Ordering::Relaxed);
    }

    /// Ends a measurement of the backlogs. `room` is the number of bytes that may be added before the next measurement.
    pub(crate) fn end_measurement(&self, room: usize) {
        self.allowed_growth_bytes.store(room, Ordering::Relaxed);
        self.is_measurement_due.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_is_requested_once_when_the_room_is_used() {
        let account = BacklogMemory::default();
        account.end_measurement(100);
        assert_eq!(
            [account.record_growth(100), account.record_growth(1), account.record_growth(1)],
            [false, true, false]
        );
    }
}
