//! Counts the bytes that were added to queues and that no completed freeze has written. A shared payload counts once.

use crate::large_messages::MAX_COPIED;
use crate::weight::Weight;
use nightjar_mqtt::Message;
use std::sync::Arc;

/// The approximate cost of an entry whose payload another entry has paid for.
const REFERENCE_BYTES: u64 = 128;
/// So many broadcasts can wait for a checkpoint before they count towards backpressure.
const EXEMPT_BROADCASTS: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    bytes: u64,
    references: u64,
}

#[derive(Debug, Default)]
pub(crate) struct AddedBytes {
    current: Count,
    /// What the freeze in progress writes.
    freezing: Count,
    /// The address and size of the last message. If another one gets both, it replaces memory that is still counted.
    last: (usize, usize),
    /// The bytes that were counted for that message. A freeze does copy a small message into a few queues.
    last_bytes: u64,
}

fn identity(message: &Arc<Message>) -> (usize, usize) {
    (Arc::as_ptr(message) as usize, message.size())
}

impl AddedBytes {
    #[inline]
    pub(crate) fn add(&mut self, message: &Arc<Message>, weight: Weight) {
        if std::mem::replace(&mut self.last, identity(message)) != self.last {
            self.last_bytes = 0;
        }
        if self.last_bytes > MAX_COPIED as u64 {
            self.current.references += 1;
        } else {
            self.last_bytes += weight.bytes();
            self.current.bytes += weight.bytes();
        }
    }

    /// The next entry has this payload, which is counted elsewhere.
    pub(crate) fn expect_reference(&mut self, message: &Arc<Message>) {
        self.last = identity(message);
        self.last_bytes = u64::MAX;
    }

    pub(crate) fn begin_freeze(&mut self) {
        *self = Self { freezing: self.current, ..Self::default() };
    }

    pub(crate) fn finish_freeze(&mut self) {
        self.freezing = Count::default();
    }

    pub(crate) fn total(&self) -> u64 {
        self.without_broadcasts(0)
    }

    /// The total without a few references for each of `sessions`.
    pub(crate) fn without_broadcasts(&self, sessions: usize) -> u64 {
        let references =
            (self.current.references + self.freezing.references).saturating_sub(EXEMPT_BROADCASTS * sessions as u64);
        self.current.bytes + self.freezing.bytes + references * REFERENCE_BYTES
    }
}
