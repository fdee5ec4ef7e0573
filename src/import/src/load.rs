//! Writes the converted data into a new store with ordinary operations.

use crate::convert::{Conversion, QueueEntry, Session};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_dynsec::Command;
use nightjar_mqtt::Message;
use nightjar_shard::{Effect, FIRST_UNSENT_IS_EXACT, Op, QueueLimits, Target};
use nightjar_store::{EffectHandler, Store, StoreConfig, StoreError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of ops at which a batch is written to the store.
const MAX_BATCH_OPS: usize = 1024;
/// The estimated size at which a batch is written to the store. The last op can take the batch beyond this size.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The maximum number of sequences that one op skips.
const MAX_SKIPPED_PER_OP: u64 = 4096;
/// Each imported session is attached twice. This is the connection epoch of the first attachment, which has no queue
/// limits so that all messages can be loaded.
const LOADING_EPOCH: u64 = 1;
/// The connection epoch of a session's second attachment, which sets the queue limits.
const FINAL_EPOCH: u64 = 2;

/// Why the data could not be stored.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store cannot write.
    #[error("cannot write to the store: {0}")]
    Stalled(String),
    /// The store's content differs from what was written.
    #[error("verification of the imported data failed: {0}")]
    Differs(String),
}

/// Creates a store with all converted data. `limits` apply to the queues afterwards.
pub(super) fn load_into_store(
    config: StoreConfig,
    conversion: &Conversion,
    limits: QueueLimits,
    now: Wall,
) -> Result<(), LoadError> {
    let dropped = Arc::new(AtomicU64::new(0));
    let store = Store::open(config)?.start_standalone(Box::new(DropCounter(Arc::clone(&dropped))))?;
    let mut loader = Loader { store: store.clone(), ops: Vec::new(), batch_bytes: 0, now, session_ids: Vec::new() };
    let done = loader.load_all(conversion, limits).and_then(|()| match dropped.load(Ordering::Relaxed) {
        0 => loader.verify_store_content(conversion),
        lost => Err(LoadError::Differs(format!("{lost} messages did not fit in their queues"))),
    });
    store.stop();
    done
}

/// Counts the messages that the store drops during loading. Any dropped message fails the import.
struct DropCounter(Arc<AtomicU64>);

impl EffectHandler for DropCounter {
    fn effects(&mut self, _: ShardId, effects: &mut Vec<Effect>) {
        let lost = effects.drain(..).filter(|effect| matches!(effect, Effect::Dropped { .. })).count();
        self.0.fetch_add(lost as u64, Ordering::Relaxed);
    }

    fn applied(&mut self, _: nightjar_base::Position) {}
}

struct Loader {
    store: Store,
    ops: Vec<(ShardId, Op)>,
    batch_bytes: usize,
    now: Wall,
    /// The shard and session ID of each imported session.
    session_ids: Vec<(ShardId, SessionId)>,
}

impl Loader {
    fn load_all(&mut self, conversion: &Conversion, limits: QueueLimits) -> Result<(), LoadError> {
        if !conversion.user_commands.is_empty() {
            let commands = conversion.user_commands.clone();
            let bytes = 256 * commands.len();
            self.add_op(ShardId(0), Op::ChangeUsers { request: 0, commands }, bytes)?;
        }
        for session in &conversion.sessions {
            // Attach without queue limits at first, because the filler entries for skipped sequences count towards the
            // limits until they are removed.
            self.attach_session(session, LOADING_EPOCH, QueueLimits::UNLIMITED)?;
        }
        self.flush()?;
        for session in &conversion.sessions {
            let shard = self.store.shard_of(&session.client_id);
            let id = self.store.lock(shard).session_id_by_client(&session.client_id);
            let id = id.ok_or_else(|| LoadError::Differs("a session is missing".to_owned()))?;
            self.session_ids.push((shard, id));
        }
        for (at, session) in conversion.sessions.iter().enumerate() {
            let (shard, id) = self.session_ids[at];
            let subscriptions = session.subscriptions.clone();
            self.add_op(shard, Op::Subscribe { session: id, subscriptions, now: self.now }, 0)?;
        }
        for shard in 0..self.store.shard_count() {
            self.fill_queues(ShardId(shard), &conversion.sessions)?;
        }
        for (at, session) in conversion.sessions.iter().enumerate() {
            self.detach_session(self.session_ids[at], session, limits)?;
        }
        for message in &conversion.retained {
            let op = Op::Retain { message: Arc::clone(message), now: self.now };
            self.add_op(self.store.shard_of(message.topic()), op, message.size())?;
        }
        self.flush()
    }

