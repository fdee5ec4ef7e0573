//! Measures the broker's cost for one part of a load.

use super::latency::Latencies;
use crate::broker::{DeviceCounters, Instance, Usage};
use std::thread;
use std::time::{Duration, Instant};

/// The figures of one part of one run. Times are in seconds. Without the broker's process, CPU and memory are unknown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Measurement {
    /// The unit of work, such as "message" or "connect".
    pub(crate) unit: &'static str,
    pub(crate) cpu_each: Option<f64>,
    pub(crate) per_second: Option<f64>,
    /// The elapsed time of a fixed amount of work. `None` for a steady load.
    pub(crate) elapsed_seconds: Option<f64>,
    pub(crate) p50: Option<f64>,
    pub(crate) p99: Option<f64>,
    /// Resident bytes at the end.
    pub(crate) memory: Option<f64>,
    /// The growth of resident memory per unit that the broker keeps.
    pub(crate) memory_each: Option<f64>,
    /// The number of units.
    pub(crate) count: Option<f64>,
    pub(crate) page_faults_each: Option<f64>,
    /// Disk space at the end. Only loads that measure the disk have this figure and the next two.
    pub(crate) disk: Option<f64>,
    /// Bytes that the block device has written.
    pub(crate) written_each: Option<f64>,
    pub(crate) flushes_each: Option<f64>,
    /// Syncs of all nodes, if the broker counts them.
    pub(crate) syncs_each: Option<f64>,
    /// The time from PUBLISH to PUBACK. Only cluster loads have it.
    pub(crate) puback_p50: Option<f64>,
    pub(crate) puback_max: Option<f64>,
    /// User-space instructions, with `--instructions`.
    pub(crate) instructions_each: Option<f64>,
    /// Bytes that the broker's `read` calls have returned, from the page cache or not.
    pub(crate) read_each: Option<f64>,
    /// Failed readiness checks, and the median duration of a check. Only loads with unrelated traffic have them.
    pub(crate) unready: Option<f64>,
    pub(crate) ready_p50: Option<f64>,
}

impl Measurement {
    /// Discards the figures that Valgrind distorts.
    pub(crate) fn instructions_only(self) -> Self {
        Self { unit: self.unit, count: self.count, instructions_each: self.instructions_each, ..Self::default() }
    }

    /// Discards the totals over all nodes, because the counters of a replaced node restart at zero.
    pub(super) fn after_replacement(self) -> Self {
        Self { syncs_each: None, page_faults_each: None, read_each: None, memory_each: None, ..self }
    }

    /// The figure by which brokers are compared.
    pub(crate) fn cost_each(&self) -> Option<f64> {
        self.instructions_each.or(self.cpu_each)
    }

    pub(super) fn with_latencies(self, latencies: &Latencies) -> Self {
        Self { p50: latencies.quantile(0.5), p99: latencies.quantile(0.99), ..self }
    }

    pub(super) fn with_acknowledgements(self, waits: &Latencies) -> Self {
        Self { puback_p50: waits.quantile(0.5), puback_max: waits.quantile(1.0), ..self }
    }
}

pub(super) struct Meter {
    device: Option<DeviceCounters>,
    syncs: Option<f64>,
    before: Option<Usage>,
    instructions: Option<u64>,
    started_at: Instant,
}

impl Meter {
    pub(super) fn start(broker: &Instance) -> Self {
        Self {
            device: broker.device_counters(),
            syncs: broker.syncs(),
            before: broker.usage(),
            instructions: broker.instructions(),
            started_at: Instant::now(),
        }
    }

    /// Starts with zero counters, for a broker that is about to be started.
    pub(super) fn start_from_zero(broker: &Instance) -> Self {
        Self {
            device: broker.device_counters(),
            syncs: None,
            before: Some(Usage::default()),
            instructions: Some(0),
            started_at: Instant::now(),
        }
    }

    /// Ends the measurement of a steady load that completed `count` units.
    pub(super) fn stop(self, broker: &Instance, unit: &'static str, count: f64) -> Measurement {
        Measurement { elapsed_seconds: None, ..self.stop_with_elapsed(broker, unit, count) }
    }

    /// Ends the measurement of a fixed amount of work. Also reports the elapsed time.
    pub(super) fn stop_with_elapsed(self, broker: &Instance, unit: &'static str, count: f64) -> Measurement {
        Measurement { memory_each: None, ..self.stop_with_memory(broker, unit, count) }
    }

    /// Ends the measurement of stored data. The rate excludes `settle`, but CPU and memory include the work that the
    /// broker defers until then.
    pub(super) fn stop_after_settling(
        self,
        broker: &Instance,
        unit: &'static str,
        count: f64,
        settle: Duration,
    ) -> Measurement {
        let elapsed_seconds = self.started_at.elapsed().as_secs_f64();
        thread::sleep(settle);
        Measurement {
            per_second: Some(count / elapsed_seconds),
            elapsed_seconds: Some(elapsed_seconds),
            ..self.stop_with_memory(broker, unit, count)
        }
    }

    /// Ends the measurement of work that adds state to the broker. Also reports the memory per unit.
    pub(super) fn stop_with_memory(self, broker: &Instance, unit: &'static str, count: f64) -> Measurement {
        let elapsed_seconds = self.started_at.elapsed().as_secs_f64();
        let instructions = self.instructions.and_then(|before| broker.instructions()?.checked_sub(before));
        let usages = self.before.zip(broker.usage());
        let syncs = self.syncs.zip(broker.syncs());
        let device = self.device.zip(broker.device_counters());
        // An external broker reuses memory that it freed earlier, so its growth per unit would be too low.
        let is_new = !broker.is_external();
        let figure = |of: &dyn Fn(&Usage, &Usage) -> f64| usages.as_ref().map(|(before, after)| of(before, after));
        Measurement {
            unit,
            cpu_each: figure(&|before, after| after.cpu_since(before).as_secs_f64() / count),
            per_second: Some(count / elapsed_seconds),
            elapsed_seconds: Some(elapsed_seconds),
            memory: figure(&|_, after| after.memory as f64),
            memory_each: figure(&|before, after| after.memory.saturating_sub(before.memory) as f64 / count)
                .filter(|_| is_new),
            count: Some(count),
            page_faults_each: figure(&|before, after| {
                after.page_faults.saturating_sub(before.page_faults) as f64 / count
            }),
            read_each: figure(&|before, after| after.read_bytes.saturating_sub(before.read_bytes) as f64 / count),
            disk: broker.allocated_bytes().map(|bytes| bytes as f64),
            written_each: device.map(|(before, after)| (after.written_bytes - before.written_bytes) as f64 / count),
            flushes_each: device.map(|(before, after)| (after.flushes - before.flushes) as f64 / count),
            syncs_each: syncs.map(|(before, after)| (after - before) / count),
            instructions_each: instructions.map(|instructions| instructions as f64 / count),
            ..Measurement::default()
        }
    }
}
