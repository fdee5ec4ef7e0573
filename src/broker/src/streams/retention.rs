//! Keeps the definitions in step with the configuration, and trims streams by age, size and free disk space.

use super::manage::{TRIM_STEP, trim, update};
use super::scan;
use crate::Broker;
use crate::dead_letters::{CHECK_INTERVAL, shards};
use crate::stream_catalog::definition::{Definition, StreamLimits, StreamState};
use crate::stream_catalog::{self, StreamId};
use nightjar_base::{Tick, Wall};
use nightjar_platform::task;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Each trim costs a sync, so a stream is trimmed by a hundredth of its limit, or by this much if that is less.
const MAX_SLACK_MS: u64 = 60_000;
const MAX_SLACK_BYTES: u64 = 1 << 20;
/// Messages that were in flight when their stream was removed are deleted after this time. A new stream may also have
/// messages before its definition is committed.
const ORPHAN_MS: u64 = 600_000;
/// While publishers are refused for lack of space, the missing bytes are trimmed again at this interval.
const REPEAT_MS: u64 = 60_000;

/// Decides how much history a nearly full disk costs.
#[derive(Default)]
struct DiskGuard {
    /// The lack of space for which streams have been trimmed, and when that last happened.
    shortfall: u64,
    trimmed_at: Tick,
}

impl DiskGuard {
    /// How many of the `used` bytes to trim so that `free` stays `margin` above the `watermark`.
    fn excess(&mut self, used: u64, free: u64, (watermark, margin): (u64, u64), now: Tick) -> u64 {
        let shortfall = watermark.saturating_add(margin).saturating_sub(free);
        // With a watermark in the wrong unit, publishers would still be refused.
        if shortfall == 0 || free.saturating_add(used) < watermark {
            self.shortfall = 0;
            return 0;
        }
        // The tables reuse freed space instead of returning it, so the same shortfall must not count at every check.
        let is_repeated = free < watermark && now.since(self.trimmed_at) >= REPEAT_MS;
        let excess = if is_repeated { shortfall } else { shortfall.saturating_sub(self.shortfall) };
        if excess > 0 {
            (self.shortfall, self.trimmed_at) = (shortfall.max(self.shortfall), now);
        }
        excess.min(used)
    }
}

pub(super) async fn run(broker: Arc<Broker>) {
    let (mut guard, mut orphans) = (DiskGuard::default(), BTreeMap::new());
    loop {
        if broker.cluster.may_acknowledge() && !broker.cluster.is_witness() {
            follow_configuration(&broker).await;
            // After a failure, the next check tries again.
            let _ = enforce_all(&broker, &mut orphans).await;
            let _ = guard_disk(&broker, &mut guard).await;
        }
        task::sleep(CHECK_INTERVAL).await;
    }
}

/// Stores this node's configured settings in the definitions, and applies the lowered limits that are due.
pub(super) async fn follow_configuration(broker: &Broker) {
    let known = broker.streams.all();
    let Some((node, members)) = broker.cluster.own_and_member_names().filter(|_| !known.is_empty()) else { return };
    for (name, stream) in known.iter() {
        let follow = |mut definition: Option<Definition>| {
            if stream.configured.is_some() {
                definition.get_or_insert_default();
            }
            let is_member = |other: &str| members.iter().any(|member| **member == *other);
            if let Some(definition) = &mut definition {
                definition.configure(&node, stream.configured.as_ref(), is_member, broker.clock.now());
                if definition.lowers_at.is_some_and(|at| at <= broker.time.steps().expired_before()) {
                    definition.lower_limits();
                }
            }
            definition
        };
        let wanted = follow(stream.definition.clone());
        if wanted != stream.definition && update(broker, name, |stored| Ok(follow(stored))).await.is_ok() {
            log_change(name, stream.definition.as_ref(), wanted.as_ref());
        }
    }
}

