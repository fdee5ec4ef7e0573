//! Applies operations to a shard. This code never reads the tables, and its results do not depend on when checkpoints
//! are taken.

use crate::attach::AttachingConnection;
use crate::deadlines::Deadline;
use crate::delayed::DelayedMessage;
use crate::dirty::DirtyList;
use crate::effect::Effect;
use crate::large_messages::LONG_MESSAGE_BYTES;
use crate::ledger::Reason;
use crate::loaded;
use crate::op::{Op, RetainedDelivery, STANDALONE, Subscription, Target};
use crate::publication_dedup::PublicationKind;
use crate::session::{RetainedCursor, Session, SubscriptionState};
use crate::shard::Shard;
use crate::stored_entry::ArrivalTime;
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::Message;
use std::sync::Arc;

impl Shard {
    /// Applies one operation of the log entry `index`. The caller must not begin a freeze (the capture of the shard's
    /// changes for a checkpoint) between operations with the same index.
    ///
    /// Never fails: an operation for a session or epoch that no longer exists is ignored.
    #[inline]
    pub fn apply(&mut self, index: u64, op: Op, effects: &mut Vec<Effect>) {
        self.begin_op(index, op, effects);
        while self.is_within_op() {
            self.continue_op(effects);
        }
    }

    /// Like [`Self::apply`], but leaves the queueing of a message with very many recipients to
    /// [`Self::continue_op`].
    #[expect(clippy::too_many_lines, reason = "one arm for each operation")]
    pub fn begin_op(&mut self, index: u64, mut op: Op, effects: &mut Vec<Effect>) {
        self.applied_index = index;
        // In a cluster, a newer operation can reach this shard before `ActivateProtocol` does.
        self.protocol = self.protocol.max(op.min_protocol());
        if matches!(op, Op::Subscribe { .. } | Op::Attach { .. } | Op::AttachFrom { .. } | Op::AttachOwn { .. }) {
            self.unfrozen_session_bytes += op.weight();
        }
        intern_long_messages(&mut op);
        if let Op::Enqueue { now, .. } | Op::EnqueueOnce { now, .. } | Op::Publish { now, .. } = &op {
            if self.ledger.is_none() {
                self.enable_ledger_for_streams(&op);
            }
            self.advance_arrival_time(*now);
        }
        match op {
            Op::Enqueue { message, targets, now: _ } => self.enqueue(&message, targets, effects),
            Op::RemoveEntries { session, sequences } => self.remove_entries(session, &sequences),
            Op::PubrecReceived { session, sequences } => self.record_pubrecs(session, &sequences, effects),
            Op::InboundReceived { session, packet_id } => self.record_inbound_publish(session, packet_id, 0),
            Op::InboundAccepted { session, packet_id, digest } => {
                self.record_inbound_publish(session, packet_id, digest)
            }
            Op::InboundReleased { session, packet_id } => self.release_inbound_packet_id(session, packet_id, effects),
            Op::Attach { client_id, user, clean_start, expiry, epoch, will, limits, now } => {
                let attachment = AttachingConnection {
                    incarnation: STANDALONE,
                    user,
                    expiry_seconds: expiry,
                    epoch,
                    will: will.map(Box::new),
                    limits,
                };
                self.attach(client_id, clean_start, attachment, now, effects);
            }
            Op::AttachOwn { incarnation, client_id, user, epoch, .. }
                if self.belongs_to_other_user(&client_id, user.as_deref()) =>
            {
                effects.push(Effect::NotAttached { incarnation, epoch });
            }
            Op::AttachFrom { incarnation, client_id, user, clean_start, expiry, epoch, will, limits, now }
            | Op::AttachOwn { incarnation, client_id, user, clean_start, expiry, epoch, will, limits, now } => {
                let attachment = AttachingConnection { incarnation, user, expiry_seconds: expiry, epoch, will, limits };
                self.attach(client_id, clean_start, attachment, now, effects);
            }
            Op::Detach { session, epoch, expiry, discard_will, first_unsent, now } => {
                self.record_first_unsent(session, epoch, first_unsent);
                self.detach(session, epoch, expiry, discard_will, now, effects);
            }
            Op::End { session } => self.end_session(session, effects),
            Op::WillDone { session, epoch } => self.clear_published_will(session, epoch, effects),
            Op::Subscribe { session, subscriptions, now } => self.subscribe(session, subscriptions, now, effects),
            Op::Unsubscribe { session, filters } => self.unsubscribe(session, filters, effects),
            Op::Retain { message, now } => self.retain_message(message, index, now),
            Op::RemoveRetained { topic, index } => {
                if self.retained.log_index_of(&topic) == Some(index) {
                    let growth = self.pending_retained_growth(&topic);
                    self.remove_retained(&topic);
                    self.update_retained_growth(&topic, growth);
                }
            }
            Op::QueueRetained { session, filter, entries, after } => {
                self.queue_retained_messages(session, &filter, entries, after, effects)
            }
            Op::Pin { key, message, now } => self.pinned_messages.add(key, message, now),
            Op::JoinPins { key, head, pieces, now } => self.pinned_messages.join_pieces(key, &head, &pieces, now),
            Op::Unpin { keys, now } => self.unpin(&keys, now),
            Op::QueuePinned { session, filter, key, qos, identifiers, now } => {
                // The pinned message can be missing only if the broker has already stopped sending retained messages
                // for this subscription. The operation would then be ignored anyway.
                if let Some(message) = self.pinned_messages.get_and_mark_used(key, now) {
                    self.added_bytes.mark_payload_already_counted(&message);
                    let after = Some(message.topic().into());
                    self.queue_retained_messages(
                        session,
                        &filter,
                        vec![RetainedDelivery { message, qos, identifiers }],
                        after,
                        effects,
                    );
                }
            }
            Op::Expire { session, now } => {
                if self.sessions.get(&session).is_some_and(|session| session.is_expired(now)) {
                    self.expire_session(session, now, effects);
                }
            }
            Op::DetachIncarnation { incarnation, now } => {
                self.detach_sessions_of_process(incarnation, now, effects);
                self.return_entries_of_incarnation(incarnation, effects);
                self.batch_dedup.fence_incarnation(incarnation, index);
            }
            Op::EnqueueOnce { id, digest, targets, variants, .. } if targets.is_empty() && variants.is_empty() => {
                self.publication_dedup.record_without_recipients(id, digest);
            }
            Op::EnqueueOnce { id, digest, message, targets, variants, now: _ } => {
                if self.publication_dedup.record_if_new(id, PublicationKind::Enqueued, digest) {
                    self.enqueue(&message, targets, effects);
                    for (message, targets) in variants {
                        self.enqueue(&message, targets, effects);
                    }
                }
            }
            Op::RetainOnce { id, digest, message, now } => {
                if self.publication_dedup.record_if_new(id, PublicationKind::Retained, digest) {
                    self.retain_message(message, index, now);
                }
            }
            Op::ForgetPublications { session, numbers } => {
                self.publication_dedup.forget_publications(session, &numbers)
            }
            Op::Publish { message, targets, details, now: _ } => self.publish(&message, targets, *details, effects),
            Op::Take { queue, share, holder, entries } => self.assign_entries(queue, share, *holder, &entries, effects),
            Op::Return { queue, holder, sequences, maybe_sent } => {
                self.unassign_entries(queue, holder, &sequences, maybe_sent, effects)
            }
            Op::Leave { queue, session } => self.leave_group(queue, session),
            Op::EndGroup { queue, next } | Op::RetireGroup { queue, next, .. } if !self.is_idle_group(queue, next) => {}
            Op::EndGroup { queue, .. } => self.end_session(queue, effects),
            Op::RetireGroup { queue, now, .. } => {
                self.end_session_with_reason(queue, Reason::SessionExpired, now, effects)
            }
            Op::Retire { session, epoch, reason, now } => {
                if self.session(session).is_some_and(|session| epoch.is_none_or(|epoch| epoch == session.epoch)) {
                    self.end_session_with_reason(session, reason, now, effects);
                }
            }
            Op::CountMissed { session, messages } => self.count_unqueued(session, Reason::Qos0Offline, messages),
            Op::CountOverflow { session, messages } => self.count_unqueued(session, Reason::QueueFull, messages),
            Op::SetBridgeOptions { session, options } => self.set_bridge_options(session, options),
            Op::ActivateProtocol { .. } => {}
            Op::EnableLedger => self.enable_ledger(),
            Op::SetOwnExpiry { client_id, epoch } => self.set_own_expiry(&client_id, epoch),
            Op::Discard { queue, reason, sequences } => {
                for sequence in sequences {
                    self.remove_entry_as_undelivered(queue, sequence, reason);
                }
            }
            Op::SetAside { queue, reason, entries, now } => self.move_to_dead_letters(queue, reason, entries, now),
            Op::KeepUnmatched { destination, messages, now } => {
                self.keep_unpublished(destination, None, Reason::Unmatched, messages, now)
            }
            Op::KeepDenied { client_id, user, message, now } => {
                self.keep_unpublished(client_id, user, Reason::PublishDenied, vec![message], now)
            }
            Op::ChangeRecords { changes, now } => {
                let keys = changes.iter().map(|change| Arc::clone(&change.key)).collect();
                effects.extend(self.records.apply(changes, now).then_some(Effect::RecordsChanged(keys)));
            }
            Op::RecordUnacknowledged { stream, message, retain, now } => {
                self.append_qos0_to_stream(stream, message, retain, now, effects)
            }
            Op::Erase { queue, sequences } => self.erase(queue, sequences),
            Op::TrimLog { log, before } => self.trim_log(log, before),
            Op::QueueFromStream { session, filter, from, to, entries } => {
                self.queue_from_stream((session, filter), (from, to), entries, effects)
            }
            Op::RequeueIf { change, session, entries, now } => {
                self.requeue_if_record_changes(*change, session, entries, now, effects)
            }
            Op::AppendToLog { log, messages, max_messages, now } => {
                self.append_to_log(&log, messages, max_messages, now)
            }
            Op::Requeue { source, target, entries } => self.requeue_entries(source, &target, entries, effects),
            Op::RemoveDeadLetters { queue, sequences, reason } => self.remove_dead_letters(queue, &sequences, reason),
            Op::SetWindow { client_id, epoch, window } => self.set_send_window(&client_id, epoch, window),
            Op::SetPacketIds { session, packet_ids } => self.set_packet_ids(session, packet_ids),
            Op::SetLimits { sessions, limits } => self.set_queue_limits(&sessions, limits),
            Op::DropExpired { session, now } => self.drop_expired_messages(session, now, effects),
            Op::Delay { delayed, publication } => self.add_delayed_message(
                DelayedMessage { publisher: None, ..DelayedMessage::clone(&delayed) },
                publication,
            ),
            Op::DelayFor { delayed, publisher, publication } => {
                self.add_delayed_message(
                    DelayedMessage { publisher: Some(publisher), ..DelayedMessage::clone(&delayed) },
                    publication,
                );
            }
            Op::SetDelayedAside { id, user, reason, delayed, now } => {
                self.move_delayed_to_dead_letters(id, Arc::unwrap_or_clone(delayed), user, reason, now)
            }
            Op::SetLogin { client_id, epoch, login } => self.record_login(&client_id, epoch, login),
            Op::RemoveDelayed { ids } => {
                ids.into_iter().for_each(|id| self.delayed.remove(self.id, id, &mut self.sessions.freezer));
            }
            Op::ChangeUsers { request, commands } => {
                effects.push(Effect::UsersChanged(Box::new(self.users.apply(request, commands))));
            }
            Op::AddUsers { request, commands } => {
                effects.push(Effect::UsersChanged(Box::new(self.users.directory.add_users(request, commands))));
            }
        }
    }

