//! Deletes dead letters: by age, by the disk budget, before the disk fills, and on request.

use super::BACKGROUND_CHECK_INTERVAL;
use super::scan::{Cursor, DeadLetterQueue, Selection};
use crate::commit::{commit, ensure_ledger};
use crate::consumer::MAX_PAGE_ENTRIES;
use crate::request_error::RequestError;
use crate::{Broker, Handle};
use nightjar_base::{ShardId, Tick};
use nightjar_platform::task;
use nightjar_shard::internal::{DeadLetterTotals, Op, Reason};
use std::sync::Arc;

/// Each dead-letter queue counts this many bytes towards the disk budget in addition to its messages, because the queue
/// itself needs table rows and memory.
const QUEUE_OVERHEAD_BYTES: u64 = 16 << 10;
/// The maximum number of dead-letter queues from which one commit evicts messages.
const QUEUES_PER_STEP: usize = 256;
const MESSAGES_PER_STEP: u64 = 65_536;

/// A lowered age limit applies to existing dead letters after this time, so that a wrong unit can be corrected.
const LOWERED_LIMIT_GRACE_MS: u64 = 3_600_000;

/// The state that is kept between two checks of the limits on dead letters.
#[derive(Default)]
struct RetentionState {
    /// The total size of all dead letters after the last check. A disk budget that is lowered below this size only
    /// stops further growth.
    dead_letter_bytes: u64,
    /// The disk space shortfall that earlier evictions already account for.
    handled_disk_shortfall: u64,
    /// The maximum age of dead letters that is in effect, in milliseconds. A lower configured limit applies only after
    /// a grace period.
    max_age_ms: u64,
    max_age_lowered_at: Option<Tick>,
}

impl RetentionState {
    fn update_age_limit(&mut self, configured: u64, now: Tick) -> u64 {
        if configured >= self.max_age_ms
            || self.dead_letter_bytes == 0
            || now.since(*self.max_age_lowered_at.get_or_insert(now)) >= LOWERED_LIMIT_GRACE_MS
        {
            (self.max_age_ms, self.max_age_lowered_at) = (configured, None);
        }
        self.max_age_ms
    }

    /// How many of the `used` bytes to evict so that `free` stays `margin` above the `watermark`.
    fn take_bytes_to_evict(&mut self, used: u64, free: u64, watermark: u64, margin: u64) -> u64 {
        // Evict nothing if even evicting all dead letters would not reach the watermark, for example because the
        // watermark was configured with the wrong unit.
        if free.saturating_add(used) < watermark {
            return 0;
        }
        let shortfall = watermark.saturating_add(margin).saturating_sub(free);
        // The store reuses freed space instead of returning it to the file system, so evicting does not end a
        // shortfall. Evict for each missing byte only once, unless half of the margin is gone.
        let excess =
            if shortfall > margin / 2 { shortfall } else { shortfall.saturating_sub(self.handled_disk_shortfall) };
        self.handled_disk_shortfall = if shortfall == 0 { 0 } else { shortfall.max(self.handled_disk_shortfall) };
        excess
    }
}

pub(super) async fn run(broker: Arc<Broker>) {
    let age_ms = broker.limits.load().dead_letters.max_age_ms.unwrap_or(u64::MAX);
    let mut retention = RetentionState {
        dead_letter_bytes: total_dead_letter_bytes(&broker),
        max_age_ms: age_ms,
        ..RetentionState::default()
    };
    loop {
        task::sleep(BACKGROUND_CHECK_INTERVAL).await;
        if !broker.cluster.may_acknowledge() {
            retention.dead_letter_bytes = total_dead_letter_bytes(&broker);
            continue;
        }
        let mut ops = Vec::new();
        for shard in broker.shard_ids().filter(|shard| broker.cluster.leads_shard(*shard)) {
            ensure_ledger(&broker, shard, &mut ops);
        }
        // After a failure, the next check tries again.
        let _ = commit(&broker, ops).await;
        retention.dead_letter_bytes = enforce_limits(&broker, &mut retention).await;
    }
}

fn total_dead_letter_bytes(broker: &Broker) -> u64 {
    let totals: DeadLetterTotals =
        broker.shard_ids().flat_map(|shard| broker.store.lock(shard).dead_letter_totals()).sum();
    totals.bytes + totals.queues * QUEUE_OVERHEAD_BYTES
}

