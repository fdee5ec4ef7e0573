//! Health and statistics of the store.

use super::latency::{Histogram, Latency};
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Whether the store can write its journal, and can therefore acknowledge messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The journal is writable.
    Writable,
    /// The disk is full. The store keeps retrying the write.
    Stalled {
        /// The operating system's error.
        why: String,
        /// When the stall began, on the store's clock.
        since: Tick,
    },
    /// The store has failed and cannot recover in this process.
    Failed {
        /// The reason.
        why: String,
    },
}

/// Statistics at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of journal syncs.
    pub syncs: u64,
    /// The number of batches applied.
    pub batches: u64,
    /// The number of operations applied.
    pub ops: u64,
    /// The number of bytes written to the journal.
    pub bytes: u64,
    /// Duration of the last write and sync, in milliseconds.
    pub last_sync_millis: u64,
    /// Durations of write and sync, for each synced batch.
    pub sync_times: Latency,
    /// The longest wait in each batch: the time from the batch's first submission until it was durable and applied.
    pub ack_times: Latency,
    /// The number of completed checkpoints, counting each shard separately.
    pub checkpoints: u64,
    /// The number of rows that checkpoints have written or removed.
    pub rows: u64,
    /// The number of errors in the tables. The store retries the write after each error.
    pub tables_errors: u64,
    /// Whether checkpoints wait for free disk space.
    pub checkpoint_held: bool,
    /// Whether publishers wait for disk space, which in a cluster may be that of other nodes.
    pub lacks_space: bool,
    /// Bytes of journal that a recovery would read.
    pub journal_bytes: u64,
    /// The value of `journal_bytes` above which publishers are slowed down.
    pub journal_budget: u64,
    /// The memory used by the shards' changes that are not checkpointed yet.
    pub overlay_bytes: u64,
    /// Memory used by submissions that are not applied yet.
    pub pending_bytes: u64,
}

/// The counters behind [`Stats`].
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) sync_count: AtomicU64,
    pub(crate) applied_batches: AtomicU64,
    pub(crate) applied_ops: AtomicU64,
    pub(crate) journal_bytes_written: AtomicU64,
    pub(crate) last_sync_millis: AtomicU64,
    /// When the last sync ended, in microseconds.
    pub(crate) sync_ended_micros: AtomicU64,
    /// When the current write and sync started, in microseconds, or 0 if none is in progress.
    pub(crate) write_started_micros: AtomicU64,
    pub(crate) sync_times: Histogram,
    pub(crate) ack_times: Histogram,
    pub(crate) completed_checkpoints: AtomicU64,
    pub(crate) checkpointed_rows: AtomicU64,
    pub(crate) tables_errors: AtomicU64,
    pub(crate) are_checkpoints_paused: AtomicBool,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Stats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            syncs: get(&self.sync_count),
            batches: get(&self.applied_batches),
            ops: get(&self.applied_ops),
            bytes: get(&self.journal_bytes_written),
            last_sync_millis: get(&self.last_sync_millis),
            sync_times: self.sync_times.read(),
            ack_times: self.ack_times.read(),
            checkpoints: get(&self.completed_checkpoints),
            rows: get(&self.checkpointed_rows),
            tables_errors: get(&self.tables_errors),
            checkpoint_held: self.are_checkpoints_paused.load(Ordering::Relaxed),
            ..Stats::default()
        }
    }
}

/// Holds the store's [`Health`], with an atomic flag so that checking for the normal, writable state needs no lock.
pub(crate) struct HealthCell {
    writable: AtomicBool,
    state: Mutex<Health>,
}

impl Default for HealthCell {
    fn default() -> Self {
        Self { writable: AtomicBool::new(true), state: Mutex::new(Health::Writable) }
    }
}

impl HealthCell {
    pub(crate) fn is_writable(&self) -> bool {
        self.writable.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self) -> Health {
        self.state.lock().clone()
    }

    /// Records that the disk is full, and logs it the first time.
    pub(crate) fn mark_stalled(&self, why: String, since: Tick) {
        let mut state = self.state.lock();
        if *state == Health::Writable {
            tracing::error!(%why, "the journal cannot be written: acknowledgements are paused until writes succeed");
            *state = Health::Stalled { why, since };
            self.writable.store(false, Ordering::Relaxed);
        }
    }

    pub(crate) fn mark_writable_again(&self, clock: &Clock) {
        if self.is_writable() {
            return;
        }
        let mut state = self.state.lock();
        if let Health::Stalled { since, .. } = &*state {
            tracing::warn!(millis = clock.tick().since(*since), "the journal can be written again");
            *state = Health::Writable;
            self.writable.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn mark_failed(&self, why: String) {
        self.writable.store(false, Ordering::Relaxed);
        *self.state.lock() = Health::Failed { why };
    }
}
