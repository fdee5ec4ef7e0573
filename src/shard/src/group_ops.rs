//! Applies the operations that assign the messages of a shared subscription to its members, or unassign them.

use crate::apply::mark_dirty;
use crate::assignments::Holder;
use crate::effect::{Effect, TakeResult};
use crate::ledger::{self, Reason};
use crate::queue_ops::queue_name;
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::QoS;
use std::sync::Arc;

impl Shard {
    /// Assigns waiting messages of a shared subscription to a member.
    pub(crate) fn assign_entries(
        &mut self,
        queue: SessionId,
        share: Arc<str>,
        holder: Holder,
        wanted: &[(u64, u16, QoS)],
        effects: &mut Vec<Effect>,
    ) {
        let mut session = self.sessions.get_mut(&queue);
        let take = |&(sequence, packet_id, qos): &(u64, u16, QoS)| {
            let assignments =
                session.as_mut().and_then(|session| Some((session.assignments.as_mut()?, &session.queue)));
            let holder = Holder { packet_id, qos, ..holder };
            (
                sequence,
                packet_id,
                assignments.is_some_and(|(assignments, queue)| assignments.assign(queue, sequence, holder)),
            )
        };
        let entries = wanted.iter().map(take).collect();
        effects.push(Effect::Taken(Box::new(TakeResult { queue, share, holder, entries })));
        let Some(session) = session else { return };
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn unassign_entries(
        &mut self,
        queue: SessionId,
        from: (u64, u64),
        sequences: &[u64],
        maybe_sent: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get_mut(&queue) else { return };
        let Some(assignments) = &mut session.assignments else { return };
        let (mut returned, mut unconfirmed_sequences) = (Vec::new(), Vec::new());
        for &sequence in sequences {
            let Some(holder) = assignments.holders_by_sequence().get(&sequence) else { continue };
            if (holder.incarnation, holder.connection) != from {
                continue;
            }
            if maybe_sent && holder.qos == QoS::ExactlyOnce {
                unconfirmed_sequences.push(sequence);
            } else if assignments.unassign_entry(&session.queue, sequence) {
                returned.push(sequence);
            }
        }
        if !unconfirmed_sequences.is_empty() {
            let unconfirmed =
                unconfirmed_sequences.iter().filter(|sequence| session.queue.has_entry(**sequence)).count();
            ledger::count_undelivered(&mut self.ledger, session, Reason::Unconfirmed, unconfirmed as u64);
            self.remove_entries(queue, &unconfirmed_sequences);
        }
        let Some(session) = self.sessions.get_mut(&queue).filter(|_| !returned.is_empty()) else { return };
        let share = queue_name(session);
        effects.extend(returned.into_iter().map(|sequence| Effect::Returned { share: Arc::clone(&share), sequence }));
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        if let Some(at) = self.sessions.get(&queue).and_then(|session| session.queue.next_expiry(Wall(0))) {
            self.schedule_message_expiry(queue, at);
        }
    }

    /// Unassigns the messages of shared subscriptions from the members on a process that has ended. Persistent sessions
    /// keep their messages. Other members' QoS 2 messages are dropped, because their delivery may have begun
    /// [MQTT-4.8.2-5].
    pub(crate) fn return_entries_of_incarnation(&mut self, incarnation: u64, effects: &mut Vec<Effect>) {
        for queue in self.group_queue_ids.values().copied().collect::<Vec<_>>() {
            let Some(session) = self.sessions.get(&queue) else { continue };
            let lost =
                session.held().filter(|(_, holder)| holder.incarnation == incarnation && holder.session.is_none());
            let lost: Vec<(u64, u64)> = lost.map(|(sequence, holder)| (holder.connection, sequence)).collect();
            for (connection, sequence) in lost {
                self.unassign_entries(queue, (incarnation, connection), &[sequence], true, effects);
            }
            let Some(session) = self.sessions.get_mut(&queue) else { continue };
            session.assignments.iter_mut().for_each(|assignments| assignments.clear_connections_of(incarnation));
            session.rows.queue_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
    }

    pub(crate) fn leave_group(&mut self, queue: SessionId, member: (ShardId, SessionId)) {
        let Some(session) = self.sessions.get_mut(&queue) else { return };
        if session.assignments.as_mut().is_some_and(|assignments| assignments.mark_session_unsubscribed(member)) {
            self.groups_with_departed_members.insert(queue);
            session.rows.queue_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
    }

    /// Whether a shared subscription's queue still has `next` as its next sequence, and no member holds any of its
    /// messages.
    pub(crate) fn is_idle_group(&self, queue: SessionId, next: u64) -> bool {
        let is_idle = |session: &Session| {
            session.assignments.is_some() && session.queue.next_sequence() == next && session.held().next().is_none()
        };
        self.session(queue).is_some_and(is_idle)
    }
}
