//! Deletes dead letters by age, and evicts them fairly by size.

use super::policy::{self, Excess, SizeCap, SizeCause};
use super::{RECORD_SHARD, limits};
use crate::Broker;
use crate::core::commit::{CommitError, commit};
use crate::core::names;
use crate::core::records::{Records, StoredRecord};
use crate::history::dead_letters::scan::DeadLetterQueue;
use nightjar_base::{ShardId, Wall};
use nightjar_shard::{DeadLetterTotals, Expected, Op, Reason};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Each dead-letter queue counts this many bytes towards the disk budget in addition to its messages, because the queue
/// itself needs table rows and memory.
pub(super) const QUEUE_OVERHEAD_BYTES: u64 = 16 << 10;
/// The maximum numbers of queues and messages in one commit.
const QUEUES_PER_STEP: usize = 1_024;
const MESSAGES_PER_STEP: usize = 65_536;
const MAX_NAMED_DESTINATIONS: usize = 3;
/// The denied messages of one client may take this part of the budget.
const DENIED_SHARE_DIVISOR: u64 = 4;

/// The evictions that no operator has acknowledged yet. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evictions {
    /// The number of evicted dead letters.
    pub messages: u64,
    /// The time of the first eviction.
    pub since: Wall,
    /// The cause of the last eviction.
    pub cause: SizeCause,
    /// The first few destinations that lost dead letters.
    pub destinations: Vec<String>,
}

impl StoredRecord for Evictions {
    const KEY_PREFIX: &'static str = "retention/evictions";
    const KIND_NAME: &'static str = "eviction count";
}

/// The size of all dead letters, as the budget counts it.
pub(super) fn total_bytes(broker: &Broker) -> u64 {
    let totals: DeadLetterTotals =
        broker.shard_ids().flat_map(|shard| broker.store.lock(shard).dead_letter_totals()).sum();
    totals.bytes + totals.queues * QUEUE_OVERHEAD_BYTES
}

/// Up to `limit` queues whose newest dead letter is certainly from before `time`.
pub(super) fn queues_older_than(broker: &Broker, time: Wall, limit: usize) -> Vec<DeadLetterQueue> {
    let (bounds, mut found) = (broker.trusted_time.bounds(), Vec::new());
    for (shard, needs_attention) in broker.shard_ids().flat_map(|shard| [(shard, false), (shard, true)]) {
        let state = broker.store.lock(shard);
        let queues = state.dead_letters_by_age(needs_attention).filter_map(|queue| DeadLetterQueue::new(shard, queue));
        let old = queues.take_while(|queue| queue.info.latest < time);
        found.extend(old.filter(|queue| bounds.can_compare(queue.info.latest, time)).take(limit - found.len()));
    }
    found
}

/// The deletions of one commit.
#[derive(Default)]
struct Step {
    ops: Vec<(ShardId, Op)>,
    messages: usize,
    destinations: Vec<Arc<str>>,
}

impl Step {
    /// Adds the oldest messages of a queue for as long as `take` accepts their sizes. Returns whether none are left.
    fn add(&mut self, broker: &Broker, queue: &DeadLetterQueue, mut take: impl FnMut(u64) -> bool) -> bool {
        let (shard, id) = (queue.id.shard, queue.id.queue);
        let state = broker.store.lock(shard);
        let stored = state.dead_letter_queues(id).next().filter(|stored| stored.id() == id);
        let Some(stored) = stored.filter(|_| self.ops.len() < QUEUES_PER_STEP) else { return false };
        // Messages that were added since the queue was listed are not candidates.
        let sizes = stored.entry_sizes_from(0).take((queue.messages as usize).min(MESSAGES_PER_STEP - self.messages));
        let sequences: Vec<u64> = sizes.take_while(|(_, bytes)| take(*bytes)).map(|(sequence, _)| sequence).collect();
        let count = sequences.len();
        if count > 0 {
            self.messages += count;
            self.destinations.push(Arc::clone(&queue.destination));
            self.ops.push((shard, Op::RemoveDeadLetters { queue: id, sequences, reason: Some(Reason::Evicted) }));
        }
        count as u64 == stored.queued()
    }

