//! Prepares a shard that was restored from a backup.
//!
//! The messages that clients sent and received after the backup are unknown. The state is adjusted to be correct in
//! every case:
//!
//! - Every message in a queue may have been sent, so it carries DUP [MQTT-3.3.1-1].
//! - New messages get packet identifiers far from those in use at the backup. A client may still wait for the PUBREL of
//!   a QoS 2 message, and would treat a new message with the same identifier as a duplicate.
//! - The time since the backup does not count towards session expiry or will delays.
//! - Other shards were copied at other moments, and may refer to sessions and publications that this one does not know.
//!
//! These changes are only meant to be written to the tables: [freeze](Shard::freeze) the shard and reload it before
//! applying any operation.

use crate::apply::mark_dirty;
use crate::codec;
use crate::keys::Kind;
use crate::op::{PublicationId, STANDALONE};
use crate::session::Session;
use crate::shard::Shard;
use nightjar_base::{Owner, SessionId, Wall};

/// The minimum number of sequences that a restored queue skips: half of the packet identifier space.
const MIN_SKIPPED_SEQUENCES: u64 = 32_768;
/// A restored queue of at least this length skips no sequences, because its row would have to list each skipped
/// sequence. The client then receives the queued messages first, with their original packet identifiers.
const LONG_QUEUE_MIN_ENTRIES: u64 = 4_096;
/// The number of session IDs that a restored shard skips. No shard can assign this many IDs while a backup runs.
const SKIPPED_SESSION_IDS: u64 = 1 << 32;

impl Shard {
    /// The name of the bridge whose session a row of a backup stores, if any.
    #[must_use]
    pub fn bridge_of_row(key: &[u8], value: &[u8]) -> Option<String> {
        // A bridge has no will, so its row has one part.
        if key.get(2) != Some(&(Kind::Session as u8)) || !key.ends_with(&[0, 0]) {
            return None;
        }
        let (row, _, dead_letters, _) = codec::decode_session_row(key, value).ok()?;
        Owner::bridge_name(&row.client_id).filter(|_| dead_letters.is_none()).map(str::to_owned)
    }

    /// Adjusts a shard that was restored from a backup taken at the time `copied`, for a node that starts at `now`.
    pub fn resume_copy(&mut self, copied: Wall, now: Wall) {
        self.delay_sessions(copied, now);
        for id in self.queue_ids() {
            // The broker decides about the messages that have expired since the backup, because `now` may be wrong.
            // It also turns those in bridge queues into dead letters once they exceed `queue_age`.
            if !matches!(self.session(id).map(Session::owner), Some(Owner::Bridge(_))) {
                self.drop_expired_messages(id, copied, &mut Vec::new());
            }
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            // Sessions that were connected are detached at startup, as after a crash.
            session.incarnation = STANDALONE;
            session.mark_all_maybe_sent();
            match &mut session.assignments {
                Some(assignments) => assignments.reset_holder_process_ids(),
                None => {
                    // Without this call, unsent messages would count as in flight, and would be sent even after they
                    // expire.
                    session.queue.record_nothing_in_flight();
                    if session.queue.len() < LONG_QUEUE_MIN_ENTRIES {
                        session.skip_sequences(MIN_SKIPPED_SEQUENCES, self.ledger.is_some());
                    }
                }
            }
            session.rows.session_row_dirty = true;
            session.rows.queue_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
        // Remove all expiring records, such as dashboard logins, because they may have been revoked since the backup.
        self.records.remove_expired(Wall(u64::MAX));
        self.next_session_id += SKIPPED_SESSION_IDS;
        self.batch_dedup.clear();
        self.applied_index += 1;
    }

    /// Makes each queue skip a further number of sequences, which depends on `random` and is at most a quarter of the
    /// packet identifier space. Clients may also hold packet identifiers from an earlier restore. Long queues skip
    /// nothing, unless `is_bridge` accepts their client ID.
    pub fn widen_gaps(&mut self, random: u64, is_bridge: &dyn Fn(&str) -> bool) {
        let more = random % (MIN_SKIPPED_SEQUENCES / 2);
        let gap = |session: &Session| match session.queued() < LONG_QUEUE_MIN_ENTRIES {
            true => Some((session.id, more)),
            false => is_bridge(&session.client_id).then_some((session.id, MIN_SKIPPED_SEQUENCES + more)),
        };
        for (id, count) in self.sessions().filter_map(gap).collect::<Vec<_>>() {
            self.skip_sequences(id, count);
        }
    }

    /// Postpones session expiries and wills by the time from `since` to `now`. The applied index does not change.
    pub fn delay_sessions(&mut self, since: Wall, now: Wall) {
        let downtime = now.0.saturating_sub(since.0);
        let later = |at: Option<Wall>| at.map(|at| Wall(at.0.saturating_add(downtime)));
        for id in self.queue_ids() {
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            if session.expires_at.is_some() || session.will_due_at.is_some() {
                (session.expires_at, session.will_due_at) = (later(session.expires_at), later(session.will_due_at));
                session.rows.session_row_dirty = true;
                mark_dirty(&mut self.dirty_sessions, session);
                // Make the shard dirty, so that the next freeze runs.
                self.last_frozen_index = 0;
            }
        }
    }

    /// The QoS 2 publications of this shard's sessions that await PUBREL and have a deduplication ID in this shard.
    pub fn open_publications(&self) -> impl Iterator<Item = PublicationId> {
        let of_session = move |session: &'_ Session| {
            let place = (self.id, session.id);
            let id = move |packet_id: &u16| PublicationId { session: place, number: (*packet_id).into() };
            session.inbound().iter().map(id).collect::<Vec<_>>()
        };
        self.sessions().flat_map(of_session).filter(|id| self.has_publication(*id))
    }

