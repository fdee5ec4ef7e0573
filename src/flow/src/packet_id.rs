//! Derives packet identifiers from queue sequences, so that they need not be stored.

/// The packet identifier for a sequence of a session's queue. Identifiers cycle from 1 to 65,535. Sequence 1 maps to
/// identifier 1, which clients and their tests expect.
///
/// A sequence never changes, so a message that is resent after a reconnect or a crash has its original identifier
/// [MQTT-4.4.0-1]. Two messages have different identifiers if their sequences differ by less than 65,535.
#[must_use]
pub fn packet_id(sequence: u64) -> u16 {
    u16::try_from((sequence % 65_535 + 65_534) % 65_535 + 1).expect("a remainder of 65,535 plus one fits 16 bits")
}

/// The first sequence at or after `base` whose packet identifier is `id`. `None` for 0, which is not a valid
/// identifier.
#[must_use]
pub fn sequence_of(id: u16, base: u64) -> Option<u64> {
    if id == 0 {
        return None;
    }
    let offset = (u64::from(id) + 65_535 - base % 65_535) % 65_535;
    base.checked_add(offset)
}

/// A bit set of packet identifiers.
#[derive(Default)]
pub(crate) struct PacketIdSet(Vec<u64>);

impl PacketIdSet {
    /// Adds an identifier, and returns whether it is new.
    pub(crate) fn insert(&mut self, id: u16) -> bool {
        let (word, bit) = (usize::from(id / 64), 1 << (id % 64));
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        let is_new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_set_inserts_each_identifier_once() {
        let mut set = PacketIdSet::default();
        assert!((1..=u16::MAX).all(|id| set.insert(id) && !set.insert(id)));
        assert!(!(1..=u16::MAX).any(|id| set.insert(id)));
    }

    #[test]
    fn identifiers_run_from_1_to_65535_and_start_again() {
        assert_eq!(packet_id(0), 65_535);
        assert_eq!(packet_id(1), 1);
        assert_eq!(packet_id(65_535), 65_535);
        assert_eq!(packet_id(65_536), 1);
        assert_eq!(sequence_of(0, 7), None);
    }

    proptest! {
        #[test]
        fn sequence_of_inverts_packet_id(base in 0..u64::MAX / 2, ahead in 0..65_535u64) {
            let sequence = base + ahead;
            prop_assert_eq!(sequence_of(packet_id(sequence), base), Some(sequence));
        }
    }
}
