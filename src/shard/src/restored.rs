//! A copy of a shard that goes on elsewhere, some time after it was made.
//!
//! Nobody knows what the clients have got and sent between the copy and the end of the broker that it is of. So the state
//! becomes one that is right whatever that was:
//!
//! - Every message in a queue may have been sent, so it carries DUP [MQTT-3.3.1-1].
//! - New messages get packet identifiers that lie far from those in use then. A client may still wait for the end of a QoS 2
//!   message, and would take another one with its identifier for a repetition.
//! - The time in between does not count against sessions and wills.
//! - Other shards were copied at other moments, and may name sessions and publications that this one does not know.
//!
//! All of this is for the tables: [freeze](Shard::freeze) the shard and load it again before anything is applied.

use crate::apply::mark_dirty;
use crate::op::{PublicationId, STANDALONE};
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{SessionId, Wall};

/// How many packet identifiers are left out at least: half of all.
const SKIPPED_SEQUENCES: u64 = 32_768;
/// A client with so many messages in its queue gets these first, with the identifiers that they had. The row of a long queue
/// would have to list the gap.
const LONG_QUEUE: u64 = 4_096;
/// How many numbers of sessions are left out: more than are given out while a backup is made.
const SKIPPED_SESSIONS: u64 = 1 << 32;

impl Shard {
    /// Turns a copy that was made at `copied` into the state of a node that starts at `now`.
    pub fn resume_copy(&mut self, copied: Wall, now: Wall) {
        self.delay_sessions(copied, now);
        for id in self.queue_ids() {
            // The broker makes dead letters of the messages that have exceeded a bridge's `queue_age`.
            if !self.session(id).is_some_and(|session| session.client_id.starts_with("$bridge/")) {
                self.drop_expired(id, now, &mut Vec::new());
            }
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            // Those that were connected are detached at the start, as after a crash.
            session.incarnation = STANDALONE;
            session.mark_all_maybe_sent();
            match &mut session.assignments {
                Some(assignments) => assignments.forget_incarnations(),
                None => {
                    // What expires and was only waiting then is not sent.
                    session.queue.record_empty_flight();
                    if session.queue.len() < LONG_QUEUE {
                        session.skip_sequences(SKIPPED_SEQUENCES, self.ledger.is_some());
                    }
                }
            }
            session.rows.session_row_dirty = true;
            session.rows.queue_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
        // A login may have ended after the copy was made.
        self.records.remove_expired(Wall(u64::MAX));
        self.next_session += SKIPPED_SESSIONS;
        self.batch_dedup.clear();
        self.applied += 1;
    }

    /// Leaves out up to a quarter of all packet identifiers more, as `random` says: clients may also wait for a broker that
    /// was restored before. The few sessions that `is_bridge` knows get their gap behind a long queue too.
    pub fn widen_gaps(&mut self, random: u64, is_bridge: &dyn Fn(&str) -> bool) {
        let more = random % (SKIPPED_SEQUENCES / 2);
        let gap = |session: &Session| match session.queued() < LONG_QUEUE {
            true => Some((session.id, more)),
            false => is_bridge(&session.client_id).then_some((session.id, SKIPPED_SEQUENCES + more)),
        };
        for (id, count) in self.sessions().filter_map(gap).collect::<Vec<_>>() {
            self.skip_sequences(id, count);
        }
    }

    /// The time from `since` to `now` does not count against sessions and wills. The shard stays at its index.
    pub fn delay_sessions(&mut self, since: Wall, now: Wall) {
        let away = now.0.saturating_sub(since.0);
        let later = |at: Option<Wall>| at.map(|at| Wall(at.0.saturating_add(away)));
        for id in self.queue_ids() {
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            if session.expires.is_some() || session.will_due.is_some() {
                (session.expires, session.will_due) = (later(session.expires), later(session.will_due));
                session.rows.session_row_dirty = true;
                mark_dirty(&mut self.dirty_sessions, session);
                // So that there is something to freeze.
                self.frozen_applied = 0;
            }
        }
    }

    /// The QoS 2 messages of this shard's sessions that a cluster has taken, and that their clients have not released.
    pub fn open_publications(&self) -> impl Iterator<Item = PublicationId> {
        let of_session = move |session: &'_ Session| {
            let place = (self.id, session.id);
            let id = move |packet_id: &u16| PublicationId { session: place, number: (*packet_id).into() };
            session.inbound().iter().map(id).collect::<Vec<_>>()
        };
        self.sessions().flat_map(of_session).filter(|id| self.has_publication(*id))
    }

