//! In-flight messages of shared subscriptions.
//!
//! They are stored in their group's queue, which has its own sequences, so they need explicit packet identifiers.

use super::explicit_ids::{PacketIdUse, SourceQueue};
use super::{DeliveryState, Outbound};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;

/// The position of a message in a shared subscription's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedMessage {
    /// The queue of the shared subscription.
    pub queue: (ShardId, SessionId),
    /// The message's sequence in that queue.
    pub sequence: u64,
}

impl Outbound {
    /// Reserves a slot in the send window for a message of the shared subscription numbered `group`, and returns its
    /// packet identifier. Call only if [`Self::has_room`].
    pub fn reserve_shared(&mut self, group: u64) -> u16 {
        let packet_id = self.allocate_packet_id();
        self.insert_explicit_id(packet_id, PacketIdUse::Reserved(group));
        packet_id
    }

    /// Releases all send window slots that are reserved for the shared subscription numbered `group`.
    pub fn cancel_reserved(&mut self, group: u64) {
        let uses = self
            .explicit_ids
            .iter()
            .filter(|explicit_ids| explicit_ids.has_reserved_slots())
            .flat_map(|explicit_ids| explicit_ids.packet_id_uses());
        let reserved: Vec<u16> =
            uses.filter(|(_, id_use)| *id_use == PacketIdUse::Reserved(group)).map(|(id, _)| id).collect();
        reserved.into_iter().for_each(|packet_id| self.remove_explicit_id(packet_id));
    }

    /// Resumes a shared subscription's message that was sent on an earlier connection. `received` means that its PUBREC
    /// has arrived. The client may acknowledge the message immediately, but the message uses a slot in the send window
    /// only once it is resent.
    pub fn keep_shared(&mut self, packet_id: u16, message: SharedMessage, qos: QoS, received: bool) {
        let slot = if received { DeliveryState::Released } else { DeliveryState::Sent(qos) };
        self.insert_explicit_id(
            packet_id,
            PacketIdUse::Sent { owner: SourceQueue::Shared(message), slot, uses_slot: false },
        );
        self.record_id_collision(packet_id);
        // Avoid reusing the identifier soon, because a duplicate acknowledgement would complete the wrong message.
        self.start_search_after(packet_id);
    }

    /// Whether the message was sent on an earlier connection, and has been neither acknowledged nor resent.
    #[must_use]
    pub fn is_left(&self, packet_id: u16, message: SharedMessage) -> bool {
        self.unresent_shared_message(packet_id) == Some(message)
    }

    fn unresent_shared_message(&self, packet_id: u16) -> Option<SharedMessage> {
        match self.explicit_id_use(packet_id)? {
            PacketIdUse::Sent {
                owner: SourceQueue::Shared(message),
                slot: DeliveryState::Sent(_),
                uses_slot: false,
            } => Some(message),
            _ => None,
        }
    }

    fn is_reserved(&self, packet_id: u16) -> bool {
        matches!(self.explicit_id_use(packet_id), Some(PacketIdUse::Reserved(_)))
    }

    /// Records that the message is being sent. If `received`, only its PUBREL is sent, which uses no slot. Returns
    /// false if the reservation was cancelled or the client has already acknowledged the message.
    pub fn send_shared(&mut self, packet_id: u16, message: SharedMessage, qos: QoS, received: bool) -> bool {
        if !self.is_reserved(packet_id) && !self.is_left(packet_id, message) {
            return false;
        }
        let slot = if received { DeliveryState::Released } else { DeliveryState::Sent(qos) };
        self.insert_explicit_id(
            packet_id,
            PacketIdUse::Sent { owner: SourceQueue::Shared(message), slot, uses_slot: !received },
        );
        true
    }

    /// Releases the packet identifier of a shared subscription's message that will not be sent. Does nothing if this
    /// connection has already sent the message.
    pub fn cancel_shared(&mut self, packet_id: u16) {
        if self.is_reserved(packet_id) || self.unresent_shared_message(packet_id).is_some() {
            self.remove_explicit_id(packet_id);
        }
    }

    /// Records that the message's PUBREC is durable. Returns whether PUBREL should be sent.
    pub fn released_shared(&mut self, packet_id: u16) -> bool {
        match self.slot_of_shared(packet_id) {
            Some(slot) if *slot == DeliveryState::Received => {
                *slot = DeliveryState::Released;
                true
            }
            _ => false,
        }
    }

    /// The messages of shared subscriptions that were sent, on this or an earlier connection, and are not complete.
    pub fn shared(&self) -> impl Iterator<Item = SharedMessage> {
        let uses = self.explicit_ids.iter().flat_map(|explicit_ids| explicit_ids.packet_id_uses());
        uses.filter_map(|(_, id_use)| match id_use {
            PacketIdUse::Sent { owner: SourceQueue::Shared(message), .. } => Some(message),
            _ => None,
        })
    }
}