    /// Forgets the deduplication IDs that `is_open` rejects. They would otherwise stay forever, and a new message could
    /// be mistaken for a duplicate.
    pub fn keep_publications(&mut self, is_open: &dyn Fn(PublicationId) -> bool) {
        for session in self.publishers().collect::<Vec<_>>() {
            let is_complete = |number: &u64| !is_open(PublicationId { session, number: *number });
            let numbers: Vec<u64> = self.publication_numbers(session).filter(is_complete).collect();
            if !numbers.is_empty() {
                self.publication_dedup.forget_publications(session, &numbers);
                self.applied_index += 1;
            }
        }
    }

    /// The IDs of all sessions and shared subscription queues.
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
        shard.apply(shard.applied() + 1, op, &mut Vec::new());
    }

    fn attach(shard: &mut Shard, name: &str) -> SessionId {
        let (client_id, limits, now) = (name.into(), QueueLimits::UNLIMITED, Wall(0));
        apply(
            shard,
            Op::Attach { client_id, user: None, clean_start: true, expiry: NEVER, epoch: 1, will: None, limits, now },
        );
        shard.session_id_by_client(name).unwrap()
    }

    fn sample_message() -> Arc<Message> {
        Arc::new(Message::new("t", &[], b"x"))
    }

    #[test]
    fn new_sessions_skip_ids_that_other_shards_may_know() {
        let mut shard = Shard::new(ShardId(0));
        shard.resume_copy(Wall(0), Wall(0));
        assert!(attach(&mut shard, "new").0 > SKIPPED_SESSION_IDS);
    }

    #[test]
    fn a_bridge_gets_a_sequence_gap_despite_a_long_queue() {
        let mut shard = Shard::new(ShardId(0));
        let sessions = ["bridge", "client"].map(|name| attach(&mut shard, name));
        let target =
            |session| Target { session, qos: QoS::ExactlyOnce, retain: false, identifiers: Vec::new(), share: None };
        for _ in 0..LONG_QUEUE_MIN_ENTRIES {
            apply(
                &mut shard,
                Op::Enqueue { message: sample_message(), targets: sessions.map(target).into(), now: Wall(0) },
            );
        }
        shard.resume_copy(Wall(0), Wall(0));
        shard.widen_gaps(5, &|name| name == "bridge");
        let next = sessions.map(|id| shard.session(id).unwrap().next_sequence() - LONG_QUEUE_MIN_ENTRIES - 1);
        assert_eq!((next, shard.queued_messages()), ([MIN_SKIPPED_SEQUENCES + 5, 0], 2 * LONG_QUEUE_MIN_ENTRIES));
    }

    #[test]
    fn only_open_publications_are_kept() {
        let mut shard = Shard::new(ShardId(0));
        let session = attach(&mut shard, "p");
        let id = |number| PublicationId { session: (ShardId(0), session), number };
        for id in [7, 8].map(id) {
            let (targets, variants) = Default::default();
            apply(
                &mut shard,
                Op::EnqueueOnce { id, digest: 1, message: sample_message(), targets, variants, now: Wall(0) },
            );
        }
        apply(&mut shard, Op::InboundReceived { session, packet_id: 7 });
        let open: Vec<_> = shard.open_publications().collect();
        shard.keep_publications(&|id| open.contains(&id));
        assert_eq!([7, 8].map(|number| shard.has_publication(id(number))), [true, false]);
    }
}
