//! Packet identifiers that are tracked in a table instead of by position in `slots`. They belong to messages that are
//! long unacknowledged, were sent on an earlier connection, or come from shared subscriptions.

use super::{Acked, DeliveryState, Outbound, SharedMessage};
use crate::packet_id::{packet_id, sequence_of};
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet};

/// The minimum distance between a newly allocated packet identifier and the identifier that the session's next queued
/// message would use.
pub(super) const MIN_ALLOCATION_DISTANCE: u64 = 16_384;
/// The maximum number of messages that get new packet identifiers in one call of `rename`.
const MAX_RENAMED_PER_CALL: u64 = 256;

/// The purpose of a packet identifier that is tracked in the table of explicit identifiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketIdUse {
    /// The packet identifier is reserved for a future message of a shared subscription. The value identifies the
    /// subscription.
    Reserved(u64),
    /// The packet identifier is set aside for the queued message with this sequence, which this connection has not sent
    /// yet. The message uses no slot in the send window.
    Kept(u64),
    /// The packet identifier belongs to an in-flight message. The message occupies a slot in the send window only if
    /// this connection sent its PUBLISH.
    Sent { owner: SourceQueue, slot: DeliveryState, uses_slot: bool },
}

/// The queue that stores an in-flight message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceQueue {
    /// The message is in the session's own queue, at this sequence.
    Queue(u64),
    Shared(SharedMessage),
}

#[derive(Debug, Default)]
pub(super) struct ExplicitPacketIds {
    uses_by_packet_id: BTreeMap<u16, PacketIdUse>,
    /// The packet identifiers of the messages from the session's own queue, by sequence.
    by_sequence: BTreeMap<u64, u16>,
    /// The number of send window slots that the messages and reservations in this table occupy.
    used_slots: usize,
    /// The number of send window slots that are reserved for shared subscriptions but not yet used.
    reserved_slots: usize,
    /// The sequences of the messages that the client acknowledged before this connection resent them.
    pub(super) acknowledged_before_resend: BTreeSet<u64>,
    /// The number of the session's QoS 2 messages that got a PUBREC for a PUBLISH of an earlier connection.
    pub(super) resumed_pubrec_count: usize,
    /// The sequences of upcoming messages whose packet identifiers another message has just freed. That release may not
    /// be durable yet, so after a crash the upcoming message could be resent under a different identifier. These
    /// messages therefore get explicit identifiers, which become durable only after the release.
    sequences_with_freed_ids: BTreeSet<u64>,
    /// Where the next search for a free packet identifier starts, given as the sequence that maps to the first
    /// candidate.
    next_search_sequence: u64,
}

impl PacketIdUse {
    fn window_slot_count(self) -> usize {
        match self {
            Self::Reserved(_) | Self::Sent { uses_slot: true, .. } => 1,
            Self::Kept(_) | Self::Sent { uses_slot: false, .. } => 0,
        }
    }

    /// The message's sequence, if it is from the session's own queue.
    fn sequence(self) -> Option<u64> {
        match self {
            Self::Kept(sequence) | Self::Sent { owner: SourceQueue::Queue(sequence), .. } => Some(sequence),
            Self::Reserved(_) | Self::Sent { .. } => None,
        }
    }
}

impl ExplicitPacketIds {
    pub(super) fn len(&self) -> usize {
        self.uses_by_packet_id.len()
    }

    pub(super) fn used_slots(&self) -> usize {
        self.used_slots
    }

    pub(super) fn has_reserved_slots(&self) -> bool {
        self.reserved_slots > 0
    }

    pub(super) fn packet_id_uses(&self) -> impl Iterator<Item = (u16, PacketIdUse)> {
        self.uses_by_packet_id.iter().map(|(packet_id, id_use)| (*packet_id, *id_use))
    }
}

impl Outbound {
    /// Assigns `packet_id` to the unsent message with `sequence`, instead of its sequence-derived identifier.
    pub fn keep(&mut self, sequence: u64, packet_id: u16) {
        if sequence >= self.next() {
            self.insert_explicit_id(packet_id, PacketIdUse::Kept(sequence));
        }
    }

    /// Assigns free packet identifiers to the run of messages, starting at `sequence`, whose default identifiers are in
    /// use. The returned assignments must be durable before the messages are offered again.
    pub fn rename(&mut self, sequence: u64) -> Vec<(u64, u16)> {
        let mut renamed = Vec::new();
        for sequence in sequence..sequence + MAX_RENAMED_PER_CALL {
            if self.has_explicit_id(sequence) || !self.needs_other_identifier(sequence) || !self.has_free_identifiers()
            {
                break;
            }
            let packet_id = self.allocate_packet_id();
            self.keep(sequence, packet_id);
            renamed.push((sequence, packet_id));
        }
        renamed
    }

