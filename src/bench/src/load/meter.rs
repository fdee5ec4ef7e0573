//! Measures the broker's resource usage during one phase of a workload.

use super::latency::LatencyHistogram;
use crate::broker::{DeviceCounters, Instance, Usage};
use std::thread;
use std::time::{Duration, Instant};

/// The results of one part (phase) of one run. Times are in seconds. CPU and memory are `None` if the broker's process
/// is unknown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Measurement {
    /// The unit of work, such as "message" or "connect".
    pub(crate) unit: &'static str,
    pub(crate) cpu_seconds_per_unit: Option<f64>,
    pub(crate) units_per_second: Option<f64>,
    /// The elapsed time of a fixed amount of work. `None` for a steady load.
    pub(crate) elapsed_seconds: Option<f64>,
    pub(crate) latency_p50: Option<f64>,
    pub(crate) latency_p99: Option<f64>,
    /// The broker's resident memory at the end of the measurement, in bytes.
    pub(crate) resident_bytes: Option<f64>,
    /// The growth of resident memory per unit of work, for work that adds state to the broker.
    pub(crate) memory_growth_per_unit: Option<f64>,
    /// The number of units of work, such as messages or connects.
    pub(crate) unit_count: Option<f64>,
    pub(crate) page_faults_per_unit: Option<f64>,
    /// The broker's disk usage at the end of the measurement, in bytes. Set only by loads that measure the disk.
    pub(crate) disk_bytes: Option<f64>,
    /// Bytes that the block device has written, per unit of work. Set only by loads that measure the disk.
    pub(crate) written_bytes_per_unit: Option<f64>,
    /// Cache flushes of the block device, per unit of work. Set only by loads that measure the disk.
    pub(crate) cache_flushes_per_unit: Option<f64>,
    /// Disk syncs of all nodes per unit of work, if the broker counts them.
    pub(crate) disk_syncs_per_unit: Option<f64>,
    /// The median time from PUBLISH to PUBACK, for the loads that time acknowledgements.
    pub(crate) puback_latency_p50: Option<f64>,
    pub(crate) max_puback_latency: Option<f64>,
    /// User-space instructions per unit of work. Counted only with `--instructions`.
    pub(crate) instructions_per_unit: Option<f64>,
    /// Bytes per unit of work that the broker's `read` calls have returned, including those from the page cache.
    pub(crate) read_bytes_per_unit: Option<f64>,
    /// The number of failed readiness checks. Only loads with background traffic check readiness.
    pub(crate) failed_readiness_checks: Option<f64>,
    pub(crate) readiness_check_p50: Option<f64>,
}

impl Measurement {
    /// Keeps only the instruction count, because Valgrind distorts all other results.
    pub(crate) fn instructions_only(self) -> Self {
        Self {
            unit: self.unit,
            unit_count: self.unit_count,
            instructions_per_unit: self.instructions_per_unit,
            ..Self::default()
        }
    }

    /// Discards the totals over all nodes, because the counters of a replaced node restart at zero.
    pub(super) fn without_node_totals(self) -> Self {
        Self {
            disk_syncs_per_unit: None,
            page_faults_per_unit: None,
            read_bytes_per_unit: None,
            memory_growth_per_unit: None,
            ..self
        }
    }

    /// The cost per unit of work by which brokers are compared: instructions if they were counted, otherwise CPU time.
    pub(crate) fn cost_per_unit(&self) -> Option<f64> {
        self.instructions_per_unit.or(self.cpu_seconds_per_unit)
    }

    pub(super) fn with_latencies(self, latencies: &LatencyHistogram) -> Self {
        Self { latency_p50: latencies.quantile(0.5), latency_p99: latencies.quantile(0.99), ..self }
    }

    pub(super) fn with_puback_latencies(self, waits: &LatencyHistogram) -> Self {
        Self { puback_latency_p50: waits.quantile(0.5), max_puback_latency: waits.quantile(1.0), ..self }
    }
}

pub(super) struct Meter {
    initial_device_counters: Option<DeviceCounters>,
    initial_sync_count: Option<f64>,
    initial_usage: Option<Usage>,
    initial_instructions: Option<u64>,
    started_at: Instant,
}

impl Meter {
    pub(super) fn start(broker: &Instance) -> Self {
        Self {
            initial_device_counters: broker.read_device_counters(),
            initial_sync_count: broker.disk_sync_count(),
            initial_usage: broker.read_resource_usage(),
            initial_instructions: broker.instruction_count(),
            started_at: Instant::now(),
        }
    }

    /// Starts with zero counters, for a broker that is about to be started.
    pub(super) fn start_from_zero(broker: &Instance) -> Self {
        Self {
            initial_device_counters: broker.read_device_counters(),
            initial_sync_count: None,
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
        Measurement { memory_growth_per_unit: None, ..self.stop_with_memory(broker, unit, count) }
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
            units_per_second: Some(count / elapsed_seconds),
            elapsed_seconds: Some(elapsed_seconds),
            ..self.stop_with_memory(broker, unit, count)
        }
    }

    /// Ends the measurement of work that adds state to the broker. Also reports the memory per unit.
    pub(super) fn stop_with_memory(self, broker: &Instance, unit: &'static str, count: f64) -> Measurement {
        let elapsed_seconds = self.started_at.elapsed().as_secs_f64();
        let instructions = self.initial_instructions.and_then(|before| broker.instruction_count()?.checked_sub(before));
        let usages = self.initial_usage.zip(broker.read_resource_usage());
        let syncs = self.initial_sync_count.zip(broker.disk_sync_count());
        let device = self.initial_device_counters.zip(broker.read_device_counters());
        // An external broker reuses memory that it freed earlier, so its growth per unit would be too low.
        let is_new = !broker.is_external();
        let figure = |of: &dyn Fn(&Usage, &Usage) -> f64| usages.as_ref().map(|(before, after)| of(before, after));
        Measurement {
            unit,
            cpu_seconds_per_unit: figure(&|before, after| after.cpu_time_since(before).as_secs_f64() / count),
            units_per_second: Some(count / elapsed_seconds),
            elapsed_seconds: Some(elapsed_seconds),
            resident_bytes: figure(&|_, after| after.resident_bytes as f64),
            memory_growth_per_unit: figure(&|before, after| {
                after.resident_bytes.saturating_sub(before.resident_bytes) as f64 / count
            })
            .filter(|_| is_new),
            unit_count: Some(count),
            page_faults_per_unit: figure(&|before, after| {
                after.page_faults.saturating_sub(before.page_faults) as f64 / count
            }),
            read_bytes_per_unit: figure(&|before, after| {
                after.read_bytes.saturating_sub(before.read_bytes) as f64 / count
            }),
            disk_bytes: broker.allocated_disk_bytes().map(|bytes| bytes as f64),
            written_bytes_per_unit: device
                .map(|(before, after)| (after.written_bytes - before.written_bytes) as f64 / count),
            cache_flushes_per_unit: device
                .map(|(before, after)| (after.cache_flush_count - before.cache_flush_count) as f64 / count),
            disk_syncs_per_unit: syncs.map(|(before, after)| (after - before) / count),
            instructions_per_unit: instructions.map(|instructions| instructions as f64 / count),
            ..Measurement::default()
        }
    }
}
