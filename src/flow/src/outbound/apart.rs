//! Packet identifiers that do not follow from a place in the connection's sequence: of messages that take long, of those
//! that an earlier connection was sent, and of shared subscriptions.

use super::{Acked, Outbound, SharedMessage, Slot};
use crate::packet_id::{packet_id, sequence_of};
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet};

/// Packet identifiers that lie between those which the session uses next and those that are given out here.
pub(super) const DISTANCE: u64 = 16_384;
/// The most messages that get other identifiers at a time.
const MAX_RENAMED: u64 = 256;

/// The exchange that a packet identifier belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Of a message that is about to be sent for the first time, by the shared subscription with this number.
    Reserved(u64),
    /// Of the message with this sequence in the session's queue, which this connection was not sent yet. It takes no place
    /// in the window.
    Kept(u64),
    /// Under way. It takes a place in the window only if its PUBLISH was sent on this connection.
    Sent { owner: Owner, slot: Slot, counts: bool },
}

/// Where a message under way is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// In the session's queue, with this sequence.
    Queue(u64),
    Shared(SharedMessage),
}

#[derive(Debug, Default)]
pub(super) struct Apart {
    places: BTreeMap<u16, Place>,
    /// The packet identifiers of those of the session's queue, by sequence.
    own: BTreeMap<u64, u16>,
    /// Places in the window.
    counted: usize,
    /// Those of them that are reserved.
    reserved: usize,
    /// Sequences that were acknowledged before their turn to be sent again.
    pub(super) acknowledged: BTreeSet<u64>,
    /// How many messages of the session's queue were received at QoS 2 that an earlier connection had sent.
    pub(super) received_before: usize,
    /// Sequences whose packet identifiers were in use a moment ago. That they are free may not be durable yet, and after a
    /// crash the message would come again under another one. So they are renamed, which is durable behind it.
    just_freed: BTreeSet<u64>,
    /// Where the search for the next free identifier begins.
    next: u64,
}

impl Place {
    fn counts(self) -> usize {
        match self {
            Self::Reserved(_) | Self::Sent { counts: true, .. } => 1,
            Self::Kept(_) | Self::Sent { counts: false, .. } => 0,
        }
    }

    /// Its sequence in the session's queue.
    fn sequence(self) -> Option<u64> {
        match self {
            Self::Kept(sequence) | Self::Sent { owner: Owner::Queue(sequence), .. } => Some(sequence),
            Self::Reserved(_) | Self::Sent { .. } => None,
        }
    }
}

impl Apart {
    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn counted(&self) -> usize {
        self.counted
    }

    pub(super) fn has_reserved(&self) -> bool {
        self.reserved > 0
    }

    pub(super) fn places(&self) -> impl Iterator<Item = (u16, Place)> {
        self.places.iter().map(|(packet_id, place)| (*packet_id, *place))
    }
}

impl Outbound {
    /// The message with `sequence` has this packet identifier, not its own one.
    pub fn keep(&mut self, sequence: u64, packet_id: u16) {
        if sequence >= self.next() {
            self.put(packet_id, Place::Kept(sequence));
        }
    }

    /// Chooses other packet identifiers for the messages from `sequence` on whose own ones are in use. They must be
    /// durable before the messages are offered again.
    pub fn rename(&mut self, sequence: u64) -> Vec<(u64, u16)> {
        let mut renamed = Vec::new();
        for sequence in sequence..sequence + MAX_RENAMED {
            if self.has_place(sequence) || !self.needs_other_identifier(sequence) || !self.has_identifiers() {
                break;
            }
            let packet_id = self.free_identifier();
            self.keep(sequence, packet_id);
            renamed.push((sequence, packet_id));
        }
        renamed
    }

    /// Whether the packet identifier that belongs to the next sequence is in use.
    #[must_use]
    pub fn is_next_taken(&self) -> bool {
        self.apart.is_some() && self.is_elsewhere(packet_id(self.next()))
    }

