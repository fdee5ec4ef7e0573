//! Decides how much publishers may write, so that every accepted change can be checkpointed and later deleted.
//!
//! ```text
//! full ◄─ consumers only ─► half the floor ◄─ messages replace deleted ones ─► floor ◄─ anything ─► free space
//! ```
//! Each write is *charged* with the most space that it can need until its checkpoint has ended. A measurement of the
//! disk grants an allowance of charged bytes. A checkpoint replaces the estimate with the real size, so the allowances
//! shrink towards zero as the disk fills.

use crate::Store;
use crate::compaction::TableSize;
use crate::core::Core;
use crate::space::SPACE_PER_STORED_BYTE;
use nightjar_base::Tick;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The space that a checkpoint needs, as a multiple of its changes. Half of it is for the journal, where a part may leave
/// a segment half empty. The other half is for sled, which rewrites a row when it splits the row's page.
pub(crate) const CHECKPOINT_SPACE_PER_CHANGE: u64 = 4;
/// The charge for one byte of a message: its journal record and its checkpoint.
const CHARGE_PER_BYTE: u64 = 1 + CHECKPOINT_SPACE_PER_CHANGE;
/// The most free space that is kept for the acknowledgements and connections of consumers, beside the reserve files.
const MAX_CONSUMER_BYTES: u64 = 16 << 20;
/// The fewest charged bytes between two measurements that writes cause.
const MIN_MEASUREMENT_STEP: u64 = 4 << 10;
/// The period in which streams and dead letters may take a part of the disk's headroom. The broker needs a few such
/// periods to notice a short disk and to stop their growth.
const HISTORY_PERIOD_MS: u64 = 900;
const RECOVERY_LOG_DELAY_MS: u64 = 10_000;

/// What publishers may still write to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The charged bytes after which publishers wait.
    pub bytes: u64,
    /// The charged bytes that the last message may reach, because it is accepted as a whole.
    pub max_bytes: u64,
    /// Whether only a deletion or more disk space can raise the allowance above zero, and no checkpoint.
    pub is_exhausted: bool,
}

impl Default for Allowance {
    /// An unlimited allowance.
    fn default() -> Self {
        Self { bytes: u64::MAX, max_bytes: u64::MAX, is_exhausted: false }
    }
}

/// The point in this store's writes at which an [`Allowance`] is used up. All nodes of a cluster store the same changes,
/// so the allowance of another node can be converted too. A larger value is more generous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteLimit {
    has_room: bool,
    charged_bytes: u64,
    max_charged_bytes: u64,
}

impl WriteLimit {
    /// No limit.
    pub const NONE: Self = Self { has_room: true, charged_bytes: u64::MAX, max_charged_bytes: u64::MAX };

    fn new(charged: u64, allowance: Allowance) -> Self {
        Self {
            has_room: !allowance.is_exhausted,
            charged_bytes: charged.saturating_add(allowance.bytes),
            max_charged_bytes: charged.saturating_add(allowance.max_bytes),
        }
    }
}

/// One measurement of the disk, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct DiskSpace {
    /// The free space, and the spare journal segments.
    free: u64,
    /// The space that the tables have preallocated.
    preallocated: u64,
    /// The files that reserve space for consumers.
    reserves: u64,
    /// The journal segments that a checkpoint can free.
    freeable: u64,
    /// The space that a checkpoint leaves for other journal records.
    journal_headroom: u64,
    /// Everything that the store uses or could use.
    total: u64,
    configured_floor: u64,
    tables: TableSize,
    /// The changes that await a checkpoint, or the end of one.
    changes: u64,
    /// The size of the queued and retained messages.
    stored: u64,
}

impl DiskSpace {
    fn floor(&self) -> u64 {
        self.configured_floor.min(self.total / 3)
    }

    fn consumer_bytes(&self) -> u64 {
        (self.total / 32).min(MAX_CONSUMER_BYTES)
    }

    /// An amount that is too small to be worth a checkpoint, or to count as growth.
    fn tolerance(&self) -> u64 {
        self.consumer_bytes() / 4
    }

    /// The space that remains above `level` when the changes have reached the tables.
    fn room_above(&self, level: u64) -> u64 {
        let usable = self.free.saturating_add(self.preallocated + self.reserves + self.freeable);
        usable.saturating_sub(level.saturating_add(SPACE_PER_STORED_BYTE * self.changes))
    }

    /// The space that remains while a checkpoint of the changes runs.
    fn room_beside_checkpoint(&self) -> u64 {
        let needed = CHECKPOINT_SPACE_PER_CHANGE * self.changes;
        // The journal cannot use what the tables have preallocated.
        let usable = self.free.saturating_add(self.preallocated.min(needed / 2));
        usable.saturating_sub(needed + self.journal_headroom + self.consumer_bytes())
    }
}

