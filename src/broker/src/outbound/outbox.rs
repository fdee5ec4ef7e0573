//! Bytes that wait to be written to one client.
//!
//! Small packets are copied into one buffer. Payload and properties of a large message with several recipients are
//! held by reference, and are written between the buffer's bytes.

use crate::outbound::waiting::memory_share;
use nightjar_mqtt::Message;
use std::io::IoSlice;
use std::sync::Arc;

/// A message of this many bytes or more is shared between its receivers instead of copied, if there are several:
/// sharing halves the cost at 16 KiB and gains nothing at 4 KiB.
pub(crate) const MIN_REFERENCED_BYTES: usize = 8 * 1024;
/// The size from which a message is shared instead of copied if the receiver is lagging. A copy would stay in memory
/// for long.
const MIN_REFERENCED_BYTES_WHILE_LAGGING: usize = 1024;
/// The unsent bytes above which a receiver is behind even if no write has failed yet: the thread that writes to it may be
/// busy. This is as much as one publisher can send in one pass of the event loop.
const LAG_THRESHOLD_BYTES: usize = 256 * 1024;

/// At most this many slices go into one write.
const MAX_SLICES_PER_WRITE: usize = 64;

/// Saturates a byte count to 32 bits, to keep idle connections small.
fn saturating_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// The payload of a packet, optionally with its properties, which the outbox references instead of copying.
#[derive(Debug)]
struct Reference {
    /// The buffer offset at which the referenced bytes are inserted.
    offset: usize,
    message: Arc<Message>,
    with_properties: bool,
}

impl Reference {
    fn bytes(&self) -> &[u8] {
        if self.with_properties { self.message.properties_and_payload() } else { self.message.payload() }
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + memory_share(&self.message)
    }
}

/// The unsent bytes of one client, in order.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    buffer: Vec<u8>,
    referenced: Vec<Reference>,
    shared_bytes: usize,
    /// The number of leading bytes that are already written.
    sent: usize,
    /// The size of a large queued message, usually the largest. It is reset to 0 when that message is written.
    largest: u32,
    /// How many bytes to write until the largest message is written.
    largest_end: u32,
    /// The approximate bytes of queued acknowledgements and other responses.
    response_bytes: u32,
    /// The number of leading bytes that [`Self::take_new_memory`] has already reported.
    reported_bytes: u32,
}