    /// Whether another message is using the packet identifier that the next sequence maps to.
    #[must_use]
    pub(crate) fn is_next_taken(&self) -> bool {
        self.explicit_ids.is_some() && self.is_explicit_id(packet_id(self.next()))
    }

    /// Allocates a free packet identifier far from the identifiers that the session uses next.
    pub(super) fn allocate_packet_id(&mut self) -> u16 {
        let nearest = self.next() + MIN_ALLOCATION_DISTANCE;
        let mut next = self.explicit_ids.get_or_insert_default().next_search_sequence;
        if !(nearest..nearest + 2 * MIN_ALLOCATION_DISTANCE).contains(&next) {
            next = nearest;
        }
        while self.is_packet_id_in_use(packet_id(next)) {
            next += 1;
        }
        self.explicit_ids.get_or_insert_default().next_search_sequence = next + 1;
        packet_id(next)
    }

    /// Makes the search for free packet identifiers start after `packet_id`.
    pub(super) fn start_search_after(&mut self, packet_id: u16) {
        let behind = sequence_of(packet_id, self.next()).map_or(0, |sequence| sequence + 1);
        let explicit_ids = self.explicit_ids.get_or_insert_default();
        explicit_ids.next_search_sequence = explicit_ids.next_search_sequence.max(behind);
    }

    pub(super) fn is_explicit_id(&self, packet_id: u16) -> bool {
        self.explicit_id_use(packet_id).is_some()
    }

    pub(super) fn explicit_id_use(&self, packet_id: u16) -> Option<PacketIdUse> {
        self.explicit_ids.as_ref()?.uses_by_packet_id.get(&packet_id).copied()
    }

    /// Whether a message with this packet identifier is in flight.
    #[must_use]
    pub fn is_packet_id_in_use(&self, packet_id: u16) -> bool {
        let slot = sequence_of(packet_id, self.base_sequence)
            .and_then(|sequence| self.slots.get(usize::try_from(sequence - self.base_sequence).ok()?));
        self.is_explicit_id(packet_id) || slot.is_some_and(|slot| *slot != DeliveryState::Done)
    }

    /// Whether the packet identifier that `sequence` maps to is in use, or was freed so recently that it must not be
    /// reused.
    pub(super) fn needs_other_identifier(&self, sequence: u64) -> bool {
        self.is_packet_id_in_use(packet_id(sequence))
            || self
                .explicit_ids
                .as_ref()
                .is_some_and(|explicit_ids| explicit_ids.sequences_with_freed_ids.contains(&sequence))
    }

    fn record_freed_id(&mut self, packet_id: u16) {
        let next = self.next();
        let soon = sequence_of(packet_id, next)
            .filter(|&sequence| sequence < next + (self.window_size as u64).min(MIN_ALLOCATION_DISTANCE / 2));
        // A message that may have been sent must keep its packet identifier.
        let soon = soon.filter(|&sequence| sequence >= self.maybe_sent_before_sequence);
        let Some(explicit_ids) = &mut self.explicit_ids else { return };
        while explicit_ids.sequences_with_freed_ids.first().is_some_and(|&first| first < next) {
            explicit_ids.sequences_with_freed_ids.pop_first();
        }
        explicit_ids.sequences_with_freed_ids.extend(soon);
    }

    /// The packet identifier of a message in the session's queue.
    pub(super) fn packet_id_of(&self, sequence: u64) -> u16 {
        let other = self.explicit_ids.as_ref().and_then(|explicit_ids| explicit_ids.by_sequence.get(&sequence));
        other.copied().unwrap_or_else(|| packet_id(sequence))
    }

    pub(super) fn has_explicit_id(&self, sequence: u64) -> bool {
        self.explicit_ids.as_ref().is_some_and(|explicit_ids| explicit_ids.by_sequence.contains_key(&sequence))
    }

    /// Whether the queued message with `sequence` has an explicit identifier and is not sent yet.
    pub(super) fn has_unsent_explicit_id(&self, sequence: u64) -> bool {
        self.has_explicit_id(sequence) && !self.is_in_flight_explicitly(sequence)
    }

    /// Whether the queued message with `sequence` is in flight under an explicit identifier.
    pub(super) fn is_in_flight_explicitly(&self, sequence: u64) -> bool {
        self.has_explicit_id(sequence)
            && matches!(self.explicit_id_use(self.packet_id_of(sequence)), Some(PacketIdUse::Sent { .. }))
    }

    pub(super) fn insert_explicit_id(&mut self, packet_id: u16, id_use: PacketIdUse) {
        self.remove_explicit_id(packet_id);
        let explicit_ids = self.explicit_ids.get_or_insert_default();
        explicit_ids.used_slots += id_use.window_slot_count();
        explicit_ids.reserved_slots += usize::from(matches!(id_use, PacketIdUse::Reserved(_)));
        explicit_ids.by_sequence.extend(id_use.sequence().map(|sequence| (sequence, packet_id)));
        explicit_ids.uses_by_packet_id.insert(packet_id, id_use);
    }

