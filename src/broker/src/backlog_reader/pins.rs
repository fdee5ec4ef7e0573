//! Pins large retained messages in the shard of the sessions that fetch them, so that the journal has each one once.
//! `shard/pinned.rs` explains why a replay can rely on a pin.

use super::pin_pieces::{Upload, is_piece};
use crate::Broker;
use crate::limits::memory_budget::Pool;
use nightjar_base::{Position, ShardId};
use nightjar_mqtt::Message;
use nightjar_platform::{entropy, task};
use nightjar_shard::internal::Op;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The minimum size of a pinned message. A smaller message does not justify a separate row.
pub(super) const MIN_BYTES: usize = 4 << 10;
/// Messages below this size may take only half of the pins, so that they cannot displace a firmware image.
const LARGE_BYTES: usize = 64 << 10;
const MAX_PINS: usize = 64;
/// Pinned messages stay in memory. They may use at most this much, however large their memory pool is.
const MAX_BYTES: u64 = 128 << 20;
/// An unused pin is removed after one to two of these periods.
const IDLE_MS: u64 = 30_000;

/// A pin that this node has submitted.
struct SubmittedPin {
    shard: ShardId,
    key: u64,
    message: Arc<Message>,
    position: Position,
    incarnation: u64,
}

/// The pins that are not applied yet. Later operations of this node for the same shard follow them in the log.
#[derive(Default)]
pub(crate) struct PendingPins {
    submitted: Mutex<Vec<SubmittedPin>>,
    /// The current upload. Only one runs at a time, which bounds the memory of the pieces.
    upload: Mutex<Option<Upload>>,
}

fn remove_finished(broker: &Broker, pending: &mut Vec<SubmittedPin>) {
    pending.retain(|pin| pin.position > broker.store.applied() && pin.incarnation == broker.cluster.incarnation());
}

enum Lookup {
    Pinned(u64),
    Missing,
    Unavailable,
}

fn look_up(broker: &Broker, pending: &mut Vec<SubmittedPin>, shard: ShardId, message: &Arc<Message>) -> Lookup {
    if !broker.store.lock(shard).has_ledger() {
        return Lookup::Unavailable;
    }
    remove_finished(broker, pending);
    let mut known: Vec<_> = pending.iter().map(|pin| (pin.shard, pin.key, Arc::clone(&pin.message))).collect();
    for other in (0..broker.store.shard_count()).map(ShardId) {
        known.extend(broker.store.lock(other).pinned().map(|(key, message)| (other, key, Arc::clone(message))));
    }
    known.retain(|(.., pinned)| !is_piece(pinned));
    let in_shard = || known.iter().filter(|(other, ..)| *other == shard);
    if let Some((_, key, _)) = in_shard().find(|(.., pinned)| pinned == message) {
        return Lookup::Pinned(*key);
    }
    if in_shard().count() >= if message.size() < LARGE_BYTES { MAX_PINS / 2 } else { MAX_PINS } {
        return Lookup::Unavailable;
    }
    // Shards share the memory of equal messages.
    known.sort_unstable_by_key(|(.., pinned)| Arc::as_ptr(pinned));
    known.dedup_by_key(|(.., pinned)| Arc::as_ptr(pinned));
    let bytes =
        known.iter().map(|(.., pinned)| pinned).chain([message]).map(|pinned| pinned.size() as u64).sum::<u64>();
    if bytes > MAX_BYTES.min(Pool::Pins.limit(broker.limits.load().memory_mark)) {
        return Lookup::Unavailable;
    }
    Lookup::Missing
}

/// Takes one step towards pinning a message in pieces. Returns the position to wait for, or `None` once the caller can
/// use [`key_for`].
pub(super) fn prepare(broker: &Broker, shard: ShardId, message: &Arc<Message>) -> Option<Position> {
    let mut slot = broker.pending_pins.upload.lock();
    loop {
        let is_missing =
            matches!(look_up(broker, &mut broker.pending_pins.submitted.lock(), shard, message), Lookup::Missing);
        if !is_missing {
            slot.take_if(|upload| upload.shard == shard && upload.message == *message);
            return None;
        }
        // This may continue the upload of another replay, whose client may have left.
        let upload = slot.get_or_insert_with(|| Upload::new(shard, Arc::clone(message)));
        if let Some(position) = upload.step(&broker.store, broker.clock.now()) {
            return Some(position);
        }
        // After a failed upload, this pins the message in one operation.
        key_for(broker, upload.shard, &upload.message);
        *slot = None;
    }
}

/// Pins the message in `shard` if necessary, and returns its key. Returns `None` if the operation must embed the
/// message.
pub(super) fn key_for(broker: &Broker, shard: ShardId, message: &Arc<Message>) -> Option<u64> {
    let mut pending = broker.pending_pins.submitted.lock();
    match look_up(broker, &mut pending, shard, message) {
        Lookup::Pinned(key) => return Some(key),
        Lookup::Unavailable => return None,
        Lookup::Missing => {}
    }
    let key = entropy::u64();
    let incarnation = broker.cluster.incarnation();
    let pin = Op::Pin { key, message: Arc::clone(message), now: broker.clock.now() };
    let position = broker.store.submit_ops(&mut vec![(shard, pin)], None);
    pending.push(SubmittedPin { shard, key, message: Arc::clone(message), position, incarnation });
    Some(key)
}

/// Removes the unused pins of the shards that this node leads.
pub(crate) async fn remove_idle(broker: Arc<Broker>) {
    loop {
        task::sleep(Duration::from_millis(IDLE_MS)).await;
        broker.pending_pins.upload.lock().take_if(|upload| std::mem::replace(&mut upload.is_idle, true));
        remove_finished(&broker, &mut broker.pending_pins.submitted.lock());
        for shard in (0..broker.store.shard_count()).map(ShardId).filter(|shard| broker.cluster.leads(*shard)) {
            let now = broker.clock.now();
            let keys = broker.store.lock(shard).idle_pins(now, IDLE_MS);
            if !keys.is_empty() {
                broker.store.wait(broker.store.submit_ops(&mut vec![(shard, Op::Unpin { keys, now })], None)).await;
            }
        }
    }
}
