//! Messages of the session's queue that were in flight when an earlier connection ended. The client may acknowledge
//! them at any time after CONNACK, even before they are resent.

use super::explicit_ids::{ALLOCATION_DISTANCE, ExplicitPacketIds, IdUse, Owner};
use super::{Outbound, Slot};
use crate::packet_id::{PacketIdSet, packet_id, sequence_of};
use nightjar_mqtt::QoS;

impl Outbound {
    /// Protects the packet identifiers of messages that may have been sent on an earlier connection, until the messages
    /// are offered. Messages that will be offered soon need no table entry. `sequences` must be ascending.
    ///
    /// Some of the messages may never have been sent. If two have the same identifier, the earlier one gets it.
    pub fn keep_sent(&mut self, sequences: impl Iterator<Item = u64>) {
        let (mut given, base) = (PacketIdSet::default(), self.base);
        for sequence in sequences.filter(|&sequence| sequence >= base) {
            let packet_id = packet_id(sequence);
            if self.has_explicit_id(sequence) || !given.insert(packet_id) || self.is_explicit(packet_id) {
                continue;
            }
            if sequence >= self.next() + ALLOCATION_DISTANCE {
                self.keep(sequence, packet_id);
            } else if sequence < self.sent_before {
                self.resumed_before = sequence + 1;
            }
        }
        let kept: Vec<u16> =
            self.explicit_ids.as_deref().into_iter().flat_map(ExplicitPacketIds::uses).map(|(id, _)| id).collect();
        kept.into_iter().for_each(|packet_id| self.record_id_collision(packet_id));
    }

    /// Records that `packet_id` is used by a message other than the one whose sequence maps to it. A duplicate
    /// acknowledgement must not complete the latter.
    pub(super) fn record_id_collision(&mut self, packet_id: u16) {
        if let Some(sequence) = self.unsent_sequence_for(packet_id) {
            self.resumed_before = self.resumed_before.min(sequence);
        }
    }

    /// The unsent sequence that maps to this identifier, if any.
    fn unsent_sequence_for(&self, packet_id: u16) -> Option<u64> {
        let is_to_come = |&sequence: &u64| sequence >= self.next() && !self.is_acknowledged(sequence);
        sequence_of(packet_id, self.base).filter(is_to_come).filter(|&sequence| !self.has_explicit_id(sequence))
    }

    /// Marks the message with this identifier as in flight, if an earlier connection sent it. Returns whether it did.
    /// `qos` is inferred from the acknowledgement. The message is never resent.
    #[cold]
    pub(super) fn adopt_resumed(&mut self, packet_id: u16, qos: QoS) -> bool {
        let sequence = match self.id_use(packet_id) {
            Some(IdUse::Kept(sequence)) => Some(sequence).filter(|&sequence| sequence < self.sent_before),
            Some(_) => None,
            None => self.unsent_sequence_for(packet_id).filter(|&sequence| sequence < self.resumed_before),
        };
        let Some(sequence) = sequence else { return false };
        self.insert_explicit_id(
            packet_id,
            IdUse::Sent { owner: Owner::Queue(sequence), slot: Slot::Sent(qos), uses_slot: false },
        );
        let explicit_ids = self.explicit_ids.get_or_insert_default();
        explicit_ids.acknowledged.insert(sequence);
        explicit_ids.resumed_pubrecs += usize::from(qos == QoS::ExactlyOnce);
        true
    }

    /// If `packet_id` belongs to a queued message that only an earlier connection sent, returns the send window plus
    /// the number of such messages with a PUBREC. They use no slot here, but remain in flight until PUBCOMP.
    #[must_use]
    pub fn window_beside(&self, packet_id: u16) -> Option<u16> {
        let is_left = matches!(self.id_use(packet_id)?, IdUse::Sent { owner: Owner::Queue(_), uses_slot: false, .. });
        let window = self.window + self.explicit_ids.as_ref()?.resumed_pubrecs;
        is_left.then(|| u16::try_from(window).unwrap_or(u16::MAX))
    }

    /// Whether an unsent message with this identifier may already have reached the client. After a crash, the client
    /// may have more messages than were recorded as in flight.
    pub(super) fn may_be_sent_again(&self, packet_id: u16) -> bool {
        self.unsent_sequence_for(packet_id)
            .is_some_and(|sequence| sequence < self.sent_before.min(self.next() + ALLOCATION_DISTANCE))
    }

    pub(super) fn is_acknowledged(&self, sequence: u64) -> bool {
        self.explicit_ids.as_ref().is_some_and(|explicit_ids| explicit_ids.acknowledged.contains(&sequence))
    }
}
