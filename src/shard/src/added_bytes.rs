//! Counts the bytes that were added to queues since the last completed freeze. A large shared payload counts once.

use crate::large_messages::MAX_COPIED_BYTES;
use crate::weight::Weight;
use nightjar_mqtt::Message;
use std::sync::Arc;

/// The approximate size of an entry whose payload was already counted for another entry.
const PAYLOAD_REFERENCE_BYTES: u64 = 128;
/// The number of broadcasts (messages to all sessions) that may await a checkpoint before their queue entries count
/// towards backpressure.
const BROADCASTS_EXEMPT_FROM_BACKPRESSURE: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
struct AddedCounts {
    bytes: u64,
    reference_count: u64,
}

#[derive(Debug, Default)]
pub(crate) struct AddedBytes {
    since_freeze_began: AddedCounts,
    /// The counts for the queue entries that the checkpoint in progress writes.
    in_current_checkpoint: AddedCounts,
    /// The memory address and size of the last added message, used to recognize further entries with the same message.
    /// A false match is harmless, because the new message then reuses memory that is still counted.
    last_message_address_and_size: (usize, usize),
    /// The bytes counted so far for the last added message. A small message counts once per queue until this total
    /// exceeds `MAX_COPIED_BYTES`, because a checkpoint copies the message into each queue only up to that size.
    last_message_bytes: u64,
}

fn address_and_size(message: &Arc<Message>) -> (usize, usize) {
    (Arc::as_ptr(message) as usize, message.size())
}

impl AddedBytes {
    #[inline]
    pub(crate) fn add(&mut self, message: &Arc<Message>, weight: Weight) {
        if std::mem::replace(&mut self.last_message_address_and_size, address_and_size(message))
            != self.last_message_address_and_size
        {
            self.last_message_bytes = 0;
        }
        if self.last_message_bytes > MAX_COPIED_BYTES as u64 {
            self.since_freeze_began.reference_count += 1;
        } else {
            self.last_message_bytes += weight.bytes();
            self.since_freeze_began.bytes += weight.bytes();
        }
    }

    /// Makes the next queue entry with this message count only `PAYLOAD_REFERENCE_BYTES`, because its payload is
    /// counted elsewhere.
    pub(crate) fn mark_payload_already_counted(&mut self, message: &Arc<Message>) {
        self.last_message_address_and_size = address_and_size(message);
        self.last_message_bytes = u64::MAX;
    }

    pub(crate) fn begin_freeze(&mut self) {
        *self = Self { in_current_checkpoint: self.since_freeze_began, ..Self::default() };
    }

    pub(crate) fn finish_freeze(&mut self) {
        self.in_current_checkpoint = AddedCounts::default();
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_without_broadcasts(0)
    }

    /// The added bytes, excluding up to `BROADCASTS_EXEMPT_FROM_BACKPRESSURE` entries per session that only refer to a
    /// shared payload.
    pub(crate) fn total_without_broadcasts(&self, sessions: usize) -> u64 {
        let references = (self.since_freeze_began.reference_count + self.in_current_checkpoint.reference_count)
            .saturating_sub(BROADCASTS_EXEMPT_FROM_BACKPRESSURE * sessions as u64);
        self.since_freeze_began.bytes + self.in_current_checkpoint.bytes + references * PAYLOAD_REFERENCE_BYTES
    }
}
