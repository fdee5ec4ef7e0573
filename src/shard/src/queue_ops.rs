//! Adds and removes queue entries, by the same rules for sessions, bridges and shared subscriptions.
//!
//! In-flight entries are never dropped and do not count towards the limits. When a queue is full, its policy decides
//! whether the new message or the oldest waiting message is dropped. With the refuse policy, the limit was checked at
//! admission ([`Shard::reserve`]), so the message is added even beyond the limit.

use crate::apply::mark_dirty;
use crate::deadlines::Deadline;
use crate::effect::{DropReason, Effect, Entry, GroupEntry, TakeResult};
use crate::ledger::{self, Reason};
use crate::op::{GroupTarget, PublishDetails, QueueLimits, Target};
use crate::publication_dedup::PublicationKind;
use crate::queue::ReleasedEntry;
use crate::session::Session;
use crate::shard::{Shard, Totals};
use crate::stored_entry::{ArrivalTime, StoredEntry};
use crate::streams::is_stream;
use crate::weight::Weight;
use nightjar_base::{Overflow, Owner, SessionId, Wall};
use nightjar_mqtt::Message;
use std::sync::Arc;

impl Shard {
    /// Queues a message for sessions and shared subscriptions, unless it is a duplicate.
    pub(crate) fn publish(
        &mut self,
        message: &Arc<Message>,
        targets: Vec<Target>,
        details: PublishDetails,
        effects: &mut Vec<Effect>,
    ) {
        let PublishDetails { publication, variants, groups, reservation_token } = details;
        self.release_reservations(reservation_token, message, &targets, &groups);
        for (message, targets) in &variants {
            self.release_reservations(reservation_token, message, targets, &[]);
        }
        if let Some((id, digest)) = publication
            && !self.publication_dedup.record_if_new(id, PublicationKind::Enqueued, digest)
        {
            // The message is a duplicate. Tell the members that were chosen for it that they will not get it.
            effects.extend(groups.into_iter().filter_map(|group| {
                let (share, holder) = (group.share, group.holder?);
                let entries = vec![(0, holder.packet_id, false)];
                Some(Effect::Taken(Box::new(TakeResult { queue: SessionId(0), share, holder, entries })))
            }));
            return;
        }
        self.enqueue(message, targets, effects);
        for (message, targets) in variants {
            self.enqueue(&message, targets, effects);
        }
        for group in groups {
            self.enqueue_for_group(message, group, effects);
        }
    }

    pub(crate) fn enqueue_for_session(&mut self, message: &Arc<Message>, target: Target, effects: &mut Vec<Effect>) {
        let Target { session: id, qos, retain, identifiers, share } = target;
        let weight = Weight::of_message(message, &identifiers);
        let identifiers = (!identifiers.is_empty()).then(|| Arc::from(identifiers));
        let message = Arc::clone(message);
        let mut entry = Entry { sequence: u64::MAX, message, qos, retain, identifiers, share, pubrec_received: false };
        let arrived = self.last_arrival_time();
        let is_queued = self.push_entry_with(id, weight, |session| {
            entry.sequence = session.queue.next_sequence();
            queue_has_room(session, weight).then(|| StoredEntry { entry: entry.clone(), arrived, history: None })
        });
        if !is_queued {
            if is_stream(id) {
                return self.append_to_stream(id, entry, arrived, effects);
            }
            if self.sessions.get(&id).is_none() {
                return effects.extend(orphaned_effect(id, &Entry { identifiers: None, ..entry }));
            }
            if !self.apply_overflow_policy(id, weight, effects) {
                return;
            }
            self.push(id, entry.clone(), weight);
        }
        effects.push(Effect::Queued { session: id, entry });
    }

