//! Acknowledges the remote's messages in the order in which they arrived [MQTT-4.6.0-2] [MQTT-4.6.0-3].
//!
//! The bridge could acknowledge a message that it drops immediately, but must wait until this broker has stored the
//! earlier ones.

use nightjar_mqtt::{PacketType, ReasonCode, Version, encode_ack};
use std::collections::VecDeque;

/// The limit on unacknowledged incoming messages: twice the number of packet identifiers, to tolerate retransmissions.
const MAX_UNACKED_MESSAGES: usize = 2 * 65_535;

/// The packet identifiers of unacknowledged incoming messages in arrival order, each with the type of its
/// acknowledgement once that is ready to be sent.
#[derive(Debug, Default)]
pub(super) struct PendingAckQueue(VecDeque<(u16, Option<PacketType>)>);

impl PendingAckQueue {
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_UNACKED_MESSAGES
    }

    /// Records a message that this broker will acknowledge.
    #[inline]
    pub(super) fn record_forwarded(&mut self, packet_id: u16) {
        self.0.push_back((packet_id, None));
    }

    /// Acknowledges a message that is not forwarded to this broker, once all earlier messages are acknowledged.
    pub(super) fn ack_dropped(&mut self, kind: PacketType, packet_id: u16, version: Version, out: &mut Vec<u8>) {
        self.0.push_back((packet_id, Some(kind)));
        self.flush(version, out);
    }

    /// Forwards this broker's PUBACK or PUBREC to the remote, once all earlier messages are acknowledged.
    #[inline]
    pub(super) fn forward_ack(&mut self, kind: PacketType, packet_id: u16, version: Version, out: &mut Vec<u8>) {
        match self.0.iter_mut().find(|entry| **entry == (packet_id, None)) {
            Some((_, ready)) => *ready = Some(kind),
            None => self.0.push_back((packet_id, Some(kind))),
        }
        self.flush(version, out);
    }

    fn flush(&mut self, version: Version, out: &mut Vec<u8>) {
        while let Some(&(packet_id, Some(kind))) = self.0.front() {
            // The reason is always success: no remote can act on an error, and Azure Event Grid disconnects on one.
            encode_ack(kind, version, packet_id, ReasonCode::Success, out);
            self.0.pop_front();
        }
    }
}