    pub(super) fn remove_explicit_id(&mut self, packet_id: u16) {
        let Some(explicit_ids) = &mut self.explicit_ids else { return };
        let Some(id_use) = explicit_ids.uses_by_packet_id.remove(&packet_id) else { return };
        explicit_ids.used_slots -= id_use.window_slot_count();
        explicit_ids.reserved_slots -= usize::from(matches!(id_use, PacketIdUse::Reserved(_)));
        if let Some(sequence) = id_use.sequence() {
            explicit_ids.by_sequence.remove(&sequence);
        }
    }

    /// Releases the packet identifier that was set aside for `sequence`, because the message is being sent or skipped.
    pub(super) fn release_unsent_explicit_id(&mut self, sequence: u64) {
        if self.has_unsent_explicit_id(sequence) {
            self.remove_explicit_id(self.packet_id_of(sequence));
        }
    }

    pub(super) fn release_unsent_explicit_ids_before(&mut self, after: u64) {
        let from = self.next();
        let Some(explicit_ids) = &mut self.explicit_ids else { return };
        while explicit_ids.acknowledged_before_resend.first().is_some_and(|&first| first < after) {
            explicit_ids.acknowledged_before_resend.pop_first();
        }
        let passed: Vec<u64> =
            explicit_ids.by_sequence.range(from..after.max(from)).map(|(&sequence, _)| sequence).collect();
        passed.into_iter().for_each(|sequence| self.release_unsent_explicit_id(sequence));
    }

    fn owner_and_slot_mut(&mut self, packet_id: u16) -> Option<(SourceQueue, &mut DeliveryState)> {
        match self.explicit_ids.as_mut()?.uses_by_packet_id.get_mut(&packet_id)? {
            PacketIdUse::Sent { owner, slot, .. } => Some((*owner, slot)),
            PacketIdUse::Reserved(_) | PacketIdUse::Kept(_) => None,
        }
    }

    /// The state of the queued message with `sequence`, if it is in flight under an explicit identifier.
    pub(super) fn explicit_delivery_state(&mut self, sequence: u64) -> Option<&mut DeliveryState> {
        let packet_id = self.explicit_ids.as_ref()?.by_sequence.get(&sequence).copied()?;
        self.owner_and_slot_mut(packet_id).map(|(_, slot)| slot)
    }

    /// The delivery state of the shared subscription's message that has `packet_id`.
    pub(super) fn slot_of_shared(&mut self, packet_id: u16) -> Option<&mut DeliveryState> {
        self.owner_and_slot_mut(packet_id)
            .filter(|(owner, _)| matches!(owner, SourceQueue::Shared(_)))
            .map(|(_, slot)| slot)
    }

    fn complete_by_explicit_id(&mut self, packet_id: u16, expected: DeliveryState) -> Acked {
        match self.owner_and_slot_mut(packet_id) {
            Some((owner, slot)) if *slot == expected => {
                self.remove_explicit_id(packet_id);
                self.record_freed_id(packet_id);
                match owner {
                    SourceQueue::Queue(sequence) => Acked::Complete(sequence),
                    SourceQueue::Shared(message) => Acked::CompleteShared(message),
                }
            }
            Some((_, DeliveryState::Sent(_) | DeliveryState::Received)) => Acked::Misplaced,
            _ => Acked::Unknown,
        }
    }

    pub(super) fn handle_explicit_id_puback(&mut self, packet_id: u16) -> Acked {
        self.complete_by_explicit_id(packet_id, DeliveryState::Sent(QoS::AtLeastOnce))
    }

    pub(super) fn handle_explicit_id_refusal(&mut self, packet_id: u16) -> Acked {
        self.complete_by_explicit_id(packet_id, DeliveryState::Sent(QoS::ExactlyOnce))
    }

    pub(super) fn handle_explicit_id_pubcomp(&mut self, packet_id: u16) -> Acked {
        self.complete_by_explicit_id(packet_id, DeliveryState::Released)
    }

    pub(super) fn handle_explicit_id_pubrec(&mut self, packet_id: u16) -> Acked {
        let Some((owner, slot)) = self.owner_and_slot_mut(packet_id) else { return Acked::Unknown };
        match (*slot, owner) {
            (DeliveryState::Sent(QoS::ExactlyOnce), SourceQueue::Queue(sequence)) => {
                *slot = DeliveryState::Received;
                Acked::Received(sequence)
            }
            (DeliveryState::Sent(QoS::ExactlyOnce), SourceQueue::Shared(message)) => {
                *slot = DeliveryState::Received;
                Acked::ReceivedShared(message)
            }
            (
                DeliveryState::Released,
                SourceQueue::Queue(sequence) | SourceQueue::Shared(SharedMessage { sequence, .. }),
            ) => Acked::Again(sequence),
            (DeliveryState::Received, _) => Acked::Awaited,
            _ => Acked::Misplaced,
        }
    }
}