    /// Shrinks the largest destinations to the same size. Each loses its routine dead letters first, and then its oldest.
    fn shrink(&mut self, broker: &Broker, destinations: Vec<Destination>, mut excess: Excess) {
        let fair_size =
            policy::fair_size(&destinations.iter().map(|(bytes, _)| *bytes).collect::<Vec<_>>(), excess.bytes);
        for (mut size, queues) in destinations.into_iter().take_while(|(size, _)| *size > fair_size) {
            for queue in queues {
                let take = |bytes| {
                    let is_taken = size > fair_size && excess.take(bytes);
                    size -= if is_taken { bytes } else { 0 };
                    is_taken
                };
                if !self.add(broker, &queue, take) {
                    break;
                }
                size = size.saturating_sub(QUEUE_OVERHEAD_BYTES);
                excess.bytes = excess.bytes.saturating_sub(QUEUE_OVERHEAD_BYTES);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Evictor {
    cap: Option<SizeCap>,
}

impl Evictor {
    pub(super) async fn enforce_limits(&mut self, broker: &Broker, is_disk_short: bool) -> Result<(), CommitError> {
        let Some(limits) = limits::dead_letter_definition(broker).map(|definition| definition.limits) else {
            return Ok(());
        };
        self.cap = is_disk_short.then(|| self.cap.unwrap_or_else(|| SizeCap::new(total_bytes(broker))));
        let oldest_kept = policy::oldest_kept(limits, broker.trusted_time.bounds().earliest);
        loop {
            let mut step = Step::default();
            for queue in queues_older_than(broker, oldest_kept, QUEUES_PER_STEP) {
                step.add(broker, &queue, |_| true);
            }
            if step.messages == 0 {
                break;
            }
            tracing::warn!(messages = step.messages, "deleting dead letters that exceed limits.dead_letter_age");
            commit(broker, step.ops).await?;
        }
        loop {
            let bytes = total_bytes(broker);
            if let Some(cap) = &mut self.cap {
                cap.follow_queues(bytes, broker.shard_ids().map(|shard| broker.store.lock(shard).queued_bytes()).sum());
            }
            let client_limit = limits.max_bytes / DENIED_SHARE_DIVISOR;
            let excess = policy::excess(bytes, limits, self.cap.as_ref());
            if excess.is_none() && bytes <= client_limit {
                return Ok(());
            }
            let denied = largest_destinations(broker, true);
            let over_limit = denied.iter().map(|(bytes, _)| bytes.saturating_sub(client_limit)).sum();
            let excess = excess.unwrap_or(Excess { bytes: over_limit, cause: SizeCause::Limit });
            // Any client can cause denied messages, so they never displace other dead letters.
            let rest = excess.bytes.saturating_sub(denied.iter().map(|(bytes, _)| bytes).sum());
            let mut step = Step::default();
            step.shrink(broker, denied, excess);
            if rest > 0 {
                step.shrink(broker, largest_destinations(broker, false), Excess { bytes: rest, ..excess });
            }
            let is_full = step.messages == MESSAGES_PER_STEP || step.ops.len() == QUEUES_PER_STEP;
            evict(broker, step, excess.cause).await?;
            if !is_full {
                return Ok(());
            }
        }
    }
}

/// The size of one destination's dead letters, and their queues in the order of eviction.
type Destination = (u64, Vec<DeadLetterQueue>);

/// The destinations of the messages that their publisher was denied, or of all other dead letters, largest first.
fn largest_destinations(broker: &Broker, are_denied: bool) -> Vec<Destination> {
    let mut by_destination: BTreeMap<Arc<str>, Destination> = BTreeMap::new();
    for (needs_attention, shard) in
        [false, true].into_iter().flat_map(|class| broker.shard_ids().map(move |id| (class, id)))
    {
        let state = broker.store.lock(shard);
        let queues = state.dead_letters_by_age(needs_attention).filter_map(|queue| DeadLetterQueue::new(shard, queue));
        for queue in queues.filter(|queue| (queue.info.reason == Reason::PublishDenied) == are_denied) {
            let (bytes, queues) = by_destination.entry(Arc::clone(&queue.destination)).or_default();
            *bytes += queue.bytes + QUEUE_OVERHEAD_BYTES;
            queues.push(queue);
        }
    }
    let mut destinations: Vec<_> = by_destination.into_values().collect();
    destinations.sort_by_key(|(bytes, queues)| (Reverse(*bytes), queues[0].info.latest));
    destinations
}

/// Commits an eviction together with its record, so that the alert survives a crash.
async fn evict(broker: &Broker, mut step: Step, cause: SizeCause) -> Result<(), CommitError> {
    if step.messages == 0 {
        return Ok(());
    }
    let (records, now) = (Records::<Evictions>::new(broker, RECORD_SHARD), broker.clock.now());
    let mut evictions =
        records.get("").unwrap_or(Evictions { messages: 0, since: now, cause, destinations: Vec::new() });
    (evictions.messages, evictions.cause) = (evictions.messages + step.messages as u64, cause);
    for destination in step.destinations.iter().map(|destination| names::shorten(destination).into_owned()) {
        if evictions.destinations.len() < MAX_NAMED_DESTINATIONS && !evictions.destinations.contains(&destination) {
            evictions.destinations.push(destination);
        }
    }
    let reason = match cause {
        SizeCause::Limit => "they exceed limits.dead_letter_bytes",
        SizeCause::DiskShortage => "new ones replace them while the disk is short",
    };
    tracing::warn!(messages = step.messages, "evicting dead letters: {reason}");
    let changes = vec![records.change("", Expected::Any, Some(&evictions))];
    step.ops.insert(0, (RECORD_SHARD, Op::ChangeRecords { changes, now }));
    commit(broker, step.ops).await
}
