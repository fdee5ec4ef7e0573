//! What an import does to a shard beside operations. No log has these changes, so they are for the tables of a folder that no
//! broker uses: [freeze](Shard::freeze) the shard, and load it again before it serves.

use crate::apply::mark_dirty;
use crate::codec::RetainedV1;
use crate::shard::Shard;
use nightjar_base::{Change, SessionId, Wall};
use nightjar_mqtt::Message;
use std::sync::Arc;

impl Shard {
    /// Leaves out the next `count` sequences of a queue, and so their packet identifiers.
    pub fn skip_sequences(&mut self, id: SessionId, count: u64) {
        let Some(session) = self.sessions.get_mut(&id).filter(|_| count > 0) else { return };
        session.skip_sequences(count, self.ledger.is_some());
        session.rows.queue_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        self.applied += 1;
    }

    /// The entries of a queue before `first_unsent` may have been sent, and those of a session before `in_flight_end` were.
    pub fn record_sent(&mut self, id: SessionId, in_flight_end: u64, first_unsent: u64) {
        let Some(session) = self.sessions.get_mut(&id).filter(|_| first_unsent > 0) else { return };
        session.record_first_unsent(first_unsent);
        if session.assignments.is_none() {
            session.queue.extend_flight(in_flight_end);
            session.queue.record_empty_flight();
        }
        (session.rows.session_row_dirty, session.rows.queue_dirty) = (true, true);
        mark_dirty(&mut self.dirty_sessions, session);
        self.applied += 1;
    }

    /// The rows that retain `messages`, each since its time, without keeping any in memory. No other message, now or later,
    /// may be retained on one of their topics.
    #[must_use]
    pub fn pack_retained(&mut self, messages: Vec<(Arc<Message>, Wall)>) -> Vec<Change> {
        if messages.is_empty() {
            return Vec::new();
        }
        self.applied += 1;
        let index = self.applied;
        let messages: Vec<_> = messages.into_iter().map(|(message, at)| RetainedV1 { index, at, message }).collect();
        self.retained.pack_apart(self.id, &messages)
    }
}
