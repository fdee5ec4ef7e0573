//! Measures how the broker's cost grows when a workload becomes ten times as large.
//!
//! `make growth` prints a table of CPU time and peak memory at both sizes. The test fails if a cost grows much faster
//! than the workload, which indicates repeated scans or copies.
//!
//! Each row is a function that runs a workload of a given size. `NIGHTJAR_BIN` names another build, and
//! `NIGHTJAR_GROWTH=retained` selects the rows whose description contains that word.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod rows;

use nightjar_test_support as support;
use std::time::Duration;
use support::service::{peak_kib, raise_file_limit, thread_time, wait_until_idle};
use support::{Broker, ms};

/// The maximum cost ratio for ten times the work. It exceeds 10 to allow for cache misses and for sorting.
const MAX_COST_RATIO: f64 = 20.0;
/// The lower bound for the cost of the smaller size, which is about the cost of an idle broker.
const MIN_COST: Cost = Cost { cpu_time: ms(5), memory_kib: 2 << 10 };

/// One workload, which produces one row of the table.
pub(crate) struct Workload {
    pub(crate) description: &'static str,
    /// The smaller of the two workload sizes. The larger is ten times this.
    pub(crate) smaller_size: usize,
    pub(crate) run_workload: fn(&mut Measurement, usize),
}

#[derive(Clone, Copy, Default)]
struct Cost {
    cpu_time: Duration,
    memory_kib: u64,
}

/// A broker, and its resource usage at the start of the measurement.
pub(crate) struct Measurement {
    pub(crate) broker: Broker,
    usage_at_start: Cost,
    /// The resident memory of a broker without data, in KiB.
    empty_broker_kib: u64,
}

impl Measurement {
    fn new() -> Self {
        // Checkpoint often enough that both sizes include the cost.
        let broker = Broker::with(&[
            "store.shards=1",
            "store.segment_size=16MiB",
            "store.checkpoint_interval=200ms",
            "session.queue_messages=unlimited",
            "mqtt.max_subscriptions=1000000",
        ]);
        let mut run = Self { empty_broker_kib: broker.resident_kib(), broker, usage_at_start: Cost::default() };
        run.start_measuring();
        run
    }

    /// Waits until the broker has nothing to do.
    pub(crate) fn wait_until_broker_idle(&self) {
        wait_until_idle(&self.broker);
    }

    /// Starts the measurement, excluding all earlier work.
    pub(crate) fn start_measuring(&mut self) {
        self.wait_until_broker_idle();
        // Reset the peak resident size to the current value.
        std::fs::write(format!("/proc/{}/clear_refs", self.broker.pid()), "5").unwrap();
        self.usage_at_start = Cost { cpu_time: thread_time(&self.broker, ""), memory_kib: self.broker.resident_kib() };
    }

    /// Restarts the broker, and measures only its startup on the existing data.
    pub(crate) fn measure_restart(&mut self) {
        self.wait_until_broker_idle();
        self.broker.restart();
        self.usage_at_start = Cost { cpu_time: ms(0), memory_kib: self.empty_broker_kib };
    }

    fn cost_since_start(&self) -> Cost {
        self.wait_until_broker_idle();
        Cost {
            cpu_time: thread_time(&self.broker, "").saturating_sub(self.usage_at_start.cpu_time),
            memory_kib: peak_kib(&self.broker).saturating_sub(self.usage_at_start.memory_kib),
        }
    }
}

fn measure_workload(row: &Workload, size: usize) -> Cost {
    let mut run = Measurement::new();
    (row.run_workload)(&mut run, size);
    run.cost_since_start()
}

#[test]
#[ignore = "takes minutes: make growth"]
fn nothing_grows_faster_than_the_work() {
    raise_file_limit();
    let wanted = std::env::var("NIGHTJAR_GROWTH").unwrap_or_default().to_lowercase();
    println!("\n| what | size | CPU | memory | ten times: CPU | memory | ratios |\n|{}", " --- |".repeat(7));
    let mut failures = Vec::new();
    for row in rows::WORKLOADS.iter().filter(|row| row.description.to_lowercase().contains(&wanted)) {
        let [small, large] = [row.smaller_size, 10 * row.smaller_size].map(|size| measure_workload(row, size));
        let time = large.cpu_time.as_secs_f64() / small.cpu_time.max(MIN_COST.cpu_time).as_secs_f64();
        let memory = large.memory_kib as f64 / small.memory_kib.max(MIN_COST.memory_kib) as f64;
        let show = |cost: Cost| format!("{} ms | {} MiB", cost.cpu_time.as_millis(), cost.memory_kib >> 10);
        println!(
            "| {} | {} | {} | {} | {time:.1}, {memory:.1} |",
            row.description,
            row.smaller_size,
            show(small),
            show(large)
        );
        if time > MAX_COST_RATIO || memory > MAX_COST_RATIO {
            failures.push(format!("{}: grows faster than the work", row.description));
        } else if large.cpu_time < 10 * MIN_COST.cpu_time {
            failures.push(format!("{}: too small to tell", row.description));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