    /// A free packet identifier, as far as possible from those that the session uses next.
    pub(super) fn free_identifier(&mut self) -> u16 {
        let nearest = self.next() + DISTANCE;
        let mut next = self.apart.get_or_insert_default().next;
        if !(nearest..nearest + 2 * DISTANCE).contains(&next) {
            next = nearest;
        }
        while self.is_taken(packet_id(next)) {
            next += 1;
        }
        self.apart.get_or_insert_default().next = next + 1;
        packet_id(next)
    }

    /// Has the search for free packet identifiers begin behind this one.
    pub(super) fn search_behind(&mut self, packet_id: u16) {
        let behind = sequence_of(packet_id, self.next()).map_or(0, |sequence| sequence + 1);
        let apart = self.apart.get_or_insert_default();
        apart.next = apart.next.max(behind);
    }

    pub(super) fn is_elsewhere(&self, packet_id: u16) -> bool {
        self.place(packet_id).is_some()
    }

    pub(super) fn place(&self, packet_id: u16) -> Option<Place> {
        self.apart.as_ref()?.places.get(&packet_id).copied()
    }

    pub(super) fn is_taken(&self, packet_id: u16) -> bool {
        let slot = sequence_of(packet_id, self.base)
            .and_then(|sequence| self.slots.get(usize::try_from(sequence - self.base).ok()?));
        self.is_elsewhere(packet_id) || slot.is_some_and(|slot| *slot != Slot::Done)
    }

    /// Whether a message in the session's queue cannot have the packet identifier that follows from its sequence.
    pub(super) fn needs_other_identifier(&self, sequence: u64) -> bool {
        self.is_taken(packet_id(sequence))
            || self.apart.as_ref().is_some_and(|apart| apart.just_freed.contains(&sequence))
    }

    /// Lets packet identifiers be used that were freed a moment ago, where no message can be renamed. Returns whether there
    /// were any.
    pub fn forget_freed(&mut self) -> bool {
        self.apart.as_mut().is_some_and(|apart| !std::mem::take(&mut apart.just_freed).is_empty())
    }

    fn note_freed(&mut self, packet_id: u16) {
        let next = self.next();
        let soon =
            sequence_of(packet_id, next).filter(|&sequence| sequence < next + (self.window as u64).min(DISTANCE / 2));
        // One that may have been sent keeps the identifier that it had.
        let soon = soon.filter(|&sequence| sequence >= self.sent_before);
        let Some(apart) = &mut self.apart else { return };
        while apart.just_freed.first().is_some_and(|&first| first < next) {
            apart.just_freed.pop_first();
        }
        apart.just_freed.extend(soon);
    }

    /// The packet identifier of a message in the session's queue.
    pub(super) fn packet_id_of(&self, sequence: u64) -> u16 {
        let other = self.apart.as_ref().and_then(|apart| apart.own.get(&sequence));
        other.copied().unwrap_or_else(|| packet_id(sequence))
    }

    pub(super) fn has_place(&self, sequence: u64) -> bool {
        self.apart.as_ref().is_some_and(|apart| apart.own.contains_key(&sequence))
    }

    /// Whether the message with `sequence` of the session's queue is kept here until it is offered.
    pub(super) fn is_kept(&self, sequence: u64) -> bool {
        self.has_place(sequence) && !self.is_apart(sequence)
    }

    /// Whether the message with `sequence` of the session's queue is under way here.
    pub(super) fn is_apart(&self, sequence: u64) -> bool {
        self.has_place(sequence) && matches!(self.place(self.packet_id_of(sequence)), Some(Place::Sent { .. }))
    }

    pub(super) fn put(&mut self, packet_id: u16, place: Place) {
        self.remove(packet_id);
        let apart = self.apart.get_or_insert_default();
        apart.counted += place.counts();
        apart.reserved += usize::from(matches!(place, Place::Reserved(_)));
        apart.own.extend(place.sequence().map(|sequence| (sequence, packet_id)));
        apart.places.insert(packet_id, place);
    }

