//! Decides when the tables are compacted, and runs the compaction in steps between checkpoints.
//!
//! sled reuses free space within its file, but only returns the end of the file to the file system. It also rewrites
//! all free space when it opens. A compaction replaces the file with a copy of the live rows.

pub(crate) mod reserve;

use crate::Store;
use crate::core::Core;
use crate::sled::EMPTY_FILE_BYTES;
use crate::space::{SPACE_PER_STORED_BYTE, TemporarySpace};
use crate::table_engine::{CompactionStep, EngineError};
use nightjar_base::Tick;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A compaction is due when the database file is larger than this multiple of the live data, plus
/// [`TOLERATED_DEAD_BYTES`].
const MAX_SPACE_AMPLIFICATION: u64 = 4;
/// Replaces [`MAX_SPACE_AMPLIFICATION`] on a short disk, where dead space keeps the streams from growing.
const SHORT_DISK_SPACE_AMPLIFICATION: u64 = 3;
/// The dead space that never triggers a compaction. It equals five sled segments: the first one, plus the four that a
/// nearly empty database cycles through.
const TOLERATED_DEAD_BYTES: u64 = 40 << 20;
/// The dead space that is tolerated instead of [`TOLERATED_DEAD_BYTES`] while publishers or checkpoints wait for disk
/// space.
const FULL_DISK_DEAD_BYTES: u64 = 16 << 20;
/// Free space that a compaction needs besides the copy: sled fills its last segment when it opens, and the journal
/// must remain writable.
const MIN_WORKING_SPACE_BYTES: u64 = 10 << 20;
/// One step grows the copy by less than this: two segments of sled.
const MAX_COPY_GROWTH_BYTES: u64 = 16 << 20;
/// A compaction is reported as failed if the disk is still full this long after its request, because the preceding
/// checkpoint then waits for space. It continues when space is available.
const MAX_FULL_DISK_WAIT_MS: u64 = 10_000;
const MIN_RETRY_DELAY_MS: u64 = 10_000;
const MAX_DELAY_AFTER_FAILURE_MS: u64 = 600_000;
/// The longest backoff after a compaction that freed too little. That happens if the estimate of the live data is much
/// too low, and each attempt rewrites the whole file.
const MAX_DELAY_AFTER_NO_GAIN_MS: u64 = 86_400_000;

/// A store's disk usage and compaction status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// An estimate of the bytes in the tables that are still needed.
    pub live_bytes: u64,
    /// Disk space of the tables.
    pub allocated_bytes: u64,
    /// Disk space of the journal, including preallocated files.
    pub journal_allocated_bytes: u64,
    /// The size of the file system, if it is known.
    pub capacity_bytes: Option<u64>,
    /// Whether the file system is in memory, and loses its content at a reboot.
    pub is_volatile: bool,
    /// Whether a compaction is running or has been requested.
    pub is_compacting: bool,
    /// The number of compactions that this process has completed.
    pub compactions: u64,
    /// The error of the most recent compaction, if it failed.
    pub compaction_error: Option<String>,
}

/// The compaction state that the checkpoint thread shares with other threads.
#[derive(Default)]
pub(crate) struct CompactionStatus {
    is_requested: bool,
    requested_at: Tick,
    is_running: bool,
    completed_count: u64,
    error: Option<String>,
}

impl Store {
    /// Requests a compaction of the tables, unless one is running. [`Self::disk_usage`] reports the result.
    pub fn compact(&self) {
        {
            let mut status = self.core.compaction_status.lock();
            status.is_requested |= !status.is_running;
            status.requested_at = self.core.config.clock.tick();
        }
        // The checkpoint thread may be waiting for disk space, and could then not release the reserve itself.
        if !self.is_writable() {
            self.core.compaction_reserve.release();
        }
        self.core.request_checkpoint();
    }

    /// The current disk usage.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        let core = &self.core;
        // Read the compaction status before the sizes, so that the sizes are current when a compaction is reported as
        // finished.
        let (is_compacting, compactions, compaction_error) = {
            let is_full = !self.is_writable() || self.free_space().is_some_and(|free| free < MIN_WORKING_SPACE_BYTES);
            let status = core.compaction_status.lock();
            let is_pending = status.is_requested || status.is_running;
            if is_pending && is_full && core.config.clock.tick().since(status.requested_at) >= MAX_FULL_DISK_WAIT_MS {
                let error = format!("the disk is full and the reserve is used up: {}", space_advice(core));
                (false, status.completed_count, Some(error))
            } else {
                (is_pending, status.completed_count, status.error.clone())
            }
        };
        let allocated_bytes = core.engine.size().0;
        DiskUsage {
            live_bytes: TableSize::measure(core).live_bytes.min(allocated_bytes),
            allocated_bytes,
            journal_allocated_bytes: core.segments.size().allocated_bytes + core.segment_pool.spare_bytes(),
            capacity_bytes: core.files.capacity(),
            is_volatile: core.files.is_volatile(),
            is_compacting,
            compactions,
            compaction_error,
        }
    }
}