/// What earlier measurements have shown about the data that fits without more disk space.
#[derive(Debug, Default)]
struct Baseline {
    /// The size of the queued and retained messages when there was last room for more.
    stored: u64,
    /// The most live data that the database file has held, and the file's size at that time. sled reuses the space of
    /// deleted rows. `None` before the first measurement.
    peak: Option<TableSize>,
    /// The size up to which streams and dead letters may grow, and the end of that period.
    history_limit: (u64, Tick),
}

impl Baseline {
    fn follow(&mut self, disk: &DiskSpace) {
        let (tables, is_first) = (disk.tables, self.peak.is_none());
        let estimate = TableSize { live_bytes: tables.live_bytes + tables.reusable_bytes(), ..tables };
        let peak = self.peak.filter(|peak| peak.file_bytes <= tables.file_bytes).unwrap_or(estimate);
        let is_higher = tables.live_bytes > peak.live_bytes && disk.room_above(disk.floor()) > 0;
        self.peak = Some(if is_higher { tables } else { peak });
        if is_first || self.room_to_grow(disk) > 0 {
            self.stored = disk.stored;
        }
    }

    fn room_to_grow(&self, disk: &DiskSpace) -> u64 {
        let deleted = self.peak.unwrap_or_default().live_bytes.saturating_sub(disk.tables.live_bytes + disk.changes);
        disk.room_above(disk.floor()).max(SPACE_PER_STORED_BYTE * deleted)
    }

    /// The charged bytes that publishers may write.
    fn allowance(&self, disk: &DiskSpace) -> u64 {
        // Messages for connected consumers and for streams continue below the floor, because they replace others.
        let replacements = (self.stored + disk.tolerance()).saturating_sub(disk.stored);
        let growth = self.room_to_grow(disk).max(replacements.saturating_mul(CHARGE_PER_BYTE));
        // Replacements still grow a densely packed file.
        let dead = disk.tables.file_bytes.saturating_sub(SPACE_PER_STORED_BYTE * disk.tables.live_bytes);
        // Stop before the checkpoint only just fits, because the last messages exceed the allowance. A paused checkpoint
        // frees no journal segments, so the journal would fill the disk.
        let beside_checkpoint = disk.room_beside_checkpoint().saturating_sub(disk.changes);
        growth.min(disk.room_above((disk.floor() / 2).saturating_sub(dead))).min(beside_checkpoint)
    }
}

/// The state of the allowance.
#[derive(Default)]
pub(crate) struct AllowanceState {
    baseline: Mutex<Baseline>,
    /// The total growth of the changes in memory.
    pub(crate) change_growth: AtomicU64,
    /// The changes that the running checkpoint has taken from memory, and not yet written to the tables.
    pub(crate) checkpoint_bytes: AtomicU64,
    /// The charged bytes at which the disk is measured again.
    next_measurement: AtomicU64,
    /// The fields of the [`WriteLimit`] in effect, which in a cluster is that of a majority.
    has_room: AtomicBool,
    charged_bytes: AtomicU64,
    max_charged_bytes: AtomicU64,
    /// The number of other nodes whose publishers share that limit.
    other_nodes: AtomicU64,
    /// This node's own limit and the size of its live data, at the last measurement.
    measured: Mutex<Option<(WriteLimit, u64)>>,
    /// Whether a checkpoint would have raised the allowance noticeably at the last measurement.
    gains_from_checkpoint: AtomicBool,
    /// Whether the last log message has reported an exhausted allowance, and the earliest time of the next one.
    logged: Mutex<(bool, Tick)>,
}

impl AllowanceState {
    pub(crate) fn unlimited() -> Self {
        let state = Self::default();
        state.set_limit(WriteLimit::NONE);
        state
    }

    pub(crate) fn gains_from_checkpoint(&self) -> bool {
        self.gains_from_checkpoint.load(Ordering::Relaxed)
    }

    fn set_limit(&self, limit: WriteLimit) {
        self.charged_bytes.store(limit.charged_bytes, Ordering::Relaxed);
        self.max_charged_bytes.store(limit.max_charged_bytes, Ordering::Relaxed);
        self.has_room.store(limit.has_room, Ordering::Relaxed);
    }

    /// Whether publishers wait until data is deleted or space is added.
    pub(crate) fn blocks_publishers(&self) -> bool {
        !self.has_room.load(Ordering::Relaxed)
    }
}

impl Core {
    fn charged_bytes(&self) -> u64 {
        self.counters.journal_bytes_written.load(Ordering::Relaxed)
            + CHECKPOINT_SPACE_PER_CHANGE * self.allowance.change_growth.load(Ordering::Relaxed)
    }

