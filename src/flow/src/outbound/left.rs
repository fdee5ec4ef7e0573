//! Messages of the session's queue that an earlier connection left in flight. The client may acknowledge them from CONNACK
//! on, whether or not they were sent again.

use super::apart::{Apart, DISTANCE, Owner, Place};
use super::{Outbound, Slot};
use crate::packet_id::{PacketIds, packet_id, sequence_of};
use nightjar_mqtt::QoS;

impl Outbound {
    /// Keeps the packet identifiers of messages that an earlier connection may have been sent, until they are offered: no
    /// other message may have them meanwhile. Those that are offered next need no care. `sequences` ascend.
    ///
    /// Some were only about to be sent. So of two that would have the same identifier the earlier one has it.
    pub fn keep_sent(&mut self, sequences: impl Iterator<Item = u64>) {
        let (mut given, base) = (PacketIds::default(), self.base);
        for sequence in sequences.filter(|&sequence| sequence >= base) {
            let packet_id = packet_id(sequence);
            if self.has_place(sequence) || !given.insert(packet_id) || self.is_elsewhere(packet_id) {
                continue;
            }
            if sequence >= self.next() + DISTANCE {
                self.keep(sequence, packet_id);
            } else if sequence < self.sent_before {
                self.left_before = sequence + 1;
            }
        }
        let kept: Vec<u16> = self.apart.as_deref().into_iter().flat_map(Apart::places).map(|(id, _)| id).collect();
        kept.into_iter().for_each(|packet_id| self.note_foreign(packet_id));
    }

    /// Another message has this identifier than the one whose sequence it follows from. A second acknowledgement of it must
    /// not complete that one.
    pub(super) fn note_foreign(&mut self, packet_id: u16) {
        if let Some(sequence) = self.unsent_with(packet_id) {
            self.left_before = self.left_before.min(sequence);
        }
    }

    /// The sequence that is still to come, and will have this identifier.
    fn unsent_with(&self, packet_id: u16) -> Option<u64> {
        let is_to_come = |&sequence: &u64| sequence >= self.next() && !self.is_acknowledged(sequence);
        sequence_of(packet_id, self.base).filter(is_to_come).filter(|&sequence| !self.has_place(sequence))
    }

    /// Takes the message with this identifier for one that is under way, if an earlier connection was sent it. The
    /// acknowledgement tells its quality of service. It is never sent again.
    #[cold]
    pub(super) fn adopt(&mut self, packet_id: u16, qos: QoS) -> bool {
        let sequence = match self.place(packet_id) {
            Some(Place::Kept(sequence)) => Some(sequence).filter(|&sequence| sequence < self.sent_before),
            Some(_) => None,
            None => self.unsent_with(packet_id).filter(|&sequence| sequence < self.left_before),
        };
        let Some(sequence) = sequence else { return false };
        self.put(packet_id, Place::Sent { owner: Owner::Queue(sequence), slot: Slot::Sent(qos), counts: false });
        let apart = self.apart.get_or_insert_default();
        apart.acknowledged.insert(sequence);
        apart.received_before += usize::from(qos == QoS::ExactlyOnce);
        true
    }

    /// The window together with the messages of the session's queue that an earlier connection has brought the client, if
    /// the one with this identifier is among them. They take no place here, but are in flight until PUBCOMP.
    #[must_use]
    pub fn window_beside(&self, packet_id: u16) -> Option<u16> {
        let is_left = matches!(self.place(packet_id)?, Place::Sent { owner: Owner::Queue(_), counts: false, .. });
        let window = self.window + self.apart.as_ref()?.received_before;
        is_left.then(|| u16::try_from(window).unwrap_or(u16::MAX))
    }

    /// Whether a message with this identifier is still to come that the client may have. After a crash it may have more than
    /// were known to be in flight.
    pub(super) fn may_be_sent_again(&self, packet_id: u16) -> bool {
        self.unsent_with(packet_id).is_some_and(|sequence| sequence < self.sent_before.min(self.next() + DISTANCE))
    }

    pub(super) fn is_acknowledged(&self, sequence: u64) -> bool {
        self.apart.as_ref().is_some_and(|apart| apart.acknowledged.contains(&sequence))
    }
}
