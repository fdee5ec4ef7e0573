//! Changes that an import makes to a shard directly, without operations. They are not journaled, so no broker may be
//! using the data directory. [Freeze](Shard::freeze) the shard and reload it before it serves clients.

use crate::apply::mark_dirty;
use crate::codec::RetainedV1;
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{Change, SessionId, Wall};
use nightjar_mqtt::Message;
use std::sync::Arc;

impl Shard {
    /// Skips the next `count` sequences of a queue, and thereby their packet identifiers.
    pub fn skip_sequences(&mut self, id: SessionId, count: u64) {
        let Some(session) = self.sessions.get_mut(&id).filter(|_| count > 0) else { return };
        session.skip_sequences(count, self.ledger.is_some());
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        self.applied_index += 1;
    }

    /// Records that the entries before `first_unsent` may have been sent. In a session's queue, the entries before
    /// `in_flight_end` also become in flight.
    pub fn record_sent(&mut self, id: SessionId, in_flight_end: u64, first_unsent: u64) {
        let Some(session) = self.sessions.get_mut(&id).filter(|_| first_unsent > 0) else { return };
        session.record_first_unsent(first_unsent);
        if session.assignments.is_none() {
            session.queue.extend_in_flight(in_flight_end);
            session.queue.record_nothing_in_flight();
        }
        (session.rows.session_row_dirty, session.rows.queue_row_dirty) = (true, true);
        mark_dirty(&mut self.dirty_sessions, session);
        self.applied_index += 1;
    }

    /// Removes an entry that the import queues again, from a queue or from the dead letters. The entry counts neither
    /// as delivered nor as undelivered.
    pub fn withdraw_entry(&mut self, id: SessionId, sequence: u64) {
        if let Some(info) = self.sessions.get_any_queue(&id).and_then(Session::dead_letter_info) {
            self.remove_dead_letters(id, &[sequence], None);
            if let Some(count) = self.ledger.as_mut().and_then(|ledger| ledger.undelivered.get_mut(&info.reason)) {
                *count = count.saturating_sub(1);
            }
        } else {
            self.enable_ledger();
            self.remove_entries(id, &[sequence]);
            if let Some(session) = self.sessions.get_mut(&id) {
                session.ledger.uncounted += 1;
            }
        }
        self.applied_index += 1;
    }

    /// Makes a disconnected session's expiry interval count from `now`, unless that would shorten its life.
    pub fn restart_session_expiry(&mut self, id: SessionId, now: Wall) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.expires_at = session.expires_at.map(|at| at.max(now.plus_seconds(session.expiry_seconds.into())));
        session.rows.session_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        self.applied_index += 1;
    }

    /// Encodes retained messages, each with the time it was retained, as rows without keeping them in memory. The
    /// caller must not retain any other message on their topics, before or afterwards.
    #[must_use]
    pub fn pack_retained(&mut self, messages: Vec<(Arc<Message>, Wall)>) -> Vec<Change> {
        if messages.is_empty() {
            return Vec::new();
        }
        self.applied_index += 1;
        let index = self.applied_index;
        let messages: Vec<_> = messages.into_iter().map(|(message, at)| RetainedV1 { index, at, message }).collect();
        self.retained.pack_rows_for_import(self.id, &messages)
    }
}
