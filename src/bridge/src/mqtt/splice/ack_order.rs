//! Acknowledges the remote's messages in the order in which they arrived [MQTT-4.6.0-2] [MQTT-4.6.0-3].
//!
//! The bridge knows immediately that it drops a message, but this broker needs time to store the earlier ones.

use nightjar_mqtt::{PacketType, ReasonCode, Version, encode_ack};
use std::collections::VecDeque;

/// A remote cannot have more unacknowledged messages than there are packet identifiers. Twice that tolerates resends.
const MAX_PENDING: usize = 2 * 65_535;

/// The incoming messages without an acknowledgement, and the packet type of each acknowledgement that is ready.
#[derive(Debug, Default)]
pub(super) struct AckOrder(VecDeque<(u16, Option<PacketType>)>);

impl AckOrder {
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_PENDING
    }

    /// Records a message that this broker will acknowledge.
    #[inline]
    pub(super) fn forwarded(&mut self, packet_id: u16) {
        self.0.push_back((packet_id, None));
    }

    /// Acknowledges a message that this broker does not get.
    pub(super) fn dropped(&mut self, kind: PacketType, packet_id: u16, version: Version, out: &mut Vec<u8>) {
        self.0.push_back((packet_id, Some(kind)));
        self.flush(version, out);
    }

    /// Forwards this broker's PUBACK or PUBREC.
    #[inline]
    pub(super) fn acknowledged(&mut self, kind: PacketType, packet_id: u16, version: Version, out: &mut Vec<u8>) {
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
