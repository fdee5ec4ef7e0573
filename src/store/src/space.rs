//! Decides when the disk is short of space, and reports what uses it.
//!
//! ```text
//! full ◄─ floor ─► publishers of queued messages wait ◄─ margin ─► short ◄─ headroom ─► present free space
//! ```
//! Streams and dead letters stop growing on a short disk, which leaves the margin to the queues.

use crate::compaction::TableSize;
use crate::core::Core;
use crate::quarantine::quarantined_bytes;
use crate::segment_pool::CHECKPOINT_JOURNAL_BYTES;
use crate::{Health, Store};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Messages that replace each other take up to this multiple of their size, because sled reuses a segment only when
/// half of it is dead.
pub const SPACE_PER_STORED_BYTE: u64 = 2;
/// Two segments of sled, whose file grows by whole segments.
const MIN_MARGIN_BYTES: u64 = 16 << 20;
const MAX_MARGIN_BYTES: u64 = 768 << 20;
/// How long a refused snapshot counts as a lack of space, while the leader sends it again.
const SNAPSHOT_RETRY_MS: u64 = 30_000;

/// The free space below which a disk of `capacity` bytes is short. `own_bytes` is the part of the disk that other files
/// leave to the store.
///
/// The result exceeds the floor of the checkpoints, which is at most a third of `own_bytes`. If other files take a
/// quarter of the disk, the result is at most a third of the disk.
#[must_use]
pub fn short_disk_threshold(capacity: u64, own_bytes: u64, free_space_floor: u64, low_watermark: u64) -> u64 {
    let floor = free_space_floor.min((own_bytes / 3).max(capacity / 4));
    // No deletion can satisfy a watermark that exceeds the disk, for example because its unit is wrong.
    floor.max(if low_watermark < capacity { low_watermark } else { 0 }) + margin_bytes(capacity)
}

fn margin_bytes(capacity: u64) -> u64 {
    (capacity / 12).clamp(MIN_MARGIN_BYTES, MAX_MARGIN_BYTES)
}

/// Disk space that its owner gives up when the space is needed, and that therefore does not make the disk short.
#[derive(Debug)]
pub struct TemporarySpace {
    total: Arc<AtomicU64>,
    bytes: AtomicU64,
}

impl TemporarySpace {
    /// Sets the size. Call this before the files grow, and after they have shrunk.
    pub fn set(&self, bytes: u64) {
        // Wrapping arithmetic keeps the total correct in any order of updates.
        self.total.fetch_add(bytes.wrapping_sub(self.bytes.swap(bytes, Ordering::SeqCst)), Ordering::SeqCst);
    }

    /// The size that was last set.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }
}

impl Drop for TemporarySpace {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The bytes of the data directory's disk, by use. The sizes of the live data are estimates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceUsage {
    /// The messages of streams.
    pub streams: u64,
    /// Dead letters.
    pub dead_letters: u64,
    /// Queues, retained messages, sessions and users.
    pub other_live_data: u64,
    /// The part of the database that holds no live data.
    pub unused_database: u64,
    /// The journal, and the files that reserve space.
    pub journal: u64,
    /// Backup files.
    pub backups: u64,
    /// Data that was set aside.
    pub quarantine: u64,
    /// Everything else, including the blocks that the file system reserves.
    pub other_files: u64,
}

impl Core {
    pub(crate) fn temporary_space(&self) -> TemporarySpace {
        TemporarySpace { total: Arc::clone(&self.temporary_bytes), bytes: AtomicU64::new(0) }
    }

    /// The disk space of all streams, and the size of all dead letters before compression.
    pub(crate) fn history_bytes(&self) -> (u64, u64) {
        self.shards.iter().fold((0, 0), |(all_streams, all_dead_letters), shard| {
            let shard = shard.lock();
            let streams: u64 = shard.streams().map(|log| shard.stream_stored_bytes(log)).sum();
            let dead_letters: u64 = shard.dead_letter_totals().iter().map(|totals| totals.bytes).sum();
            // These totals count every reference to a message that is stored only once.
            let stored = shard.table_bytes() + shard.overlay_bytes() as u64;
            (all_streams + streams.min(stored), all_dead_letters + dead_letters.min(stored))
        })
    }

    /// See [`Store::disk_headroom`].
    pub(crate) fn disk_headroom(&self) -> i64 {
        // Read the temporary space twice, because a copy may grow or be deleted during the measurement.
        let temporary = self.temporary_bytes.load(Ordering::SeqCst);
        let Some(free) = self.files.free_space().ok().filter(|_| !self.is_in_memory()) else { return i64::MAX };
        let temporary = temporary.max(self.temporary_bytes.load(Ordering::SeqCst));
        let free = free.saturating_add(temporary + self.compaction_reserve.bytes());
        let (journal, (tables, preallocated)) = (self.segments.size(), self.engine.size());
        let own_bytes = free.saturating_add(journal.allocated_bytes + tables);
        let threshold = short_disk_threshold(
            self.files.capacity().unwrap_or(own_bytes),
            own_bytes,
            self.config.free_space_floor,
            self.low_watermark.load(Ordering::Relaxed),
        );
        // A stream that has only grown is packed densely. The file still grows when old messages are replaced.
        let ((streams, dead_letters), size) = (self.history_bytes(), TableSize::measure(self));
        let history = streams + dead_letters;
        let eventual_file_bytes = size.live_bytes.max(history) + (SPACE_PER_STORED_BYTE - 1) * history;
        let needed = threshold + eventual_file_bytes.saturating_sub(size.file_bytes);
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        signed(free.saturating_add(preallocated + journal.freeable_bytes)) - signed(needed)
    }

