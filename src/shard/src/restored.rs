//! A copy of a shard that goes on elsewhere, some time after it was made.
//!
//! Nobody knows what the clients have got and sent between the copy and the end of the broker that it is of. So the state
//! becomes one that is right whatever that was:
//!
//! - Every message in a queue may have been sent, so it carries DUP [MQTT-3.3.1-1].
//! - New messages get packet identifiers that lie far from those in use then. A client may still wait for the end of a QoS 2
//!   message, and would take another one with its identifier for a repetition.
//! - The time in between does not count against sessions and wills.

use crate::apply::mark_dirty;
use crate::op::STANDALONE;
use crate::shard::Shard;
use nightjar_base::{SessionId, Wall};

/// How many packet identifiers are left out: half of all.
const SKIPPED_SEQUENCES: u64 = 32_768;
/// A client with so many messages in its queue gets these first, with the identifiers that they had. The row of a long queue
/// would have to list the gap.
const LONG_QUEUE: u64 = 4_096;

impl Shard {
    /// Turns a copy that was made at `copied` into the state of a node that starts at `now`.
    ///
    /// It is for the tables: [freeze](Self::freeze) it and load it again before anything is applied.
    pub fn resume_copy(&mut self, copied: Wall, now: Wall) {
        let away = now.0.saturating_sub(copied.0);
        let later = |at: Option<Wall>| at.map(|at| Wall(at.0.saturating_add(away)));
        let sessions: Vec<SessionId> = self.sessions.values().map(|session| session.id).collect();
        for id in sessions {
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            // Those that were connected are detached at the start, as after a crash.
            session.incarnation = STANDALONE;
            session.expires = later(session.expires);
            session.will_due = later(session.will_due);
            match &mut session.assignments {
                Some(assignments) => assignments.forget_incarnations(),
                None => {
                    session.mark_all_maybe_sent();
                    // What has expired and was only waiting then is not sent.
                    session.queue.record_empty_flight();
                    if session.queue.len() < LONG_QUEUE {
                        session.queue.skip(SKIPPED_SEQUENCES);
                    }
                }
            }
            session.rows.session_row_dirty = true;
            session.rows.queue_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
        self.batch_dedup.clear();
        self.applied += 1;
    }
}