    fn attach_session(&mut self, session: &Session, epoch: u64, limits: QueueLimits) -> Result<(), LoadError> {
        let op = Op::Attach {
            client_id: Arc::clone(&session.client_id),
            user: session.user.clone(),
            clean_start: false,
            expiry: session.expiry_seconds,
            epoch,
            will: None,
            limits,
            now: self.now,
        };
        self.add_op(self.store.shard_of(&session.client_id), op, 0)
    }

    /// Fills the queues of one shard's sessions. A message for several sessions is written as one op, as if it had been
    /// published: each step takes the lowest database ID among the sessions' next messages, and enqueues that message
    /// for all of them.
    fn fill_queues(&mut self, shard: ShardId, sessions: &[Session]) -> Result<(), LoadError> {
        let mut next_entries: BTreeMap<u64, Vec<(usize, usize)>> = BTreeMap::new();
        for (at, session) in sessions.iter().enumerate().filter(|(at, _)| self.session_ids[*at].0 == shard) {
            if let Some(first) = session.entries.first() {
                next_entries.entry(first.message_id).or_default().push((at, 0));
            }
        }
        while let Some((_, together)) = next_entries.pop_first() {
            let mut targets: Vec<(Arc<Message>, Vec<Target>)> = Vec::new();
            for (at, position) in together {
                let entries = &sessions[at].entries;
                let entry = &entries[position];
                let before = position.checked_sub(1).map_or(1, |before| entries[before].sequence + 1);
                self.skip_sequences(self.session_ids[at], before, entry.sequence)?;
                let target = queue_target(self.session_ids[at].1, entry);
                match targets.iter_mut().find(|(message, _)| Arc::ptr_eq(message, &entry.message)) {
                    Some((_, same)) => same.push(target),
                    None => targets.push((Arc::clone(&entry.message), vec![target])),
                }
                if let Some(next) = entries.get(position + 1) {
                    next_entries.entry(next.message_id).or_default().push((at, position + 1));
                }
            }
            for (message, targets) in targets {
                let bytes = message.size() + 64 * targets.len();
                self.add_op(shard, Op::Enqueue { message, targets, now: self.now }, bytes)?;
            }
        }
        Ok(())
    }

    /// Advances a session's next queue sequence from `from` to `to`, by enqueuing filler entries and removing them
    /// again.
    fn skip_sequences(&mut self, (shard, session): (ShardId, SessionId), from: u64, to: u64) -> Result<(), LoadError> {
        let mut from = from;
        while from < to {
            let until = to.min(from + MAX_SKIPPED_PER_OP);
            let filler = Target {
                session,
                qos: nightjar_mqtt::QoS::AtMostOnce,
                retain: false,
                identifiers: Vec::new(),
                share: None,
            };
            let targets = vec![filler; usize::try_from(until - from).unwrap_or(0)];
            let bytes = 32 * targets.len();
            self.add_op(
                shard,
                Op::Enqueue { message: Arc::new(Message::new("", &[], &[])), targets, now: self.now },
                bytes,
            )?;
            self.add_op(shard, Op::RemoveEntries { session, sequences: (from..until).collect() }, bytes)?;
            from = until;
        }
        Ok(())
    }

