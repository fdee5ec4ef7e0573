//! The header of each payload, which identifies and validates a message on arrival.
//!
//! The header has 32 bits for the sequence ID, 32 for the sequence number, 48 for the time in nanoseconds, and 16 for a
//! checksum of these fields and the topic. The rest of the payload is padding that differs between messages. Timed
//! messages repeat a byte of the checksum, which is cheapest at full load. Untimed messages are the ones that a broker
//! stores, so their padding is pseudo-random. Otherwise compression would hide their size.

use crate::client::packet::{self, Message, Publish};
use crate::fault::Fault;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Stamp {
    /// The ID of the message sequence that this message belongs to, for example its publisher's number.
    pub(super) sequence_id: u32,
    /// The sequence number, starting at 0.
    pub(super) sequence_number: u32,
    /// The send time, according to [`now`].
    pub(super) sent_at: Duration,
}

/// The size of the stamp at the start of each payload, which is also the minimum payload size.
pub(super) const STAMP_BYTES: usize = 16;

const TIMESTAMP_MASK: u64 = (1 << 48) - 1;

/// The time since this function was first called. The value wraps around after 78 hours.
pub(super) fn now() -> Duration {
    static FIRST_CALL_AT: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_nanos(FIRST_CALL_AT.elapsed().as_nanos() as u64 & TIMESTAMP_MASK)
}

impl Stamp {
    /// Creates a stamp for a message whose latency is not measured.
    pub(super) fn untimed(source: u32, number: u32) -> Self {
        Self { sequence_id: source, sequence_number: number, sent_at: Duration::ZERO }
    }

    /// Writes a PUBLISH with this stamp, and a payload of `size` bytes.
    #[inline]
    pub(super) fn write_publish(self, out: &mut Vec<u8>, head: Publish<'_>, size: usize) {
        let (position, time) =
            (u64::from(self.sequence_id) << 32 | u64::from(self.sequence_number), self.sent_at.as_nanos() as u64);
        let sum = checksum(head.topic.as_bytes(), position, time);
        let bits = u128::from(position) << 64 | u128::from(time << 16 | u64::from(sum));
        packet::write_publish(out, head, &bits.to_be_bytes(), padding_byte(sum), size);
        if time == 0 {
            let padding_start = out.len() - (size - STAMP_BYTES);
            for (chunk, word) in out[padding_start..].chunks_mut(8).zip(random_padding(bits)) {
                chunk.copy_from_slice(&word[..chunk.len()]);
            }
        }
    }

    /// Validates the QoS, size and checksum of a message, and returns its stamp.
    #[inline]
    pub(super) fn parse_and_validate(message: Message<'_>, qos: u8, size: usize) -> Result<Self, Fault> {
        let (stamp, rest) = message.payload.split_first_chunk::<STAMP_BYTES>().ok_or(Fault::UnexpectedMessage)?;
        let bits = u128::from_be_bytes(*stamp);
        let (position, time, sum) = ((bits >> 64) as u64, bits as u64 >> 16, bits as u16);
        let is_intact = if time == 0 {
            rest.chunks(8).zip(random_padding(bits)).all(|(chunk, word)| word.starts_with(chunk))
        } else {
            // No early exit, so that the compiler can vectorize the loop.
            rest.iter().fold(0, |all, byte| all | (byte ^ padding_byte(sum))) == 0
        };
        if message.payload.len() != size || !is_intact || sum != checksum(message.topic, position, time) {
            return Err(Fault::UnexpectedMessage);
        }
        if message.qos != qos {
            return Err(Fault::MessageAltered("the QoS"));
        }
        Ok(Self {
            sequence_id: (position >> 32) as u32,
            sequence_number: position as u32,
            sent_at: Duration::from_nanos(time),
        })
    }
}

/// Computes the checksum of a stamp and its topic. It uses only one multiplication per eight bytes, because the clients
/// share their cores with the broker.
#[inline]
fn checksum(topic: &[u8], position: u64, time: u64) -> u16 {
    // Every topic has at least eight bytes, so the last eight cover the remainder after the whole chunks.
    let words = topic.as_chunks::<8>().0.iter().chain(topic.last_chunk());
    let of_topic = words.fold(topic.len() as u64, |sum, word| mix(sum, u64::from_le_bytes(*word)));
    mix(mix(of_topic, position), time) as u16
}

#[inline]
fn mix(sum: u64, word: u64) -> u64 {
    // Fold both halves of the product, or the high bits of a word would have too little effect.
    let product = u128::from(sum ^ word) * 0x9E37_79B9_7F4A_7C15;
    product as u64 ^ (product >> 64) as u64
}

/// The padding of an untimed message, in words of eight bytes.
fn random_padding(stamp: u128) -> impl Iterator<Item = [u8; 8]> {
    let seed = mix(mix(1, (stamp >> 64) as u64), stamp as u64);
    (0..).map(move |index| mix(mix(seed, index), seed).to_le_bytes())
}

/// The padding byte of a timed message. It is never zero, so that an unwritten buffer is detected.
fn padding_byte(checksum: u16) -> u8 {
    checksum as u8 | 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    const TOPIC: &str = "bench/7/data";
    const STAMP: Stamp = Stamp { sequence_id: 7, sequence_number: 9, sent_at: Duration::from_secs(5) };

    fn stamped_payload(stamp: Stamp, size: usize) -> Vec<u8> {
        let mut out = Vec::new();
        stamp.write_publish(&mut out, Publish { topic: TOPIC, qos: 0, retain: false, sequence_number: 0 }, size);
        out.split_off(out.len() - size)
    }

    fn parse_stamp(topic: &[u8], payload: &[u8], size: usize) -> Option<Stamp> {
        Stamp::parse_and_validate(Message { topic, qos: 0, payload }, 0, size).ok()
    }

    #[test]
    fn any_flipped_bit_in_topic_or_payload_is_detected() {
        for (stamp, size) in [(STAMP, STAMP_BYTES), (STAMP, 64), (Stamp::untimed(7, 9), 61)] {
            let whole = [TOPIC.as_bytes(), &stamped_payload(stamp, size)].concat();
            let read = |bytes: &[u8]| parse_stamp(&bytes[..TOPIC.len()], &bytes[TOPIC.len()..], size);
            assert_eq!(read(&whole), Some(stamp));
            for bit in 0..whole.len() * 8 {
                let mut damaged = whole.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(read(&damaged), None, "{bit}");
            }
        }
    }

    #[test]
    fn the_padding_of_untimed_messages_does_not_repeat() {
        let payloads: Vec<_> = (0..100).map(|number| stamped_payload(Stamp::untimed(0, number), 300)).collect();
        let sequences: Vec<_> = payloads.iter().flat_map(|payload| payload[STAMP_BYTES..].windows(6)).collect();
        assert_eq!(sequences.iter().collect::<HashSet<_>>().len(), sequences.len());
    }

    #[test]
    fn truncated_or_wrong_padding_is_rejected() {
        let (own, other) = (stamped_payload(STAMP, 64), stamped_payload(Stamp { sequence_number: 10, ..STAMP }, 64));
        for end in [&own[32..63], &[0; 32], &other[32..]] {
            assert_eq!(parse_stamp(TOPIC.as_bytes(), &[&own[..32], end].concat(), 64), None);
        }
    }
}
