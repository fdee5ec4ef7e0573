//! The memory of all that waits for connected clients, in outboxes and transient queues. It has one limit together, and who
//! holds most of it gives some up.
//!
//! Messages are shared, so no running sum can be right. Connections only tell what they add while they are behind. When that
//! could have filled the room that was left, the backlog reader goes through all of them and counts.

use nightjar_mqtt::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// One holder's part of the memory of a message.
pub(super) fn share_of(message: &Arc<Message>) -> usize {
    message.size() / Arc::strong_count(message)
}

/// The memory of what waits for one client.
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

/// When the next count is due.
#[derive(Debug, Default)]
pub(crate) struct WaitingMemory {
    /// Bytes that were added since the last count, and those for which there was room then.
    added: AtomicUsize,
    room: AtomicUsize,
    is_due: AtomicBool,
}

impl WaitingMemory {
    /// Notes that `bytes` more wait. Returns true once if a count is due.
    pub(crate) fn add(&self, bytes: usize) -> bool {
        let added = self.added.fetch_add(bytes, Ordering::Relaxed) + bytes;
        added > self.room.load(Ordering::Relaxed) && self.ask_for_count()
    }

    /// Returns true unless a count is due already.
    pub(crate) fn ask_for_count(&self) -> bool {
        !self.is_due.swap(true, Ordering::AcqRel)
    }

    /// What is added from now on is for the next count.
    pub(crate) fn begin_count(&self) {
        self.added.store(0, Ordering::Relaxed);
    }

    /// The count has found `room` for so many bytes more.
    pub(crate) fn end_count(&self, room: usize) {
        self.room.store(room, Ordering::Relaxed);
        self.is_due.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_asked_for_once_when_the_room_is_used() {
        let account = WaitingMemory::default();
        account.end_count(100);
        assert_eq!([account.add(100), account.add(1), account.add(1)], [false, true, false]);
    }
}
