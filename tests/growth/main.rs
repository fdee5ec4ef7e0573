//! What ten times as much costs: a table for developers.
//!
//! `make growth` prints it, with the broker's processor time and the peak of its memory for one size and for ten times of it.
//! A cost that grows faster than the work fails: then something is walked again and again, or copied for each.
//!
//! A row is a function that does the work with so many of a thing. `NIGHTJAR_BIN` names another build, and
//! `NIGHTJAR_GROWTH=retained` picks the rows with this word.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod rows;

use nightjar_test_support as support;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;
use support::service::{peak_kib, thread_time, wait_until_idle};
use support::{Broker, ms};

/// Ten times the work may cost so many times as much: caches are missed more often where there is more, and what is sorted
/// costs a little more for each.
const MOST: f64 = 20.0;
/// The least that the smaller size counts as: what a broker takes that does nothing.
const LEAST: Cost = Cost { time: ms(5), memory_kib: 2 << 10 };

/// One line of the table.
pub(crate) struct Row {
    pub(crate) what: &'static str,
    /// The smaller size.
    pub(crate) size: usize,
    pub(crate) work: fn(&mut Run, usize),
}

#[derive(Clone, Copy, Default)]
struct Cost {
    time: Duration,
    memory_kib: u64,
}

/// A broker, and what it had taken when the work began.
pub(crate) struct Run {
    pub(crate) broker: Broker,
    before: Cost,
    /// The memory of a broker without data.
    empty_kib: u64,
}

impl Run {
    fn new() -> Self {
        // Checkpoints come so often that both sizes pay for them.
        let broker = Broker::with(&[
            "store.shards=1",
            "store.segment_size=16MiB",
            "store.checkpoint_interval=200ms",
            "session.queue_messages=unlimited",
            "mqtt.max_subscriptions=1000000",
        ]);
        let mut run = Self { empty_kib: broker.resident_kib(), broker, before: Cost::default() };
        run.begin();
        run
    }

    /// Waits until the broker has nothing to do.
    pub(crate) fn settle(&self) {
        wait_until_idle(&self.broker);
    }

    /// What came before does not count.
    pub(crate) fn begin(&mut self) {
        self.settle();
        // The peak of its memory is that of now.
        std::fs::write(format!("/proc/{}/clear_refs", self.broker.pid()), "5").unwrap();
        self.before = Cost { time: thread_time(&self.broker, ""), memory_kib: self.broker.resident_kib() };
    }

    /// Only a start on the same data counts.
    pub(crate) fn start_again(&mut self) {
        self.settle();
        self.broker.restart();
        self.before = Cost { time: ms(0), memory_kib: self.empty_kib };
    }

    fn cost(&self) -> Cost {
        self.settle();
        Cost {
            time: thread_time(&self.broker, "").saturating_sub(self.before.time),
            memory_kib: peak_kib(&self.broker).saturating_sub(self.before.memory_kib),
        }
    }
}

fn measure(row: &Row, size: usize) -> Cost {
    let mut run = Run::new();
    (row.work)(&mut run, size);
    run.cost()
}

#[test]
#[ignore = "takes minutes: make growth"]
fn nothing_grows_faster_than_the_work() {
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).unwrap();
    let wanted = std::env::var("NIGHTJAR_GROWTH").unwrap_or_default();
    println!("\n| what | size | CPU | memory | ten times: CPU | memory | ratios |\n|{}", " --- |".repeat(7));
    let mut wrong = Vec::new();
    for row in rows::ROWS.iter().filter(|row| row.what.contains(&wanted)) {
        let [small, large] = [row.size, 10 * row.size].map(|size| measure(row, size));
        let time = large.time.as_secs_f64() / small.time.max(LEAST.time).as_secs_f64();
        let memory = large.memory_kib as f64 / small.memory_kib.max(LEAST.memory_kib) as f64;
        let show = |cost: Cost| format!("{} ms | {} MiB", cost.time.as_millis(), cost.memory_kib >> 10);
        println!("| {} | {} | {} | {} | {time:.1}, {memory:.1} |", row.what, row.size, show(small), show(large));
        if time > MOST || memory > MOST {
            wrong.push(format!("{}: grows faster than the work", row.what));
        } else if large.time < 10 * LEAST.time {
            wrong.push(format!("{}: too small to tell", row.what));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
