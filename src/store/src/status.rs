//! Reports the store's congestion, health and statistics.

use crate::{Health, Stats, Store};
use std::sync::atomic::{AtomicU64, Ordering};

impl Store {
    /// Whether to stop reading from publishers: the store is [full](Self::is_full), or its journal is over its budget.
    #[must_use]
    pub fn congested(&self) -> bool {
        self.is_full() || self.core.is_journal_too_large()
    }

    /// Whether the store is congested because changes accumulate in memory.
    #[must_use]
    pub fn is_behind_with_writes(&self) -> bool {
        self.core.pending_submission_bytes.load(Ordering::Relaxed) > self.core.config.pending_bytes
            || self.awaits_checkpoint()
    }

    /// Whether the changes in memory exceed their limit, and the disk has room for their checkpoint.
    #[must_use]
    pub fn awaits_checkpoint(&self) -> bool {
        self.core.is_overlay_too_large() && self.is_writable() && !self.lacks_space_to_follow()
    }

    /// Whether the store is congested because checkpoints lag. Unlike pending submissions, this lag builds up
    /// regardless of which node receives the messages.
    #[must_use]
    pub fn is_behind_with_checkpoints(&self) -> bool {
        self.core.is_overlay_too_large() || self.core.is_journal_too_large()
    }

    /// Whether memory or disk space is too low to accept even one more message from each publisher.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.exceeds_memory_limits() || !self.core.has_allowance() || self.lacks_space()
    }

    /// Whether the store is congested until data is deleted or disk space is added.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        !self.core.health.is_writable()
            || self.core.allowance.blocks_publishers()
            || (self.core.counters.are_checkpoints_paused.load(Ordering::Relaxed) && self.is_behind_with_checkpoints())
    }

    /// Whether the pending submissions, or the changes that await a checkpoint, exceed their memory limit.
    fn exceeds_memory_limits(&self) -> bool {
        self.core.pending_submission_bytes.load(Ordering::Relaxed) > self.core.config.pending_bytes
            || self.core.is_overlay_too_large()
    }

    /// The free bytes on the data directory's disk, or `None` if the query fails. A store in memory reports `u64::MAX`.
    #[must_use]
    pub fn free_space(&self) -> Option<u64> {
        self.core.files.free_space().ok()
    }

    /// Whether the journal is writable. It is not while the disk is full or after a fatal error.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.core.health.is_writable()
    }

    /// Whether the journal is writable, stalled on a full disk, or has failed.
    #[must_use]
    pub fn health(&self) -> Health {
        self.core.health.get()
    }

    /// Whether the store has failed permanently.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.health(), Health::Failed { .. })
    }

    /// Reports a fatal error of a component that builds on the store, as if the store itself had failed.
    pub fn fail(&self, why: &str) {
        self.core.report_fatal_error(why);
    }

    /// The current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            journal_bytes: self.core.journal_bytes.load(Ordering::Relaxed),
            journal_budget: self.core.journal_budget(),
            overlay_bytes: self.core.overlay_bytes.load(Ordering::Relaxed) as u64,
            pending_bytes: self.core.pending_submission_bytes.load(Ordering::Relaxed) as u64,
            lacks_space: self.lacks_space(),
            ..self.core.counters.read()
        }
    }

    /// The duration in milliseconds of the last journal write and sync, if it ended within the last ten seconds.
    /// Returns the elapsed time of the write in progress if that is longer.
    #[must_use]
    pub fn recent_sync_millis(&self) -> u64 {
        const RECENT_SYNC_WINDOW_MICROS: u64 = 10_000_000;
        let (counters, now) = (&self.core.counters, self.core.config.clock.micros());
        let since = |time: &AtomicU64| now.saturating_sub(time.load(Ordering::Relaxed));
        let is_running = counters.write_started_micros.load(Ordering::Relaxed) > 0;
        let running = if is_running { since(&counters.write_started_micros) / 1000 } else { 0 };
        let is_recent = since(&counters.sync_ended_micros) < RECENT_SYNC_WINDOW_MICROS;
        let last = if is_recent { counters.last_sync_millis.load(Ordering::Relaxed) } else { 0 };
        last.max(running)
    }
}
