//! Keeps the definitions in step with the configuration, and trims streams by age, size and free disk space.

use super::manage::{MAX_MESSAGES_PER_TRIM, trim_before_offset, update_definition};
use super::scan;
use crate::Broker;
use crate::dead_letters::BACKGROUND_CHECK_INTERVAL;
use crate::request_error::RequestError;
use crate::stream_catalog;
use crate::stream_catalog::definition::{Definition, StreamLimits, StreamState};
use nightjar_base::internal::QueueId;
use nightjar_base::{Tick, Wall};
use nightjar_platform::task;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A stream may exceed its age limit by a hundredth, but by at most this many milliseconds, before it is trimmed.
/// Trimming in such steps saves disk syncs.
const MAX_SLACK_MS: u64 = 60_000;
/// A stream is trimmed without any allowance when it exceeds its size limit. It is trimmed to below the limit by a
/// hundredth, but by at most this many bytes.
const MAX_SLACK_BYTES: u64 = 1 << 20;
/// Messages that were in flight when their stream was removed are deleted after this time.
const ORPHAN_TIMEOUT_MS: u64 = 600_000;
/// How often the size cap on all streams is lowered again while free disk space is below the watermark. Only a
/// compaction frees disk space then, and a compaction requires that most of the data is gone.
const CAP_REDUCTION_INTERVAL_MS: u64 = 60_000;

/// Caps the size of all streams while the disk is nearly full.
///
/// The tables reuse freed space instead of returning it to the file system. Trimming therefore does not end a
/// shortfall, but the cap keeps the shortfall from growing.
#[derive(Default)]
struct LowDiskStreamCap {
    max_total_stream_bytes: Option<u64>,
    /// The largest shortfall of free disk space, in bytes, that the current cap accounts for.
    handled_disk_shortfall: u64,
    cap_lowered_at: Tick,
}

impl LowDiskStreamCap {
    /// Updates and returns the total size to which the streams must be trimmed. `used` is their current size, and
    /// `watermark` is the free disk space below which publishers are refused.
    fn update_size_cap(
        &mut self,
        used: u64,
        free: u64,
        (watermark, wanted_free): (u64, u64),
        now: Tick,
    ) -> Option<u64> {
        let shortfall = wanted_free.max(watermark).saturating_sub(free);
        // Do not trim if even deleting all streams would not reach the watermark, for example because the watermark was
        // configured with the wrong unit.
        if shortfall == 0 || free.saturating_add(used) < watermark {
            *self = Self::default();
            return None;
        }
        let is_repeated = free < watermark && now.since(self.cap_lowered_at) >= CAP_REDUCTION_INTERVAL_MS;
        let step = if is_repeated { shortfall } else { shortfall.saturating_sub(self.handled_disk_shortfall) };
        if step > 0 {
            // One step removes at most half, so that a disk filled by other data does not erase all history at once.
            let cap = self.max_total_stream_bytes.unwrap_or(used);
            *self = Self {
                max_total_stream_bytes: Some(cap - step.min(cap / 2)),
                handled_disk_shortfall: shortfall.max(self.handled_disk_shortfall),
                cap_lowered_at: now,
            };
        }
        self.max_total_stream_bytes
    }
}

pub(super) async fn run(broker: Arc<Broker>) {
    let mut guard = LowDiskStreamCap::default();
    let mut orphans = BTreeMap::new();
    loop {
        if broker.cluster.may_acknowledge() && !broker.cluster.is_witness() {
            sync_with_configuration(&broker).await;
            // After a failure, the next check tries again.
            let _ = enforce_all_limits(&broker, &mut orphans).await;
            let _ = trim_if_disk_is_low(&broker, &mut guard).await;
            let _ = find_pending_trims(&broker).await;
        }
        task::sleep(BACKGROUND_CHECK_INTERVAL).await;
    }
}

