//! Messages of the session's queue that were in flight when an earlier connection ended. The client may acknowledge
//! them at any time after CONNACK, even before they are resent.

use super::explicit_ids::{ExplicitPacketIds, MIN_ALLOCATION_DISTANCE, PacketIdUse, SourceQueue};
use super::{DeliveryState, Outbound};
use crate::packet_id::{PacketIdSet, packet_id, sequence_of};
use nightjar_mqtt::QoS;

impl Outbound {
    /// Protects the packet identifiers of messages that may have been sent on an earlier connection, until the messages
    /// are offered. Messages less than `MIN_ALLOCATION_DISTANCE` ahead of the next sequence need no entry in
    /// `explicit_ids`. `sequences` must be ascending.
    ///
    /// Some of the messages may never have been sent. If two messages map to the same packet identifier, the earlier
    /// message gets the identifier.
    pub fn keep_sent(&mut self, sequences: impl Iterator<Item = u64>) {
        let (mut given, base) = (PacketIdSet::default(), self.base_sequence);
        for sequence in sequences.filter(|&sequence| sequence >= base) {
            let packet_id = packet_id(sequence);
            if self.has_explicit_id(sequence) || !given.insert(packet_id) || self.is_explicit_id(packet_id) {
                continue;
            }
            if sequence >= self.next() + MIN_ALLOCATION_DISTANCE {
                self.keep(sequence, packet_id);
            } else if sequence < self.maybe_sent_before_sequence {
                self.resumed_before_sequence = sequence + 1;
            }
        }
        let kept: Vec<u16> = self
            .explicit_ids
            .as_deref()
            .into_iter()
            .flat_map(ExplicitPacketIds::packet_id_uses)
            .map(|(id, _)| id)
            .collect();
        kept.into_iter().for_each(|packet_id| self.record_id_collision(packet_id));
    }

    /// Records that `packet_id` is in use by a message other than the queued one whose sequence maps to it. A duplicate
    /// acknowledgement must then not complete the queued message.
    pub(super) fn record_id_collision(&mut self, packet_id: u16) {
        if let Some(sequence) = self.unsent_sequence_for(packet_id) {
            self.resumed_before_sequence = self.resumed_before_sequence.min(sequence);
        }
    }

    /// The sequence of the message that has `packet_id` by default, if this connection has not sent that message yet.
    fn unsent_sequence_for(&self, packet_id: u16) -> Option<u64> {
        let is_to_come = |&sequence: &u64| sequence >= self.next() && !self.was_acknowledged_before_resend(sequence);
        sequence_of(packet_id, self.base_sequence)
            .filter(is_to_come)
            .filter(|&sequence| !self.has_explicit_id(sequence))
    }

    /// Handles an acknowledgement that arrives before the resend. If an earlier connection sent the message with
    /// `packet_id`, marks it as in flight so that it is never resent, and returns true. `qos` is inferred from the
    /// acknowledgement.
    #[cold]
    pub(super) fn adopt_from_earlier_connection(&mut self, packet_id: u16, qos: QoS) -> bool {
        let sequence = match self.explicit_id_use(packet_id) {
            Some(PacketIdUse::Kept(sequence)) => {
                Some(sequence).filter(|&sequence| sequence < self.maybe_sent_before_sequence)
            }
            Some(_) => None,
            None => self.unsent_sequence_for(packet_id).filter(|&sequence| sequence < self.resumed_before_sequence),
        };
        let Some(sequence) = sequence else { return false };
        self.insert_explicit_id(
            packet_id,
            PacketIdUse::Sent { owner: SourceQueue::Queue(sequence), slot: DeliveryState::Sent(qos), uses_slot: false },
        );
        let explicit_ids = self.explicit_ids.get_or_insert_default();
        explicit_ids.acknowledged_before_resend.insert(sequence);
        explicit_ids.resumed_pubrec_count += usize::from(qos == QoS::ExactlyOnce);
        true
    }

    /// Returns the send window, enlarged by the number of messages that got a PUBREC for a PUBLISH of an earlier
    /// connection. Those messages use no slot on this connection, but stay in flight until PUBCOMP. Returns `None`
    /// unless `packet_id` belongs to a queued message that only an earlier connection sent.
    #[must_use]
    pub fn window_beside(&self, packet_id: u16) -> Option<u16> {
        let is_left = matches!(
            self.explicit_id_use(packet_id)?,
            PacketIdUse::Sent { owner: SourceQueue::Queue(_), uses_slot: false, .. }
        );
        let window = self.window_size + self.explicit_ids.as_ref()?.resumed_pubrec_count;
        is_left.then(|| u16::try_from(window).unwrap_or(u16::MAX))
    }

    /// Whether the message with `packet_id` is yet to be sent on this connection, but may have reached the client on an
    /// earlier one. After a crash, the client may have more messages than were recorded as in flight.
    pub(super) fn may_be_sent_again(&self, packet_id: u16) -> bool {
        self.unsent_sequence_for(packet_id).is_some_and(|sequence| {
            sequence < self.maybe_sent_before_sequence.min(self.next() + MIN_ALLOCATION_DISTANCE)
        })
    }

    pub(super) fn was_acknowledged_before_resend(&self, sequence: u64) -> bool {
        self.explicit_ids
            .as_ref()
            .is_some_and(|explicit_ids| explicit_ids.acknowledged_before_resend.contains(&sequence))
    }
}
