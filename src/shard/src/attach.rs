//! The session lifecycle: attaching and detaching connections, completing wills and ending sessions.

use crate::apply::mark_dirty;
use crate::deadlines::Deadline;
use crate::effect::Effect;
use crate::ledger::{self, Reason};
use crate::op::{NEVER, QueueLimits, STANDALONE, Will};
use crate::queue_ops::{orphaned_effect, queue_name};
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{SessionId, Wall};
use std::sync::Arc;

/// The properties of a connection that attaches to its session.
pub(crate) struct AttachingConnection {
    pub(crate) incarnation: u64,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) expiry_seconds: u32,
    pub(crate) epoch: u64,
    pub(crate) will: Option<Box<Will>>,
    pub(crate) limits: QueueLimits,
}

impl Shard {
    /// Whether the client ID's session belongs to a different user. A session without a user name has no owner.
    pub(crate) fn belongs_to_other_user(&self, client_id: &str, user: Option<&str>) -> bool {
        self.session_by_client(client_id).and_then(Session::user).is_some_and(|owner| Some(&**owner) != user)
    }

    /// Attaches a connection to its client's session. Creates the session if there is none to resume.
    pub(crate) fn attach(
        &mut self,
        client_id: Arc<str>,
        clean_start: bool,
        attachment: AttachingConnection,
        now: Wall,
        effects: &mut Vec<Effect>,
    ) {
        let AttachingConnection { incarnation, user, expiry_seconds: expiry, epoch, will, limits } = attachment;
        if let Some(id) = self.session_id_by_client(&client_id)
            && let Some(session) = self.sessions.get_mut(&id)
        {
            // A connection on another process may still have the session, with its last operations in flight. The
            // broker closes the old connection before it attaches, so this only happens when two connections race.
            let is_elsewhere = session.attached && session.incarnation != incarnation;
            // A session without an expiry interval ends with its connection: there is nothing to resume
            // [MQTT-3.1.2-6 in 3.1.1].
            let resumes = !clean_start && session.expiry_seconds != 0 && !session.is_expired(now);
            // The previous connection's will must be published first. The broker publishes the will and then retries
            // the attach. A standalone node instead publishes the will when the connection detaches.
            if incarnation != STANDALONE && (is_elsewhere || session.owes_will(resumes, now)) {
                return effects.push(Effect::NotAttached { incarnation, epoch });
            }
            if resumes {
                if let Some(at) = session.will_due_at.take() {
                    self.deadlines.clear(at, Deadline::Will(id));
                }
                if let Some(at) = session.expires_at.take() {
                    self.deadlines.clear(at, Deadline::Expiry(id));
                }
                if session.attached && session.incarnation != incarnation {
                    session.mark_all_maybe_sent();
                }
                // Reset the send window, because the new connection sets its own.
                session.queue.close_window(u64::MAX);
                session.rows.queue_row_dirty = true;
                (session.user, session.expiry_seconds, session.incarnation, session.epoch) =
                    (user, expiry, incarnation, epoch);
                session.will = will;
                session.change_limits(limits, self.ledger.is_some());
                self.crowded_queues.update_fill_level(session);
                session.ledger.has_own_expiry = false;
                session.set_login(None);
                session.attached = true;
                session.rows.session_row_dirty = true;
                mark_dirty(&mut self.dirty_sessions, session);
                self.sessions.attached_ids.insert(id);
                effects.push(Effect::Attached { session: id, client_id, incarnation, epoch, present: true });
                return;
            }
            if clean_start {
                self.end_session(id, effects);
            } else {
                self.expire_session(id, now, effects);
            }
        }
        let id = self.allocate_session_id();
        let blank = Session::new(id, client_id.clone(), limits);
        let mut session =
            Box::new(Session { user, epoch, attached: true, incarnation, expiry_seconds: expiry, will, ..blank });
        mark_dirty(&mut self.dirty_sessions, &mut session);
        self.sessions.insert(id, session);
        effects.push(Effect::Attached { session: id, client_id, incarnation, epoch, present: false });
    }

