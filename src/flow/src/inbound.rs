//! The state of the packets that a client sends: QoS 2 packet identifiers, the receive quota and topic aliases.
//!
//! ```text
//!   QoS 2, one identifier:   free --PUBLISH--> in use --PUBREL--> free
//!   repeated PUBLISH: PUBREC only;   repeated PUBREL: PUBCOMP (v5: "not found")
//! ```
//! A client that has lost its state restarts at identifier 1. A different message under a known identifier is therefore
//! treated as new, as in mosquitto.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

/// The receiving half of one connection's protocol state.
#[derive(Debug)]
pub struct Inbound {
    receive_maximum: u32,
    /// The client's QoS 2 messages that await PUBREL. Allocated on first use, because most clients never publish at QoS
    /// 2.
    unreleased: Option<Box<UnreleasedMessages>>,
    alias_maximum: u16,
    #[allow(clippy::box_collection, reason = "seldom there")]
    aliases: Option<Box<Vec<Option<Arc<str>>>>>,
}

/// The QoS 2 messages between PUBLISH and PUBREL.
#[derive(Debug, Default)]
struct UnreleasedMessages {
    by_id: HashMap<u16, UnreleasedMessage, BuildHasherDefault<IdHasher>>,
    /// The number of unreleased QoS 2 messages that arrived on this connection. Only they count towards the receive
    /// quota, which restarts with each connection (v5 section 4.9).
    receive_quota_used: usize,
}

/// Hashes a packet identifier with one multiplication. No random seed is needed: of the 65,535 identifiers, at most 256
/// can collide in a table that is large enough to hold them.
#[derive(Debug, Default)]
struct IdHasher(u16);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |id, byte| id << 8 | u16::from(*byte));
    }

    fn write_u16(&mut self, id: u16) {
        self.0 = id;
    }

    fn finish(&self) -> u64 {
        u64::from(self.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

#[derive(Clone, Copy, Debug)]
struct UnreleasedMessage {
    /// The message's [`digest`], or 0 if it is unknown.
    digest: u64,
    counts_for_quota: bool,
}

/// Hashes a message, to distinguish it from others with the same packet identifier. The result is never 0. Digests are
/// stored, so the algorithm must not change.
#[must_use]
pub fn digest(parts: &[&[u8]]) -> u64 {
    const DIGEST_SEED: u64 = 0x9e37_79b9_7f4a_7c15;
    const DIGEST_MULTIPLIER: u64 = 0xd6e8_feb8_6659_fd93;
    let mix = |one: u64, other: u64| {
        let product = u128::from(one) * u128::from(other);
        (product as u64) ^ (product >> 64) as u64
    };
    let add = |state: u64, chunk: u128| mix(chunk as u64 ^ DIGEST_SEED, (chunk >> 64) as u64 ^ state);
    let mut state = DIGEST_SEED;
    for part in parts {
        // Mix in the length, so that moving bytes between parts changes the digest.
        state = mix(state ^ part.len() as u64, DIGEST_MULTIPLIER);
        let (chunks, rest) = part.as_chunks::<16>();
        state = chunks.iter().fold(state, |state, chunk| add(state, u128::from_le_bytes(*chunk)));
        if !rest.is_empty() {
            state = add(state, rest.iter().rev().fold(0, |chunk, byte| chunk << 8 | u128::from(*byte)));
        }
    }
    state.max(1)
}

/// Whether a QoS 2 PUBLISH is new or a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// A new message. Publish it, then send PUBREC.
    New,
    /// A duplicate of an accepted message. Only send PUBREC again [MQTT-4.3.3-10].
    Repeat,
}

/// A protocol violation by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The client has more messages in flight than the broker's Receive Maximum [MQTT-3.3.4-7].
    ReceiveMaximum,
    /// The topic alias is 0 or exceeds the broker's Topic Alias Maximum [MQTT-3.3.2-8], [MQTT-3.3.2-9].
    AliasInvalid,
    /// The topic is empty, and the alias is missing or was never set (section 3.3.2.3.4).
    AliasUnknown,
}