    /// Forgets all publications that are not open. Nothing else would, and a new message could be taken for one of them.
    pub fn keep_publications(&mut self, is_open: &dyn Fn(PublicationId) -> bool) {
        for session in self.publishers().collect::<Vec<_>>() {
            let is_over = |number: &u64| !is_open(PublicationId { session, number: *number });
            let numbers: Vec<u64> = self.publication_numbers(session).filter(is_over).collect();
            if !numbers.is_empty() {
                self.publication_dedup.forget(session, &numbers);
                self.applied += 1;
            }
        }
    }

    /// The sessions, and the queues of shared subscriptions.
    fn queue_ids(&self) -> Vec<SessionId> {
        self.sessions.values().map(|session| session.id).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::op::{NEVER, Op, QueueLimits, Target};
    use nightjar_base::ShardId;
    use nightjar_mqtt::{Message, QoS};
    use std::sync::Arc;

    fn apply(shard: &mut Shard, op: Op) {
        shard.apply_op(shard.applied() + 1, op, &mut Vec::new());
    }

    fn attach(shard: &mut Shard, name: &str) -> SessionId {
        let (client_id, limits, now) = (name.into(), QueueLimits::UNLIMITED, Wall(0));
        apply(
            shard,
            Op::Attach { client_id, user: None, clean_start: true, expiry: NEVER, epoch: 1, will: None, limits, now },
        );
        shard.session_id_by_client(name).unwrap()
    }

    fn message() -> Arc<Message> {
        Arc::new(Message::new("t", &[], b"x"))
    }

    #[test]
    fn no_new_session_gets_a_number_that_another_shard_may_know() {
        let mut shard = Shard::new(ShardId(0));
        shard.resume_copy(Wall(0), Wall(0));
        assert!(attach(&mut shard, "new").0 > SKIPPED_SESSIONS);
    }

    #[test]
    fn a_bridge_gets_its_gap_behind_a_long_queue_too() {
        let mut shard = Shard::new(ShardId(0));
        let sessions = ["bridge", "client"].map(|name| attach(&mut shard, name));
        let target =
            |session| Target { session, qos: QoS::ExactlyOnce, retain: false, identifiers: Vec::new(), share: None };
        for _ in 0..LONG_QUEUE {
            apply(&mut shard, Op::Enqueue { message: message(), targets: sessions.map(target).into(), now: Wall(0) });
        }
        shard.resume_copy(Wall(0), Wall(0));
        shard.widen_gaps(5, &|name| name == "bridge");
        let next = sessions.map(|id| shard.session(id).unwrap().next_sequence() - LONG_QUEUE - 1);
        assert_eq!((next, shard.queued_messages()), ([SKIPPED_SEQUENCES + 5, 0], 2 * LONG_QUEUE));
    }

    #[test]
    fn only_open_publications_stay_known() {
        let mut shard = Shard::new(ShardId(0));
        let session = attach(&mut shard, "p");
        let id = |number| PublicationId { session: (ShardId(0), session), number };
        for id in [7, 8].map(id) {
            let (targets, variants) = Default::default();
            apply(&mut shard, Op::EnqueueOnce { id, digest: 1, message: message(), targets, variants, now: Wall(0) });
        }
        apply(&mut shard, Op::InboundReceived { session, packet_id: 7 });
        let open: Vec<_> = shard.open_publications().collect();
        shard.keep_publications(&|id| open.contains(&id));
        assert_eq!([7, 8].map(|number| shard.has_publication(id(number))), [true, false]);
    }
}
