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
const IDENTIFIER_COUNT: usize = 65_535;

/// Which identifiers the remote may hold for messages that will not be sent again.
#[derive(Debug, Default)]
pub(crate) struct HeldIdentifiers {
    /// The first queue sequence that was sent to this session. `None` if the remote holds no stale identifier.
    uncertain_since: Option<u64>,
    /// The identifiers that have been used since then.
    used: HashSet<u16>,
    /// The remote has answered a release.
    is_confirmed: bool,
}

impl HeldIdentifiers {
    /// Restores the state of [`Self::mark_uncertain`] after the messages before `in_flight` were acknowledged. If any
    /// were, the in-flight identifiers have been released too, and releasing them again would duplicate their messages.
    pub(crate) fn restore_uncertain(uncertain_since: u64, in_flight: Range<u64>) -> Self {
        let (mut identifiers, is_confirmed) = (Self::default(), in_flight.start > uncertain_since);
        let end = if is_confirmed { in_flight.end.max(in_flight.start) } else { uncertain_since };
        if end - uncertain_since < IDENTIFIER_COUNT as u64 {
            identifiers = Self {
                uncertain_since: Some(uncertain_since),
                used: (uncertain_since..end).map(packet_id).collect(),
                is_confirmed,
            };
        }
        identifiers
    }

    /// Assumes that the remote may hold any identifier. Messages from the sequence `uncertain_since` on are new to the
    /// remote.
    pub(crate) fn mark_uncertain(&mut self, uncertain_since: u64) {
        *self = Self { uncertain_since: Some(uncertain_since), ..Self::default() };
    }

    /// Records that the remote has answered a release.
    pub(crate) fn confirm(&mut self) {
        self.is_confirmed = true;
    }

    /// Records the end of a connection. If the remote has answered no release so far, it may have received none.
    pub(crate) fn connection_ended(&mut self) {
        if !self.is_confirmed {
            self.used.clear();
        }
    }

    /// Records that the remote holds no stale identifier.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The sequence from which identifiers must be released before their first use, if any.
    pub(crate) fn uncertain_since(&self) -> Option<u64> {
        self.uncertain_since
    }

    /// Whether the identifier has to be released before it is used now.
    #[inline]
    pub(crate) fn needs_release(&mut self, packet_id: u16) -> bool {
        if self.uncertain_since.is_none() {
            return false;
        }
        let is_first = self.used.insert(packet_id);
        if self.used.len() >= IDENTIFIER_COUNT {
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
        let mut identifiers = HeldIdentifiers::default();
        assert!(!identifiers.needs_release(1));
        identifiers.mark_uncertain(1);
        assert!((1..=u16::MAX).all(|id| identifiers.needs_release(id)));
        assert_eq!(identifiers.uncertain_since(), None, "all were used");
        assert!((1..=u16::MAX).all(|id| !identifiers.needs_release(id)));
        assert_eq!(HeldIdentifiers::restore_uncertain(5, 65_540..65_540).uncertain_since(), None);
        assert_eq!(HeldIdentifiers::restore_uncertain(5, 65_539..65_539).uncertain_since(), Some(5));
    }

    #[test]
    fn in_flight_identifiers_are_released_again_only_if_no_release_was_confirmed() {
        assert!(HeldIdentifiers::restore_uncertain(5, 5..8).needs_release(7));
        assert!(!HeldIdentifiers::restore_uncertain(5, 6..8).needs_release(7));
        let mut identifiers = HeldIdentifiers::default();
        identifiers.mark_uncertain(1);
        for _ in 0..2 {
            identifiers.connection_ended();
            assert!(identifiers.needs_release(1));
        }
        identifiers.confirm();
        identifiers.connection_ended();
        assert!(!identifiers.needs_release(1));
    }
}
