//! What the client sends us: which QoS 2 identifiers are taken, how much is under way, what its aliases stand for.
//!
//! ```text
//!  QoS 2, one identifier:   free --PUBLISH--> taken --PUBREL--> free
//!                                   (again: PUBREC only)   (again: PUBCOMP, v5 "not found")
//! ```
//! A client that has lost its state begins with identifier 1 again. So a known identifier with another message is a new
//! message, as in mosquitto.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

/// The receiving half of one connection's protocol state.
#[derive(Debug)]
pub struct Inbound {
    receive_maximum: u32,
    /// Most clients never send at QoS 2.
    taken: Option<Box<Taken>>,
    alias_maximum: u16,
    #[allow(clippy::box_collection, reason = "seldom there")]
    aliases: Option<Box<Vec<Option<Arc<str>>>>>,
}

/// The QoS 2 messages between PUBLISH and PUBREL.
#[derive(Debug, Default)]
struct Taken {
    by_id: HashMap<u16, Exchange, BuildHasherDefault<IdHasher>>,
    /// How many of them this connection has brought: the quota begins anew with each (v5 section 4.9).
    counted: usize,
}

/// Hashes a packet identifier by one multiplication. It needs no secret: of 65,535 a client can choose at most 256 that meet
/// in a table that has room for them.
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
struct Exchange {
    /// See [`digest`]; 0 if it is unknown.
    digest: u64,
    counts: bool,
}

/// A digest of a message, which tells it from others with the same packet identifier; never 0. It is stored, so it stays
/// as it is.
#[must_use]
pub fn digest(parts: &[&[u8]]) -> u64 {
    const FIRST: u64 = 0x9e37_79b9_7f4a_7c15;
    const SECOND: u64 = 0xd6e8_feb8_6659_fd93;
    let mix = |one: u64, other: u64| {
        let product = u128::from(one) * u128::from(other);
        (product as u64) ^ (product >> 64) as u64
    };
    let add = |state: u64, chunk: u128| mix(chunk as u64 ^ FIRST, (chunk >> 64) as u64 ^ state);
    let mut state = FIRST;
    for part in parts {
        // With its length, so that nothing moves from one part to the next.
        state = mix(state ^ part.len() as u64, SECOND);
        let (chunks, rest) = part.as_chunks::<16>();
        state = chunks.iter().fold(state, |state, chunk| add(state, u128::from_le_bytes(*chunk)));
        if !rest.is_empty() {
            state = add(state, rest.iter().rev().fold(0, |chunk, byte| chunk << 8 | u128::from(*byte)));
        }
    }
    state.max(1)
}

/// What a QoS 2 PUBLISH is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// New: to be published, then PUBREC.
    New,
    /// A repeat of one that was accepted: PUBREC again, and nothing else [MQTT-4.3.3-10].
    Repeat,
}

/// A breach of the protocol by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// More under way than the Receive Maximum that we announced [MQTT-3.3.4-7].
    ReceiveMaximum,
    /// A topic alias of 0 or above the maximum that we announced [MQTT-3.3.2-8], [MQTT-3.3.2-9].
    AliasInvalid,
    /// An empty topic with an alias that was never set, or with none (section 3.3.2.3.4).
    AliasUnknown,
}

impl Inbound {
    /// The state of a new connection: `taken` are the QoS 2 identifiers that its session still holds, with the digests of
    /// their messages, 0 if unknown.
    ///
    /// `receive_maximum` is how many QoS 1 and 2 messages may be under way (65,535 where none was announced).
    #[must_use]
    pub fn new(receive_maximum: u32, alias_maximum: u16, taken: impl IntoIterator<Item = (u16, u64)>) -> Self {
        let exchange = |(packet_id, digest)| (packet_id, Exchange { digest, counts: false });
        let by_id: HashMap<u16, Exchange, _> = taken.into_iter().map(exchange).collect();
        let taken = (!by_id.is_empty()).then(|| Box::new(Taken { by_id, counted: 0 }));
        Self { receive_maximum, taken, alias_maximum, aliases: None }
    }

    /// A QoS 2 PUBLISH with `packet_id` and a message of this digest has come. DUP says nothing: what counts is whether
    /// the message is known.
    pub fn exactly_once(&mut self, packet_id: u16, digest: u64) -> Arrival {
        let taken = self.taken.get_or_insert_default();
        let before = taken.by_id.insert(packet_id, Exchange { digest, counts: true });
        taken.counted += usize::from(!before.is_some_and(|of| of.counts));
        match before {
            Some(of) if of.digest == digest || of.digest == 0 => Arrival::Repeat,
            _ => Arrival::New,
        }
    }

    /// A PUBREL has come: whether its identifier was taken. It is free from now on.
    pub fn release(&mut self, packet_id: u16) -> bool {
        let Some(taken) = &mut self.taken else { return false };
        let released = taken.by_id.remove(&packet_id);
        taken.counted -= usize::from(released.is_some_and(|of| of.counts));
        released.is_some()
    }

    /// Whether `packet_id` belongs to a QoS 2 message that is not released yet.
    #[must_use]
    pub fn holds(&self, packet_id: u16) -> bool {
        self.taken.as_ref().is_some_and(|taken| taken.by_id.contains_key(&packet_id))
    }

    /// QoS 2 messages of this connection that are not released.
    #[must_use]
    pub fn held(&self) -> usize {
        self.taken.as_ref().map_or(0, |taken| taken.counted)
    }

    /// Checks the receive quota when `at_least_once` QoS 1 messages, this one included if it is one, await their PUBACK.
    ///
    /// # Errors
    /// [`Violation::ReceiveMaximum`] when more is under way than was announced and tolerated: one eighth on top,
    /// since real clients overrun it by a little, unless `strict`.
    pub fn check_quota(&self, at_least_once: usize, strict: bool) -> Result<(), Violation> {
        let slack = if strict { 0 } else { self.receive_maximum / 8 };
        let allowed = usize::try_from(self.receive_maximum + slack).unwrap_or(usize::MAX);
        if self.held() + at_least_once > allowed { Err(Violation::ReceiveMaximum) } else { Ok(()) }
    }

    /// Sets `alias` to `topic`.
    ///
    /// # Errors
    /// [`Violation::AliasInvalid`] for 0 and above the maximum.
    pub fn set_alias(&mut self, alias: u16, topic: &Arc<str>) -> Result<(), Violation> {
        *self.alias_slot(alias)? = Some(Arc::clone(topic));
        Ok(())
    }

    /// The topic that `alias` stands for.
    ///
    /// # Errors
    /// [`Violation::AliasInvalid`] for 0 and above the maximum, [`Violation::AliasUnknown`] for one never set.
    pub fn alias(&mut self, alias: u16) -> Result<Arc<str>, Violation> {
        self.alias_slot(alias)?.clone().ok_or(Violation::AliasUnknown)
    }

    fn alias_slot(&mut self, alias: u16) -> Result<&mut Option<Arc<str>>, Violation> {
        if alias == 0 || alias > self.alias_maximum {
            return Err(Violation::AliasInvalid);
        }
        // The table grows with use: most connections never set an alias.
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
    fn a_repeat_is_known_until_it_is_released() {
        let mut inbound = Inbound::new(10, 0, [(7, 0), (8, 5)]);
        assert_eq!(inbound.exactly_once(7, 1), Arrival::Repeat, "of an older program, which knew no digests");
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
    fn digests_are_what_they_were_and_differ() {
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
    fn f32_the_quota_counts_both_qualities_of_this_connection() {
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