    /// How much of the journal is kept for an offline node. Up to the size of the data, sending the log is cheaper than
    /// sending a snapshot. The log must not make the disk short.
    pub(crate) fn log_bytes_for_offline_nodes(&self) -> u64 {
        let (budget, journal) = (self.journal_budget(), self.segments.size());
        if self.is_out_of_space() {
            return budget / 4;
        }
        let margin = self.disk_margin().unwrap_or(0);
        let room = (journal.used_bytes - journal.freeable_bytes).saturating_add_signed(self.disk_headroom());
        budget.max(TableSize::measure(self).live_bytes).min(room.saturating_sub(margin)).max(budget / 4)
    }

    /// See [`Store::disk_margin`]. `None` if the size of the disk is unknown.
    pub(crate) fn disk_margin(&self) -> Option<u64> {
        self.files.capacity().map(margin_bytes)
    }

    pub(crate) fn is_disk_short(&self) -> bool {
        self.disk_headroom() < 0
    }
}

impl Store {
    /// The bytes that may be written before the disk is short. The result is negative on a short disk.
    #[must_use]
    pub fn disk_headroom(&self) -> i64 {
        self.core.disk_headroom()
    }

    /// The headroom that optional data must leave, so that it does not make the disk short.
    #[must_use]
    pub fn disk_margin(&self) -> u64 {
        self.core.disk_margin().unwrap_or(0)
    }

    /// Sets the free space below which the broker rejects messages. The disk is short before that point.
    pub fn set_low_watermark(&self, bytes: u64) {
        self.core.low_watermark.store(bytes, Ordering::Relaxed);
    }

    /// Registers files on the store's disk that must not make it short.
    #[must_use]
    pub fn temporary_space(&self) -> TemporarySpace {
        self.core.temporary_space()
    }

    /// The size of all streams and dead letters.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        let (streams, dead_letters) = self.core.history_bytes();
        streams + dead_letters
    }

    /// Whether a lack of disk space keeps this node from storing the log, a checkpoint or a snapshot.
    #[must_use]
    pub fn lacks_space_to_follow(&self) -> bool {
        let core = &self.core;
        matches!(self.health(), Health::Stalled { .. })
            || core.counters.are_checkpoints_paused.load(Ordering::Relaxed)
            || core.snapshot_refused_at.lock().is_some_and(|at| core.config.clock.tick().since(at) < SNAPSHOT_RETRY_MS)
    }

    /// Gives the space that is set aside for compactions to the journal.
    pub fn release_compaction_reserve(&self) {
        self.core.compaction_reserve.release();
    }

    /// The disk space that is missing for a new copy of `data_bytes`, if this copy is discarded first.
    #[must_use]
    pub fn missing_space_for_new_copy(&self, data_bytes: u64) -> u64 {
        let (core, disk) = (&self.core, self.disk_usage());
        let own = disk.allocated_bytes + disk.journal_allocated_bytes + core.compaction_reserve.bytes();
        let empty = core.engine.empty_file_bytes() + CHECKPOINT_JOURNAL_BYTES.min(4 * core.config.segment_bytes);
        (SPACE_PER_STORED_BYTE * data_bytes + empty).saturating_sub(own.saturating_add(self.free_space().unwrap_or(0)))
    }

    /// What uses the disk, on which the caller has found `backups` bytes of backups.
    #[must_use]
    pub fn space_usage(&self, backups: u64) -> SpaceUsage {
        let (core, disk) = (&self.core, self.disk_usage());
        let (streams, dead_letters) = core.history_bytes();
        let used = disk.capacity_bytes.zip(self.free_space()).map_or(0, |(all, free)| all.saturating_sub(free));
        let journal = disk.journal_allocated_bytes + core.compaction_reserve.bytes();
        let quarantine = if core.is_in_memory() { 0 } else { quarantined_bytes(core.files.directory()) };
        let saved: u64 = core.shards.iter().map(|shard| shard.lock().queue_bytes_saved()).sum();
        let queues = core.usage.stored_bytes().saturating_sub(saved);
        SpaceUsage {
            streams,
            dead_letters,
            other_live_data: disk.live_bytes.saturating_sub(streams + dead_letters).max(queues),
            unused_database: disk.allocated_bytes - disk.live_bytes,
            journal,
            backups,
            quarantine,
            other_files: used.saturating_sub(disk.allocated_bytes + journal + backups + quarantine),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threshold_mib(capacity: u64, own: u64, watermark: u64) -> u64 {
        short_disk_threshold(capacity << 20, own << 20, 256 << 20, watermark << 20) >> 20
    }

    #[test]
    fn a_disk_is_short_before_the_floor_and_the_watermark() {
        for capacity in [32, 128, 600, 1024, 100_000] {
            for own in [capacity / 8, capacity / 2, capacity] {
                assert!(threshold_mib(capacity, own, 0) >= (own / 3).min(256) + 16, "{own} of {capacity}");
                assert!(threshold_mib(capacity, own, capacity / 2) >= capacity / 2 + 16, "{own} of {capacity}");
            }
        }
    }

    #[test]
    fn a_third_of_the_disk_is_enough_even_with_a_wrong_watermark() {
        for (capacity, own) in [(300, 200), (600, 450), (1024, 1024), (100_000, 100_000)] {
            assert!(threshold_mib(capacity, own, 1 << 30) <= capacity / 3, "{own} of {capacity}");
        }
    }
}
