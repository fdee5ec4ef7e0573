//! The beginning of each payload, by which a message is known when it arrives.

use crate::client::packet::{self, Publish};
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

/// The time since this was first called.
pub(super) fn now() -> Duration {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST.elapsed()
}

impl Stamp {
    /// For a message whose latency does not matter.
    pub(super) fn untimed(source: u32, number: u32) -> Self {
        Self { source, number, sent: Duration::ZERO }
    }

    /// Writes a PUBLISH with this stamp, and a payload of `size` bytes.
    pub(super) fn publish(self, out: &mut Vec<u8>, head: Publish<'_>, size: usize) {
        let bits = u128::from(self.source) << 96 | u128::from(self.number) << 64 | self.sent.as_nanos();
        packet::publish(out, head, &bits.to_be_bytes(), size);
    }

    /// The stamp of a payload that was sent with `size` bytes.
    pub(super) fn read(payload: &[u8], size: usize) -> Result<Self, Fault> {
        let (stamp, filling) = payload.split_first_chunk::<SIZE>().ok_or(Fault::Stray)?;
        // Without an early end, so that it is done many bytes at a time.
        if payload.len() != size || filling.iter().fold(0, |all, byte| all | byte) != 0 {
            return Err(Fault::Stray);
        }
        let bits = u128::from_be_bytes(*stamp);
        Ok(Self { source: (bits >> 96) as u32, number: (bits >> 64) as u32, sent: Duration::from_nanos(bits as u64) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_that_was_changed_or_cut_is_refused() {
        let (stamp, mut out) = (Stamp { source: 7, number: 9, sent: Duration::from_secs(5) }, Vec::new());
        stamp.publish(&mut out, Publish { topic: "t", qos: 0, retain: false, number: 0 }, 64);
        let payload = &mut out[5..];
        assert_eq!(Stamp::read(payload, 64).ok(), Some(stamp));
        assert!(Stamp::read(&payload[..63], 64).is_err());
        payload[40] = 1;
        assert!(Stamp::read(payload, 64).is_err());
    }
}