    /// The charged bytes after the pending submissions and a message of `bytes`. This node cannot see the pending
    /// submissions of other nodes, so it assumes that each has as many.
    fn charged_bytes_after(&self, bytes: usize) -> u64 {
        let nodes = 1 + self.allowance.other_nodes.load(Ordering::Relaxed);
        let pending = nodes * self.pending_submission_bytes.load(Ordering::Relaxed) as u64;
        self.charged_bytes() + CHARGE_PER_BYTE * (pending + bytes as u64)
    }

    pub(crate) fn has_allowance(&self) -> bool {
        self.charged_bytes_after(0) < self.allowance.charged_bytes.load(Ordering::Relaxed)
    }

    /// Whether this node's own disk is so full that it should keep nothing optional.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.allowance.measured.lock().is_some_and(|(limit, _)| !limit.has_room)
            || self.counters.are_checkpoints_paused.load(Ordering::Relaxed)
    }

    /// Measures the disk if half of the last allowance is used. The caller must not hold a shard's lock.
    pub(crate) fn measure_allowance_if_due(&self) {
        if self.charged_bytes() >= self.allowance.next_measurement.load(Ordering::Relaxed) {
            self.measure_allowance();
        }
    }

    /// Measures the disk, and starts a checkpoint if that would double the allowance.
    pub(crate) fn measure_allowance(&self) {
        let state = &self.allowance;
        let mut baseline = state.baseline.lock();
        // Read the charge first, so that writes during the measurement count against the allowance.
        let charged = self.charged_bytes();
        let Some(disk) = self.measure_disk() else {
            return state.next_measurement.store(u64::MAX, Ordering::Relaxed);
        };
        baseline.follow(&disk);
        let mut bytes = baseline.allowance(&disk);
        let changes = if disk.changes < disk.tolerance() { disk.changes } else { 0 };
        let checkpointed = DiskSpace { changes, free: disk.free.saturating_add(disk.freeable), freeable: 0, ..disk };
        let gain = baseline.allowance(&checkpointed).saturating_sub(bytes);
        let is_paused = self.counters.are_checkpoints_paused.load(Ordering::Relaxed);
        let is_exhausted = bytes == 0 && (gain == 0 || is_paused);
        state.gains_from_checkpoint.store(gain > bytes / 4, Ordering::Relaxed);
        if gain > bytes || (is_exhausted && changes < disk.changes) {
            self.request_checkpoint();
        }
        if self.is_history_growing_too_fast(&mut baseline) {
            bytes = 0;
        }
        state.next_measurement.store(charged.saturating_add((bytes / 2).max(MIN_MEASUREMENT_STEP)), Ordering::Relaxed);
        let max_bytes = disk.room_beside_checkpoint().saturating_add(disk.consumer_bytes() / 2);
        let limit = WriteLimit::new(charged, Allowance { bytes, max_bytes, is_exhausted });
        if self.replicated.get().is_none() {
            state.set_limit(limit);
        }
        *state.measured.lock() = Some((limit, disk.tables.live_bytes + disk.changes));
        self.log_exhaustion(is_exhausted);
    }

    /// Logs a change of the state. The log stays at "full" for a while, because each delivery makes some room.
    fn log_exhaustion(&self, is_exhausted: bool) {
        let (mut logged, now) = (self.allowance.logged.lock(), self.config.clock.tick());
        let folder = self.files.directory().display();
        if is_exhausted {
            if !logged.0 {
                tracing::warn!(%folder, "the disk is nearly full: the rest is reserved for delivering stored messages");
            }
            *logged = (true, now.plus_millis(RECOVERY_LOG_DELAY_MS));
        } else if logged.0 && now >= logged.1 {
            tracing::info!(%folder, "the disk has space for more messages again");
            logged.0 = false;
        }
    }

    /// `None` if the store has no disk, or if its free space is unknown.
    fn measure_disk(&self) -> Option<DiskSpace> {
        let journal = self.segments.size();
        let free = self.segment_pool.measure_space(journal.allocated_bytes).ok().filter(|_| !self.is_in_memory())?;
        let (spares, (allocated, preallocated)) = (self.segment_pool.spare_segment_bytes(), self.engine.size());
        let reserves = self.segment_pool.spare_bytes().saturating_sub(spares) + self.compaction_reserve.bytes();
        Some(DiskSpace {
            free: free.saturating_add(spares),
            preallocated,
            reserves,
            freeable: journal.freeable_bytes,
            journal_headroom: self.journal_headroom_bytes(),
            total: free.saturating_add(spares + reserves + journal.allocated_bytes + allocated),
            configured_floor: self.config.free_space_floor,
            tables: TableSize::measure(self),
            changes: self.overlay_bytes.load(Ordering::Relaxed) as u64
                + self.allowance.checkpoint_bytes.load(Ordering::Relaxed),
            stored: self.usage.stored_bytes(),
        })
    }

    /// Whether streams and dead letters have used up their growth for this period. A burst would otherwise carry them
    /// far beyond the point at which the disk is short, and they would keep that size.
    fn is_history_growing_too_fast(&self, baseline: &mut Baseline) -> bool {
        let ((streams, dead_letters), now) = (self.history_bytes(), self.config.clock.tick());
        let history = streams + dead_letters;
        if now >= baseline.history_limit.1 {
            let headroom = u64::try_from(self.disk_headroom()).unwrap_or(0) / SPACE_PER_STORED_BYTE;
            let growth = self.disk_margin().map_or(u64::MAX, |margin| headroom + margin / 8);
            baseline.history_limit = (history.saturating_add(growth), now.plus_millis(HISTORY_PERIOD_MS));
        }
        history > baseline.history_limit.0
    }
}