fn space_advice(core: &Core) -> String {
    format!("free some space on the disk of {}", core.files.directory().display())
}

/// The size of the tables in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TableSize {
    pub(crate) live_bytes: u64,
    /// The file size, excluding space preallocated for the next checkpoint.
    pub(crate) file_bytes: u64,
}

impl TableSize {
    pub(crate) fn measure(core: &Core) -> Self {
        let (allocated, reserved) = core.engine.size();
        Self {
            live_bytes: core.shards.iter().map(|shard| shard.lock().table_bytes()).sum(),
            file_bytes: allocated - reserved,
        }
    }

    /// The bytes of new rows that fit into the dead space of the file. sled needs up to three times the size of a row.
    pub(crate) fn reusable_bytes(self) -> u64 {
        (self.file_bytes.saturating_sub(EMPTY_FILE_BYTES) / 3).saturating_sub(self.live_bytes)
    }

    /// The size of a compaction's copy.
    fn copy_bytes(self) -> u64 {
        self.live_bytes + self.live_bytes / 4
    }

    fn exceeds(self, amplification: u64, slack_bytes: u64) -> bool {
        self.file_bytes > amplification * self.live_bytes + slack_bytes
    }
}

/// The delay before the next compaction, after a compaction has failed or has left the file bloated.
#[derive(Clone, Copy)]
struct CompactionBackoff {
    delay_ms: u64,
    until: Tick,
    table_size: TableSize,
}

impl CompactionBackoff {
    fn next_after_attempt(previous: Option<Self>, now: Tick, size: TableSize, max_delay_ms: u64) -> Self {
        let delay_ms = previous.map_or(MIN_RETRY_DELAY_MS, |previous| previous.delay_ms * 4).min(max_delay_ms);
        Self { delay_ms, until: now.plus_millis(delay_ms), table_size: size }
    }

    /// Whether the next compaction may start. The delay ends early if the live data has halved or the file has doubled.
    fn has_ended(self, now: Tick, size: TableSize) -> bool {
        now >= self.until
            || size.live_bytes < self.table_size.live_bytes / 2
            || size.file_bytes / 2 > self.table_size.file_bytes
    }
}

/// Runs compactions. Owned by the checkpoint thread.
pub(crate) struct Compactor {
    core: Arc<Core>,
    /// The size of the tables when the running compaction started, or `None` if no compaction is running.
    size_at_start: Option<TableSize>,
    copy_space: TemporarySpace,
    backoff: Option<CompactionBackoff>,
}

