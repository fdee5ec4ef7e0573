//! Counts the bytes that were added to queues since the last completed freeze. A shared payload counts once.

use crate::large_messages::MAX_COPIED_BYTES;
use crate::weight::Weight;
use nightjar_mqtt::Message;
use std::sync::Arc;

/// The approximate size of an entry whose payload was already counted for another entry.
const REFERENCE_BYTES: u64 = 128;
/// The number of broadcasts that can wait for a checkpoint before they count towards backpressure.
const EXEMPT_BROADCASTS: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    bytes: u64,
    references: u64,
}

#[derive(Debug, Default)]
pub(crate) struct AddedBytes {
    current: Counters,
    /// The counts for the entries that the freeze in progress writes.
    freezing: Counters,
    /// The address and size of the last added message. A different message that matches both is harmless, because it
    /// reuses memory that is still counted.
    last_message: (usize, usize),
    /// The bytes counted for the last message. A small message counts repeatedly, because a freeze copies it into each
    /// queue.
    last_message_bytes: u64,
}

fn address_and_size(message: &Arc<Message>) -> (usize, usize) {
    (Arc::as_ptr(message) as usize, message.size())
}

impl AddedBytes {
    #[inline]
    pub(crate) fn add(&mut self, message: &Arc<Message>, weight: Weight) {
        if std::mem::replace(&mut self.last_message, address_and_size(message)) != self.last_message {
            self.last_message_bytes = 0;
        }
        if self.last_message_bytes > MAX_COPIED_BYTES as u64 {
            self.current.references += 1;
        } else {
            self.last_message_bytes += weight.bytes();
            self.current.bytes += weight.bytes();
        }
    }

    /// Makes the next entry with this message count only as a reference, because its payload is counted elsewhere.
    pub(crate) fn expect_reference(&mut self, message: &Arc<Message>) {
        self.last_message = address_and_size(message);
        self.last_message_bytes = u64::MAX;
    }

    pub(crate) fn begin_freeze(&mut self) {
        *self = Self { freezing: self.current, ..Self::default() };
    }

    pub(crate) fn finish_freeze(&mut self) {
        self.freezing = Counters::default();
    }

    pub(crate) fn total(&self) -> u64 {
        self.total_without_broadcasts(0)
    }

    /// The total, excluding `EXEMPT_BROADCASTS` references per session.
    pub(crate) fn total_without_broadcasts(&self, sessions: usize) -> u64 {
        let references =
            (self.current.references + self.freezing.references).saturating_sub(EXEMPT_BROADCASTS * sessions as u64);
        self.current.bytes + self.freezing.bytes + references * REFERENCE_BYTES
    }
}
