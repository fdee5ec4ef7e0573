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
const ALL: usize = 65_535;

/// Which identifiers the remote may hold for messages that will not be sent again.
#[derive(Debug, Default)]
pub(crate) struct Identifiers {
    /// The first queue sequence that was sent to this session. `None` if the remote holds no stale identifier.
    since: Option<u64>,
    /// The identifiers that have been used since then.
    used: HashSet<u16>,
    /// The remote has answered a release.
    is_confirmed: bool,
}

impl Identifiers {
    /// Restores the state of [`Self::doubt`] after the messages before `in_flight` were acknowledged. If any were, the
    /// in-flight identifiers have been released too, and releasing them again would duplicate their messages.
    pub(crate) fn unsure_since(since: u64, in_flight: Range<u64>) -> Self {
        let (mut identifiers, is_confirmed) = (Self::default(), in_flight.start > since);
        let end = if is_confirmed { in_flight.end.max(in_flight.start) } else { since };
        if end - since < ALL as u64 {
            identifiers = Self { since: Some(since), used: (since..end).map(packet_id).collect(), is_confirmed };
        }
        identifiers
    }

    /// Assumes that the remote may hold any identifier. Messages from the sequence `since` on are new to the remote.
    pub(crate) fn doubt(&mut self, since: u64) {
        *self = Self { since: Some(since), ..Self::default() };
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
    pub(crate) fn since(&self) -> Option<u64> {
        self.since
    }

    /// Whether the identifier has to be released before it is used now.
    #[inline]
    pub(crate) fn needs_release(&mut self, packet_id: u16) -> bool {
        if self.since.is_none() {
            return false;
        }
        let is_first = self.used.insert(packet_id);
        if self.used.len() >= ALL {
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
        let mut identifiers = Identifiers::default();
        assert!(!identifiers.needs_release(1));
        identifiers.doubt(1);
        assert!((1..=u16::MAX).all(|id| identifiers.needs_release(id)));
        assert_eq!(identifiers.since(), None, "all were used");
        assert!((1..=u16::MAX).all(|id| !identifiers.needs_release(id)));
        assert_eq!(Identifiers::unsure_since(5, 65_540..65_540).since(), None);
        assert_eq!(Identifiers::unsure_since(5, 65_539..65_539).since(), Some(5));
    }

    #[test]
    fn what_is_in_flight_is_released_again_only_if_the_remote_may_have_got_nothing() {
        assert!(Identifiers::unsure_since(5, 5..8).needs_release(7));
        assert!(!Identifiers::unsure_since(5, 6..8).needs_release(7));
        let mut identifiers = Identifiers::default();
        identifiers.doubt(1);
        for _ in 0..2 {
            identifiers.connection_ended();
            assert!(identifiers.needs_release(1));
        }
        identifiers.confirm();
        identifiers.connection_ended();
        assert!(!identifiers.needs_release(1));
    }
}
