//! What we send the client at QoS 1 and 2: the window, the packet identifiers, the state of each message under way.
//!
//! ```text
//!  QoS 1:   Sent --PUBACK--> Done
//!  QoS 2:   Sent --PUBREC--> Received --(durable)--> Released --PUBCOMP--> Done
//! ```
//! A message in `Received` waits until the mark is durable; only then may PUBREL be sent, since after it the client
//! forgets the identifier and would take a repeated PUBLISH for a new message. Each message holds its place in the
//! window until it is `Done` [MQTT-4.9.0-2].

mod apart;
mod left;
mod shared;

pub use shared::SharedMessage;

use crate::packet_id::{packet_id, sequence_of};
use apart::{Apart, Owner, Place};
use nightjar_mqtt::QoS;
use std::collections::VecDeque;

/// Packet identifiers that may be in use: there are 65,535, and some must be free to choose from.
const MAX_SPAN: usize = 65_000;
/// Up to this length, gaps between messages under way cost too little memory to move them.
const DENSE: usize = 256;

/// The sending half of one connection's protocol state.
///
/// Messages under way are in `slots`, by sequence. One that takes long is moved apart, so that it keeps nothing but its
/// own place and packet identifier.
#[derive(Debug)]
pub struct Outbound {
    window: usize,
    /// The sequence of the first slot.
    base: u64,
    slots: VecDeque<Slot>,
    /// Messages under way in `slots`.
    dense: usize,
    sent_before: u64,
    /// Messages before this sequence were in flight on an earlier connection, each under an identifier of its own.
    left_before: u64,
    /// Most clients have nothing there.
    apart: Option<Box<Apart>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Sent(QoS),
    Received,
    Released,
    Done,
}

/// What to do with a message that could be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// Send PUBLISH with this identifier and DUP flag.
    Publish {
        /// The packet identifier.
        packet_id: u16,
        /// Whether it may have been sent before [MQTT-3.3.1-1].
        dup: bool,
    },
    /// It was offered already on this connection, or acknowledged before that.
    Known,
    /// Its packet identifier is in use, so it needs another one: see [`Outbound::rename`].
    Taken,
    /// Not now: the window is full, or an earlier message has not been offered yet.
    Later,
}

/// What an acknowledgement of the client means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acked {
    /// The message with this sequence is complete.
    Complete(u64),
    /// The client has the message with this sequence (PUBREC): make that durable, then call [`Outbound::released`].
    Received(u64),
    /// The message of a shared subscription is complete.
    CompleteShared(SharedMessage),
    /// The client has the message of a shared subscription (PUBREC): make that durable, then call
    /// [`Outbound::released_shared`].
    ReceivedShared(SharedMessage),
    /// A PUBREC came again: the client wants the PUBREL that it was sent.
    Again(u64),
    /// PUBREL follows later: when the mark of an earlier PUBREC is durable, or when the message was sent again.
    Awaited,
    /// No message with that identifier is under way.
    Unknown,
    /// The message under way with that identifier is of another QoS, or not that far: what came belongs to none of its
    /// exchange [MQTT-4.3.2-3], [MQTT-4.3.3-3], and waiting for what does would hold its place for ever.
    Misplaced,
}

impl Outbound {
    /// A connection on which the next message to send has sequence `next`, at most `window` are under way at a time,
    /// and messages before `sent_before` may have been sent on an earlier connection.
    #[must_use]
    pub fn new(window: u16, next: u64, sent_before: u64) -> Self {
        let (window, slots) = (usize::from(window.max(1)), VecDeque::new());
        Self { window, base: next, slots, dense: 0, sent_before, left_before: 0, apart: None }
    }

