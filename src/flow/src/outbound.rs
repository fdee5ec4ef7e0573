//! The state of the QoS 1 and 2 messages that the broker sends: the send window, packet identifiers and
//! acknowledgements.
//!
//! ```text
//!  QoS 1:   Sent --PUBACK--> Done
//!  QoS 2:   Sent --PUBREC--> Received --(durable)--> Released --PUBCOMP--> Done
//! ```
//! A message stays in `Received` until its PUBREC is durable, and only then may PUBREL be sent. After PUBREL the client
//! forgets the identifier, and would treat a resent PUBLISH as a new message. Each message occupies a slot in the send
//! window until it is `Done` [MQTT-4.9.0-2].

mod explicit_ids;
mod resumed;
mod shared;

pub use shared::SharedMessage;

use crate::packet_id::{packet_id, sequence_of};
use explicit_ids::{ExplicitPacketIds, PacketIdUse, SourceQueue};
use nightjar_mqtt::QoS;
use std::collections::VecDeque;

/// The maximum number of packet identifiers in use. It is below 65,535, so that a free one can always be found.
const MAX_PACKET_IDS_IN_USE: usize = 65_000;
/// `Outbound::slots` is compacted only above this length. In a shorter list, the completed entries use too little
/// memory to matter.
const MIN_COMPACTION_LEN: usize = 256;

/// The sending half of one connection's protocol state.
///
/// In-flight messages are stored in `slots`, by sequence. A message that stays unacknowledged for long moves to
/// `explicit_ids`, so that it does not keep the slots after it in memory.
#[derive(Debug)]
pub struct Outbound {
    window_size: usize,
    /// The queue sequence of the first element of `slots`.
    base_sequence: u64,
    slots: VecDeque<DeliveryState>,
    /// The number of in-flight messages in `slots`.
    in_flight_count: usize,
    /// Messages before this sequence may have been sent on an earlier connection, so they are sent with the DUP flag.
    maybe_sent_before_sequence: u64,
    /// Messages before this sequence were in flight on an earlier connection, so the client may acknowledge them before
    /// they are resent. Their packet identifiers are derived from their sequences.
    resumed_before_sequence: u64,
    /// The packet identifiers that `slots` does not track. Allocated on first use, because most clients never need any.
    explicit_ids: Option<Box<ExplicitPacketIds>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    Sent(QoS),
    Received,
    Released,
    Done,
}

/// The result of offering a message for sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// The caller must send the PUBLISH with this packet identifier and DUP flag.
    Publish {
        /// The packet identifier.
        packet_id: u16,
        /// Whether the message may have been sent before [MQTT-3.3.1-1].
        dup: bool,
    },
    /// The message was already offered on this connection, or was acknowledged before it was offered.
    Known,
    /// The message's packet identifier is in use. Assign another one with [`Outbound::rename`].
    Taken,
    /// The send window is full, or no packet identifier is free.
    Later,
}

/// The result of handling a client's acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acked {
    /// The message with this sequence is complete.
    Complete(u64),
    /// PUBREC arrived for the message with this sequence. The caller must store the PUBREC durably, then call
    /// [`Outbound::released`].
    Received(u64),
    /// The delivery of this message from a shared subscription is complete.
    CompleteShared(SharedMessage),
    /// PUBREC arrived for a message of a shared subscription. The caller must store the PUBREC durably, then call
    /// [`Outbound::released_shared`].
    ReceivedShared(SharedMessage),
    /// A duplicate PUBREC arrived after PUBREL was sent. Send PUBREL again.
    Again(u64),
    /// Send no PUBREL yet: an earlier PUBREC for this message is not durable, or the message has not been resent.
    Awaited,
    /// No message with the acknowledged packet identifier is in flight.
    Unknown,
    /// The acknowledgement does not match the QoS or the state of the message with that packet identifier
    /// [MQTT-4.3.2-3], [MQTT-4.3.3-3]. Waiting for the correct acknowledgement could occupy the message's slot in the
    /// send window forever.
    Misplaced,
}

impl Outbound {
    /// Creates the state of a new connection. `next` is the sequence of the first message to send, and `window` limits
    /// the messages in flight. Messages before `sent_before` may have been sent on an earlier connection.
    #[must_use]
    pub fn new(window: u16, next: u64, sent_before: u64) -> Self {
        let (window, slots) = (usize::from(window.max(1)), VecDeque::new());
        Self {
            window_size: window,
            base_sequence: next,
            slots,
            in_flight_count: 0,
            maybe_sent_before_sequence: sent_before,
            resumed_before_sequence: 0,
            explicit_ids: None,
        }
    }