impl Compactor {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { copy_space: core.temporary_space(), core, size_at_start: None, backoff: None }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.size_at_start.is_some()
    }

    /// Whether an operator has asked for a compaction.
    pub(crate) fn is_requested(&self) -> bool {
        self.core.compaction_status.lock().is_requested
    }

    /// Whether the tables have enough dead space for a compaction, counting deletions that await a checkpoint.
    pub(crate) fn is_due(&self) -> bool {
        // A shard is empty while a snapshot replaces it, so all its new rows would count as dead space.
        let was_installing = self.is_installing();
        let size = TableSize::measure(&self.core);
        !self.is_running()
            && !was_installing
            && !self.is_installing()
            && self.backoff.is_none_or(|backoff| backoff.has_ended(self.core.config.clock.tick(), size))
            && self.is_bloated(size)
    }

    fn is_installing(&self) -> bool {
        self.core.is_writing_rows.iter().any(|group| group.load(Ordering::Acquire))
    }

    fn is_bloated(&self, size: TableSize) -> bool {
        let core = &self.core;
        // A copy that does not fit would only release the reserve.
        let fits = || {
            let room = core.files.free_space().unwrap_or(0).saturating_add(core.compaction_reserve.bytes());
            room >= size.copy_bytes() + MIN_WORKING_SPACE_BYTES
        };
        size.exceeds(MAX_SPACE_AMPLIFICATION, TOLERATED_DEAD_BYTES)
            || (core.is_out_of_space() && size.exceeds(SPACE_PER_STORED_BYTE, FULL_DISK_DEAD_BYTES) && fits())
            || (size.exceeds(SHORT_DISK_SPACE_AMPLIFICATION, TOLERATED_DEAD_BYTES) && self.core.is_disk_short())
    }

    /// Releases the reserve if a compaction is about to start, and refills it afterwards.
    pub(crate) fn adjust_reserve(&self, will_compact: bool) {
        let core = &self.core;
        if will_compact {
            core.compaction_reserve.release();
        } else if !self.is_running()
            && !self.is_installing()
            && !core.counters.are_checkpoints_paused.load(Ordering::Relaxed)
        {
            let (streams, dead_letters) = core.history_bytes();
            core.compaction_reserve.refill(core, streams + dead_letters + core.usage.stored_bytes());
        }
    }

    pub(crate) fn start(&mut self) {
        let size = TableSize::measure(&self.core);
        {
            let mut status = self.core.compaction_status.lock();
            (status.is_requested, status.is_running) = (false, true);
        }
        self.size_at_start = Some(size);
        match self.check_space_for_copy(size.copy_bytes()) {
            Ok(()) => {
                tracing::info!(live_bytes = size.live_bytes, file_bytes = size.file_bytes, "compacting the database")
            }
            Err(error) => self.finish(Some(error)),
        }
    }

    /// Runs one step of the current compaction.
    ///
    /// # Errors
    /// The reason for a fatal error, after which the tables must not be written.
    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.copy_space.set(self.core.engine.compaction_copy_bytes() + MAX_COPY_GROWTH_BYTES);
        let error = match self.check_space_for_copy(0).map(|()| self.core.engine.compact()) {
            Ok(Ok(CompactionStep::Copied)) => return Ok(()),
            Ok(Ok(CompactionStep::Finished)) => None,
            Ok(Err(EngineError::Lost(reason))) => return Err(reason),
            Ok(Err(EngineError::Retry(error))) => Some(error.to_string()),
            Err(error) => Some(error),
        };
        self.finish(error);
        self.core.measure_allowance();
        Ok(())
    }

    /// Deletes the partial copy of a running compaction at shutdown.
    pub(crate) fn cancel(&mut self) {
        if self.size_at_start.take().is_some() {
            self.core.engine.cancel_compaction();
        }
    }

    fn check_space_for_copy(&self, copy_bytes: u64) -> Result<(), String> {
        let (needed, free) = (copy_bytes + MIN_WORKING_SPACE_BYTES, self.core.files.free_space().unwrap_or(u64::MAX));
        if free >= needed {
            return Ok(());
        }
        // The part that is already copied will be deleted.
        let copied = self.core.engine.compaction_copy_bytes();
        let (needed, free) = ((needed + copied).div_ceil(1 << 20), (free + copied) >> 20);
        let at_least = if copied > 0 { "at least " } else { "" };
        Err(format!("the copy needs {at_least}{needed} MiB and {free} MiB are free: {}", space_advice(&self.core)))
    }

    fn finish(&mut self, error: Option<String>) {
        let Some(before) = self.size_at_start.take() else { return };
        let after = TableSize::measure(&self.core);
        let (now, size) =
            (self.core.config.clock.tick(), TableSize { live_bytes: before.live_bytes, file_bytes: after.file_bytes });
        let backoff = |max_delay_ms| CompactionBackoff::next_after_attempt(self.backoff, now, size, max_delay_ms);
        self.backoff = if let Some(error) = &error {
            self.core.engine.cancel_compaction();
            tracing::warn!(%error, "the database was not compacted; no data is lost");
            Some(backoff(MAX_DELAY_AFTER_FAILURE_MS))
        } else {
            tracing::info!(
                bytes_before = before.file_bytes,
                bytes_after = after.file_bytes,
                "the database was compacted"
            );
            self.is_bloated(after).then(|| backoff(MAX_DELAY_AFTER_NO_GAIN_MS))
        };
        self.copy_space.set(0);
        let mut status = self.core.compaction_status.lock();
        status.completed_count += u64::from(error.is_none());
        (status.is_running, status.error) = (false, error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table_size_in_mib(live: u64, file: u64) -> TableSize {
        TableSize { live_bytes: live << 20, file_bytes: file << 20 }
    }

    #[test]
    fn only_dead_space_is_reusable() {
        let sizes = [(0, 32), (0, 332), (60, 332), (100, 332), (200, 332)];
        assert_eq!(sizes.map(|(live, file)| table_size_in_mib(live, file).reusable_bytes() >> 20), [0, 100, 40, 0, 0]);
    }

    #[test]
    fn a_file_is_bloated_when_it_is_large_and_mostly_dead() {
        let sizes = [(0, 40), (0, 41), (100, 440), (100, 441)];
        assert_eq!(
            sizes.map(
                |(live, file)| table_size_in_mib(live, file).exceeds(MAX_SPACE_AMPLIFICATION, TOLERATED_DEAD_BYTES)
            ),
            [false, true, false, true]
        );
    }

    #[test]
    fn a_backoff_grows_to_its_limit_and_ends_early_when_the_size_changes() {
        let (size, mut previous) = (table_size_in_mib(10, 200), None);
        for delay in [10_000, 40_000, 100_000, 100_000] {
            let backoff = *previous.insert(CompactionBackoff::next_after_attempt(previous, Tick(0), size, 100_000));
            assert!(!backoff.has_ended(Tick(delay - 1), size) && backoff.has_ended(Tick(delay), size));
            assert!(
                backoff.has_ended(Tick(0), table_size_in_mib(4, 200))
                    && backoff.has_ended(Tick(0), table_size_in_mib(10, 401))
            );
        }
    }
}
