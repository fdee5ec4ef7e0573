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
    /// Syncs of the journal.
    pub syncs: u64,
    /// Batches applied.
    pub batches: u64,
    /// Ops applied.
    pub ops: u64,
    /// Bytes written to the journal.
    pub bytes: u64,
    /// Duration of the last write and sync, in milliseconds.
    pub last_sync_millis: u64,
    /// Durations of write and sync, for each synced batch.
    pub sync_times: Latency,
    /// For each batch, how long its first submission waited until it was durable and applied: the longest wait in the
    /// batch.
    pub ack_times: Latency,
    /// The number of completed checkpoints, counting each shard separately.
    pub checkpoints: u64,
    /// Rows that checkpoints wrote or removed.
    pub rows: u64,
    /// Errors of the tables. The store retries after each.
    pub tables_errors: u64,
    /// Whether checkpoints wait for free disk space.
    pub checkpoint_held: bool,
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
    pub(crate) syncs: AtomicU64,
    pub(crate) batches: AtomicU64,
    pub(crate) ops: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) last_sync_millis: AtomicU64,
    /// When the last sync ended, in microseconds.
    pub(crate) sync_ended_micros: AtomicU64,
    /// When the current write and sync started, in microseconds, or 0 if none is in progress.
    pub(crate) write_started_micros: AtomicU64,
    pub(crate) sync_times: Histogram,
    pub(crate) ack_times: Histogram,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) rows: AtomicU64,
    pub(crate) tables_errors: AtomicU64,
    pub(crate) checkpoint_held: AtomicBool,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Stats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            syncs: get(&self.syncs),
            batches: get(&self.batches),
            ops: get(&self.ops),
            bytes: get(&self.bytes),
            last_sync_millis: get(&self.last_sync_millis),
            sync_times: self.sync_times.read(),
            ack_times: self.ack_times.read(),
            checkpoints: get(&self.checkpoints),
            rows: get(&self.rows),
            tables_errors: get(&self.tables_errors),
            checkpoint_held: self.checkpoint_held.load(Ordering::Relaxed),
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
    pub(crate) fn stall(&self, why: String, since: Tick) {
        let mut state = self.state.lock();
        if *state == Health::Writable {
            tracing::error!(%why, "the journal cannot be written: acknowledgements are paused until writes succeed");
            *state = Health::Stalled { why, since };
            self.writable.store(false, Ordering::Relaxed);
        }
    }

    pub(crate) fn recover(&self, clock: &Clock) {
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

    pub(crate) fn fail(&self, why: String) {
        self.writable.store(false, Ordering::Relaxed);
        *self.state.lock() = Health::Failed { why };
    }
}