    /// Stores the remaining state of a session and detaches it.
    fn detach_session(
        &mut self,
        (shard, id): (ShardId, SessionId),
        session: &Session,
        limits: QueueLimits,
    ) -> Result<(), LoadError> {
        let received: Vec<u64> =
            session.entries.iter().filter(|entry| entry.awaits_pubrel).map(|entry| entry.sequence).collect();
        if !received.is_empty() {
            self.add_op(shard, Op::PubrecReceived { session: id, sequences: received }, 0)?;
        }
        for &packet_id in &session.unreleased_packet_ids {
            self.add_op(shard, Op::InboundReceived { session: id, packet_id }, 0)?;
        }
        self.attach_session(session, FINAL_EPOCH, limits)?;
        let (sent, now) = (session.first_unsent_sequence | FIRST_UNSENT_IS_EXACT, session.disconnected_at);
        self.add_op(
            shard,
            Op::Detach { session: id, epoch: FINAL_EPOCH, expiry: None, discard_will: true, first_unsent: sent, now },
            0,
        )
    }

    fn add_op(&mut self, shard: ShardId, op: Op, bytes: usize) -> Result<(), LoadError> {
        self.ops.push((shard, op));
        self.batch_bytes += bytes;
        if self.ops.len() >= MAX_BATCH_OPS || self.batch_bytes >= MAX_BATCH_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes the current batch and waits until it is on disk.
    fn flush(&mut self) -> Result<(), LoadError> {
        self.batch_bytes = 0;
        self.store.apply_blocking(&mut self.ops).map_err(LoadError::Stalled)
    }

    /// Checks that the store contains all the converted data.
    fn verify_store_content(&self, conversion: &Conversion) -> Result<(), LoadError> {
        for (session, &(shard, id)) in conversion.sessions.iter().zip(&self.session_ids) {
            let shard = self.store.lock(shard);
            let found = shard.session(id).ok_or_else(|| mismatch_error(session, "is missing"))?;
            let waiting = session.entries.iter().filter(|entry| !entry.awaits_pubrel).count() as u64;
            let received: Vec<u64> = found.received().collect();
            let expected = session.entries.iter().filter(|entry| entry.awaits_pubrel).map(|entry| entry.sequence);
            let next = session.entries.last().map_or(1, |last| last.sequence + 1);
            if found.queued() != waiting || found.next_sequence() != next || !expected.eq(received.iter().copied()) {
                return Err(mismatch_error(session, "has a different queue"));
            }
            if found.subscription_count() != count_distinct_filters(session)
                || found.inbound() != session.unreleased_packet_ids
            {
                return Err(mismatch_error(session, "has different subscriptions or packet identifiers"));
            }
        }
        let is_user = |command: &&Command| matches!(command, Command::CreateUser(..));
        let (wanted, found) = (
            conversion.user_commands.iter().filter(is_user).count(),
            self.store.lock(ShardId(0)).directory().read().counts().0,
        );
        if found != wanted {
            return Err(LoadError::Differs(format!("expected {wanted} users, found {found}")));
        }
        let retained: usize =
            (0..self.store.shard_count()).map(|shard| self.store.lock(ShardId(shard)).retained_count()).sum();
        if retained != conversion.retained.len() {
            return Err(LoadError::Differs(format!(
                "expected {} retained messages, found {retained}",
                conversion.retained.len()
            )));
        }
        Ok(())
    }
}

fn count_distinct_filters(session: &Session) -> usize {
    let mut filters: Vec<&str> = session.subscriptions.iter().map(|subscription| &*subscription.filter).collect();
    filters.sort_unstable();
    filters.dedup();
    filters.len()
}

fn mismatch_error(session: &Session, how: &str) -> LoadError {
    LoadError::Differs(format!("the session of {} {how}", nightjar_telemetry::escape(&session.client_id)))
}

fn queue_target(session: SessionId, entry: &QueueEntry) -> Target {
    Target { session, qos: entry.qos, retain: entry.retain, identifiers: entry.subscription_ids.clone(), share: None }
}

#[cfg(test)]
mod tests;
