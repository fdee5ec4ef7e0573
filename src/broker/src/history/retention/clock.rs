//! Stores the [`Timeline`], so that restarts, failovers and backups keep the last trusted time and the running time.

use super::RECORD_SHARD;
use crate::Broker;
use crate::core::commit::check_writable;
use crate::core::records::{Records, StoredRecord};
use crate::core::request_error::RequestError;
use crate::core::time::timeline::Timeline;
use nightjar_base::{Tick, Wall};
use nightjar_shard::Expected;

/// The timeline is stored after a tenth of the process's lifetime, within these limits. A restart therefore extends a
/// grace period only slightly, and an idle broker rarely writes.
const MIN_SAVE_INTERVAL_MS: u64 = 60_000;
const MAX_SAVE_INTERVAL_MS: u64 = 600_000;

impl StoredRecord for Timeline {
    const KEY_PREFIX: &'static str = "retention/clock";
    const KIND_NAME: &'static str = "clock history";
}

fn records(broker: &Broker) -> Records<'_, Timeline> {
    Records::new(broker, RECORD_SHARD)
}

fn newest_arrival(broker: &Broker) -> Option<Wall> {
    broker.shard_ids().filter_map(|shard| broker.store.lock(shard).last_arrival()).max()
}

/// Continues from the stored timeline, and returns the last time at which the broker is known to have run. Data from
/// an older release has no timeline, so its newest message provides that time.
pub(crate) fn load(broker: &Broker) -> Wall {
    let arrival = newest_arrival(broker);
    let timeline = records(broker).get("").unwrap_or_else(|| Timeline::new(arrival.unwrap_or(broker.clock.now())));
    let saved = timeline.time();
    broker.trusted_time.resume(timeline);
    arrival.filter(|at| at.0 <= saved.0.saturating_add(MAX_SAVE_INTERVAL_MS)).map_or(saved, |at| at.max(saved))
}

#[derive(Default)]
pub(super) struct ClockKeeper {
    /// The stored timeline, as this node last saw it.
    stored: Option<Timeline>,
    stored_at: Tick,
    /// The number of this process's jumps at its last save.
    saved_jumps: u64,
    /// Whether the clock was ahead of the trusted time at the last check, and whether it was behind.
    was_uncertain: (bool, bool),
}

impl ClockKeeper {
    /// Adopts a timeline that another node has stored, and logs when the clock loses or regains trust.
    pub(super) fn follow(&mut self, broker: &Broker) {
        if let Some(stored) = records(broker).get("").filter(|stored| self.stored.as_ref() != Some(stored)) {
            // A standalone broker has loaded the timeline at startup, and must keep what it has observed since.
            if !broker.cluster.is_standalone() {
                broker.trusted_time.resume(stored.clone());
            }
            (self.stored, self.stored_at) = (Some(stored), broker.clock.tick());
        }
        let time = broker.trusted_time.timeline().0.bounds();
        let is_uncertain = (time.earliest < time.now, time.now < time.latest);
        if std::mem::replace(&mut self.was_uncertain, is_uncertain) == is_uncertain {
            return;
        }
        match is_uncertain {
            (true, _) => tracing::warn!(
                trusted = time.earliest.to_date_time(),
                "the clock is far ahead of the last trusted time: deletions by age wait for an hour of running time"
            ),
            (_, true) => {
                tracing::warn!(trusted = time.latest.to_date_time(), "the clock is behind the last trusted time")
            }
            _ => tracing::info!("the clock is trusted again"),
        }
    }

    pub(super) async fn save_if_due(&mut self, broker: &Broker) -> Result<(), RequestError> {
        let now = broker.clock.tick();
        let is_due = now.since(self.stored_at) >= (now.0 / 10).clamp(MIN_SAVE_INTERVAL_MS, MAX_SAVE_INTERVAL_MS);
        let has_jumped = broker.trusted_time.timeline().1 != self.saved_jumps;
        if is_due || has_jumped || self.stored.is_none() { self.save(broker).await } else { Ok(()) }
    }

    pub(super) async fn save(&mut self, broker: &Broker) -> Result<(), RequestError> {
        check_writable(broker).map_err(RequestError::NotStarted)?;
        let (timeline, jumps) = broker.trusted_time.timeline();
        records(broker).commit(vec![vec![records(broker).change("", Expected::Any, Some(&timeline))]]).await?;
        (self.stored, self.stored_at, self.saved_jumps) = (Some(timeline), broker.clock.tick(), jumps);
        Ok(())
    }
}
