//! The checkpoint thread: decides when to write a checkpoint and when to compact.
//!
//! A round starts on request, and every [`CHECKPOINT_ROUND_INTERVAL`]. A periodic round writes a checkpoint only if the
//! benefit justifies the disk writes. Between rounds the thread compacts the tables.

use super::{CheckpointAborted, Checkpointer, MIN_RETRY_DELAY};
use crate::compaction::Compactor;
use crate::core::{Core, JournalRequest};
use crate::segment_pool::CHECKPOINT_JOURNAL_BYTES;
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use nightjar_platform::thread;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest time between two rounds of checkpoints. It is also the period over which the journal's write load is
/// measured.
const CHECKPOINT_ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum pause between two rounds, and between two steps of a compaction.
const MIN_PAUSE_BETWEEN_STEPS: Duration = Duration::from_millis(5);
const MAX_COMPACTION_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Scheduler {
    core: Arc<Core>,
    checkpointer: Checkpointer,
    compactor: Compactor,
    /// The clock that measures the thread's sleeps. The store's own clock may be a manual test clock.
    clock: Clock,
    last_round_at: Tick,
    last_checkpoint_at: Tick,
    load_period_start: Tick,
}

/// The reason why the checkpoint thread has woken up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeupReason {
    Request,
    Timeout,
    Stop,
}

