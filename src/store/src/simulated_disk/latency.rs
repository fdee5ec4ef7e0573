//! The latency of a simulated disk, measured in time that only the simulation advances.

use nightjar_platform::thread::{self, Condvar};
use nightjar_platform::{entropy, simulation};
use parking_lot::Mutex;
use std::time::Duration;

/// Delays the simulated threads that write to a disk.
#[derive(Default)]
pub(super) struct DiskLatency {
    state: Mutex<LatencyState>,
    changed: Condvar,
}

#[derive(Default)]
struct LatencyState {
    now_millis: u64,
    latency: u64,
    max_jitter_millis: u64,
    /// The simulated time until which the journal thread is blocked on the disk.
    journal_blocked_until: u64,
}

impl DiskLatency {
    /// Sets the time that each sync and each table write takes, in milliseconds. A value of 0 also completes the calls
    /// that are waiting.
    pub(super) fn set(&self, millis: u64) {
        self.state.lock().latency = millis;
        self.changed.notify_all();
    }

    pub(super) fn set_jitter(&self, millis: u64) {
        self.state.lock().max_jitter_millis = millis;
    }

    pub(super) fn advance(&self, millis: u64) {
        self.state.lock().now_millis += millis;
    }

    /// Blocks for the disk's latency. Only simulated threads wait, so recovery, which runs in a task, takes no time.
    pub(super) fn wait(&self) {
        let Some(name) = simulation::current_thread() else { return };
        let jitter = self.state.lock().max_jitter_millis;
        if jitter > 0 {
            thread::sleep(Duration::from_millis(entropy::u64() % (jitter + 1)));
        }
        let mut state = self.state.lock();
        let until = state.now_millis + state.latency;
        if &*name == "journal" {
            state.journal_blocked_until = until;
        }
        while state.latency > 0 && state.now_millis < until {
            let remaining = Duration::from_millis(until - state.now_millis);
            self.changed.wait_for(&mut state, remaining);
        }
    }
}