impl Store {
    /// Measures what this node's disk allows publishers to write. Call this about once a second, because other programs
    /// also use the disk. The caller must not hold a shard's lock.
    pub fn measure_allowance(&self) {
        self.core.measure_allowance();
    }

    /// What is left of this node's own allowance, and the size of its live data. Never waits for the disk.
    #[must_use]
    pub fn last_measurement(&self) -> (Allowance, u64) {
        let (limit, data_bytes) = self.core.allowance.measured.lock().unwrap_or((WriteLimit::NONE, 0));
        let left = |limit: u64| limit.saturating_sub(self.core.charged_bytes());
        let (bytes, max_bytes) = (left(limit.charged_bytes), left(limit.max_charged_bytes));
        (Allowance { bytes, max_bytes, is_exhausted: !limit.has_room }, data_bytes)
    }

    /// The limit at which the writes from now on have used up `allowance`.
    #[must_use]
    pub fn limit_after(&self, allowance: Allowance) -> WriteLimit {
        WriteLimit::new(self.core.charged_bytes(), allowance)
    }

    /// Sets the limit at which the publishers of this node and of `other_nodes` wait. A cluster node needs this call,
    /// because its own disk does not decide.
    pub fn set_write_limit(&self, limit: WriteLimit, other_nodes: usize) {
        self.core.allowance.other_nodes.store(other_nodes as u64, Ordering::Relaxed);
        self.core.allowance.set_limit(limit);
    }

    /// Whether the disk can take a message of `bytes`, including its checkpoint.
    #[must_use]
    pub fn has_space_for_message(&self, bytes: usize) -> bool {
        self.core.charged_bytes_after(bytes) <= self.core.allowance.max_charged_bytes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A disk of 768 MiB with a floor of 256 MiB, on which the database takes what is not `free`.
    fn disk(free: u64, live: u64, changes: u64) -> DiskSpace {
        DiskSpace {
            free: free * MIB,
            total: 768 * MIB,
            configured_floor: 256 * MIB,
            tables: TableSize { live_bytes: live * MIB, file_bytes: (768 - free) * MIB },
            changes: changes * MIB,
            stored: (live + changes) * MIB,
            ..DiskSpace::default()
        }
    }

    /// The allowance in MiB after each of these measurements.
    fn allowances<const N: usize>(disks: [DiskSpace; N]) -> [u64; N] {
        let mut baseline = Baseline::default();
        disks.map(|disk| {
            baseline.follow(&disk);
            baseline.allowance(&disk) / MIB
        })
    }

    #[test]
    fn queues_grow_up_to_the_floor_and_then_replace_what_is_delivered() {
        let filling = [disk(700, 30, 0), disk(300, 250, 0), disk(257, 280, 0), disk(250, 285, 0)];
        assert_eq!(allowances(filling), [444, 44, 20, 0]);
        assert_eq!(allowances([filling[2], filling[3], disk(250, 230, 0)]), [20, 0, 100]);
    }

    #[test]
    fn the_space_of_delivered_messages_stays_usable_when_the_file_shrinks_a_little() {
        let [.., refill] = allowances([disk(257, 280, 0), disk(230, 285, 0), disk(240, 200, 0)]);
        assert_eq!(refill, 160);
    }

    #[test]
    fn the_changes_in_memory_can_always_be_checkpointed() {
        for (free, changes) in (0..700).step_by(7).flat_map(|free| (0..100).map(move |changes| (free, changes))) {
            let [allowance] = allowances([DiskSpace { configured_floor: 0, ..disk(free, 1, changes) }]);
            assert!(allowance == 0 || allowance + 5 * changes + 16 <= free, "{allowance} of {free}, {changes} pending");
        }
    }

    #[test]
    fn below_half_the_floor_only_dead_space_is_used() {
        assert_eq!(allowances([disk(100, 500, 0)]), [0]);
        assert!(allowances([disk(100, 200, 0)])[0] > 0);
    }
}
