//! Tracks which member of a shared subscription holds each message of the group's queue.
//!
//! ```text
//!  waiting --Take--> held by a connection --PUBACK or PUBCOMP--> removed
//!     ^------Return-----------|
//! ```
//! A message is assigned to a member as soon as the member's send window has room. A sent message stays with the
//! member's session [MQTT-4.8.2-4]. When the session ends, the message returns to the waiting state, unless it is a QoS
//! 2 message whose delivery may have begun [MQTT-4.8.2-5].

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
    /// The member's connection number in that process. Reset to 0 when the process ends, because another process may
    /// use the same number.
    pub connection: u64,
    /// The member's session, if it is persistent.
    pub session: Option<(ShardId, SessionId)>,
    /// The packet identifier of the delivery; 0 at QoS 0.
    pub packet_id: u16,
    /// The quality of service of the delivery.
    pub qos: QoS,
    /// Whether the member's session unsubscribed after the message was assigned to it.
    pub left: bool,
}

/// The members that hold the messages of a shared subscription.
#[derive(Debug, Default)]
pub(crate) struct Assignments {
    holders_by_sequence: BTreeMap<u64, Holder>,
    /// Indexes the held messages by persistent session, so that ending one session need not scan the others.
    by_session: BTreeSet<(ShardId, SessionId, u64)>,
    /// The number of queued entries that are assigned to a member. An entry stops counting at its PUBREC, which removes
    /// it from the queue.
    held_count: u64,
    /// The total size of the entries that `held_count` counts.
    held_bytes: u64,
    /// The sequences of the unassigned entries before `first_never_assigned_sequence`. Such an entry was returned by a
    /// member, or was skipped when later entries were assigned.
    waiting_sequences: BTreeSet<u64>,
    /// No entry at or after this sequence has been assigned yet.
    first_never_assigned_sequence: u64,
}

impl Assignments {
    /// Rebuilds the assignments while the shard is loaded. `queue` must already be fully loaded.
    pub(crate) fn restore(queue: &Queue, held: BTreeMap<u64, Holder>) -> Self {
        let assigned_end = held.last_key_value().map_or(0, |(&last, _)| last + 1);
        let by_session = held.iter().filter_map(|(&sequence, holder)| session_index_key(holder, sequence)).collect();
        let mut group = Self {
            holders_by_sequence: held,
            by_session,
            first_never_assigned_sequence: assigned_end,
            ..Self::default()
        };
        for (sequence, weight) in queue.entry_weights_from(0).take_while(|(at, _)| *at < assigned_end) {
            if group.holders_by_sequence.contains_key(&sequence) {
                group.held_count += 1;
                group.held_bytes += weight.bytes();
            } else {
                group.waiting_sequences.insert(sequence);
            }
        }
        group
    }

    /// The member that holds each assigned message, by the message's sequence.
    pub(crate) fn holders_by_sequence(&self) -> &BTreeMap<u64, Holder> {
        &self.holders_by_sequence
    }

    /// The messages that are assigned to one session, in sequence order.
    pub(crate) fn messages_held_by(
        &self,
        (shard, session): (ShardId, SessionId),
    ) -> impl Iterator<Item = (u64, &Holder)> {
        let own = self.by_session.range((shard, session, 0)..=(shard, session, u64::MAX));
        own.filter_map(|(_, _, sequence)| Some((*sequence, self.holders_by_sequence.get(sequence)?)))
    }

    /// The persistent sessions that hold at least one message, in order.
    pub(crate) fn holding_sessions(&self) -> impl Iterator<Item = (ShardId, SessionId)> {
        let next = |last: &&(ShardId, SessionId, u64)| self.by_session.range((last.0, last.1, u64::MAX)..).next();
        std::iter::successors(self.by_session.first(), next).map(|(shard, session, _)| (*shard, *session))
    }

    /// The number and total size of the queued entries that are assigned to a member.
    pub(crate) fn held_count_and_bytes(&self) -> (u64, u64) {
        (self.held_count, self.held_bytes)
    }

    /// The sequence of the oldest entry that is not assigned to a member.
    pub(crate) fn oldest_unassigned_sequence(&self, queue: &Queue) -> Option<u64> {
        self.first_unassigned_from(queue, 0)
    }

    /// The sequence of the first entry at or after `from` that is not assigned to a member.
    pub(crate) fn first_unassigned_from(&self, queue: &Queue, from: u64) -> Option<u64> {
        let new = || {
            queue.entry_weights_from(self.first_never_assigned_sequence.max(from)).next().map(|(sequence, _)| sequence)
        };
        self.waiting_sequences.range(from..).next().copied().or_else(new)
    }

