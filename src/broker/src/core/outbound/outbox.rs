//! Bytes that wait to be written to one client.
//!
//! Small packets are copied into one buffer. Payload and properties of a large message with several recipients are
//! held by reference, and are written between the buffer's bytes.

use crate::core::outbound::waiting::memory_per_reference;
use nightjar_mqtt::Message;
use std::io::IoSlice;
use std::sync::Arc;

/// A message of at least this size is shared between its receivers instead of copied, if it has several receivers.
/// Sharing halves the cost at 16 KiB, and gains nothing at 4 KiB.
pub(crate) const MIN_REFERENCED_BYTES: usize = 8 * 1024;
/// The size from which a message is shared instead of copied if the receiver is lagging. A copy would stay in memory
/// for long.
const MIN_REFERENCED_BYTES_WHILE_LAGGING: usize = 1024;
/// A receiver counts as lagging if its outbox has more unsent bytes than this, even if no write has failed yet. The
/// thread that writes to it may be busy. The value is as much as one publisher can send in one pass of the event loop.
const LAG_THRESHOLD_BYTES: usize = 256 * 1024;

/// At most this many slices go into one write.
const MAX_SLICES_PER_WRITE: usize = 64;

/// Saturates a byte count to 32 bits, to keep idle connections small.
fn saturating_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// The payload of a packet, optionally with its properties, which the outbox references instead of copying.
#[derive(Debug)]
struct PayloadReference {
    /// The buffer offset at which the referenced bytes are inserted.
    buffer_offset: usize,
    message: Arc<Message>,
    with_properties: bool,
}

impl PayloadReference {
    fn bytes(&self) -> &[u8] {
        if self.with_properties { self.message.properties_and_payload() } else { self.message.payload() }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + memory_per_reference(&self.message)
    }
}

/// The unsent bytes of one client, in order.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    buffer: Vec<u8>,
    payload_references: Vec<PayloadReference>,
    referenced_bytes: usize,
    /// The number of leading bytes that are already written.
    written_bytes: usize,
    /// The size of a large message in the outbox, usually the largest one. The size is reset to 0 when that message is
    /// written.
    largest_message_bytes: u32,
    /// The number of bytes that must still be written until the largest message is completely written.
    bytes_until_largest_written: u32,
    /// The approximate bytes of queued acknowledgements and other responses.
    response_bytes: u32,
    /// The number of leading bytes that [`Self::take_new_memory`] has already reported.
    memory_reported_bytes: u32,
}