    pub(crate) fn record_first_unsent(&mut self, id: SessionId, epoch: u64, first_unsent: u64) {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.attached && session.epoch == epoch) {
            session.record_first_unsent(first_unsent);
        }
    }

    pub(crate) fn detach(
        &mut self,
        id: SessionId,
        epoch: u64,
        expiry: Option<u32>,
        discard_will: bool,
        now: Wall,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.detach(id, epoch) else { return };
        session.queue.close_window(session.first_unsent());
        session.rows.queue_row_dirty = true;
        let incarnation = std::mem::replace(&mut session.incarnation, STANDALONE);
        if incarnation != STANDALONE {
            effects.push(Effect::Detached { session: id, client_id: session.client_id.clone(), incarnation, epoch });
        }
        // If DISCONNECT raised the session expiry interval, the broker may have capped the new interval, so that
        // interval does not count as the client's choice.
        session.ledger.has_own_expiry &= expiry.is_none_or(|expiry| expiry <= session.expiry_seconds);
        session.expiry_seconds = expiry.unwrap_or(session.expiry_seconds);
        if discard_will {
            session.will = None;
        }
        if session.expiry_seconds == 0 && session.will.is_none() {
            return self.end_session(id, effects);
        }
        session.expires_at = (session.expiry_seconds != NEVER).then(|| now.plus_seconds(session.expiry_seconds.into()));
        session.will_due_at =
            session.will.as_ref().map(|will| now.plus_seconds(will.due_after(session.expiry_seconds).into()));
        if let Some(at) = session.will_due_at {
            self.deadlines.set(at, Deadline::Will(id));
        }
        // Without an expiry interval the session exists only for its will, and ends with `WillDone`.
        if let Some(at) = session.expires_at.filter(|_| session.expiry_seconds != 0) {
            self.deadlines.set(at, Deadline::Expiry(id));
        }
        session.rows.session_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        if let Some(at) = session.queue.next_expiry(Wall(0)) {
            self.schedule_message_expiry(id, at);
        }
    }

    /// Detaches all sessions that were connected to a broker process that has ended. All their queued messages count as
    /// possibly sent.
    pub(crate) fn detach_sessions_of_process(&mut self, incarnation: u64, now: Wall, effects: &mut Vec<Effect>) {
        let lost: Vec<(SessionId, u64)> =
            self.sessions_at(incarnation).map(|session| (session.id, session.epoch)).collect();
        for (id, epoch) in lost {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.mark_all_maybe_sent();
            }
            self.detach(id, epoch, None, false, now, effects);
        }
    }

    pub(crate) fn clear_published_will(&mut self, id: SessionId, epoch: u64, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get_mut(&id).filter(|session| session.epoch == epoch) else { return };
        session.will = None;
        if let Some(at) = session.will_due_at.take() {
            self.deadlines.clear(at, Deadline::Will(id));
        }
        if session.expiry_seconds == 0 && !session.attached {
            return self.end_session(id, effects);
        }
        session.rows.session_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn allocate_session_id(&mut self) -> SessionId {
        self.next_session_id += 1;
        SessionId(self.next_session_id - 1)
    }

    /// Ends a session as its client has requested.
    pub(crate) fn end_session(&mut self, id: SessionId, effects: &mut Vec<Effect>) {
        self.end_session_with_reason(id, Reason::ClientRequest, Wall::default(), effects);
    }

    /// Ends a session whose expiry interval has passed.
    pub(crate) fn expire_session(&mut self, id: SessionId, now: Wall, effects: &mut Vec<Effect>) {
        let is_own =
            self.session(id).is_some_and(|session| session.expiry_seconds == 0 || session.ledger.has_own_expiry);
        self.end_session_with_reason(
            id,
            if is_own { Reason::ClientRequest } else { Reason::SessionExpired },
            now,
            effects,
        );
    }

    /// Ends a session. `reason` decides whether its messages become dead letters.
    pub(crate) fn end_session_with_reason(
        &mut self,
        id: SessionId,
        reason: Reason,
        now: Wall,
        effects: &mut Vec<Effect>,
    ) {
        let Some(mut session) = self.sessions.remove(&id) else { return };
        self.crowded_queues.remove(&mut session);
        if session.assignments.is_some() {
            self.group_queue_ids.remove(&queue_name(&session));
            self.groups_with_departed_members.remove(&id);
        }
        if let Some(at) = session.queue.expiry_deadline {
            self.deadlines.clear(at, Deadline::Messages(id));
        }
        if let Some(at) = session.will_due_at {
            self.deadlines.clear(at, Deadline::Will(id));
        }
        if let Some(at) = session.expires_at {
            self.deadlines.clear(at, Deadline::Expiry(id));
        }
        self.totals.message_count -= session.queue.len();
        self.totals.queued_bytes -= session.queue.bytes();
        self.totals.subscription_count -= session.subscriptions.len() as u64;
        if session.may_have_shared() {
            effects.extend(
                session
                    .queue
                    .in_memory_entries_from(session.first_unsent())
                    .filter_map(|entry| orphaned_effect(id, entry)),
            );
        }
        effects.push(Effect::Ended {
            session: id,
            client_id: Arc::clone(&session.client_id),
            subscriptions: session.subscriptions.iter().map(|(filter, _)| Arc::clone(filter)).collect(),
        });
        let queued = session.queued();
        ledger::count_undelivered(&mut self.ledger, &mut session, reason, queued);
        if queued > 0 && reason.keeps_message() && self.has_ledger() {
            return self.keep_as_dead_letters(*session, reason, now);
        }
        self.totals.unfrozen_bytes -= session.queue.unfrozen_bytes();
        self.deleted_rows.delete_session(&session);
    }
}