impl Outbox {
    /// Bytes still to be written.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.buffer.len() + self.shared_bytes - self.sent
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes still to be written besides the largest message: one large message alone does not make a client slow.
    #[inline]
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.len().saturating_sub(self.largest as usize)
    }

    /// Records that a message of this size was appended.
    #[inline]
    pub(crate) fn record_message(&mut self, bytes: usize) {
        if bytes >= self.largest.min(self.largest_end) as usize {
            (self.largest, self.largest_end) = (saturating_u32(bytes), saturating_u32(self.len()));
        }
    }

    /// Records that a response of this size was appended.
    #[inline]
    pub(crate) fn record_response(&mut self, bytes: usize) {
        self.response_bytes = self.response_bytes.saturating_add(saturating_u32(bytes));
    }

    /// The approximate bytes of queued responses.
    pub(crate) fn response_bytes(&self) -> usize {
        self.response_bytes as usize
    }

    /// The buffer to append packets to. It is taken from the thread's pool on first use.
    #[inline]
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        if self.buffer.capacity() == 0 {
            self.buffer = crate::outbound::flush::take_buffer();
        }
        &mut self.buffer
    }

    /// Whether to append a shared message of this size by reference instead of copying it.
    #[inline]
    pub(crate) fn should_reference(&self, bytes: usize, is_socket_full: bool) -> bool {
        bytes >= MIN_REFERENCED_BYTES_WHILE_LAGGING
            && (bytes >= MIN_REFERENCED_BYTES || is_socket_full || self.len() > LAG_THRESHOLD_BYTES)
    }

    /// Appends the payload of `message` by reference, optionally with its properties.
    pub(crate) fn append_by_reference(&mut self, message: Arc<Message>, with_properties: bool) {
        let reference = Reference { offset: self.buffer.len(), message, with_properties };
        self.shared_bytes += reference.bytes().len();
        self.referenced.push(reference);
    }

    /// The memory that the outbox uses. A shared message counts proportionally.
    pub(crate) fn memory(&self) -> usize {
        self.buffer.capacity() + self.referenced.iter().map(Reference::memory).sum::<usize>()
    }

    /// The approximate memory that was added since the last call.
    pub(crate) fn take_new_memory(&mut self) -> usize {
        let mut copied = self.len().saturating_sub(self.reported_bytes as usize);
        self.reported_bytes = saturating_u32(self.len());
        let mut shared = 0;
        for reference in self.referenced.iter().rev() {
            let Some(rest) = copied.checked_sub(reference.bytes().len()) else { break };
            (copied, shared) = (rest, shared + reference.memory());
        }
        copied + shared
    }

    /// Notes that `count` more bytes have been written.
    pub(crate) fn advance(&mut self, count: usize) {
        // Responses are assumed to be spread evenly over the bytes.
        let before = self.len().max(1) as u64;
        self.sent += count;
        self.response_bytes = saturating_u32((u64::from(self.response_bytes) * self.len() as u64 / before) as usize);
        self.largest_end = self.largest_end.saturating_sub(saturating_u32(count));
        if self.largest_end == 0 {
            self.largest = 0;
        }
    }

    /// Removes the written bytes, so that a client that never catches up holds only unsent ones.
    pub(crate) fn compact(&mut self) {
        let mut left = self.sent;
        let waiting = self.len();
        let mut start = 0;
        let mut passed = 0;
        for reference in &self.referenced {
            let offset = reference.offset;
            let payload = reference.bytes().len();
            // Keep a partly written payload, and the buffered bytes before it.
            if left < offset - start + payload {
                break;
            }
            left -= offset - start + payload;
            start = offset;
            passed += 1;
        }
        let whole = start + if self.referenced.len() == passed { left } else { 0 };
        for reference in self.referenced.drain(..passed) {
            self.shared_bytes -= reference.bytes().len();
        }
        self.referenced.iter_mut().for_each(|reference| reference.offset -= whole);
        self.reported_bytes = self.reported_bytes.min(saturating_u32(waiting));
        self.buffer.drain(..whole);
        self.sent = if self.referenced.is_empty() { 0 } else { left };
    }

    /// Appends the contents of `later`.
    pub(crate) fn append(&mut self, later: Outbox) {
        if later.largest >= self.largest.min(self.largest_end) {
            (self.largest, self.largest_end) =
                (later.largest, later.largest_end.saturating_add(saturating_u32(self.len())));
        }
        self.response_bytes = self.response_bytes.saturating_add(later.response_bytes);
        let base = self.buffer.len();
        self.buffer.extend_from_slice(&later.buffer);
        self.referenced.extend(
            later.referenced.into_iter().map(|reference| Reference { offset: base + reference.offset, ..reference }),
        );
        self.shared_bytes += later.shared_bytes;
        debug_assert_eq!(later.sent, 0, "the appended outbox must not be partly written");
        crate::outbound::flush::return_buffer(later.buffer);
    }

    /// The unsent bytes, if they are contiguous and need no vectored write.
    #[inline]
    pub(crate) fn contiguous(&self) -> Option<&[u8]> {
        self.referenced.is_empty().then(|| &self.buffer[self.sent..])
    }

    /// The next bytes to write, as slices in order.
    pub(crate) fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(MAX_SLICES_PER_WRITE.min(self.referenced.len() * 2 + 1));
        let mut skip = self.sent;
        let mut start = 0;
        let referenced = self.referenced.iter().map(|reference| (reference.offset, reference.bytes()));
        for (end, payload) in referenced.chain([(self.buffer.len(), &[][..])]) {
            for part in [&self.buffer[start..end], payload] {
                let skipped = skip.min(part.len());
                skip -= skipped;
                if skipped < part.len() && slices.len() < MAX_SLICES_PER_WRITE {
                    slices.push(IoSlice::new(&part[skipped..]));
                }
            }
            if slices.len() == MAX_SLICES_PER_WRITE {
                break;
            }
            start = end;
        }
        slices
    }

    /// Gives the emptied buffer back to the thread's pool.
    pub(crate) fn recycle(self) {
        crate::outbound::flush::return_buffer(self.buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(outbox: &mut Outbox, step: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while !outbox.is_empty() {
            let before = out.len();
            for slice in outbox.slices() {
                out.extend_from_slice(&slice);
            }
            out.truncate(before + step);
            outbox.advance(out.len() - before);
        }
        out
    }

    #[test]
    fn a_backlog_stops_copying_before_the_socket_is_known_to_be_full() {
        let mut outbox = Outbox::default();
        assert!(!outbox.should_reference(7_000, false) && outbox.should_reference(7_000, true));
        outbox.buffer().resize(LAG_THRESHOLD_BYTES + 1, 0);
        assert!(outbox.should_reference(7_000, false) && !outbox.should_reference(100, false));
    }

    #[test]
    fn a_shared_message_is_counted_once_in_total() {
        let message = Arc::new(Message::new("t", &[], &[0; 100_000]));
        let mut outboxes: Vec<Outbox> = (0..10).map(|_| Outbox::default()).collect();
        outboxes.iter_mut().for_each(|outbox| outbox.append_by_reference(Arc::clone(&message), false));
        drop(message);
        let once = 100_000..101_000;
        assert!(once.contains(&outboxes.iter().map(Outbox::memory).sum::<usize>()));
        assert!(once.contains(&outboxes.iter_mut().map(Outbox::take_new_memory).sum::<usize>()));
        outboxes[0].buffer().extend_from_slice(b"more");
        assert_eq!((outboxes[0].take_new_memory(), outboxes[0].take_new_memory()), (4, 0));
    }

    #[test]
    fn referenced_payloads_keep_their_order_across_partial_writes() {
        for step in 1..30 {
            let mut outbox = Outbox::default();
            outbox.buffer().extend_from_slice(b"head1");
            outbox.append_by_reference(Arc::new(Message::new("t", b"PAY", b"LOAD1")), true);
            outbox.buffer().extend_from_slice(b"head2");
            let mut later = Outbox::default();
            later.buffer().extend_from_slice(b"x");
            later.append_by_reference(Arc::new(Message::new("t", b"left out", b"PAYLOAD2")), false);
            later.buffer().extend_from_slice(b"end");
            outbox.append(later);
            assert_eq!(outbox.len(), 30);
            outbox.advance(step);
            outbox.compact();
            assert_eq!(outbox.len(), 30 - step);
            let whole = b"head1PAYLOAD1head2xPAYLOAD2end";
            assert_eq!(drain(&mut outbox, step), whole[step..]);
            outbox.compact();
            assert_eq!((outbox.buffer.len(), outbox.referenced.len(), outbox.sent), (0, 0, 0));
            assert_eq!(outbox.len(), 0);
        }
    }
}
