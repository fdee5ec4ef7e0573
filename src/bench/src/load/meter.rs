//! Measures the broker's resource usage during one phase of a workload.

use super::latency::Latencies;
use crate::broker::{DeviceCounters, Instance, Usage};
use std::thread;
use std::time::{Duration, Instant};

/// The results of one part (phase) of one run. Times are in seconds. CPU and memory are `None` if the broker's process
/// is unknown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Measurement {
    /// The unit of work, such as "message" or "connect".
    pub(crate) unit: &'static str,
    pub(crate) cpu_seconds_each: Option<f64>,
    pub(crate) per_second: Option<f64>,
    /// The elapsed time of a fixed amount of work. `None` for a steady load.
    pub(crate) elapsed_seconds: Option<f64>,
    pub(crate) p50: Option<f64>,
    pub(crate) p99: Option<f64>,
    /// Resident bytes at the end.
    pub(crate) memory: Option<f64>,
    /// The growth of resident memory per unit of work, for work that adds state to the broker.
    pub(crate) memory_each: Option<f64>,
    /// The number of units of work, such as messages or connects.
    pub(crate) count: Option<f64>,
    pub(crate) page_faults_each: Option<f64>,
    /// Disk space in bytes at the end. Only loads that measure the disk have this field and the next two.
    pub(crate) disk_bytes: Option<f64>,
    /// Bytes that the block device has written, per unit of work.
    pub(crate) written_bytes_each: Option<f64>,
    pub(crate) flushes_each: Option<f64>,
    /// Disk syncs of all nodes per unit of work, if the broker counts them.
    pub(crate) syncs_each: Option<f64>,
    /// The time from PUBLISH to PUBACK. Only cluster loads have it.
    pub(crate) puback_p50: Option<f64>,
    pub(crate) puback_max: Option<f64>,
    /// User-space instructions per unit of work. Counted only with `--instructions`.
    pub(crate) instructions_each: Option<f64>,
    /// Bytes per unit of work that the broker's `read` calls have returned, including those from the page cache.
    pub(crate) read_bytes_each: Option<f64>,
    /// The number of failed readiness checks, and the median duration of a check. Only loads with background traffic
    /// have them.
    pub(crate) failed_readiness_checks: Option<f64>,
    pub(crate) readiness_check_p50: Option<f64>,
}

impl Measurement {
    /// Keeps only the instruction count, because Valgrind distorts all other results.
    pub(crate) fn instructions_only(self) -> Self {
        Self { unit: self.unit, count: self.count, instructions_each: self.instructions_each, ..Self::default() }
    }

    /// Discards the totals over all nodes, because the counters of a replaced node restart at zero.
    pub(super) fn without_node_totals(self) -> Self {
        Self { syncs_each: None, page_faults_each: None, read_bytes_each: None, memory_each: None, ..self }
    }

    /// The cost per unit of work by which brokers are compared: instructions if they were counted, otherwise CPU time.
    pub(crate) fn cost_each(&self) -> Option<f64> {
        self.instructions_each.or(self.cpu_seconds_each)
    }

    pub(super) fn with_latencies(self, latencies: &Latencies) -> Self {
        Self { p50: latencies.quantile(0.5), p99: latencies.quantile(0.99), ..self }
    }

    pub(super) fn with_acknowledgements(self, waits: &Latencies) -> Self {
        Self { puback_p50: waits.quantile(0.5), puback_max: waits.quantile(1.0), ..self }
    }
}

pub(super) struct Meter {
    initial_device_counters: Option<DeviceCounters>,
    initial_syncs: Option<f64>,
    initial_usage: Option<Usage>,
    initial_instructions: Option<u64>,
    started_at: Instant,
}

impl Meter {
    pub(super) fn start(broker: &Instance) -> Self {
        Self {
            initial_device_counters: broker.device_counters(),
            initial_syncs: broker.sync_count(),
            initial_usage: broker.usage(),
            initial_instructions: broker.instruction_count(),
            started_at: Instant::now(),
        }
    }

    /// Starts with zero counters, for a broker that is about to be started.
    pub(super) fn start_from_zero(broker: &Instance) -> Self {
        Self {
            initial_device_counters: broker.device_counters(),
            initial_syncs: None,
            initial_usage: Some(Usage::default()),
            initial_instructions: Some(0),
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

    /// Waits for `settle`, then ends the measurement. The rate excludes that wait, but CPU and memory include the
    /// writes that the broker defers until then.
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
        let instructions = self.initial_instructions.and_then(|before| broker.instruction_count()?.checked_sub(before));
        let usages = self.initial_usage.zip(broker.usage());
        let syncs = self.initial_syncs.zip(broker.sync_count());
        let device = self.initial_device_counters.zip(broker.device_counters());
        // An external broker reuses memory that it freed earlier, so its growth per unit would be too low.
        let is_new = !broker.is_external();
        let figure = |of: &dyn Fn(&Usage, &Usage) -> f64| usages.as_ref().map(|(before, after)| of(before, after));
        Measurement {
            unit,
            cpu_seconds_each: figure(&|before, after| after.cpu_since(before).as_secs_f64() / count),
            per_second: Some(count / elapsed_seconds),
            elapsed_seconds: Some(elapsed_seconds),
            memory: figure(&|_, after| after.memory as f64),
            memory_each: figure(&|before, after| after.memory.saturating_sub(before.memory) as f64 / count)
                .filter(|_| is_new),
            count: Some(count),
            page_faults_each: figure(&|before, after| {
                after.page_faults.saturating_sub(before.page_faults) as f64 / count
            }),
            read_bytes_each: figure(&|before, after| after.read_bytes.saturating_sub(before.read_bytes) as f64 / count),
            disk_bytes: broker.allocated_bytes().map(|bytes| bytes as f64),
            written_bytes_each: device
                .map(|(before, after)| (after.written_bytes - before.written_bytes) as f64 / count),
            flushes_each: device.map(|(before, after)| (after.flushes - before.flushes) as f64 / count),
            syncs_each: syncs.map(|(before, after)| (after - before) / count),
            instructions_each: instructions.map(|instructions| instructions as f64 / count),
            ..Measurement::default()
        }
    }
}