impl Inbound {
    /// Creates the state of a new connection. `unreleased` lists the session's QoS 2 identifiers that await PUBREL,
    /// each with its message's digest, or 0 if that is unknown.
    ///
    /// `receive_maximum` limits the QoS 1 and 2 messages in flight. Pass 65,535 if no limit was announced.
    #[must_use]
    pub fn new(receive_maximum: u32, alias_maximum: u16, unreleased: impl IntoIterator<Item = (u16, u64)>) -> Self {
        let exchange = |(packet_id, digest)| (packet_id, UnreleasedMessage { digest, counts_for_quota: false });
        let by_id: HashMap<u16, UnreleasedMessage, _> = unreleased.into_iter().map(exchange).collect();
        let unreleased = (!by_id.is_empty()).then(|| Box::new(UnreleasedMessages { by_id, receive_quota_used: 0 }));
        Self { receive_maximum, unreleased, alias_maximum, aliases: None }
    }

    /// Handles a QoS 2 PUBLISH. Duplicates are detected by packet identifier and digest, not by the DUP flag.
    pub fn exactly_once(&mut self, packet_id: u16, digest: u64) -> Arrival {
        let unreleased = self.unreleased.get_or_insert_default();
        let before = unreleased.by_id.insert(packet_id, UnreleasedMessage { digest, counts_for_quota: true });
        unreleased.receive_quota_used += usize::from(!before.is_some_and(|exchange| exchange.counts_for_quota));
        match before {
            Some(exchange) if exchange.digest == digest || exchange.digest == 0 => Arrival::Repeat,
            _ => Arrival::New,
        }
    }

    /// Handles a PUBREL by freeing its packet identifier. Returns whether the identifier was in use.
    pub fn release(&mut self, packet_id: u16) -> bool {
        let Some(unreleased) = &mut self.unreleased else { return false };
        let released = unreleased.by_id.remove(&packet_id);
        unreleased.receive_quota_used -= usize::from(released.is_some_and(|exchange| exchange.counts_for_quota));
        released.is_some()
    }

    /// Whether `packet_id` belongs to a QoS 2 message that is not released yet.
    #[must_use]
    pub fn holds(&self, packet_id: u16) -> bool {
        self.unreleased.as_ref().is_some_and(|unreleased| unreleased.by_id.contains_key(&packet_id))
    }

    /// The number of QoS 2 messages that arrived on this connection and await PUBREL.
    #[must_use]
    pub fn held(&self) -> usize {
        self.unreleased.as_ref().map_or(0, |unreleased| unreleased.receive_quota_used)
    }

    /// Checks the receive quota. `at_least_once` is the number of QoS 1 messages that await PUBACK, including the
    /// current one.
    ///
    /// # Errors
    /// [`Violation::ReceiveMaximum`] if too many messages are in flight. Unless `strict`, an extra eighth is tolerated,
    /// because real clients slightly exceed the limit.
    pub fn check_quota(&self, at_least_once: usize, strict: bool) -> Result<(), Violation> {
        let slack = if strict { 0 } else { self.receive_maximum / 8 };
        let allowed = usize::try_from(self.receive_maximum + slack).unwrap_or(usize::MAX);
        if self.held() + at_least_once > allowed { Err(Violation::ReceiveMaximum) } else { Ok(()) }
    }

    /// Sets `alias` to `topic`.
    ///
    /// # Errors
    /// [`Violation::AliasInvalid`] if `alias` is 0 or above the maximum.
    pub fn set_alias(&mut self, alias: u16, topic: &Arc<str>) -> Result<(), Violation> {
        *self.alias_slot(alias)? = Some(Arc::clone(topic));
        Ok(())
    }

    /// The topic that `alias` is mapped to.
    ///
    /// # Errors
    /// [`Violation::AliasInvalid`] if `alias` is 0 or above the maximum, and [`Violation::AliasUnknown`] if it was
    /// never set.
    pub fn alias(&mut self, alias: u16) -> Result<Arc<str>, Violation> {
        self.alias_slot(alias)?.clone().ok_or(Violation::AliasUnknown)
    }