    /// Adds a message to a shared subscription's queue, creating the queue if needed.
    fn enqueue_for_group(&mut self, message: &Arc<Message>, target: GroupTarget, effects: &mut Vec<Effect>) {
        let GroupTarget { share, qos, limits, holder, incarnation } = target;
        let queue = self.get_or_create_group_queue(&share, limits);
        let Some((session, freezer)) = self.sessions.get_mut_without_write(&queue) else { return };
        freezer.write_before_change(session);
        if session.limits != limits {
            session.limits = limits;
            self.crowded_queues.update_fill_level(session);
            session.rows.session_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
        let weight = Weight::of_message(message, &[]);
        let sequence = session.queue.next_sequence();
        if holder.is_none() && !queue_has_room(session, weight) && !self.apply_overflow_policy(queue, weight, effects) {
            return;
        }
        let (message, retain) = (message.clone(), message.retain);
        let entry = Entry { sequence, message, qos, retain, identifiers: None, share: None, pubrec_received: false };
        self.push(queue, entry.clone(), weight);
        if let Some(holder) = holder
            && let Some(session) = self.sessions.get_mut(&queue)
            && let Some(assignments) = &mut session.assignments
        {
            assignments.assign(&session.queue, sequence, holder);
        }
        effects.push(Effect::QueuedForGroup(Box::new(GroupEntry { queue, share, entry, holder, incarnation })));
    }

    pub(crate) fn get_or_create_group_queue(&mut self, share: &Arc<str>, limits: QueueLimits) -> SessionId {
        if let Some(&queue) = self.group_queue_ids.get(share) {
            return queue;
        }
        let id = self.allocate_session_id();
        let mut session = Session::new(id, Owner::Group(share).client_id().into(), limits);
        session.assignments = Some(Box::default());
        mark_dirty(&mut self.dirty_sessions, &mut session);
        self.sessions.insert(id, Box::new(session));
        self.group_queue_ids.insert(share.clone(), id);
        id
    }

    /// Applies the overflow policy of a full queue. Returns false if the new message must be dropped.
    fn apply_overflow_policy(&mut self, id: SessionId, weight: Weight, effects: &mut Vec<Effect>) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return false };
        let (limits, bytes) = (session.limits, weight.bytes());
        let can_fit = limits.messages > 0 && bytes <= limits.bytes;
        let (messages, waiting_bytes) = session.waiting();
        let is_over_limits = messages > limits.messages || waiting_bytes > limits.bytes;
        let drops_oldest = match limits.policy {
            // The limit was already checked when the message was accepted, before this operation was submitted.
            Overflow::Refuse if can_fit => return true,
            Overflow::DropOldest => can_fit && !session.exceeds_lowered_limit(),
            Overflow::ReplaceOldest => can_fit && !is_over_limits,
            Overflow::DropNewest | Overflow::Refuse => false,
        };
        session.ledger.is_over_limit &= is_over_limits;
        mark_dirty(&mut self.dirty_sessions, session);
        session.rows.queue_row_dirty = true;
        loop {
            let (messages, waiting_bytes) = session.waiting();
            if limits.reached(messages, waiting_bytes, bytes).is_none() {
                return true;
            }
            let reason = match (messages >= limits.messages, bytes > limits.bytes) {
                (_, true) => DropReason::TooLarge,
                (true, _) => DropReason::Messages,
                _ => DropReason::Bytes,
            };
            let oldest = session.oldest_waiting().filter(|_| drops_oldest);
            effects.push(Effect::Dropped { session: id, sequence: oldest, reason });
            ledger::count_undelivered(&mut self.ledger, session, Reason::QueueFull, 1);
            let Some(oldest) = oldest else {
                session.ledger.exceptions.iter_mut().for_each(|exceptions| exceptions.never_queued += 1);
                return false;
            };
            remove_queue_entry(session, oldest, &mut self.totals, false);
            match &mut session.assignments {
                Some(assignments) => assignments.start_waiting_search_after(oldest),
                None => session.queue.start_waiting_search_after(oldest),
            }
        }
    }

    pub(crate) fn last_arrival_time(&self) -> Option<ArrivalTime> {
        self.ledger.as_ref()?.last_arrival
    }

    fn push(&mut self, id: SessionId, entry: Entry, weight: Weight) {
        self.push_stored_entry(id, StoredEntry { entry, arrived: self.last_arrival_time(), history: None }, weight);
    }

    pub(crate) fn push_stored_entry(&mut self, id: SessionId, entry: StoredEntry, weight: Weight) {
        self.push_entry_with(id, weight, |_| Some(entry));
    }

    /// Appends the entry that `entry_for` returns, if any, looking up the session only once. Returns whether an entry
    /// was appended.
    #[inline]
    fn push_entry_with(
        &mut self,
        id: SessionId,
        weight: Weight,
        entry_for: impl FnOnce(&Session) -> Option<StoredEntry>,
    ) -> bool {
        let Some((session, freezer)) = self.sessions.get_mut_without_write(&id) else { return false };
        let Some(entry) = entry_for(session) else { return false };
        let expires = entry.message.expires;
        self.added_bytes.add(&entry.message, weight);
        session.queue.push(entry, weight);
        self.crowded_queues.update_fill_level(session);
        self.totals.message_count += 1;
        self.totals.queued_bytes += weight.bytes();
        self.totals.unfrozen_bytes += weight.bytes();
        session.rows.queue_row_dirty = true;
        if freezer.is_write_pending(session) {
            if session.rows.appended_during_freeze == 0 {
                self.dirty_sessions.push_without_setting_flag(id);
            }
            session.rows.appended_during_freeze += 1;
        } else {
            mark_dirty(&mut self.dirty_sessions, session);
        }
        if let Some(at) = expires {
            self.schedule_message_expiry(id, at);
        }
        true
    }

    /// Moves the queue's message expiry deadline to `at`, unless the current deadline is earlier.
    pub(crate) fn schedule_message_expiry(&mut self, id: SessionId, at: Wall) {
        let Some((session, _)) = self.sessions.get_mut_without_write(&id) else { return };
        let known = &mut session.queue.expiry_deadline;
        if known.is_none_or(|known| at < known) {
            if let Some(known) = known.replace(at) {
                self.deadlines.clear(known, Deadline::Messages(id));
            }
            self.deadlines.set(at, Deadline::Messages(id));
        }
    }

    pub(crate) fn drop_expired_messages(&mut self, id: SessionId, now: Wall, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        for sequence in session.expired_entries(now).collect::<Vec<_>>() {
            remove_queue_entry(session, sequence, &mut self.totals, false);
            ledger::count_undelivered(&mut self.ledger, session, Reason::Expired, 1);
            effects.push(Effect::Dropped { session: id, sequence: Some(sequence), reason: DropReason::Expired });
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn remove_entries(&mut self, id: SessionId, sequences: &[u64]) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        for &sequence in sequences {
            if !remove_queue_entry(session, sequence, &mut self.totals, false) {
                if session.queue.record_pubcomp(sequence) {
                    session.forget_packet_id(sequence);
                }
                if let Some(assignments) = &mut session.assignments {
                    assignments.record_entry_removal(&session.queue, sequence, false);
                }
            }
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn record_pubrecs(&mut self, id: SessionId, sequences: &[u64], effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        for &sequence in sequences {
            // A repeated PUBREC is answered with PUBREL again. So is a PUBREC for an entry that was dropped after it
            // was sent, because the client has the message and waits for PUBREL.
            if remove_queue_entry(session, sequence, &mut self.totals, true) || session.queue.record_pubrec(sequence) {
                let holder = session
                    .assignments
                    .as_ref()
                    .and_then(|assignments| assignments.holders_by_sequence().get(&sequence))
                    .copied()
                    .map(Box::new);
                effects.push(Effect::PubrecReceived { session: id, sequence, holder });
            }
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn set_send_window(&mut self, client_id: &str, epoch: u64, window: u16) {
        let Some(id) = self.session_id_by_client(client_id) else { return };
        let Some(session) = self.sessions.get_mut(&id).filter(|session| session.epoch == epoch) else { return };
        session.queue.open_window(window);
        if !session.attached {
            session.queue.close_window(session.first_unsent());
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn set_packet_ids(&mut self, id: SessionId, packet_ids: Vec<(u64, u16)>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        // Skip entries whose delivery has completed in the meantime.
        let queue = &session.queue;
        let open = |sequence| {
            sequence >= queue.next_sequence() || queue.has_entry(sequence) || queue.is_awaiting_pubcomp(sequence)
        };
        let open: Vec<(u64, u16)> = packet_ids.into_iter().filter(|(sequence, _)| open(*sequence)).collect();
        if open.is_empty() {
            return;
        }
        session.explicit_packet_ids.get_or_insert_default().extend(open);
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn set_queue_limits(&mut self, sessions: &[SessionId], limits: QueueLimits) {
        for id in sessions {
            let Some(session) = self.sessions.get_mut(id) else { continue };
            session.change_limits(limits, self.ledger.is_some());
            self.crowded_queues.update_fill_level(session);
            session.rows.session_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
    }
}

/// Returns [`Effect::Orphaned`] for an entry of an ended session, if a shared subscription with a hash-based strategy
/// routed it there. The `share` of such an entry ends with a zero byte and the strategy's key.
pub(crate) fn orphaned_effect(session: SessionId, entry: &Entry) -> Option<Effect> {
    entry.share.as_ref()?.contains('\0').then(|| Effect::Orphaned { session, entry: Box::new(entry.clone()) })
}

/// The name of a queue: the client ID of a session, or `$share/group/filter` for a shared subscription.
pub(crate) fn queue_name(session: &Session) -> Arc<str> {
    match session.owner() {
        Owner::Group(share) => share.into(),
        _ => Arc::clone(&session.client_id),
    }
}

/// Removes one entry from a queue and updates the totals. Returns whether the entry existed.
pub(crate) fn remove_queue_entry(session: &mut Session, sequence: u64, totals: &mut Totals, received: bool) -> bool {
    if !session.queue.has_entry(sequence) {
        return false;
    }
    if let Some(assignments) = &mut session.assignments {
        assignments.record_entry_removal(&session.queue, sequence, received);
    }
    let released = if received {
        session.queue.release_on_pubrec(sequence)
    } else {
        session.queue.remove_and_refill_window(sequence)
    };
    let Some(ReleasedEntry { bytes, was_in_memory }) = released else { return false };
    if !received {
        session.forget_packet_id(sequence);
    }
    totals.message_count -= 1;
    totals.queued_bytes -= bytes;
    if was_in_memory {
        totals.unfrozen_bytes -= bytes;
    }
    true
}

fn queue_has_room(session: &Session, weight: Weight) -> bool {
    let (messages, bytes) = session.waiting();
    session.queue.has_window_room() || session.limits.reached(messages, bytes, weight.bytes()).is_none()
}