    /// Assigns the entry at `sequence` to a member, unless another member holds the entry. A session may reclaim its
    /// own entry on a new connection. Returns whether the entry was assigned.
    pub(crate) fn assign(&mut self, queue: &Queue, sequence: u64, holder: Holder) -> bool {
        if let Some(held) = self.holders_by_sequence.get_mut(&sequence) {
            let is_other = (held.incarnation, held.connection) != (holder.incarnation, holder.connection);
            let is_resumed = held.session.is_some() && held.session == holder.session && is_other;
            if is_resumed {
                *held = Holder { left: held.left, ..holder };
            }
            return is_resumed;
        }
        let Some(weight) = queue.entry_weight(sequence) else { return false };
        if !self.waiting_sequences.remove(&sequence) {
            let skipped = queue
                .entry_weights_from(self.first_never_assigned_sequence)
                .map(|(at, _)| at)
                .take_while(|&at| at < sequence);
            self.waiting_sequences.extend(skipped);
            self.first_never_assigned_sequence = sequence + 1;
        }
        self.holders_by_sequence.insert(sequence, holder);
        self.by_session.extend(session_index_key(&holder, sequence));
        self.held_count += 1;
        self.held_bytes += weight.bytes();
        true
    }

    /// Sets `Holder::left` on the entries assigned to a session that has unsubscribed. Returns whether the session has
    /// any assigned entries.
    pub(crate) fn mark_session_unsubscribed(&mut self, session: (ShardId, SessionId)) -> bool {
        let own: Vec<u64> = self.messages_held_by(session).map(|(sequence, _)| sequence).collect();
        for sequence in &own {
            self.holders_by_sequence.entry(*sequence).and_modify(|holder| holder.left = true);
        }
        !own.is_empty()
    }

    /// Clears the connection numbers of members on a process that has ended. Persistent sessions keep their assigned
    /// messages for their next connections.
    pub(crate) fn clear_connections_of(&mut self, incarnation: u64) {
        let lost = self
            .holders_by_sequence
            .values_mut()
            .filter(|holder| holder.incarnation == incarnation && holder.session.is_some());
        lost.for_each(|holder| holder.connection = 0);
    }

    /// Sets the process of every member to `STANDALONE`. Used after restoring a backup, because the restored broker
    /// does not know the original processes.
    pub(crate) fn reset_holder_process_ids(&mut self) {
        self.holders_by_sequence.values_mut().for_each(|holder| holder.incarnation = STANDALONE);
    }

    /// Unassigns the entry at `sequence`, so that another member can take it. Returns false if the entry has left the
    /// queue.
    pub(crate) fn unassign_entry(&mut self, queue: &Queue, sequence: u64) -> bool {
        let Some(weight) = queue.entry_weight(sequence) else { return false };
        self.remove_holder(sequence);
        self.held_count -= 1;
        self.held_bytes -= weight.bytes();
        self.waiting_sequences.insert(sequence);
        true
    }

    /// Starts later searches for a waiting entry after `sequence`. Called when the oldest waiting entry is removed.
    pub(crate) fn start_waiting_search_after(&mut self, sequence: u64) {
        self.first_never_assigned_sequence = self.first_never_assigned_sequence.max(sequence + 1);
    }

    /// Updates the assignments before the entry at `sequence` leaves the queue. If the entry leaves because of a PUBREC
    /// (`received`), the message stays assigned to its member.
    pub(crate) fn record_entry_removal(&mut self, queue: &Queue, sequence: u64, received: bool) {
        let weight = queue.entry_weight(sequence);
        if self.holders_by_sequence.contains_key(&sequence)
            && let Some(weight) = weight
        {
            self.held_count -= 1;
            self.held_bytes -= weight.bytes();
        }
        self.waiting_sequences.remove(&sequence);
        if !received {
            self.remove_holder(sequence);
        }
    }

    fn remove_holder(&mut self, sequence: u64) {
        if let Some(session_key) =
            self.holders_by_sequence.remove(&sequence).and_then(|holder| session_index_key(&holder, sequence))
        {
            self.by_session.remove(&session_key);
        }
    }
}

/// The key of a held message in `by_session`, if the holder has a persistent session.
fn session_index_key(holder: &Holder, sequence: u64) -> Option<(ShardId, SessionId, u64)> {
    holder.session.map(|(shard, session)| (shard, session, sequence))
}
