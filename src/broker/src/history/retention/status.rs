//! Reports early deletions, and the deletions that wait for a grace period.

pub use super::dead_letters::Evictions;
pub use super::streams::EarlyTrim;
use super::{RECORD_SHARD, dead_letters, limits, policy, streams};
use crate::Broker;
use crate::core::records::Records;
use crate::core::request_error::RequestError;
use crate::core::time::GRACE_PERIOD_MS;
use crate::history::HistoryHandle;
use crate::history::stream_catalog::definition::Definition;
use crate::history::stream_catalog::{self};
use nightjar_base::Wall;
use nightjar_shard::Expected;

/// The deletions that wait for a grace period.
#[derive(Clone, Debug, Default)]
pub struct PendingDeletions {
    /// The streams whose lowered limits will delete messages, each with the time at which that will happen.
    pub streams: Vec<(String, Wall)>,
    /// When lowered limits will delete dead letters.
    pub dead_letters: Option<Wall>,
    /// The deletions by age that wait because the clock is far ahead of the last trusted time.
    pub clock_jump: Option<ClockJump>,
}

/// A forward jump of the clock, or a downtime, that is not trusted yet.
#[derive(Clone, Copy, Debug)]
pub struct ClockJump {
    /// The length of the jump.
    pub ahead_ms: u64,
    /// When the jump is expected to be trusted.
    pub trusted_at: Wall,
}

/// The past and pending deletions that an operator must know about.
#[derive(Clone, Debug, Default)]
pub struct RetentionStatus {
    /// The deletions that wait for a grace period.
    pub pending: PendingDeletions,
    /// The streams that have recently lost history long before their age limit.
    pub early_trims: Vec<(String, EarlyTrim)>,
    /// The evictions of dead letters that no operator has acknowledged.
    pub evictions: Option<Evictions>,
    /// How far the clock is behind the last trusted time.
    pub clock_behind_ms: u64,
    /// Whether this node's system clock is not set, although the broker has had a correct time before.
    pub is_system_clock_unset: bool,
}

/// Whether the lowered size limit of `definition` is below `bytes`, and the time before which its lowered age limit
/// will delete messages.
fn lowered_limits(definition: &Definition, bytes: u64, at: Wall) -> (bool, Wall) {
    let (lowered, present) = (definition.settings.limits, definition.limits);
    let oldest_kept = if lowered.max_age_ms < present.max_age_ms { policy::oldest_kept(lowered, at) } else { Wall(0) };
    (lowered.max_bytes < present.max_bytes && bytes > lowered.max_bytes, oldest_kept)
}

/// Updates the pending deletions. A lowered limit or an untrusted clock is reported only if data depends on it.
pub(super) async fn find_pending_deletions(broker: &Broker) {
    let time = broker.trusted_time.bounds();
    let is_waiting = time.earliest < time.now;
    // Only a shard's leader removes the deadlines that it has handled.
    let mut is_due = is_waiting
        && broker.shard_ids().filter(|shard| broker.cluster.leads_shard(*shard)).any(|shard| {
            broker.store.lock(shard).next_deadline().is_some_and(|deadline| deadline <= time.steady_since)
        });
    let mut pending = PendingDeletions::default();
    for (name, stream) in broker.stream_catalog.all().iter() {
        let (Some(definition), id) = (&stream.definition, stream_catalog::id_of(broker, name)) else { continue };
        if let Some(at) = definition.lowers_at {
            let (is_too_large, oldest_kept) = lowered_limits(definition, streams::stream_bytes(broker, id), at);
            if is_too_large || streams::has_messages_before(broker, id, oldest_kept).await {
                pending.streams.push((name.clone(), at));
            }
        }
        if is_waiting && !is_due {
            is_due = streams::has_messages_before(broker, id, policy::oldest_kept(definition.limits, time.now)).await;
        }
    }
    if let Some(definition) = limits::dead_letter_definition(broker) {
        let has_older = |time| !dead_letters::queues_older_than(broker, time, 1).is_empty();
        pending.dead_letters = definition.lowers_at.filter(|at| {
            let (is_too_large, oldest_kept) = lowered_limits(&definition, dead_letters::total_bytes(broker), *at);
            is_too_large || has_older(oldest_kept)
        });
        is_due |= is_waiting && has_older(policy::oldest_kept(definition.settings.limits, time.now));
    }
    let jumped_at =
        time.steady_since.max(broker.trusted_time.observe_clocks().range_since_untrusted_jump().unwrap_or_default().0);
    let trusted_at = Wall(jumped_at.0 + GRACE_PERIOD_MS);
    pending.clock_jump = is_due.then(|| ClockJump { ahead_ms: time.now.0 - time.earliest.0, trusted_at });
    *broker.pending_deletions.lock() = pending;
}

impl HistoryHandle {
    /// The past and pending deletions that an operator must know about.
    #[must_use]
    pub fn retention_status(&self) -> RetentionStatus {
        let broker = &*self.broker;
        let (known, time) = (broker.stream_catalog.all(), broker.trusted_time.bounds());
        let early_trims = known.iter().filter_map(|(name, stream)| {
            Some((name.clone(), streams::early_trim(broker, name, stream.definition.as_ref()?.limits)?))
        });
        RetentionStatus {
            pending: broker.pending_deletions.lock().clone(),
            early_trims: early_trims.collect(),
            evictions: Records::new(broker, RECORD_SHARD).get(""),
            clock_behind_ms: time.latest.0 - time.now.0,
            is_system_clock_unset: broker.clock.machine_start_time().is_unset() && !time.now.is_unset(),
        }
    }

    /// Ends the alert about evicted dead letters, and returns the evictions that it has reported.
    ///
    /// # Errors
    /// When the change cannot be stored.
    pub async fn acknowledge_evictions(&self) -> Result<Option<Evictions>, RequestError> {
        let records = Records::<Evictions>::new(&self.broker, RECORD_SHARD);
        records.prepare_change().await?;
        let seen = records.get("");
        if seen.is_some() {
            records.commit(vec![vec![records.change("", Expected::Any, None)]]).await?;
        }
        Ok(seen)
    }
}