    /// The sequence of the next message to send.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    /// The highest sequence that has been sent, on this connection or before, plus one.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent_before.max(self.next())
    }

    /// Whether the window has room for another message.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.under_way() < self.window && self.has_identifiers()
    }

    /// Whether enough packet identifiers are free.
    fn has_identifiers(&self) -> bool {
        self.dense + self.apart.as_ref().map_or(0, |apart| apart.len()) < MAX_SPAN
    }

    /// Whether there is no room until the client acknowledges something.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.has_room() && self.apart.as_ref().is_none_or(|apart| !apart.has_reserved())
    }

    /// How many more messages the window takes now.
    #[must_use]
    pub fn room(&self) -> usize {
        self.window.saturating_sub(self.under_way())
    }

    /// Messages that take a place in the window.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.dense + self.apart.as_ref().map_or(0, |apart| apart.counted())
    }

    /// Takes the next sequence, for a message of a transient session. Call only if [`Self::has_room`].
    pub fn assign(&mut self, qos: QoS) -> (u64, u16) {
        while self.is_next_taken() {
            self.skip_to(self.next() + 1);
        }
        let sequence = self.next();
        self.push(Slot::Sent(qos));
        (sequence, packet_id(sequence))
    }

    /// The queue's message with `sequence` could be sent. Sequences that the queue no longer has are skipped.
    pub fn offer(&mut self, sequence: u64, qos: QoS) -> Offer {
        if sequence < self.next() || self.is_apart(sequence) || self.is_acknowledged(sequence) {
            return Offer::Known;
        }
        if !self.has_room() {
            return Offer::Later;
        }
        // The queue has nothing before it, whether or not it can be sent now.
        self.skip_to(sequence);
        let own = packet_id(sequence);
        let packet_id = self.packet_id_of(sequence);
        if packet_id == own && self.needs_other_identifier(sequence) && !self.is_kept(sequence) {
            return Offer::Taken;
        }
        self.drop_kept(sequence);
        if packet_id == own {
            self.push(Slot::Sent(qos));
        } else {
            self.skip_to(sequence + 1);
            self.put(packet_id, Place::Sent { owner: Owner::Queue(sequence), slot: Slot::Sent(qos), counts: true });
        }
        Offer::Publish { packet_id, dup: sequence < self.sent_before }
    }

    /// An earlier connection got PUBREC for the message with `sequence`. PUBREL is sent again, with this packet
    /// identifier, whatever else is under way: the window is for PUBLISH [MQTT-3.3.4-9].
    pub fn release_again(&mut self, sequence: u64) -> u16 {
        let packet_id = self.packet_id_of(sequence);
        self.drop_kept(sequence);
        self.put(packet_id, Place::Sent { owner: Owner::Queue(sequence), slot: Slot::Released, counts: false });
        self.apart.get_or_insert_default().received_before += 1;
        packet_id
    }

    /// The queue's messages before `after` that were not sent are not sent at all (expired, too large, QoS 0): their
    /// places are passed over.
    pub fn skip_to(&mut self, after: u64) {
        let gap = after.saturating_sub(self.next());
        if gap == 0 {
            return;
        }
        self.drop_kept_before(after);
        if gap > DENSE as u64 {
            while !self.slots.is_empty() {
                self.move_first_apart();
            }
            self.base = after;
            return;
        }
        self.slots.extend((0..gap).map(|_| Slot::Done));
        self.trim();
    }

    /// PUBACK has come.
    #[inline]
    pub fn puback(&mut self, packet_id: u16) -> Acked {
        match self.puback_sent(packet_id) {
            Acked::Unknown if self.adopt(packet_id, QoS::AtLeastOnce) => self.puback_apart(packet_id),
            acked => acked,
        }
    }

    fn puback_sent(&mut self, packet_id: u16) -> Acked {
        if self.is_elsewhere(packet_id) {
            return self.puback_apart(packet_id);
        }
        self.complete(packet_id, |slot| match slot {
            Slot::Sent(QoS::AtLeastOnce) => Ok(()),
            Slot::Done => Err(Acked::Unknown),
            _ => Err(Acked::Misplaced),
        })
    }

    /// PUBREC with a reason below 0x80 has come.
    pub fn pubrec(&mut self, packet_id: u16) -> Acked {
        match self.pubrec_sent(packet_id) {
            Acked::Unknown if self.adopt(packet_id, QoS::ExactlyOnce) => self.pubrec_apart(packet_id),
            // After PUBREL the client would take it for a new message [MQTT-4.3.3-6].
            Acked::Unknown if self.may_be_sent_again(packet_id) => Acked::Awaited,
            acked => acked,
        }
    }

    fn pubrec_sent(&mut self, packet_id: u16) -> Acked {
        if self.is_elsewhere(packet_id) {
            return self.pubrec_apart(packet_id);
        }
        let Some((sequence, slot)) = self.find(packet_id) else { return Acked::Unknown };
        match *slot {
            Slot::Sent(QoS::ExactlyOnce) => {
                *slot = Slot::Received;
                Acked::Received(sequence)
            }
            Slot::Released => Acked::Again(sequence),
            Slot::Received => Acked::Awaited,
            Slot::Sent(_) => Acked::Misplaced,
            Slot::Done => Acked::Unknown,
        }
    }

    /// PUBREC with a reason of 0x80 or above has come: the client refused the message, which completes it.
    pub fn pubrec_refused(&mut self, packet_id: u16) -> Acked {
        match self.pubrec_refused_sent(packet_id) {
            Acked::Unknown if self.adopt(packet_id, QoS::ExactlyOnce) => self.pubrec_refused_apart(packet_id),
            acked => acked,
        }
    }

    fn pubrec_refused_sent(&mut self, packet_id: u16) -> Acked {
        if self.is_elsewhere(packet_id) {
            return self.pubrec_refused_apart(packet_id);
        }
        self.complete(packet_id, |slot| match slot {
            Slot::Sent(QoS::ExactlyOnce) => Ok(()),
            Slot::Sent(_) => Err(Acked::Misplaced),
            _ => Err(Acked::Unknown),
        })
    }

    /// The mark that the client has the message with `sequence` is durable: its packet identifier, for PUBREL.
    pub fn released(&mut self, sequence: u64) -> Option<u16> {
        let packet_id = self.packet_id_of(sequence);
        let slot = match self.slot_apart(sequence) {
            Some(slot) => slot,
            None => self.slot(sequence)?,
        };
        if *slot != Slot::Received {
            return None;
        }
        *slot = Slot::Released;
        Some(packet_id)
    }

    /// PUBCOMP has come.
    pub fn pubcomp(&mut self, packet_id: u16) -> Acked {
        if self.is_elsewhere(packet_id) {
            return self.pubcomp_apart(packet_id);
        }
        self.complete(packet_id, |slot| match slot {
            Slot::Released => Ok(()),
            Slot::Sent(_) => Err(Acked::Misplaced),
            _ => Err(Acked::Unknown),
        })
    }

    fn complete(&mut self, packet_id: u16, expected: impl Fn(Slot) -> Result<(), Acked>) -> Acked {
        let Some((sequence, slot)) = self.find(packet_id) else { return Acked::Unknown };
        if let Err(other) = expected(*slot) {
            return other;
        }
        *slot = Slot::Done;
        self.dense -= 1;
        self.trim();
        Acked::Complete(sequence)
    }

    fn find(&mut self, packet_id: u16) -> Option<(u64, &mut Slot)> {
        let sequence = sequence_of(packet_id, self.base)?;
        Some((sequence, self.slot(sequence)?))
    }

    fn slot(&mut self, sequence: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(sequence.checked_sub(self.base)?).ok()?)
    }

    #[inline]
    fn push(&mut self, slot: Slot) {
        self.slots.push_back(slot);
        self.dense += 1;
        self.trim();
    }

    /// Moves the beginning past messages that are done, and past the few that are not although nearly all behind them
    /// are. No two messages in `slots` have the same packet identifier, since it never spans so many.
    fn trim(&mut self) {
        while let Some(first) = self.slots.front() {
            let is_sparse = self.slots.len() > DENSE && self.slots.len() > 4 * self.dense;
            if *first != Slot::Done && !is_sparse && self.slots.len() < MAX_SPAN {
                break;
            }
            self.move_first_apart();
        }
    }

    fn move_first_apart(&mut self) {
        let Some(slot) = self.slots.pop_front() else { return };
        let sequence = self.base;
        self.base += 1;
        if slot != Slot::Done {
            self.dense -= 1;
            self.put(packet_id(sequence), Place::Sent { owner: Owner::Queue(sequence), slot, counts: true });
        }
    }
}

#[cfg(test)]
mod tests;