/// Stores this node's configured settings in the definitions, and applies the lowered limits that are due.
pub(super) async fn sync_with_configuration(broker: &Broker) {
    let known = broker.stream_catalog.all();
    let Some((node, members)) = broker.cluster.own_and_member_names().filter(|_| !known.is_empty()) else { return };
    for (name, stream) in known.iter() {
        let apply_configuration = |mut definition: Option<Definition>| {
            if stream.configured_settings.is_some() {
                definition.get_or_insert_default();
            }
            let is_member = |other: &str| members.iter().any(|member| **member == *other);
            if let Some(definition) = &mut definition {
                definition.apply_node_configuration(
                    &node,
                    stream.configured_settings.as_ref(),
                    is_member,
                    broker.clock.now(),
                );
                if definition.lowers_at.is_some_and(|at| at <= broker.trusted_time.observe_clocks().expired_before()) {
                    definition.apply_lowered_limits();
                }
            }
            definition
        };
        let wanted = apply_configuration(stream.definition.clone());
        if wanted != stream.definition
            && update_definition(broker, name, |stored| Ok(apply_configuration(stored))).await.is_ok()
        {
            log_definition_change(name, stream.definition.as_ref(), wanted.as_ref());
        }
    }
}

fn log_definition_change(stream: &str, old: Option<&Definition>, new: Option<&Definition>) {
    let (Some(old), Some(new)) = (old, new) else { return };
    if new.state == StreamState::Unconfigured && old.state != new.state {
        tracing::warn!(stream, "the stream is no longer configured: its messages are kept until it is removed");
    } else if let Some(at) = new.lowers_at.filter(|at| old.lowers_at != Some(*at)) {
        tracing::warn!(
            stream,
            at = at.to_date_time(),
            "the stream's lower limits apply in an hour, and may delete messages"
        );
    }
}

/// Finds the lowered limits that will delete messages, so that an alert can report them. After a restart with a wrong
/// unit, that alert is the only warning.
async fn find_pending_trims(broker: &Broker) -> Result<(), RequestError> {
    let mut pending = Vec::new();
    for (name, stream) in broker.stream_catalog.all().iter() {
        let Some(Definition { lowers_at: Some(at), settings, limits, .. }) = &stream.definition else { continue };
        let id = stream_catalog::id_of(broker, name);
        let lowered = settings.limits;
        let bytes = broker.store.lock(id.0).stream(id.1).map_or(0, nightjar_shard::Session::queued_bytes);
        let oldest_kept = Wall(at.0.saturating_sub(lowered.max_age_ms));
        let is_too_old = scan::arrival_time_at_offset(broker, id, 0).await?.is_some_and(|oldest| oldest < oldest_kept);
        if (lowered.max_bytes < limits.max_bytes && bytes > lowered.max_bytes)
            || (lowered.max_age_ms < limits.max_age_ms && is_too_old)
        {
            pending.push((name.clone(), *at));
        }
    }
    *broker.stream_catalog.pending_trims.lock() = pending;
    Ok(())
}

async fn enforce_all_limits(broker: &Broker, orphans: &mut BTreeMap<QueueId, Tick>) -> Result<(), RequestError> {
    let known = broker.stream_catalog.all();
    let mut undefined = stored_stream_sizes(broker);
    for (name, stream) in known.iter() {
        let id = stream_catalog::id_of(broker, name);
        undefined.remove(&id);
        if let Some(definition) = stream.definition.as_ref().filter(|_| broker.cluster.leads_shard(id.0)) {
            enforce_limits(broker, name, definition.limits).await?;
        }
    }
    orphans.retain(|id, _| undefined.contains_key(id));
    for id in undefined.into_keys().filter(|id| broker.cluster.leads_shard(id.0)) {
        let now = broker.clock.tick();
        if now.since(*orphans.entry(id).or_insert(now)) >= ORPHAN_TIMEOUT_MS {
            trim_before_offset(broker, id, scan::stream_offset_range(broker, id).end).await?;
        }
    }
    Ok(())
}

/// The size of each stream that has messages.
fn stored_stream_sizes(broker: &Broker) -> BTreeMap<QueueId, u64> {
    let mut sizes = BTreeMap::new();
    for shard in broker.shard_ids() {
        let state = broker.store.lock(shard);
        sizes.extend(state.streams().filter(|log| log.queued() > 0).map(|log| ((shard, log.id()), log.queued_bytes())));
    }
    sizes
}

