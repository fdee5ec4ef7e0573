//! Detects that this process was paused, for example by a VM suspension or SIGSTOP. Other nodes may have taken over its
//! clients, so it does no client I/O until it regains its lease or learns that it was fenced.

use crate::health::timeouts::{HUNG_AFTER_MS, TAKEOVER_AFTER_MS};
use nightjar_base::Tick;
use std::sync::atomic::{AtomicU64, Ordering};

/// The value of `resumed_at` when there is no recent pause.
const NO_PAUSE: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct PauseDetector {
    last_run_at: AtomicU64,
    resumed_at: AtomicU64,
}

impl PauseDetector {
    pub(crate) fn new(now: Tick) -> Self {
        Self { last_run_at: AtomicU64::new(now.0), resumed_at: AtomicU64::new(NO_PAUSE) }
    }

    /// Records that the cluster thread is running at `now`. A long gap since the previous call counts as a pause.
    pub(crate) fn record_thread_running(&self, now: Tick) {
        if self.is_paused(now) {
            self.resumed_at.store(now.0, Ordering::SeqCst);
        }
        self.last_run_at.store(now.0, Ordering::SeqCst);
    }

    /// Records that this node has regained contact with the cluster.
    pub(crate) fn record_cluster_contact(&self) {
        self.resumed_at.store(NO_PAUSE, Ordering::SeqCst);
    }

    fn is_paused(&self, now: Tick) -> bool {
        now.0.saturating_sub(self.last_run_at.load(Ordering::SeqCst)) >= TAKEOVER_AFTER_MS
    }

    /// The milliseconds since the last pause ended. `u64::MAX` if this node has regained contact with the cluster since
    /// then.
    pub(crate) fn ms_since_resume(&self, now: Tick) -> u64 {
        // Read the two fields in the opposite order to that in which `record_thread_running` writes them, so that a
        // concurrent call cannot hide the pause.
        if self.is_paused(now) {
            return 0;
        }
        match self.resumed_at.load(Ordering::SeqCst) {
            NO_PAUSE => u64::MAX,
            resumed_at => now.0.saturating_sub(resumed_at),
        }
    }

    /// Whether the process has just resumed from a pause and has not reached the cluster since. This ends after a
    /// timeout, because the node may be isolated.
    pub(crate) fn is_resuming_from_pause(&self, now: Tick) -> bool {
        self.ms_since_resume(now) < HUNG_AFTER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_wait_after_a_pause_until_there_is_contact() {
        let detector = PauseDetector::new(Tick(0));
        detector.record_thread_running(Tick(400));
        assert!(
            !detector.is_resuming_from_pause(Tick(1_399)) && detector.is_resuming_from_pause(Tick(1_400)),
            "before its thread runs again"
        );
        detector.record_thread_running(Tick(9_000));
        detector.record_thread_running(Tick(9_400));
        assert!(detector.is_resuming_from_pause(Tick(9_400)));
        detector.record_cluster_contact();
        assert!(!detector.is_resuming_from_pause(Tick(9_400)));
        detector.record_thread_running(Tick(20_000));
        assert!(detector.is_resuming_from_pause(Tick(20_000)));
        (20_000..26_000).step_by(400).for_each(|now| detector.record_thread_running(Tick(now)));
        assert!(!detector.is_resuming_from_pause(Tick(20_000 + HUNG_AFTER_MS)), "it may be cut off");
    }
}
