//! The queue of a shared subscription: which member holds which message.
//!
//! ```text
//!  waiting --Take--> held by a connection --PUBACK or PUBCOMP--> removed
//!     ^------Return-----------|
//! ```
//! A member holds a message from the moment its window has room for it. A message that was sent stays with the member's
//! session [MQTT-4.8.2-4]. When the session ends, the message waits again, except one of QoS 2 that the client may have
//! received in part [MQTT-4.8.2-5].

use crate::op::STANDALONE;
use crate::queue::Queue;
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The member that holds a message of a shared subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The process that the member is connected to.
    pub incarnation: u64,
    /// Its connection there. 0 after that process has ended, since another process may have a connection of the same
    /// number.
    pub connection: u64,
    /// Its session, if that is persistent.
    pub session: Option<(ShardId, SessionId)>,
    /// The packet identifier of the delivery; 0 at QoS 0.
    pub packet_id: u16,
    /// The quality of service of the delivery.
    pub qos: QoS,
    /// Whether the session has unsubscribed since.
    pub left: bool,
}

/// The members that hold the messages of a shared subscription.
#[derive(Debug, Default)]
pub(crate) struct Assignments {
    held: BTreeMap<u64, Holder>,
    /// The messages of each persistent session: the end of one is not to cost as much as there are others.
    by_session: BTreeSet<(ShardId, SessionId, u64)>,
    /// The number of held entries that are still in the queue, and their bytes. Entries with a PUBREC have left it.
    messages: u64,
    bytes: u64,
    /// Entries that wait before `reached`: they were given back, or passed over.
    returned: BTreeSet<u64>,
    /// From here on nothing was ever held.
    reached: u64,
}

impl Assignments {
    /// Restores the holders during a load, when the queue is complete.
    pub(crate) fn restore(queue: &Queue, held: BTreeMap<u64, Holder>) -> Self {
        let reached = held.last_key_value().map_or(0, |(&last, _)| last + 1);
        let by_session = held.iter().filter_map(|(&sequence, holder)| key(holder, sequence)).collect();
        let mut group = Self { held, by_session, reached, ..Self::default() };
        for (sequence, weight) in queue.live_from(0).take_while(|(at, _)| *at < reached) {
            if group.held.contains_key(&sequence) {
                group.messages += 1;
                group.bytes += weight.bytes();
            } else {
                group.returned.insert(sequence);
            }
        }
        group
    }

    /// The holders, by sequence.
    pub(crate) fn held(&self) -> &BTreeMap<u64, Holder> {
        &self.held
    }

    /// The messages of one session, by sequence.
    pub(crate) fn held_by(&self, (shard, session): (ShardId, SessionId)) -> impl Iterator<Item = (u64, &Holder)> {
        let own = self.by_session.range((shard, session, 0)..=(shard, session, u64::MAX));
        own.filter_map(|(_, _, sequence)| Some((*sequence, self.held.get(sequence)?)))
    }

    /// The sessions that hold any, in order.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (ShardId, SessionId)> {
        let next = |last: &&(ShardId, SessionId, u64)| self.by_session.range((last.0, last.1, u64::MAX)..).next();
        std::iter::successors(self.by_session.first(), next).map(|(shard, session, _)| (*shard, *session))
    }

    /// The number of held entries in the queue, and their bytes.
    pub(crate) fn in_flight(&self) -> (u64, u64) {
        (self.messages, self.bytes)
    }

    /// The oldest entry without a holder.
    pub(crate) fn oldest_waiting(&self, queue: &Queue) -> Option<u64> {
        self.waiting_from(queue, 0)
    }

    /// The first one from the sequence `from` on.
    pub(crate) fn waiting_from(&self, queue: &Queue, from: u64) -> Option<u64> {
        let new = || queue.live_from(self.reached.max(from)).next().map(|(sequence, _)| sequence);
        self.returned.range(from..).next().copied().or_else(new)
    }

    /// Assigns the entry at `sequence` to a member, unless another one holds it. The session that holds it may take it
    /// again with its next connection.
    pub(crate) fn take(&mut self, queue: &Queue, sequence: u64, holder: Holder) -> bool {
        if let Some(held) = self.held.get_mut(&sequence) {
            let is_other = (held.incarnation, held.connection) != (holder.incarnation, holder.connection);
            let goes_on = held.session.is_some() && held.session == holder.session && is_other;
            if goes_on {
                *held = Holder { left: held.left, ..holder };
            }
            return goes_on;
        }
        let Some(weight) = queue.weight(sequence) else { return false };
        if !self.returned.remove(&sequence) {
            let passed = queue.live_from(self.reached).map(|(at, _)| at).take_while(|&at| at < sequence);
            self.returned.extend(passed);
            self.reached = sequence + 1;
        }
        self.held.insert(sequence, holder);
        self.by_session.extend(key(&holder, sequence));
        self.messages += 1;
        self.bytes += weight.bytes();
        true
    }

    /// Marks the entries of a session that has unsubscribed. Returns whether it holds any.
    pub(crate) fn leave(&mut self, session: (ShardId, SessionId)) -> bool {
        let own: Vec<u64> = self.held_by(session).map(|(sequence, _)| sequence).collect();
        for sequence in &own {
            self.held.entry(*sequence).and_modify(|holder| holder.left = true);
        }
        !own.is_empty()
    }

    /// A process has ended. The messages that its persistent sessions held are for their next connections.
    pub(crate) fn detach(&mut self, incarnation: u64) {
        let lost =
            self.held.values_mut().filter(|holder| holder.incarnation == incarnation && holder.session.is_some());
        lost.for_each(|holder| holder.connection = 0);
    }

    /// All members were connected to processes that nobody here knows: they count as those of a standalone node that has
    /// ended.
    pub(crate) fn forget_incarnations(&mut self) {
        self.held.values_mut().for_each(|holder| holder.incarnation = STANDALONE);
    }

    /// The held entry at `sequence` waits again. Returns false if it has left the queue.
    pub(crate) fn give_back(&mut self, queue: &Queue, sequence: u64) -> bool {
        let Some(weight) = queue.weight(sequence) else { return false };
        self.forget(sequence);
        self.messages -= 1;
        self.bytes -= weight.bytes();
        self.returned.insert(sequence);
        true
    }

    /// The oldest waiting entry was removed: the search for the next one starts behind it.
    pub(crate) fn pass(&mut self, sequence: u64) {
        self.reached = self.reached.max(sequence + 1);
    }

    /// The entry at `sequence` is about to leave the queue. After a PUBREC its holder stays.
    pub(crate) fn release(&mut self, queue: &Queue, sequence: u64, received: bool) {
        let weight = queue.weight(sequence);
        if self.held.contains_key(&sequence)
            && let Some(weight) = weight
        {
            self.messages -= 1;
            self.bytes -= weight.bytes();
        }
        self.returned.remove(&sequence);
        if !received {
            self.forget(sequence);
        }
    }

    fn forget(&mut self, sequence: u64) {
        if let Some(key) = self.held.remove(&sequence).and_then(|holder| key(&holder, sequence)) {
            self.by_session.remove(&key);
        }
    }
}

/// Where a message is found by the persistent session that holds it.
fn key(holder: &Holder, sequence: u64) -> Option<(ShardId, SessionId, u64)> {
    holder.session.map(|(shard, session)| (shard, session, sequence))
}