    fn alias_slot(&mut self, alias: u16) -> Result<&mut Option<Arc<str>>, Violation> {
        if alias == 0 || alias > self.alias_maximum {
            return Err(Violation::AliasInvalid);
        }
        // The alias table grows on demand, because most connections never set an alias.
        let (index, aliases) = (usize::from(alias) - 1, self.aliases.get_or_insert_default());
        if aliases.len() <= index {
            aliases.resize(index + 1, None);
        }
        Ok(&mut aliases[index])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_is_detected_until_pubrel() {
        let mut inbound = Inbound::new(10, 0, [(7, 0), (8, 5)]);
        assert_eq!(inbound.exactly_once(7, 1), Arrival::Repeat, "stored by an older release, without a digest");
        assert_eq!(inbound.exactly_once(8, 5), Arrival::Repeat);
        assert_eq!(inbound.exactly_once(1, 1), Arrival::New);
        assert_eq!(inbound.exactly_once(1, 1), Arrival::Repeat);
        assert!(inbound.release(1));
        assert!(!inbound.release(1));
        assert_eq!(inbound.exactly_once(1, 1), Arrival::New);
    }

    #[test]
    fn another_message_under_a_known_identifier_is_new() {
        let mut inbound = Inbound::new(10, 0, [(1, 5)]);
        assert_eq!(inbound.exactly_once(1, 6), Arrival::New);
        assert_eq!(inbound.exactly_once(1, 6), Arrival::Repeat);
        assert!(inbound.release(1) && !inbound.holds(1));
    }

    #[test]
    fn digests_are_stable_and_distinct() {
        let parts: [&[u8]; 3] = [b"topic", b"", b"a payload of some length"];
        assert_eq!(digest(&parts), 0x523c_b01c_3e78_a0f7);
        let others: [[&[u8]; 3]; 4] = [
            [b"topi", b"c", b"a payload of some length"],
            [b"topic", b"", b"a payload of some lengti"],
            [b"topic", b"", b"a payload of some length\0"],
            [b"topic", b"\0", b"a payload of some length"],
        ];
        assert!(others.iter().all(|other| digest(other) != digest(&parts)));
    }

    #[test]
    fn f32_the_quota_counts_qos_1_and_2_of_this_connection() {
        let mut inbound = Inbound::new(1, 0, [(8, 1), (9, 1)]);
        inbound.exactly_once(1, 1);
        assert_eq!(inbound.check_quota(0, false), Ok(()));
        inbound.exactly_once(1, 1);
        assert_eq!(inbound.check_quota(0, false), Ok(()));
        inbound.exactly_once(8, 1);
        assert_eq!(inbound.check_quota(0, false), Err(Violation::ReceiveMaximum));
        assert!(inbound.release(8) && inbound.release(9));
        assert_eq!(inbound.check_quota(0, false), Ok(()));
        assert_eq!(Inbound::new(16, 0, []).check_quota(18, false), Ok(()));
        assert_eq!(Inbound::new(16, 0, []).check_quota(17, true), Err(Violation::ReceiveMaximum));
    }

    #[test]
    fn f36_f37_aliases_are_set_replaced_and_bounded() {
        let mut inbound = Inbound::new(10, 2, []);
        let (a, b): (Arc<str>, Arc<str>) = ("a".into(), "b".into());
        assert_eq!(inbound.alias(2), Err(Violation::AliasUnknown));
        assert_eq!(inbound.set_alias(3, &a), Err(Violation::AliasInvalid));
        assert_eq!(inbound.set_alias(0, &a), Err(Violation::AliasInvalid));
        inbound.set_alias(2, &a).expect("2 is within the maximum");
        inbound.set_alias(2, &b).expect("2 is within the maximum");
        assert_eq!(inbound.alias(2), Ok(b));
    }
}
