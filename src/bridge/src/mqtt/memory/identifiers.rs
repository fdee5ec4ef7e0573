//! Tracks the packet identifiers that the remote may hold.
//!
//! A remote remembers the identifier of a QoS 2 message from PUBLISH to PUBREL, and treats a new message with that
//! identifier as a duplicate. Within one session both sides agree, and the bridge releases the identifier of an
//! abandoned message immediately. A session that this queue has not used before may hold any identifier. The bridge
//! then releases each identifier just before its first use, so a slow network need not carry 65,535 releases in
//! advance.

use nightjar_flow::packet_id;
use std::collections::HashSet;
use std::ops::Range;

/// How many packet identifiers there are.
const PACKET_ID_COUNT: usize = 65_535;

/// Tracks the packet identifiers that the remote may still hold for QoS 2 messages that will not be sent again.
#[derive(Debug, Default)]
pub(crate) struct StalePacketIds {
    /// The first queue sequence number that was sent to this remote session. `None` if the remote holds no stale packet
    /// identifier.
    first_uncertain_sequence: Option<u64>,
    /// The packet identifiers that were released and used since `first_uncertain_sequence`.
    used_packet_ids: HashSet<u16>,
    /// The remote has answered a PUBREL for a possibly stale packet identifier.
    is_release_confirmed: bool,
}

impl StalePacketIds {
    /// Restores the state of [`Self::mark_uncertain`] after a restart. `in_flight` has the sequence numbers of the
    /// unacknowledged messages. If any earlier message was acknowledged, the in-flight packet identifiers were released
    /// too, and releasing them again would duplicate their messages.
    pub(crate) fn restore_uncertain(first_uncertain_sequence: u64, in_flight: Range<u64>) -> Self {
        let (mut identifiers, is_confirmed) = (Self::default(), in_flight.start > first_uncertain_sequence);
        let end = if is_confirmed { in_flight.end.max(in_flight.start) } else { first_uncertain_sequence };
        if end - first_uncertain_sequence < PACKET_ID_COUNT as u64 {
            identifiers = Self {
                first_uncertain_sequence: Some(first_uncertain_sequence),
                used_packet_ids: (first_uncertain_sequence..end).map(packet_id).collect(),
                is_release_confirmed: is_confirmed,
            };
        }
        identifiers
    }

    /// Assumes that the remote may hold any packet identifier. Messages from the sequence number
    /// `first_uncertain_sequence` on are new to the remote.
    pub(crate) fn mark_uncertain(&mut self, first_uncertain_sequence: u64) {
        *self = Self { first_uncertain_sequence: Some(first_uncertain_sequence), ..Self::default() };
    }

    /// Records that the remote has answered a PUBREL for a possibly stale packet identifier.
    pub(crate) fn record_release_confirmed(&mut self) {
        self.is_release_confirmed = true;
    }

    /// Records the end of a connection. If the remote has answered no PUBREL so far, it may have received none, so all
    /// packet identifiers must be released again.
    pub(crate) fn record_connection_end(&mut self) {
        if !self.is_release_confirmed {
            self.used_packet_ids.clear();
        }
    }

    /// Records that the remote holds no stale identifier.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The queue sequence number from which each packet identifier must be released with PUBREL before its first use,
    /// if any.
    pub(crate) fn first_uncertain_sequence(&self) -> Option<u64> {
        self.first_uncertain_sequence
    }

    /// Records the use of a packet identifier. Returns whether a PUBREL must release it at the remote first.
    #[inline]
    pub(crate) fn record_use_and_needs_release(&mut self, packet_id: u16) -> bool {
        if self.first_uncertain_sequence.is_none() {
            return false;
        }
        let is_first = self.used_packet_ids.insert(packet_id);
        if self.used_packet_ids.len() >= PACKET_ID_COUNT {
            self.clear();
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_identifier_is_released_once() {
        let mut identifiers = StalePacketIds::default();
        assert!(!identifiers.record_use_and_needs_release(1));
        identifiers.mark_uncertain(1);
        assert!((1..=u16::MAX).all(|id| identifiers.record_use_and_needs_release(id)));
        assert_eq!(identifiers.first_uncertain_sequence(), None, "all were used");
        assert!((1..=u16::MAX).all(|id| !identifiers.record_use_and_needs_release(id)));
        assert_eq!(StalePacketIds::restore_uncertain(5, 65_540..65_540).first_uncertain_sequence(), None);
        assert_eq!(StalePacketIds::restore_uncertain(5, 65_539..65_539).first_uncertain_sequence(), Some(5));
    }

    #[test]
    fn in_flight_identifiers_are_released_again_only_if_no_release_was_confirmed() {
        assert!(StalePacketIds::restore_uncertain(5, 5..8).record_use_and_needs_release(7));
        assert!(!StalePacketIds::restore_uncertain(5, 6..8).record_use_and_needs_release(7));
        let mut identifiers = StalePacketIds::default();
        identifiers.mark_uncertain(1);
        for _ in 0..2 {
            identifiers.record_connection_end();
            assert!(identifiers.record_use_and_needs_release(1));
        }
        identifiers.record_release_confirmed();
        identifiers.record_connection_end();
        assert!(!identifiers.record_use_and_needs_release(1));
    }
}