    /// The sequence of the next message to send.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.base_sequence + self.slots.len() as u64
    }

    /// The sequence after the last message that was sent, on this connection or an earlier one.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.maybe_sent_before_sequence.max(self.next())
    }

    /// Whether the window has room for another message.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.under_way() < self.window_size && self.has_free_identifiers()
    }

    /// Whether a packet identifier is available for another message.
    fn has_free_identifiers(&self) -> bool {
        self.in_flight_count + self.explicit_ids.as_ref().map_or(0, |explicit_ids| explicit_ids.len())
            < MAX_PACKET_IDS_IN_USE
    }

    /// Whether the send window is full of sent messages. False if a slot is only reserved for a shared subscription,
    /// because that slot may be freed without an acknowledgement.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.has_room() && self.explicit_ids.as_ref().is_none_or(|explicit_ids| !explicit_ids.has_reserved_slots())
    }

    /// The number of free slots in the send window.
    #[must_use]
    pub fn room(&self) -> usize {
        self.window_size.saturating_sub(self.under_way())
    }

    /// The number of occupied slots in the send window.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.in_flight_count + self.explicit_ids.as_ref().map_or(0, |explicit_ids| explicit_ids.used_slots())
    }

    /// Assigns the next sequence and packet identifier to a message of a transient session. Call only if
    /// [`Self::has_room`].
    pub fn assign(&mut self, qos: QoS) -> (u64, u16) {
        while self.is_next_taken() {
            self.skip_to(self.next() + 1);
        }
        let sequence = self.next();
        self.push_slot(DeliveryState::Sent(qos));
        (sequence, packet_id(sequence))
    }

    /// Offers the queued message with `sequence` for sending. Earlier sequences that were never offered are skipped.
    pub fn offer(&mut self, sequence: u64, qos: QoS) -> Offer {
        if sequence < self.next()
            || self.is_in_flight_explicitly(sequence)
            || self.was_acknowledged_before_resend(sequence)
        {
            return Offer::Known;
        }
        if !self.has_room() {
            return Offer::Later;
        }
        // The queue has no earlier message left to offer, so skip to `sequence` even if this message cannot be sent
        // yet.
        self.skip_to(sequence);
        let derived_id = packet_id(sequence);
        let packet_id = self.packet_id_of(sequence);
        if packet_id == derived_id && self.needs_other_identifier(sequence) && !self.has_unsent_explicit_id(sequence) {
            return Offer::Taken;
        }
        self.release_unsent_explicit_id(sequence);
        if packet_id == derived_id {
            self.push_slot(DeliveryState::Sent(qos));
        } else {
            self.skip_to(sequence + 1);
            self.insert_explicit_id(
                packet_id,
                PacketIdUse::Sent {
                    owner: SourceQueue::Queue(sequence),
                    slot: DeliveryState::Sent(qos),
                    uses_slot: true,
                },
            );
        }
        Offer::Publish { packet_id, dup: sequence < self.maybe_sent_before_sequence }
    }

    /// Resumes a message whose PUBREC arrived on an earlier connection, and returns the packet identifier for resending
    /// PUBREL. The message needs no slot in the send window, because the window limits only PUBLISH [MQTT-3.3.4-9].
    pub fn release_again(&mut self, sequence: u64) -> u16 {
        let packet_id = self.packet_id_of(sequence);
        self.release_unsent_explicit_id(sequence);
        self.insert_explicit_id(
            packet_id,
            PacketIdUse::Sent { owner: SourceQueue::Queue(sequence), slot: DeliveryState::Released, uses_slot: false },
        );
        self.explicit_ids.get_or_insert_default().resumed_pubrec_count += 1;
        packet_id
    }

    /// Skips the unsent sequences before `after`, for example of expired, oversized or QoS 0 messages.
    pub fn skip_to(&mut self, after: u64) {
        let gap = after.saturating_sub(self.next());
        if gap == 0 {
            return;
        }
        self.release_unsent_explicit_ids_before(after);
        if gap > MIN_COMPACTION_LEN as u64 {
            while !self.slots.is_empty() {
                self.pop_first_slot();
            }
            self.base_sequence = after;
            return;
        }
        self.slots.extend((0..gap).map(|_| DeliveryState::Done));
        self.trim_slots();
    }

    /// Handles a PUBACK.
    #[inline]
    pub fn puback(&mut self, packet_id: u16) -> Acked {
        match self.handle_in_flight_puback(packet_id) {
            Acked::Unknown if self.adopt_from_earlier_connection(packet_id, QoS::AtLeastOnce) => {
                self.handle_explicit_id_puback(packet_id)
            }
            acked => acked,
        }
    }

    fn handle_in_flight_puback(&mut self, packet_id: u16) -> Acked {
        if self.is_explicit_id(packet_id) {
            return self.handle_explicit_id_puback(packet_id);
        }
        self.complete_message(packet_id, |slot| match slot {
            DeliveryState::Sent(QoS::AtLeastOnce) => Ok(()),
            DeliveryState::Done => Err(Acked::Unknown),
            _ => Err(Acked::Misplaced),
        })
    }

    /// Handles a PUBREC with a reason code below 0x80.
    pub fn pubrec(&mut self, packet_id: u16) -> Acked {
        match self.handle_in_flight_pubrec(packet_id) {
            Acked::Unknown if self.adopt_from_earlier_connection(packet_id, QoS::ExactlyOnce) => {
                self.handle_explicit_id_pubrec(packet_id)
            }
            // Delay PUBREL, or the client would treat the resent PUBLISH as a new message [MQTT-4.3.3-6].
            Acked::Unknown if self.may_be_sent_again(packet_id) => Acked::Awaited,
            acked => acked,
        }
    }

    fn handle_in_flight_pubrec(&mut self, packet_id: u16) -> Acked {
        if self.is_explicit_id(packet_id) {
            return self.handle_explicit_id_pubrec(packet_id);
        }
        let Some((sequence, slot)) = self.find_slot(packet_id) else { return Acked::Unknown };
        match *slot {
            DeliveryState::Sent(QoS::ExactlyOnce) => {
                *slot = DeliveryState::Received;
                Acked::Received(sequence)
            }
            DeliveryState::Released => Acked::Again(sequence),
            DeliveryState::Received => Acked::Awaited,
            DeliveryState::Sent(_) => Acked::Misplaced,
            DeliveryState::Done => Acked::Unknown,
        }
    }

    /// Handles a PUBREC with a reason code of 0x80 or above. The client has refused the message, which completes it.
    pub fn pubrec_refused(&mut self, packet_id: u16) -> Acked {
        match self.handle_in_flight_refusal(packet_id) {
            Acked::Unknown if self.adopt_from_earlier_connection(packet_id, QoS::ExactlyOnce) => {
                self.handle_explicit_id_refusal(packet_id)
            }
            acked => acked,
        }
    }

    fn handle_in_flight_refusal(&mut self, packet_id: u16) -> Acked {
        if self.is_explicit_id(packet_id) {
            return self.handle_explicit_id_refusal(packet_id);
        }
        self.complete_message(packet_id, |slot| match slot {
            DeliveryState::Sent(QoS::ExactlyOnce) => Ok(()),
            DeliveryState::Sent(_) => Err(Acked::Misplaced),
            _ => Err(Acked::Unknown),
        })
    }

    /// Records that the PUBREC for `sequence` is durable. Returns the packet identifier if PUBREL should be sent.
    pub fn released(&mut self, sequence: u64) -> Option<u16> {
        let packet_id = self.packet_id_of(sequence);
        let slot = match self.explicit_delivery_state(sequence) {
            Some(slot) => slot,
            None => self.slot_mut(sequence)?,
        };
        if *slot != DeliveryState::Received {
            return None;
        }
        *slot = DeliveryState::Released;
        Some(packet_id)
    }

    /// Handles a PUBCOMP.
    pub fn pubcomp(&mut self, packet_id: u16) -> Acked {
        if self.is_explicit_id(packet_id) {
            return self.handle_explicit_id_pubcomp(packet_id);
        }
        self.complete_message(packet_id, |slot| match slot {
            DeliveryState::Released => Ok(()),
            DeliveryState::Sent(_) => Err(Acked::Misplaced),
            _ => Err(Acked::Unknown),
        })
    }

    fn complete_message(&mut self, packet_id: u16, expected: impl Fn(DeliveryState) -> Result<(), Acked>) -> Acked {
        let Some((sequence, slot)) = self.find_slot(packet_id) else { return Acked::Unknown };
        if let Err(other) = expected(*slot) {
            return other;
        }
        *slot = DeliveryState::Done;
        self.in_flight_count -= 1;
        self.trim_slots();
        Acked::Complete(sequence)
    }

    fn find_slot(&mut self, packet_id: u16) -> Option<(u64, &mut DeliveryState)> {
        let sequence = sequence_of(packet_id, self.base_sequence)?;
        Some((sequence, self.slot_mut(sequence)?))
    }

    fn slot_mut(&mut self, sequence: u64) -> Option<&mut DeliveryState> {
        self.slots.get_mut(usize::try_from(sequence.checked_sub(self.base_sequence)?).ok()?)
    }

    #[inline]
    fn push_slot(&mut self, slot: DeliveryState) {
        self.slots.push_back(slot);
        self.in_flight_count += 1;
        self.trim_slots();
    }

    /// Advances `base_sequence` past completed messages. In-flight messages at the front move to `explicit_ids` if
    /// `slots` is sparse or reaches `MAX_PACKET_IDS_IN_USE`, so no two slots have the same packet identifier.
    fn trim_slots(&mut self) {
        while let Some(first) = self.slots.front() {
            let is_sparse = self.slots.len() > MIN_COMPACTION_LEN && self.slots.len() > 4 * self.in_flight_count;
            if *first != DeliveryState::Done && !is_sparse && self.slots.len() < MAX_PACKET_IDS_IN_USE {
                break;
            }
            self.pop_first_slot();
        }
    }

    fn pop_first_slot(&mut self) {
        let Some(slot) = self.slots.pop_front() else { return };
        let sequence = self.base_sequence;
        self.base_sequence += 1;
        if slot != DeliveryState::Done {
            self.in_flight_count -= 1;
            self.insert_explicit_id(
                packet_id(sequence),
                PacketIdUse::Sent { owner: SourceQueue::Queue(sequence), slot, uses_slot: true },
            );
        }
    }
}

#[cfg(test)]
mod tests;