fn log_change(stream: &str, old: Option<&Definition>, new: Option<&Definition>) {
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

async fn enforce_all(broker: &Broker, orphans: &mut BTreeMap<StreamId, Tick>) -> Result<(), String> {
    let (known, mut undefined) = (broker.streams.all(), stored_streams(broker));
    for (name, stream) in known.iter() {
        let id = stream_catalog::id_of(broker, name);
        undefined.remove(&id);
        if let Some(definition) = stream.definition.as_ref().filter(|_| broker.cluster.leads(id.0)) {
            enforce(broker, name, definition.limits).await?;
        }
    }
    orphans.retain(|id, _| undefined.contains_key(id));
    for id in undefined.into_keys().filter(|id| broker.cluster.leads(id.0)) {
        let now = broker.clock.tick();
        if now.since(*orphans.entry(id).or_insert(now)) >= ORPHAN_MS {
            trim(broker, id, scan::offsets(broker, id).end).await?;
        }
    }
    Ok(())
}

/// The size of each stream that has messages.
fn stored_streams(broker: &Broker) -> BTreeMap<StreamId, u64> {
    let mut sizes = BTreeMap::new();
    for shard in shards(broker) {
        let state = broker.store.lock(shard);
        sizes.extend(state.streams().filter(|log| log.queued() > 0).map(|log| ((shard, log.id()), log.queued_bytes())));
    }
    sizes
}

pub(super) async fn enforce(broker: &Broker, name: &str, limits: StreamLimits) -> Result<(), String> {
    let (id, StreamLimits { max_age_ms, max_bytes }) = (stream_catalog::id_of(broker, name), limits);
    if broker.store.lock(id.0).stream(id.1).is_some_and(|log| log.queued_bytes() > max_bytes) {
        trim_to_size(broker, id, max_bytes - (max_bytes / 100).min(MAX_SLACK_BYTES)).await?;
    }
    let oldest_kept = broker.time.steps().expired_before().0.saturating_sub(max_age_ms);
    let overdue = Wall(oldest_kept.saturating_sub((max_age_ms / 100).min(MAX_SLACK_MS)));
    if overdue > Wall(0) && scan::time_at(broker, id, 0).await?.is_some_and(|oldest| oldest < overdue) {
        trim(broker, id, scan::bisect(broker, id, Wall(oldest_kept)).await?).await?;
    }
    Ok(())
}

async fn trim_to_size(broker: &Broker, id: StreamId, bytes: u64) -> Result<(), String> {
    loop {
        let step =
            |log: &nightjar_shard::Session| (log.first_unfinished(), log.offset_for_size(bytes, TRIM_STEP as usize));
        let (first, before) = broker.store.lock(id.0).stream(id.1).map(step).unwrap_or_default();
        trim(broker, id, before).await?;
        if before < first + TRIM_STEP {
            return Ok(());
        }
    }
}

/// Each node guards its own disk. Streams lose the same share of their size, before dead letters are evicted.
async fn guard_disk(broker: &Broker, guard: &mut DiskGuard) -> Result<(), String> {
    let sizes = stored_streams(broker);
    let used: u64 = sizes.values().sum();
    let Some(free) = (used > 0).then(|| broker.store.free_space()).flatten() else { return Ok(()) };
    let limits = broker.limits.load_full();
    let bytes = guard.excess(used, free, (limits.disk_mark, 2 * limits.dead_letters.disk_margin), broker.clock.tick());
    if bytes == 0 {
        return Ok(());
    }
    tracing::warn!(bytes, free, "deleting the oldest messages of all streams: the disk is nearly full");
    *broker.streams.trimmed_for_space_at.lock() = Some(broker.clock.now());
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
    fn a_shortfall_counts_once_unless_publishers_are_refused() {
        let mut guard = DiskGuard::default();
        let checks =
            [(1_100, 0), (1_090, 1), (1_090, REPEAT_MS + 1), (1_040, 1), (900, 2), (900, 3), (900, REPEAT_MS + 2)];
        let excess = checks.map(|(free, now)| guard.excess(500, free, (1_000, 100), Tick(now)));
        assert_eq!(excess, [0, 10, 0, 50, 140, 0, 200]);
        assert_eq!(guard.excess(500, 400, (1_000, 100), Tick(9 * REPEAT_MS)), 0);
    }
}
