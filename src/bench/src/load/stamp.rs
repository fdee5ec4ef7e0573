//! The beginning of each payload, by which a message is known when it arrives.
//!
//! It has 32 bits for the source, 32 for the number, 48 for the time in nanoseconds, and 16 for a checksum of these and
//! of the topic. The rest of the payload is filled with a byte of the checksum, so that it differs among messages.

use crate::client::packet::{self, Message, Publish};
use crate::fault::Fault;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Stamp {
    /// Which sequence of messages it belongs to, such as a publisher's.
    pub(super) source: u32,
    /// Its place in that sequence, from 0.
    pub(super) number: u32,
    /// By [`now`].
    pub(super) sent: Duration,
}

/// The smallest payload.
pub(super) const SIZE: usize = 16;

const TIME_MASK: u64 = (1 << 48) - 1;

/// The time since this was first called. After 78 hours it begins again.
pub(super) fn now() -> Duration {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_nanos(FIRST.elapsed().as_nanos() as u64 & TIME_MASK)
}

impl Stamp {
    /// For a message whose latency does not matter.
    pub(super) fn untimed(source: u32, number: u32) -> Self {
        Self { source, number, sent: Duration::ZERO }
    }

    /// Writes a PUBLISH with this stamp, and a payload of `size` bytes.
    #[inline]
    pub(super) fn publish(self, out: &mut Vec<u8>, head: Publish<'_>, size: usize) {
        let (place, time) = (u64::from(self.source) << 32 | u64::from(self.number), self.sent.as_nanos() as u64);
        let sum = checksum(head.topic.as_bytes(), place, time);
        let bits = u128::from(place) << 64 | u128::from(time << 16 | u64::from(sum));
        packet::publish(out, head, &bits.to_be_bytes(), filling(sum), size);
    }

    /// The stamp of a message that must have this QoS, and `size` bytes.
    #[inline]
    pub(super) fn read(message: Message<'_>, qos: u8, size: usize) -> Result<Self, Fault> {
        let (stamp, rest) = message.payload.split_first_chunk::<SIZE>().ok_or(Fault::Stray)?;
        let bits = u128::from_be_bytes(*stamp);
        let (place, time, sum) = ((bits >> 64) as u64, bits as u64 >> 16, bits as u16);
        // Without an early end, so that it is done many bytes at a time.
        let differences = rest.iter().fold(0, |all, byte| all | (byte ^ filling(sum)));
        if message.payload.len() != size || differences != 0 || sum != checksum(message.topic, place, time) {
            return Err(Fault::Stray);
        }
        if message.qos != qos {
            return Err(Fault::Changed("the QoS"));
        }
        Ok(Self { source: (place >> 32) as u32, number: place as u32, sent: Duration::from_nanos(time) })
    }
}

/// One multiplication for eight bytes, since the clients share their cores with the broker.
#[inline]
fn checksum(topic: &[u8], place: u64, time: u64) -> u16 {
    let mix = |sum: u64, word: u64| {
        // Both halves of the product, or the high bits of a word would change too little.
        let product = u128::from(sum ^ word) * 0x9E37_79B9_7F4A_7C15;
        product as u64 ^ (product >> 64) as u64
    };
    // No topic of a load is shorter than a word, so the last word covers what the others leave.
    let words = topic.as_chunks::<8>().0.iter().chain(topic.last_chunk());
    let of_topic = words.fold(topic.len() as u64, |sum, word| mix(sum, u64::from_le_bytes(*word)));
    mix(mix(of_topic, place), time) as u16
}

/// Never zero, which is what a buffer holds that was not written.
fn filling(checksum: u16) -> u8 {
    checksum as u8 | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: &str = "bench/7/data";
    const STAMP: Stamp = Stamp { source: 7, number: 9, sent: Duration::from_secs(5) };

    fn payload(stamp: Stamp, size: usize) -> Vec<u8> {
        let mut out = Vec::new();
        stamp.publish(&mut out, Publish { topic: TOPIC, qos: 0, retain: false, number: 0 }, size);
        out.split_off(out.len() - size)
    }

    fn read(topic: &[u8], payload: &[u8], size: usize) -> Option<Stamp> {
        Stamp::read(Message { topic, qos: 0, payload }, 0, size).ok()
    }

    #[test]
    fn each_bit_of_topic_and_payload_counts() {
        for size in [SIZE, 64] {
            let whole = [TOPIC.as_bytes(), &payload(STAMP, size)].concat();
            let read = |bytes: &[u8]| read(&bytes[..TOPIC.len()], &bytes[TOPIC.len()..], size);
            assert_eq!(read(&whole), Some(STAMP));
            for bit in 0..whole.len() * 8 {
                let mut damaged = whole.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(read(&damaged), None, "{bit}");
            }
        }
    }

    #[test]
    fn a_payload_with_a_wrong_end_is_refused() {
        let (own, other) = (payload(STAMP, 64), payload(Stamp { number: 10, ..STAMP }, 64));
        for end in [&own[32..63], &[0; 32], &other[32..]] {
            assert_eq!(read(TOPIC.as_bytes(), &[&own[..32], end].concat(), 64), None);
        }
    }
}