impl Scheduler {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let (mut checkpointer, compactor) = (Checkpointer::new(Arc::clone(&core)), Compactor::new(Arc::clone(&core)));
        // If disk space is low, this preallocates the space that sled needs at the next start. It must precede the
        // first client, and so cannot wait for the thread.
        checkpointer.reserve_space(0);
        let clock = Clock::machine();
        let now = clock.tick();
        Self {
            core,
            checkpointer,
            compactor,
            clock,
            last_round_at: now,
            last_checkpoint_at: now,
            load_period_start: now,
        }
    }

    /// The main function of the checkpoint thread.
    pub(crate) fn run(mut self) {
        if catch_unwind(AssertUnwindSafe(|| self.run_until_stopped())).is_err() {
            self.core.report_fatal_error("the checkpoint's thread panicked");
        }
    }

    fn run_until_stopped(&mut self) -> Result<(), CheckpointAborted> {
        if self.compactor.is_due() {
            self.core.request_checkpoint();
        }
        let round_interval = self.core.config.checkpoint_interval.min(CHECKPOINT_ROUND_INTERVAL);
        let mut compaction_pause = MIN_PAUSE_BETWEEN_STEPS;
        loop {
            let until_round = round_interval.saturating_sub(self.elapsed(self.last_round_at));
            let wakeup = self.wait_for_wakeup(if self.compactor.is_running() { compaction_pause } else { until_round });
            if wakeup == WakeupReason::Stop {
                self.compactor.cancel();
                // Changes that the final checkpoint cannot write remain in the journal.
                self.checkpointer.checkpoint_groups(true)?;
                // An extra round frees a long journal, so that the next start need not read it. A short journal is
                // kept, because its segments can be recycled.
                let is_long = self.core.segments.size().freeable_bytes > self.core.journal_budget() / 8;
                return if is_long { self.checkpointer.checkpoint_groups(false) } else { Ok(()) };
            }
            let began = self.clock.tick();
            if wakeup == WakeupReason::Request || self.elapsed(self.last_round_at) >= round_interval {
                self.run_checkpoint_round(wakeup == WakeupReason::Request)?;
            }
            // Compact for as long as the checkpoint took, so that under load both get an equal share of the thread.
            self.compact_for(self.elapsed(began))?;
            // Pause for twice as long as the work took. The compaction then runs for a third of the time, so that it
            // delays few acknowledgements.
            compaction_pause = (2 * self.elapsed(began)).clamp(MIN_PAUSE_BETWEEN_STEPS, MAX_COMPACTION_PAUSE);
        }
    }

    /// Continues a running compaction for `duration`, and for at least one step.
    fn compact_for(&mut self, duration: Duration) -> Result<(), CheckpointAborted> {
        let began = self.clock.tick();
        while self.compactor.is_running() && !self.core.is_stopping() {
            self.compactor.step().map_err(|reason| self.checkpointer.report_fatal_error(&reason))?;
            if self.elapsed(began) >= duration {
                break;
            }
        }
        Ok(())
    }

    fn elapsed(&self, since: Tick) -> Duration {
        Duration::from_millis(self.clock.tick().since(since))
    }

    fn wait_for_wakeup(&self, timeout: Duration) -> WakeupReason {
        let mut signal = self.core.checkpoint_signal.lock();
        while !signal.requested && !signal.stop {
            if self.core.checkpoint_wakeup.wait_for(&mut signal, timeout) {
                break;
            }
        }
        match std::mem::take(&mut signal.requested) {
            _ if signal.stop => WakeupReason::Stop,
            true => WakeupReason::Request,
            false => WakeupReason::Timeout,
        }
    }

    fn run_checkpoint_round(&mut self, is_requested: bool) -> Result<(), CheckpointAborted> {
        // Decide on a compaction before the checkpoint, but start the compaction afterwards. The compaction then does
        // not copy rows that are already deleted in memory.
        let (must_compact, is_bloated) = (self.compactor.is_requested(), self.compactor.is_due());
        let with_shards = is_requested || must_compact || is_bloated || self.is_checkpoint_due();
        self.compactor.adjust_reserve(must_compact || is_bloated);
        self.checkpointer.checkpoint_groups(with_shards)?;
        if with_shards {
            self.last_checkpoint_at = self.clock.tick();
        }
        // Resize the journal right after the checkpoint has freed segments, so that a new small segment can reuse one
        // of them instead of filling a file with zeros.
        if self.elapsed(self.load_period_start) >= CHECKPOINT_ROUND_INTERVAL && !self.core.is_in_memory() {
            self.load_period_start = self.clock.tick();
            self.fit_journal_to_load()?;
        }
        if must_compact || (is_bloated && self.compactor.is_due()) {
            self.compactor.start();
        }
        thread::sleep(self.pause_after_round());
        self.last_round_at = self.clock.tick();
        Ok(())
    }

    /// How long to wait before the next round.
    ///
    /// The pause is normally short, because the next round frees the segments that this round has checkpointed. It is
    /// long if much of the journal still has no checkpoint, for example while a group installs a snapshot. Frequent
    /// rounds could not free that part.
    fn pause_after_round(&self) -> Duration {
        let is_behind =
            self.core.is_journal_large() && self.uncheckpointed_journal_bytes() > self.core.journal_budget() / 2;
        if is_behind { MIN_RETRY_DELAY } else { MIN_PAUSE_BETWEEN_STEPS }
    }

    fn uncheckpointed_journal_bytes(&self) -> u64 {
        let checkpointed: Vec<u64> =
            (0..self.core.group_count()).map(|group| self.checkpointer.checkpointed_index(group)).collect();
        self.core.segments.bytes_after_checkpoints(&checkpointed)
    }

    /// Whether a periodic round should checkpoint the shards, rather than only the control group.
    fn is_checkpoint_due(&self) -> bool {
        let journal_limit = CHECKPOINT_JOURNAL_BYTES.min(self.core.journal_budget() / 4);
        // Without a disk, a checkpoint costs no writes and frees the rows of delivered messages.
        self.core.is_in_memory()
            || self.elapsed(self.last_checkpoint_at) >= self.core.config.checkpoint_interval
            || self.uncheckpointed_journal_bytes() >= journal_limit
            || self.core.overlay_bytes.load(Ordering::Relaxed) as u64 >= CHECKPOINT_JOURNAL_BYTES
            // A large message may be waiting for the space that the changes are charged with.
            || self.core.allowance.gains_from_checkpoint()
            // Checkpoint changes to users promptly, because a cluster node that restarts without a quorum has only the
            // users and accounts of its last checkpoint.
            || self.core.shards[0].lock().has_user_changes()
            || self.core.shards.iter().any(|shard| shard.lock().unwritten_erasure_bytes() > 0)
    }

    /// Replaces large segments left over from a period of high load with small ones.
    fn fit_journal_to_load(&self) -> Result<(), CheckpointAborted> {
        let pool = &self.core.segment_pool;
        pool.end_load_period();
        // Skip this if the journal is stalled on a full disk: its thread would not reply, and it depends on this thread
        // to free segments.
        if self.core.health.is_writable()
            && pool.replace_oversized_spares().is_ok()
            && pool.is_oversized(self.core.segments.active_segment_length())
        {
            self.checkpointer.request_and_wait(JournalRequest::NewSegment)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Durability;
    use crate::tests::{RecordingHandler, SimDisk, SimTables, open, retain_topic_op, small_config, submit_and_wait};

    /// Ends the checkpoint thread of a standalone store, so that the test decides when a round runs.
    fn take_over_rounds(core: &Arc<Core>) -> Scheduler {
        core.checkpoint_signal.lock().stop = true;
        core.checkpoint_wakeup.notify_one();
        let checkpoint_thread = core.threads.lock().pop().unwrap();
        checkpoint_thread.join();
        core.checkpoint_signal.lock().stop = false;
        Scheduler::new(Arc::clone(core))
    }

    #[test]
    fn the_round_that_frees_a_checkpointed_journal_is_not_delayed() {
        let disk = SimDisk::new(1);
        let opened = open(small_config(Durability::Sync), &disk, &Arc::new(SimTables::new(&disk, 0))).unwrap();
        let store = opened.start_standalone(Box::new(RecordingHandler::default())).unwrap();
        let mut scheduler = take_over_rounds(&store.core);
        for _ in 0..40 {
            submit_and_wait(&store, vec![retain_topic_op(&store, "topic", &[1; 10_000])]);
        }
        assert_eq!(scheduler.pause_after_round(), MIN_RETRY_DELAY, "nothing is checkpointed");

        assert!(scheduler.checkpointer.checkpoint_groups(true).is_ok());
        assert!(store.core.is_journal_large(), "segments are freed one round later");
        assert_eq!(scheduler.pause_after_round(), MIN_PAUSE_BETWEEN_STEPS);

        assert!(scheduler.checkpointer.checkpoint_groups(true).is_ok());
        assert!(!store.core.is_journal_large());
        store.core.threads.lock().push(thread::Thread::spawn("checkpoint", || scheduler.run()).unwrap());
        store.stop();
    }
}
