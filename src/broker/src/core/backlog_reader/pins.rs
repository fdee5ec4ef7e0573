//! Pins large retained messages: stores each once in the shard of the subscribing sessions, so that queue operations
//! carry a key instead of a copy. `shard/pinned.rs` explains why a replay can rely on a pinned message.

use super::pin_pieces::{PiecewisePin, is_message_piece};
use crate::Broker;
use crate::core::commit::submit_housekeeping;
use crate::core::limits::memory_budget::MemoryPool;
use nightjar_base::{Position, ShardId};
use nightjar_mqtt::Message;
use nightjar_platform::{entropy, task};
use nightjar_shard::Op;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The minimum size of a pinned message. A smaller message does not justify a separate row in the store.
pub(super) const MIN_PINNED_MESSAGE_BYTES: usize = 4 << 10;
/// Messages below this size may use only half of a shard's capacity for pinned messages. That leaves room for a very
/// large message such as a firmware image.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;
const MAX_PINS_PER_SHARD: usize = 64;
/// The upper limit for the memory of all pinned messages, even if their memory pool is larger.
const MAX_TOTAL_PINNED_BYTES: u64 = 128 << 20;
/// An unused pinned message is removed after one to two times this many milliseconds.
const UNUSED_PIN_TIMEOUT_MS: u64 = 30_000;

/// A pin operation that this node has submitted to the store.
struct SubmittedPin {
    shard: ShardId,
    pin_key: u64,
    message: Arc<Message>,
    store_position: Position,
    incarnation: u64,
}

/// The pin operations that are submitted but not applied yet. This node may already refer to these pinned messages by
/// key, because its later operations for the same shard come later in the log.
#[derive(Default)]
pub(crate) struct PendingPins {
    submitted_pins: Mutex<Vec<SubmittedPin>>,
    /// The message that is being pinned in pieces. There is only one at a time, which bounds the memory of the pieces.
    piecewise_upload: Mutex<Option<PiecewisePin>>,
}

fn remove_finished_pin_ops(broker: &Broker, pending: &mut Vec<SubmittedPin>) {
    pending
        .retain(|pin| pin.store_position > broker.store.applied() && pin.incarnation == broker.cluster.incarnation());
}

enum PinLookup {
    Pinned(u64),
    Missing,
    Unavailable,
}

fn find_pinned_message(
    broker: &Broker,
    pending: &mut Vec<SubmittedPin>,
    shard: ShardId,
    message: &Arc<Message>,
) -> PinLookup {
    remove_finished_pin_ops(broker, pending);
    let mut known: Vec<_> = pending.iter().map(|pin| (pin.shard, pin.pin_key, Arc::clone(&pin.message))).collect();
    for other in broker.shard_ids() {
        known.extend(broker.store.lock(other).pinned().map(|(key, message)| (other, key, Arc::clone(message))));
    }
    known.retain(|(.., pinned)| !is_message_piece(pinned));
    let in_shard = || known.iter().filter(|(other, ..)| *other == shard);
    if let Some((_, key, _)) = in_shard().find(|(.., pinned)| pinned == message) {
        return PinLookup::Pinned(*key);
    }
    if in_shard().count()
        >= if message.size() < LARGE_MESSAGE_BYTES { MAX_PINS_PER_SHARD / 2 } else { MAX_PINS_PER_SHARD }
    {
        return PinLookup::Unavailable;
    }
    // A message that several shards have pinned is in memory only once, so count it once.
    known.sort_unstable_by_key(|(.., pinned)| Arc::as_ptr(pinned));
    known.dedup_by_key(|(.., pinned)| Arc::as_ptr(pinned));
    let bytes =
        known.iter().map(|(.., pinned)| pinned).chain([message]).map(|pinned| pinned.size() as u64).sum::<u64>();
    if bytes > MAX_TOTAL_PINNED_BYTES.min(MemoryPool::Pins.limit_bytes(broker.limits.load().memory_watermark)) {
        return PinLookup::Unavailable;
    }
    PinLookup::Missing
}

/// Takes one step towards pinning a message in pieces. Returns the position to wait for, or `None` once the caller can
/// use [`find_or_create_pin`].
pub(super) fn advance_pinning_in_pieces(broker: &Broker, shard: ShardId, message: &Arc<Message>) -> Option<Position> {
    let mut slot = broker.pending_pins.piecewise_upload.lock();
    loop {
        let is_missing = matches!(
            find_pinned_message(broker, &mut broker.pending_pins.submitted_pins.lock(), shard, message),
            PinLookup::Missing
        );
        if !is_missing {
            slot.take_if(|upload| upload.shard == shard && upload.message == *message);
            return None;
        }
        // This may continue an upload that was started for another client, which may have disconnected since.
        let upload = slot.get_or_insert_with(|| PiecewisePin::new(shard, Arc::clone(message)));
        if let Some(position) = upload.submit_next_op(&broker.store, broker.clock.now()) {
            return Some(position);
        }
        // After a failed upload, this pins the message in one operation.
        find_or_create_pin(broker, upload.shard, &upload.message);
        *slot = None;
    }
}

/// Pins the message in `shard` if necessary, and returns its key. Returns `None` if the operation must embed the
/// message.
pub(super) fn find_or_create_pin(broker: &Broker, shard: ShardId, message: &Arc<Message>) -> Option<u64> {
    let mut pending = broker.pending_pins.submitted_pins.lock();
    match find_pinned_message(broker, &mut pending, shard, message) {
        PinLookup::Pinned(key) => return Some(key),
        PinLookup::Unavailable => return None,
        PinLookup::Missing => {}
    }
    let key = entropy::u64();
    let incarnation = broker.cluster.incarnation();
    let pin = Op::Pin { key, message: Arc::clone(message), now: broker.clock.now() };
    let position = broker.store.submit(&mut vec![(shard, pin)], None);
    pending.push(SubmittedPin {
        shard,
        pin_key: key,
        message: Arc::clone(message),
        store_position: position,
        incarnation,
    });
    Some(key)
}

/// The task that removes unused pinned messages from the shards that this node leads.
pub(crate) async fn run_unused_pin_removal(broker: Arc<Broker>) {
    loop {
        task::sleep(Duration::from_millis(UNUSED_PIN_TIMEOUT_MS)).await;
        broker.pending_pins.piecewise_upload.lock().take_if(|upload| std::mem::replace(&mut upload.is_idle, true));
        remove_finished_pin_ops(&broker, &mut broker.pending_pins.submitted_pins.lock());
        for shard in broker.shard_ids().filter(|shard| broker.cluster.leads_shard(*shard)) {
            let now = broker.clock.now();
            let keys = broker.store.lock(shard).idle_pins(now, UNUSED_PIN_TIMEOUT_MS);
            if !keys.is_empty() {
                submit_housekeeping(&broker, vec![(shard, Op::Unpin { keys, now })]).await;
            }
        }
    }
}
