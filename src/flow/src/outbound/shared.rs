//! Messages of shared subscriptions on their way to this client.
//!
//! They wait in their group's queue, which counts its own sequences, so their packet identifiers do not follow from the
//! session's.

use super::apart::{Owner, Place};
use super::{Outbound, Slot};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;

/// Where a message of a shared subscription waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedMessage {
    /// The queue of the shared subscription.
    pub queue: (ShardId, SessionId),
    /// The message's sequence there.
    pub sequence: u64,
}

impl Outbound {
    /// Keeps a place in the window for a message of the shared subscription with the number `group`; returns its packet
    /// identifier. Call only if [`Self::has_room`].
    pub fn reserve_shared(&mut self, group: u64) -> u16 {
        let packet_id = self.free_identifier();
        self.put(packet_id, Place::Reserved(group));
        packet_id
    }

    /// Gives up all places that are reserved for `group`.
    pub fn cancel_reserved(&mut self, group: u64) {
        let places = self.apart.iter().filter(|apart| apart.has_reserved()).flat_map(|apart| apart.places());
        let reserved: Vec<u16> =
            places.filter(|(_, place)| *place == Place::Reserved(group)).map(|(id, _)| id).collect();
        reserved.into_iter().for_each(|packet_id| self.remove(packet_id));
    }

    /// Goes on with the exchange of a message that an earlier connection was sent, and may have `received`. The client may
    /// acknowledge it from now on. Its place in the window it gets when it is sent again.
    pub fn keep_shared(&mut self, packet_id: u16, message: SharedMessage, qos: QoS, received: bool) {
        let slot = if received { Slot::Released } else { Slot::Sent(qos) };
        self.put(packet_id, Place::Sent { owner: Owner::Shared(message), slot, counts: false });
        self.note_foreign(packet_id);
        // The client may acknowledge it twice, which must not complete the next one.
        self.search_behind(packet_id);
    }

    /// Whether an earlier connection was sent the message, and it is neither acknowledged nor sent again.
    #[must_use]
    pub fn is_left(&self, packet_id: u16, message: SharedMessage) -> bool {
        self.left_with(packet_id) == Some(message)
    }

    fn left_with(&self, packet_id: u16) -> Option<SharedMessage> {
        match self.place(packet_id)? {
            Place::Sent { owner: Owner::Shared(message), slot: Slot::Sent(_), counts: false } => Some(message),
            _ => None,
        }
    }

    fn is_reserved(&self, packet_id: u16) -> bool {
        matches!(self.place(packet_id), Some(Place::Reserved(_)))
    }

    /// The message is sent now, or its PUBREL if it was `received`, which takes no place in the window. False if its
    /// place was given up, or the client has acknowledged it.
    pub fn send_shared(&mut self, packet_id: u16, message: SharedMessage, qos: QoS, received: bool) -> bool {
        if !self.is_reserved(packet_id) && !self.is_left(packet_id, message) {
            return false;
        }
        let slot = if received { Slot::Released } else { Slot::Sent(qos) };
        self.put(packet_id, Place::Sent { owner: Owner::Shared(message), slot, counts: !received });
        true
    }

    /// Gives up the place of a message that does not come. What was sent on this connection stays.
    pub fn cancel_shared(&mut self, packet_id: u16) {
        if self.is_reserved(packet_id) || self.left_with(packet_id).is_some() {
            self.remove(packet_id);
        }
    }

    /// The mark that the client has the message is durable; whether PUBREL is to be sent.
    pub fn released_shared(&mut self, packet_id: u16) -> bool {
        match self.slot_of_shared(packet_id) {
            Some(slot) if *slot == Slot::Received => {
                *slot = Slot::Released;
                true
            }
            _ => false,
        }
    }

    /// The messages that were sent, on this connection or before, and are not complete.
    pub fn shared(&self) -> impl Iterator<Item = SharedMessage> {
        let places = self.apart.iter().flat_map(|apart| apart.places());
        places.filter_map(|(_, place)| match place {
            Place::Sent { owner: Owner::Shared(message), .. } => Some(message),
            _ => None,
        })
    }
}
