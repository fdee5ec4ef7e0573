//! The stamp that a message carries between Nightjar brokers: where it was published, and when.
//!
//! The format is `NODE/NUMBER/HOPS/HASH`. The high bits of the number hold the publication time, so every broker can
//! tell which of two retained messages on a topic is newer, whatever their order of arrival. The number is a hybrid
//! logical clock: a broker whose clock is behind continues from the highest number that it has seen. Its lowest bit is
//! set if the message had QoS 1 or 2 when it was stamped.
//!
//! Older releases use a plain counter and treat numbers as opaque. They write the hop count without a leading zero,
//! which distinguishes their stamps from timed ones.

use nightjar_base::{Wall, fnv1a};
use std::fmt::{self, Write};
use std::str::FromStr;

/// The number of low bits in a stamp number, below the time.
const COUNTER_BITS: u32 = 22;
/// The time in a stamp is ignored if it is further in the future than this: about ten years, in milliseconds.
const MAX_CLOCK_AHEAD_MS: u64 = 10 * 366 * 24 * 3_600_000;
/// The length of the longest stamp as text: `16/16/4/8` digits.
const MAX_TEXT_BYTES: usize = 47;

/// The origin of a message and its hop count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    /// The node at which the message was published.
    pub node: u64,
    /// The message's number, unique at that node.
    pub number: u64,
    /// The number of bridges that the message has crossed.
    pub hops: u8,
    /// The hash of the payload.
    pub payload_hash: u32,
    /// Whether the high bits of the number hold the publication time.
    pub is_timed: bool,
}

/// The publication time of a retained message. All brokers order the retained messages of a topic identically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Published {
    number: u64,
    node: u64,
}

impl Published {
    /// The time on the clock of the publisher's broker.
    #[must_use]
    pub fn time(&self) -> Wall {
        Wall(self.number >> COUNTER_BITS)
    }

    /// Whether the message was published after this time.
    #[must_use]
    pub fn is_after(&self, time: Wall) -> bool {
        self.number >= Stamp::first_number(time)
    }
}

impl Stamp {
    /// Hashes a payload (FNV-1a).
    #[must_use]
    pub fn hash_payload(payload: &[u8]) -> u32 {
        payload.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
    }

    /// Formats the stamp for a message. Unlike `to_string`, this allocates only once, which matters because every
    /// bridged message needs it.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::with_capacity(MAX_TEXT_BYTES);
        // Writing to a string cannot fail.
        let _ = write!(text, "{self}");
        text
    }

    /// The lowest stamp number that a message published at `now` can have.
    #[must_use]
    pub fn first_number(now: Wall) -> u64 {
        now.0.min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS
    }

    /// Derives a stamp for an unstamped message that `node` retained at time `at`. The result is deterministic, so that
    /// two copies of the message are recognized as duplicates.
    #[must_use]
    pub fn of_retained(node: u64, at: Wall, topic: &str, payload: &[u8]) -> Self {
        let number = Self::first_number(at) | fnv1a(topic.as_bytes()) & ((1 << COUNTER_BITS) - 2);
        Self { node, number, hops: 0, payload_hash: Self::hash_payload(payload), is_timed: true }
    }

    /// Derives the stamp with which `node` deletes this retained message when the deletion's own stamp is no longer
    /// known. It is just after the message's stamp, so it deletes nothing that was published later.
    #[must_use]
    pub fn of_deletion(&self, node: u64) -> Self {
        Self { node, number: self.number.saturating_add(1), hops: 0, payload_hash: Self::hash_payload(&[]), ..*self }
    }

    /// Whether the message had QoS 1 or 2 when it was stamped. A copy's QoS does not show this, because bridges raise
    /// the QoS of retained QoS 0 messages.
    #[must_use]
    pub(crate) fn was_acknowledged(&self) -> bool {
        self.number & 1 != 0
    }

    /// The publication time, if the stamp contains one that is plausible at `now`.
    #[must_use]
    pub fn published(&self, now: Wall) -> Option<Published> {
        let is_credible = self.number >> COUNTER_BITS <= now.0.saturating_add(MAX_CLOCK_AHEAD_MS);
        (self.is_timed && is_credible).then_some(Published { number: self.number, node: self.node })
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.is_timed { "0" } else { "" };
        write!(f, "{:016x}/{:x}/{mark}{}/{:08x}", self.node, self.number, self.hops, self.payload_hash)
    }
}

impl FromStr for Stamp {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.split('/');
        let mut part = || parts.next().ok_or(());
        let node = u64::from_str_radix(part()?, 16).map_err(drop)?;
        let number = u64::from_str_radix(part()?, 16).map_err(drop)?;
        let hops = part()?;
        let payload_hash = u32::from_str_radix(part()?, 16).map_err(drop)?;
        if parts.next().is_some() {
            return Err(());
        }
        let is_timed = hops.len() > 1 && hops.starts_with('0');
        Ok(Self { node, number, hops: hops.parse().map_err(drop)?, payload_hash, is_timed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_round_trips_through_its_text() {
        for (is_timed, hops) in [(true, 0), (true, 7), (true, 255), (false, 0), (false, 10)] {
            let payload_hash = Stamp::hash_payload(b"x");
            let stamp = Stamp { node: 0xabc, number: u64::MAX, hops, payload_hash, is_timed };
            assert_eq!(stamp.text().parse(), Ok(stamp));
        }
        for text in ["", "1/2", "1/2/3", "1/2/3/4/5", "x/2/3/4", "1/2/300/4", "1/2/-1/4"] {
            assert_eq!(text.parse::<Stamp>(), Err(()), "{text}");
        }
    }

    /// Parses and formats the stamp as older releases (commit `5e8adba`) do.
    #[test]
    fn an_older_nightjar_reads_the_hops_and_loses_only_the_time() {
        let stamp = Stamp::of_retained(7, Wall(1_800_000_000_000), "a", b"x");
        let text = stamp.text();
        let parts: Vec<&str> = text.split('/').collect();
        assert_eq!(parts[2].parse::<u8>(), Ok(0));
        let passed_on = format!("{}/{}/{}/{}", parts[0], parts[1], 1, parts[3]);
        assert_eq!(passed_on.parse(), Ok(Stamp { hops: 1, is_timed: false, ..stamp }));
    }

    #[test]
    fn values_are_ordered_by_time_and_then_by_node() {
        let now = Wall(1_800_000_000_000);
        let at = |node, ms| Stamp::of_retained(node, Wall(ms), "a", b"x").published(now);
        assert!(at(9, now.0) < at(1, now.0 + 1));
        assert!(at(1, now.0) < at(2, now.0), "the same everywhere if both are of one millisecond");
        assert_eq!(at(1, now.0 + MAX_CLOCK_AHEAD_MS + 1), None);
        let untimed = Stamp { is_timed: false, ..Stamp::of_retained(1, now, "a", b"x") };
        assert_eq!(untimed.published(now), None);
    }
}