/// Evicts dead letters that exceed a limit, and returns the size of the remaining ones. Only one node enforces the disk
/// budget and the age limit, but each node evicts when its own disk is nearly full.
async fn enforce_limits(broker: &Broker, retention: &mut RetentionState) -> u64 {
    let limits = broker.limits.load().dead_letters;
    let age_ms = retention.update_age_limit(limits.max_age_ms.unwrap_or(u64::MAX), broker.clock.tick());
    let used = total_dead_letter_bytes(broker);
    if used == 0 {
        return 0;
    }
    let is_responsible = broker.cluster.leads_shard(ShardId(0));
    let mut allowed = if is_responsible { limits.max_bytes.max(retention.dead_letter_bytes) } else { u64::MAX };
    let free = broker.store.free_space().unwrap_or(u64::MAX);
    let excess =
        retention.take_bytes_to_evict(used, free, broker.limits.load().disk_watermark, limits.eviction_margin_bytes);
    if excess > 0 {
        allowed = allowed.min(used.saturating_sub(excess));
    }
    let oldest_kept =
        if is_responsible { broker.trusted_time.observe_clocks().expired_before().0.saturating_sub(age_ms) } else { 0 };
    loop {
        let used = total_dead_letter_bytes(broker);
        let ops = plan_eviction(broker, used.saturating_sub(allowed), oldest_kept);
        if ops.is_empty() || commit(broker, ops).await.is_err() {
            return used;
        }
    }
}

/// Builds the operations that evict `excess` bytes of dead letters, and all queues whose newest message is older than
/// `oldest_kept`. Dead letters that need no attention are evicted first. Within each class, the oldest are evicted
/// first.
fn plan_eviction(broker: &Broker, mut excess: u64, oldest_kept: u64) -> Vec<(ShardId, Op)> {
    let mut candidates = Vec::new();
    for shard in broker.shard_ids() {
        let state = broker.store.lock(shard);
        for needs_attention in [false, true] {
            let queues =
                state.dead_letters_by_age(needs_attention).filter_map(|queue| DeadLetterQueue::new(shard, queue));
            candidates.extend(
                queues.take(QUEUES_PER_STEP).take_while(|queue| excess > 0 || queue.info.latest.0 < oldest_kept),
            );
        }
    }
    candidates.sort_by_key(|queue| {
        (queue.info.latest.0 >= oldest_kept, queue.info.reason.needs_attention(), queue.info.latest)
    });
    let mut ops = Vec::new();
    let mut messages = 0;
    for queue in candidates.into_iter().take(QUEUES_PER_STEP) {
        let average = (queue.bytes / queue.messages.max(1)).max(1);
        let wanted = if queue.info.latest.0 < oldest_kept { queue.messages } else { excess.div_ceil(average) };
        let count = wanted.min(queue.messages).min(MESSAGES_PER_STEP - messages);
        let state = broker.store.lock(queue.id.shard);
        let stored = state.dead_letter_queues(queue.id.queue).next().filter(|found| found.id() == queue.id.queue);
        let Some(stored) = stored.filter(|_| count > 0) else { break };
        let sequences = stored.entries_from(0).take(count as usize).collect();
        ops.push((
            queue.id.shard,
            Op::RemoveDeadLetters { queue: queue.id.queue, sequences, reason: Some(Reason::Evicted) },
        ));
        messages += count;
        excess =
            excess.saturating_sub(count * average + if count == queue.messages { QUEUE_OVERHEAD_BYTES } else { 0 });
    }
    if messages > 0 {
        tracing::warn!(
            messages,
            "evicting dead letters: they exceed limits.dead_letter_age or limits.dead_letter_bytes, or the disk is nearly full"
        );
    }
    ops
}

impl Handle {
    /// Durably erases the next page of dead letters. Returns the number erased, or `None` when none are left.
    ///
    /// # Errors
    /// When the messages cannot be read, or this node has lost contact with its cluster.
    #[doc(hidden)]
    pub async fn erase_dead_letters(
        &self,
        selection: &Selection,
        cursor: &mut Cursor,
    ) -> Result<Option<u64>, RequestError> {
        let Some((source, page)) = self.read_dead_letters(selection, cursor, MAX_PAGE_ENTRIES).await? else {
            return Ok(None);
        };
        if !page.is_empty() {
            let sequences = page.iter().map(|entry| entry.sequence).collect();
            let op = Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: Some(Reason::Erased) };
            commit(&self.broker, vec![(source.id.shard, op)]).await?;
        }
        Ok(Some(page.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_precedes_the_watermark_unless_it_cannot_help() {
        let mut retention = RetentionState::default();
        let excess =
            [1_100, 1_090, 1_090, 1_040, 900, 400].map(|free| retention.take_bytes_to_evict(500, free, 1_000, 100));
        assert_eq!(excess, [0, 10, 0, 60, 200, 0]);
    }

    #[test]
    fn a_lowered_age_limit_can_be_corrected_for_an_hour() {
        let mut retention = RetentionState { dead_letter_bytes: 1, max_age_ms: 70, ..RetentionState::default() };
        let checks = [(7, 0), (70, 1), (7, LOWERED_LIMIT_GRACE_MS), (7, 2 * LOWERED_LIMIT_GRACE_MS)];
        assert_eq!(checks.map(|(age, now)| retention.update_age_limit(age, Tick(now))), [70, 70, 70, 7]);
    }
}