    /// Sets the arrival time of the entries that are queued next.
    pub(crate) fn advance_arrival_time(&mut self, now: Wall) {
        if let Some(ledger) = &mut self.ledger {
            ledger.last_arrival = ArrivalTime::next(ledger.last_arrival, now);
        }
    }

    fn subscribe(&mut self, id: SessionId, subscriptions: Vec<Subscription>, now: Wall, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        for Subscription { filter, options, replay } in subscriptions {
            if self.is_replicated {
                effects.push(Effect::Subscribed { session: id, filter: filter.clone(), options });
            }
            let subscribed = session.subscriptions.get_or_insert_with(filter.clone(), || {
                self.totals.subscription_count += 1;
                SubscriptionState {
                    options,
                    replay: None,
                    replay_requested_at: now,
                    stream_position: None,
                    row_number: 0,
                    part_count: 0,
                    dirty: false,
                }
            });
            subscribed.options = options;
            if replay {
                subscribed.replay = Some(RetainedCursor::Start);
                subscribed.replay_requested_at = now;
            }
            if !std::mem::replace(&mut subscribed.dirty, true) {
                session.rows.subscription_changes.get_or_insert_default().changed_filters.push(filter);
            }
        }
        mark_dirty(&mut self.dirty_sessions, session);
    }