impl Outbox {
    /// The number of bytes that are still to be written.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.buffer.len() + self.referenced_bytes - self.written_bytes
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of bytes that are still to be written, excluding the largest message. One large message alone does
    /// not make a client slow.
    #[inline]
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.len().saturating_sub(self.largest_message_bytes as usize)
    }

    /// Records that a message of this size was appended.
    #[inline]
    pub(crate) fn record_appended_message(&mut self, bytes: usize) {
        if bytes >= self.largest_message_bytes.min(self.bytes_until_largest_written) as usize {
            (self.largest_message_bytes, self.bytes_until_largest_written) =
                (saturating_u32(bytes), saturating_u32(self.len()));
        }
    }

    /// Records that a response of this size was appended.
    #[inline]
    pub(crate) fn record_appended_response(&mut self, bytes: usize) {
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
            self.buffer = crate::core::outbound::flush::take_pooled_buffer();
        }
        &mut self.buffer
    }

    /// Whether to append a shared message of this size by reference instead of copying it.
    #[inline]
    pub(crate) fn should_append_by_reference(&self, bytes: usize, is_socket_full: bool) -> bool {
        bytes >= MIN_REFERENCED_BYTES_WHILE_LAGGING
            && (bytes >= MIN_REFERENCED_BYTES || is_socket_full || self.len() > LAG_THRESHOLD_BYTES)
    }

    /// Appends the payload of `message` by reference, optionally with its properties.
    pub(crate) fn append_by_reference(&mut self, message: Arc<Message>, with_properties: bool) {
        let reference = PayloadReference { buffer_offset: self.buffer.len(), message, with_properties };
        self.referenced_bytes += reference.bytes().len();
        self.payload_references.push(reference);
    }

    /// The memory that the outbox uses. The memory of a shared message is divided among all its holders.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.buffer.capacity() + self.payload_references.iter().map(PayloadReference::memory_bytes).sum::<usize>()
    }

    /// The approximate memory that was added since the last call.
    pub(crate) fn take_new_memory(&mut self) -> usize {
        let mut copied = self.len().saturating_sub(self.memory_reported_bytes as usize);
        self.memory_reported_bytes = saturating_u32(self.len());
        let mut shared = 0;
        for reference in self.payload_references.iter().rev() {
            let Some(rest) = copied.checked_sub(reference.bytes().len()) else { break };
            (copied, shared) = (rest, shared + reference.memory_bytes());
        }
        copied + shared
    }

    /// Notes that `count` more bytes have been written.
    pub(crate) fn advance(&mut self, count: usize) {
        // Responses are assumed to be spread evenly over the bytes.
        let before = self.len().max(1) as u64;
        self.written_bytes += count;
        self.response_bytes = saturating_u32((u64::from(self.response_bytes) * self.len() as u64 / before) as usize);
        self.bytes_until_largest_written = self.bytes_until_largest_written.saturating_sub(saturating_u32(count));
        if self.bytes_until_largest_written == 0 {
            self.largest_message_bytes = 0;
        }
    }

    /// Removes the written bytes from the buffer, so that the outbox of a client that never catches up holds only
    /// unsent bytes.
    pub(crate) fn compact(&mut self) {
        let mut left = self.written_bytes;
        let waiting = self.len();
        let mut start = 0;
        let mut passed = 0;
        for reference in &self.payload_references {
            let offset = reference.buffer_offset;
            let payload = reference.bytes().len();
            // Keep a partly written payload, and the buffered bytes before it.
            if left < offset - start + payload {
                break;
            }
            left -= offset - start + payload;
            start = offset;
            passed += 1;
        }
        let whole = start + if self.payload_references.len() == passed { left } else { 0 };
        for reference in self.payload_references.drain(..passed) {
            self.referenced_bytes -= reference.bytes().len();
        }
        self.payload_references.iter_mut().for_each(|reference| reference.buffer_offset -= whole);
        self.memory_reported_bytes = self.memory_reported_bytes.min(saturating_u32(waiting));
        self.buffer.drain(..whole);
        self.written_bytes = if self.payload_references.is_empty() { 0 } else { left };
    }

    /// Appends the contents of `later`.
    pub(crate) fn append(&mut self, later: Outbox) {
        if later.largest_message_bytes >= self.largest_message_bytes.min(self.bytes_until_largest_written) {
            (self.largest_message_bytes, self.bytes_until_largest_written) = (
                later.largest_message_bytes,
                later.bytes_until_largest_written.saturating_add(saturating_u32(self.len())),
            );
        }
        self.response_bytes = self.response_bytes.saturating_add(later.response_bytes);
        let base = self.buffer.len();
        self.buffer.extend_from_slice(&later.buffer);
        self.payload_references.extend(
            later
                .payload_references
                .into_iter()
                .map(|reference| PayloadReference { buffer_offset: base + reference.buffer_offset, ..reference }),
        );
        self.referenced_bytes += later.referenced_bytes;
        debug_assert_eq!(later.written_bytes, 0, "the appended outbox must not be partly written");
        crate::core::outbound::flush::return_buffer_to_pool(later.buffer);
    }

    /// The unsent bytes, if they are contiguous and need no vectored write.
    #[inline]
    pub(crate) fn contiguous_unsent_bytes(&self) -> Option<&[u8]> {
        self.payload_references.is_empty().then(|| &self.buffer[self.written_bytes..])
    }

    /// The next bytes to write, as slices in order.
    pub(crate) fn unsent_io_slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(MAX_SLICES_PER_WRITE.min(self.payload_references.len() * 2 + 1));
        let mut skip = self.written_bytes;
        let mut start = 0;
        let referenced = self.payload_references.iter().map(|reference| (reference.buffer_offset, reference.bytes()));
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
    pub(crate) fn recycle_buffer(self) {
        crate::core::outbound::flush::return_buffer_to_pool(self.buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain_in_steps(outbox: &mut Outbox, step: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while !outbox.is_empty() {
            let before = out.len();
            for slice in outbox.unsent_io_slices() {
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
        assert!(!outbox.should_append_by_reference(7_000, false) && outbox.should_append_by_reference(7_000, true));
        outbox.buffer().resize(LAG_THRESHOLD_BYTES + 1, 0);
        assert!(outbox.should_append_by_reference(7_000, false) && !outbox.should_append_by_reference(100, false));
    }

    #[test]
    fn a_shared_message_is_counted_once_in_total() {
        let message = Arc::new(Message::new("t", &[], &[0; 100_000]));
        let mut outboxes: Vec<Outbox> = (0..10).map(|_| Outbox::default()).collect();
        outboxes.iter_mut().for_each(|outbox| outbox.append_by_reference(Arc::clone(&message), false));
        drop(message);
        let once = 100_000..101_000;
        assert!(once.contains(&outboxes.iter().map(Outbox::memory_bytes).sum::<usize>()));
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
            assert_eq!(drain_in_steps(&mut outbox, step), whole[step..]);
            outbox.compact();
            assert_eq!((outbox.buffer.len(), outbox.payload_references.len(), outbox.written_bytes), (0, 0, 0));
            assert_eq!(outbox.len(), 0);
        }
    }
}