    pub(super) fn remove(&mut self, packet_id: u16) {
        let Some(apart) = &mut self.apart else { return };
        let Some(place) = apart.places.remove(&packet_id) else { return };
        apart.counted -= place.counts();
        apart.reserved -= usize::from(matches!(place, Place::Reserved(_)));
        if let Some(sequence) = place.sequence() {
            apart.own.remove(&sequence);
        }
    }

    /// The message with `sequence` needs no care any more, since it is sent now, or never.
    pub(super) fn drop_kept(&mut self, sequence: u64) {
        if self.is_kept(sequence) {
            self.remove(self.packet_id_of(sequence));
        }
    }

    pub(super) fn drop_kept_before(&mut self, after: u64) {
        let from = self.next();
        let Some(apart) = &mut self.apart else { return };
        while apart.acknowledged.first().is_some_and(|&first| first < after) {
            apart.acknowledged.pop_first();
        }
        let passed: Vec<u64> = apart.own.range(from..after.max(from)).map(|(&sequence, _)| sequence).collect();
        passed.into_iter().for_each(|sequence| self.drop_kept(sequence));
    }

    fn exchange(&mut self, packet_id: u16) -> Option<(Owner, &mut Slot)> {
        match self.apart.as_mut()?.places.get_mut(&packet_id)? {
            Place::Sent { owner, slot, .. } => Some((*owner, slot)),
            Place::Reserved(_) | Place::Kept(_) => None,
        }
    }

    /// The state of a message of the session's queue, if it is here.
    pub(super) fn slot_apart(&mut self, sequence: u64) -> Option<&mut Slot> {
        let packet_id = self.apart.as_ref()?.own.get(&sequence).copied()?;
        self.exchange(packet_id).map(|(_, slot)| slot)
    }

    /// The state of a message of a shared subscription.
    pub(super) fn slot_of_shared(&mut self, packet_id: u16) -> Option<&mut Slot> {
        self.exchange(packet_id).filter(|(owner, _)| matches!(owner, Owner::Shared(_))).map(|(_, slot)| slot)
    }

    fn complete_apart(&mut self, packet_id: u16, expected: Slot) -> Acked {
        match self.exchange(packet_id) {
            Some((owner, slot)) if *slot == expected => {
                self.remove(packet_id);
                self.note_freed(packet_id);
                match owner {
                    Owner::Queue(sequence) => Acked::Complete(sequence),
                    Owner::Shared(message) => Acked::CompleteShared(message),
                }
            }
            Some((_, Slot::Sent(_) | Slot::Received)) => Acked::Misplaced,
            _ => Acked::Unknown,
        }
    }

    pub(super) fn puback_apart(&mut self, packet_id: u16) -> Acked {
        self.complete_apart(packet_id, Slot::Sent(QoS::AtLeastOnce))
    }

    pub(super) fn pubrec_refused_apart(&mut self, packet_id: u16) -> Acked {
        self.complete_apart(packet_id, Slot::Sent(QoS::ExactlyOnce))
    }

    pub(super) fn pubcomp_apart(&mut self, packet_id: u16) -> Acked {
        self.complete_apart(packet_id, Slot::Released)
    }

    pub(super) fn pubrec_apart(&mut self, packet_id: u16) -> Acked {
        let Some((owner, slot)) = self.exchange(packet_id) else { return Acked::Unknown };
        match (*slot, owner) {
            (Slot::Sent(QoS::ExactlyOnce), Owner::Queue(sequence)) => {
                *slot = Slot::Received;
                Acked::Received(sequence)
            }
            (Slot::Sent(QoS::ExactlyOnce), Owner::Shared(message)) => {
                *slot = Slot::Received;
                Acked::ReceivedShared(message)
            }
            (Slot::Released, Owner::Queue(sequence) | Owner::Shared(SharedMessage { sequence, .. })) => {
                Acked::Again(sequence)
            }
            (Slot::Received, _) => Acked::Awaited,
            _ => Acked::Misplaced,
        }
    }
}
