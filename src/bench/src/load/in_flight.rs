//! Tracks the unacknowledged messages of a publisher.

use crate::client::Packet;
use crate::client::packet::Publish;
use crate::fault::Fault;

#[derive(Clone, Default)]
pub(super) struct InFlight {
    pub(super) count: u32,
    /// The sum of the unacknowledged packet identifiers. It reveals a wrong identifier regardless of the
    /// acknowledgement order.
    packet_id_sum: u16,
}

impl InFlight {
    #[inline]
    pub(super) fn add(&mut self, head: Publish<'_>) {
        if head.qos > 0 {
            self.count += 1;
            self.packet_id_sum = self.packet_id_sum.wrapping_add(head.id());
        }
    }

    /// Checks that `received` acknowledges an in-flight message at `sent_qos`, and removes that message.
    #[inline]
    pub(super) fn remove(&mut self, received: &Packet<'_>, sent_qos: u8) -> Result<(), Fault> {
        let &Packet::Acknowledged { qos, id } = received else { return Err(received.unexpected_packet_fault()) };
        self.count = self.count.checked_sub(1).ok_or(Fault::UnexpectedAcknowledgement)?;
        self.packet_id_sum = self.packet_id_sum.wrapping_sub(id);
        if qos != sent_qos {
            return Err(Fault::MessageAltered("the QoS"));
        }
        if self.count == 0 && self.packet_id_sum != 0 { Err(Fault::UnexpectedAcknowledgement) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends two QoS 2 messages, then acknowledges each packet identifier in `ids` at `qos`.
    fn send_two_and_acknowledge(qos: u8, ids: &[u16]) -> Result<(), Fault> {
        let mut in_flight = InFlight::default();
        (0..2).for_each(|number| in_flight.add(Publish { topic: "t", qos: 2, retain: false, sequence_number: number }));
        ids.iter().try_for_each(|&id| in_flight.remove(&Packet::Acknowledged { qos, id }, 2))
    }

    #[test]
    fn each_message_is_acknowledged_once_at_its_qos_in_any_order() {
        assert!(send_two_and_acknowledge(2, &[1, 2]).is_ok() && send_two_and_acknowledge(2, &[2, 1]).is_ok());
        assert!(matches!(send_two_and_acknowledge(1, &[1, 2]), Err(Fault::MessageAltered(_))));
        for ids in [&[0, 0][..], &[1, 1], &[1, 2, 2]] {
            assert!(matches!(send_two_and_acknowledge(2, ids), Err(Fault::UnexpectedAcknowledgement)), "{ids:?}");
        }
    }
}
