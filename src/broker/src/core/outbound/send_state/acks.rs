//! Acknowledgements that wait until their operations are durable.

use crate::core::outbound::send_state::SendState;
use crate::core::outbound::send_state::types::{AckReason, PendingAck};
use nightjar_base::Position;
use nightjar_mqtt::{Ack, Packet, PacketType, encode};
use std::collections::VecDeque;

/// Returns `position` with a flag that makes it unreachable for the store. A SUBACK that waits for it is thus held
/// until all nodes know the subscription. See [`SendState::pass_subscription_barrier`].
pub(crate) fn blocked_by_barrier(position: Position) -> Position {
    Position(position.0 | 1 << 63)
}

/// The acknowledgements that wait for the store, each with the position that must be durable first.
#[derive(Default)]
pub(super) struct PendingAcks {
    queue: VecDeque<(Position, PendingAck)>,
    /// The number of PUBACKs in the queue.
    pubacks: usize,
}

impl PendingAcks {
    fn push(&mut self, position: Position, pending: PendingAck) {
        self.pubacks += usize::from(matches!(pending, PendingAck::Ack { kind: PacketType::PubAck, .. }));
        self.queue.push_back((position, pending));
    }

    /// Removes the first acknowledgement if its position is at most `applied`.
    fn pop(&mut self, applied: Position) -> Option<PendingAck> {
        self.queue.front().filter(|(position, _)| *position <= applied)?;
        let (_, pending) = self.queue.pop_front()?;
        self.pubacks -= usize::from(matches!(pending, PendingAck::Ack { kind: PacketType::PubAck, .. }));
        Some(pending)
    }
}

impl SendState {
    /// Queues an acknowledgement until `position` is durable. Acknowledgements keep the order of their messages
    /// [MQTT-4.6.0-2], [MQTT-4.6.0-3]. Without a position, the acknowledgement waits only for the earlier
    /// acknowledgements.
    pub(crate) fn queue_ack(&mut self, position: Option<Position>, pending: PendingAck) {
        match position.or_else(|| self.pending_acks.as_ref()?.queue.back().map(|(last, _)| *last)) {
            Some(position) => self.pending_acks.get_or_insert_default().push(position, pending),
            None => self.append_pending_ack(&pending),
        }
    }

    /// Drops the pending acknowledgements, because their operations will never be durable.
    pub(crate) fn drop_pending_acks(&mut self) {
        self.pending_acks = None;
    }

    /// Whether any acknowledgement is pending.
    pub(crate) fn has_pending_acks(&self) -> bool {
        self.pending_acks.as_ref().is_some_and(|pending| !pending.queue.is_empty())
    }

    /// Records that all nodes know the subscriptions at `position`. The affected acknowledgements then wait only until
    /// that position is durable.
    pub(crate) fn pass_subscription_barrier(&mut self, position: Position) {
        let held = blocked_by_barrier(position);
        let all = self.pending_acks.iter_mut().flat_map(|pending| &mut pending.queue);
        all.filter(|(at, _)| *at == held).for_each(|(at, _)| *at = position);
    }

    /// The number of the client's QoS 1 messages that the broker has not acknowledged yet.
    pub(crate) fn pending_puback_count(&self) -> usize {
        self.pending_acks.as_ref().map_or(0, |pending| pending.pubacks)
    }

    /// Moves the acknowledgements that waited for the store position `applied`, or for an earlier one, to the outbox.
    /// Returns whether there were any.
    pub(crate) fn release_acks(&mut self, applied: Position) -> bool {
        let mut any = false;
        while let Some(pending) = self.pending_acks.as_mut().and_then(|pending| pending.pop(applied)) {
            self.append_pending_ack(&pending);
            any = true;
        }
        any
    }

    fn append_pending_ack(&mut self, pending: &PendingAck) {
        match pending {
            PendingAck::Ack { kind, packet_id, reason } if reason.code.is_error() => {
                self.append_refusal_ack(*kind, *packet_id, *reason);
            }
            PendingAck::Ack { kind, packet_id, reason } => self.append_ack(*kind, *packet_id, reason.code),
            PendingAck::Packet(bytes) => self.append_packet(bytes),
        }
    }

    /// Appends a PUBACK or PUBREC that refuses a message. Its Reason String names the limit or the invalid delay. The
    /// string is omitted unless the client accepts reason strings and a packet of that size [MQTT-3.4.2-2],
    /// [MQTT-3.5.2-2].
    #[cold]
    fn append_refusal_ack(&mut self, kind: PacketType, packet_id: u16, refusal: AckReason) {
        let AckReason { code: reason, limit, delay_error, .. } = refusal;
        let limit = limit.map(|limit| format!("limit reached: {}", limit.setting_name()));
        let why = limit.or_else(|| Some(delay_error?.text().to_owned()));
        if self.sends_reason_strings && why.is_some() {
            let mut ack = Ack::new(packet_id, reason);
            ack.properties.reason_string = why;
            let packet = if kind == PacketType::PubRec { Packet::PubRec(ack) } else { Packet::PubAck(ack) };
            let mut bytes = Vec::new();
            encode(&packet, self.version, &mut bytes);
            if self.accepts_packet_size(bytes.len()) {
                return self.append_packet(&bytes);
            }
        }
        self.append_ack(kind, packet_id, reason);
    }
}