    fn unsubscribe(&mut self, id: SessionId, filters: Vec<Arc<str>>, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        for filter in filters {
            let Some(subscribed) = session.subscriptions.remove(&filter) else { continue };
            self.totals.subscription_count -= 1;
            if subscribed.row_number != 0 {
                session
                    .rows
                    .subscription_changes
                    .get_or_insert_default()
                    .removed_rows
                    .push((subscribed.row_number, subscribed.part_count));
            }
            if self.is_replicated {
                effects.push(Effect::Unsubscribed { session: id, filter });
            }
        }
        mark_dirty(&mut self.dirty_sessions, session);
    }

    fn queue_retained_messages(
        &mut self,
        id: SessionId,
        filter: &str,
        entries: Vec<RetainedDelivery>,
        after: Option<Arc<str>>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let Some((filter, subscribed)) = session.subscriptions.get_key_value(filter) else { return };
        if subscribed.replay.is_none() {
            return;
        }
        let filter = filter.clone();
        let requested_at = subscribed.replay_requested_at;
        if let Some(subscribed) = session.subscriptions.get_mut(&filter) {
            subscribed.replay = after.map(RetainedCursor::After);
            if !std::mem::replace(&mut subscribed.dirty, true) {
                session.rows.subscription_changes.get_or_insert_default().changed_filters.push(filter);
            }
        }
        mark_dirty(&mut self.dirty_sessions, session);
        self.advance_arrival_time(requested_at);
        for RetainedDelivery { message, qos, identifiers } in entries {
            let message = loaded::intern(message, None);
            self.enqueue_for_session(
                &message,
                Target { session: id, qos, retain: true, identifiers, share: None },
                effects,
            );
        }
    }

