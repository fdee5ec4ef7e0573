//! The messages of a publisher that are not acknowledged yet.

use crate::client::Packet;
use crate::client::packet::Publish;
use crate::fault::Fault;

#[derive(Clone, Default)]
pub(super) struct InFlight {
    pub(super) count: u32,
    /// The sum of their packet identifiers. It finds a wrong one, in whatever order they are acknowledged.
    ids: u16,
}

impl InFlight {
    #[inline]
    pub(super) fn add(&mut self, head: Publish<'_>) {
        if head.qos > 0 {
            self.count += 1;
            self.ids = self.ids.wrapping_add(head.id());
        }
    }

    /// `received` must acknowledge one of them, which were sent with `sent_qos`.
    #[inline]
    pub(super) fn remove(&mut self, received: &Packet<'_>, sent_qos: u8) -> Result<(), Fault> {
        let &Packet::Acknowledged { qos, id } = received else { return Err(received.unexpected()) };
        self.count = self.count.checked_sub(1).ok_or(Fault::Acknowledgement)?;
        self.ids = self.ids.wrapping_sub(id);
        if qos != sent_qos {
            return Err(Fault::Changed("the QoS"));
        }
        if self.count == 0 && self.ids != 0 { Err(Fault::Acknowledgement) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two messages of QoS 2 get these acknowledgements.
    fn answer(qos: u8, ids: &[u16]) -> Result<(), Fault> {
        let mut in_flight = InFlight::default();
        (0..2).for_each(|number| in_flight.add(Publish { topic: "t", qos: 2, retain: false, number }));
        ids.iter().try_for_each(|&id| in_flight.remove(&Packet::Acknowledged { qos, id }, 2))
    }

    #[test]
    fn each_message_is_acknowledged_once_at_its_qos_in_any_order() {
        assert!(answer(2, &[1, 2]).is_ok() && answer(2, &[2, 1]).is_ok());
        assert!(matches!(answer(1, &[1, 2]), Err(Fault::Changed(_))));
        for ids in [&[0, 0][..], &[1, 1], &[1, 2, 2]] {
            assert!(matches!(answer(2, ids), Err(Fault::Acknowledgement)), "{ids:?}");
        }
    }
}