fn trim_target_bytes(max_bytes: u64) -> u64 {
    max_bytes - (max_bytes / 100).min(MAX_SLACK_BYTES)
}

pub(super) async fn enforce_limits(broker: &Broker, name: &str, limits: StreamLimits) -> Result<(), RequestError> {
    let id = stream_catalog::id_of(broker, name);
    let StreamLimits { max_age_ms, max_bytes } = limits;
    if broker.store.lock(id.0).stream(id.1).is_some_and(|log| log.queued_bytes() > max_bytes) {
        trim_to_size(broker, id, trim_target_bytes(max_bytes)).await?;
    }
    let oldest_kept = broker.trusted_time.observe_clocks().expired_before().0.saturating_sub(max_age_ms);
    let overdue = Wall(oldest_kept.saturating_sub((max_age_ms / 100).min(MAX_SLACK_MS)));
    if overdue > Wall(0) && scan::arrival_time_at_offset(broker, id, 0).await?.is_some_and(|oldest| oldest < overdue) {
        trim_before_offset(broker, id, scan::binary_search_time(broker, id, Wall(oldest_kept)).await?).await?;
    }
    Ok(())
}

async fn trim_to_size(broker: &Broker, id: QueueId, bytes: u64) -> Result<(), RequestError> {
    loop {
        let step = |log: &nightjar_shard::Session| {
            (log.first_unfinished(), log.offset_for_size(bytes, MAX_MESSAGES_PER_TRIM as usize))
        };
        let (first, before) = broker.store.lock(id.0).stream(id.1).map(step).unwrap_or_default();
        trim_before_offset(broker, id, before).await?;
        if before < first + MAX_MESSAGES_PER_TRIM {
            return Ok(());
        }
    }
}

/// Trims streams while this node's disk is nearly full. All streams lose the same share of their size, before dead
/// letters are evicted.
async fn trim_if_disk_is_low(broker: &Broker, guard: &mut LowDiskStreamCap) -> Result<(), RequestError> {
    let sizes = stored_stream_sizes(broker);
    let used: u64 = sizes.values().sum();
    let Some(free) = (used > 0).then(|| broker.store.free_space()).flatten() else { return Ok(()) };
    let limits = broker.limits.load_full();
    let before = guard.max_total_stream_bytes;
    let wanted_free = limits.disk_watermark.max(limits.dead_letters.min_free_disk_bytes)
        + 2 * limits.dead_letters.eviction_margin_bytes;
    let Some(cap) = guard.update_size_cap(used, free, (limits.disk_watermark, wanted_free), broker.clock.tick()) else {
        return Ok(());
    };
    if before.is_none_or(|before| before > cap) {
        tracing::warn!(bytes = cap, free, "the disk is nearly full: all streams together are limited to this size");
    }
    let Some(bytes) = (used > cap).then(|| used - trim_target_bytes(cap)) else { return Ok(()) };
    *broker.stream_catalog.trimmed_for_space_at.lock() = Some(broker.clock.now());
    for (id, size) in sizes {
        let share = (u128::from(size) * u128::from(bytes)).div_ceil(used.into()) as u64;
        trim_to_size(broker, id, size - share).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cap_falls_with_the_free_space_and_ends_with_the_shortfall() {
        let mut guard = LowDiskStreamCap::default();
        let mut check = |used, free, now| guard.update_size_cap(used, free, (1_000, 1_100), Tick(now));
        assert_eq!([check(900, 1_100, 0), check(900, 1_090, 1)], [None, Some(890)]);
        assert_eq!([check(950, 1_090, 2 * CAP_REDUCTION_INTERVAL_MS), check(950, 1_040, 0)], [Some(890), Some(840)]);
        assert_eq!(
            [check(840, 900, 1), check(840, 900, 2), check(840, 900, 1 + CAP_REDUCTION_INTERVAL_MS)],
            [700, 700, 500].map(Some)
        );
        assert_eq!([check(500, 1_200, 0), check(500, 400, 0), check(500, 600, 0)], [None, None, Some(250)]);
    }
}