    fn record_inbound_publish(&mut self, id: SessionId, packet_id: u16, digest: u64) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let inbound = session.inbound.get_or_insert_default();
        match inbound.packet_ids.binary_search(&packet_id) {
            Ok(at) => inbound.digests[at] = digest,
            Err(at) => {
                inbound.packet_ids.insert(at, packet_id);
                inbound.digests.insert(at, digest);
            }
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    fn release_inbound_packet_id(&mut self, id: SessionId, packet_id: u16, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if let Some(inbound) = &mut session.inbound
            && let Ok(at) = inbound.packet_ids.binary_search(&packet_id)
        {
            inbound.packet_ids.remove(at);
            inbound.digests.remove(at);
        }
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        effects.push(Effect::InboundReleased { session: id, packet_id });
    }

    fn retain_message(&mut self, message: Arc<Message>, index: u64, now: Wall) {
        let (topic, growth) = (message.clone(), self.pending_retained_growth(message.topic()));
        self.replace_retained(message, index, now);
        self.release_retained_reservation(topic.topic(), growth);
    }

    fn replace_retained(&mut self, message: Arc<Message>, index: u64, now: Wall) {
        if message.payload().is_empty() {
            return self.remove_retained(message.topic());
        }
        let expires = message.expires;
        let (topic, old) = self.retained.put(message, index, now, &mut self.sessions.freezer);
        if let Some(at) = old {
            self.deadlines.clear(at, Deadline::Retained(topic.clone()));
        }
        if let Some(at) = expires {
            self.deadlines.set(at, Deadline::Retained(topic));
        }
    }

    fn remove_retained(&mut self, topic: &str) {
        if let Some((topic, Some(at))) = self.retained.remove(topic, &mut self.sessions.freezer) {
            self.deadlines.clear(at, Deadline::Retained(topic));
        }
    }
}

/// Deduplicates the operation's long messages in memory. Otherwise each shard would keep its own copy of a message that
/// was decoded from the journal or received from another node.
fn intern_long_messages(op: &mut Op) {
    let (message, variants, now) = match op {
        Op::Enqueue { message, now, .. } => (message, &mut [][..], now),
        Op::EnqueueOnce { message, variants, now, .. } => (message, &mut variants[..], now),
        Op::Publish { message, details, now, .. } => (message, &mut details.variants[..], now),
        _ => return,
    };
    if message.size() >= LONG_MESSAGE_BYTES {
        for message in variants.iter_mut().map(|(message, _)| message).chain([message]) {
            *message = loaded::intern(Arc::clone(message), Some(*now));
        }
    }
}

/// Marks the session as changed, so that the next checkpoint writes it.
pub(crate) fn mark_dirty(dirty_sessions: &mut DirtyList<SessionId>, session: &mut Session) {
    dirty_sessions.mark_dirty(&mut session.rows.dirty, session.id);
}
