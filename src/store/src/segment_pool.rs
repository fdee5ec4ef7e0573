//! Preallocated segments: files that a background thread fills with zeros, or that are recycled from the trimmed
//! journal.
//! Overwriting existing blocks halves the time of a sync, and filling a file takes tens of milliseconds.

use crate::compaction::reserve::COMPACTION_RESERVE_FILE;
use crate::files::{BACKGROUND_IO_STEP_BYTES, Files, is_disk_full};
use crate::journal::JournalSize;
use crate::progress::PROGRESS_FILE;
use nightjar_platform::thread::Condvar;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The length of the first segments, so that the directory of an idle broker stays small.
const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// The minimum segment length, even on a nearly full disk. See [`SegmentPool::max_journal_bytes`].
const MIN_SEGMENT_BYTES: u64 = 64 << 10;
const RESERVE_FILE_NAME: &str = "reserve";
/// The name of a file whose disk space is released only when starting on a full disk, because sled writes while
/// opening.
const START_RESERVE_FILE: &str = "reserve-for-start";
const START_RESERVE_BYTES: u64 = 1 << 20;
const SPARE_FILE_PREFIX: &str = "spare-";
const MIN_READY_FILES: usize = 1;
/// The number of freed segments that are kept for reuse even if the load is low or space is scarce.
const ALWAYS_KEPT_FILES: usize = 2;
/// The journal size from which a periodic checkpoint justifies its disk writes. A restart replays about this much.
pub(crate) const CHECKPOINT_JOURNAL_BYTES: u64 = 4 * FIRST_SEGMENT_BYTES;
const FILL_BLOCK_BYTES: usize = 256 << 10;

/// Makes room on a full disk before there is a [`SegmentPool`]: deletes the reserve and all preallocated files. Returns
/// whether there were any.
pub(crate) fn free_space_for_start(files: &dyn Files) -> bool {
    let found = files.list().unwrap_or_default().into_iter().map(|(name, _)| name);
    let found = found.filter(|name| is_preallocated(name) && name != PROGRESS_FILE);
    found.filter(|name| files.remove(name).is_ok()).count() > 0
}

/// Whether a file exists only to reserve disk space.
pub(crate) fn is_preallocated(name: &str) -> bool {
    name == RESERVE_FILE_NAME || name == START_RESERVE_FILE || name.starts_with(SPARE_FILE_PREFIX)
}

/// The pool of preallocated journal segments. It also owns the reserve file, which is deleted when the disk is full.
pub(crate) struct SegmentPool {
    files: Arc<dyn Files>,
    configured_segment_length: u64,
    configured_reserve_bytes: u64,
    free_space_floor: u64,
    /// The space available to the journal at the last measurement: its segments, the spare files and the free space.
    available_bytes: AtomicU64,
    /// The bytes written to the journal in the current load measurement period, and in each of the two periods before
    /// it.
    written_bytes_by_period: [AtomicU64; 3],
    state: Mutex<PoolState>,
    wakeup: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// The names and lengths of the preallocated files that are ready to become segments.
    spare_files: Vec<(String, u64)>,
    /// The length of files that are allocated from now on.
    next_segment_length: u64,
    next_spare_number: u64,
    /// The length of the reserve file, or 0 if there is none.
    reserve_file_bytes: u64,
    has_start_reserve: bool,
    stop: bool,
}

/// How quickly a new file is filled with zeros.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FillMode {
    /// As fast as possible, because a writer is waiting for the file.
    Immediate,
    /// In the background, with a sync after every [`BACKGROUND_IO_STEP_BYTES`]. Aborted when the store stops.
    Incremental,
}

impl SegmentPool {
    /// Adopts the reserve files of an earlier process, and its spare segments that have the initial segment length.
    /// Deletes all other spare segments, including unfinished ones.
    pub(crate) fn open(
        files: Arc<dyn Files>,
        max_length: u64,
        reserve_bytes: u64,
        free_space_floor: u64,
        journal_allocated: u64,
    ) -> io::Result<Arc<Self>> {
        let mut pool = Self {
            files,
            configured_segment_length: max_length,
            configured_reserve_bytes: reserve_bytes,
            free_space_floor,
            available_bytes: AtomicU64::new(u64::MAX),
            written_bytes_by_period: Default::default(),
            state: Mutex::default(),
            wakeup: Condvar::default(),
        };
        let free = pool.measure_space(journal_allocated)?;
        let mut state = PoolState {
            next_segment_length: pool.max_segment_length().min(FIRST_SEGMENT_BYTES),
            ..PoolState::default()
        };
        for (name, length) in pool.files.list()? {
            if name == RESERVE_FILE_NAME {
                // Keep a reserve file of the wrong length if the disk is too full to create a new one.
                let is_wanted =
                    length == pool.reserve_file_length() || free < pool.min_free_bytes() + pool.reserve_file_length();
                state.reserve_file_bytes = if is_wanted { length } else { 0 };
            } else if name == START_RESERVE_FILE {
                state.has_start_reserve = length == pool.start_reserve_length();
            } else if let Some(number) = name
                .strip_prefix(SPARE_FILE_PREFIX)
                .filter(|_| name != COMPACTION_RESERVE_FILE && name != PROGRESS_FILE)
            {
                state.next_spare_number = number
                    .parse()
                    .map_or(state.next_spare_number, |number: u64| state.next_spare_number.max(number + 1));
                if length == state.next_segment_length && !name.ends_with(".new") {
                    state.spare_files.push((name, length));
                } else {
                    pool.files.remove(&name)?;
                }
            }
        }
        pool.state = Mutex::new(state);
        // On a full disk, the startup reserve was just released. Recreate it before anything else takes the space.
        if !pool.state.lock().has_start_reserve {
            let _ = pool.create_start_reserve();
        }
        Ok(Arc::new(pool))
    }

    fn start_reserve_length(&self) -> u64 {
        START_RESERVE_BYTES.min(self.configured_reserve_bytes)
    }

    fn create_start_reserve(&self) -> io::Result<()> {
        if self.start_reserve_length() > 0 {
            self.create_zeroed_file(START_RESERVE_FILE, self.start_reserve_length(), FillMode::Immediate)?;
        }
        self.state.lock().has_start_reserve = true;
        Ok(())
    }

    /// Returns the free disk space, and updates the space available to a journal that occupies `allocated` bytes.
    pub(crate) fn measure_space(&self, allocated: u64) -> io::Result<u64> {
        let free = self.files.free_space()?;
        self.available_bytes.store(free.saturating_add(allocated + self.spare_bytes()), Ordering::Relaxed);
        Ok(free)
    }

    /// The size of the files that can be deleted when the disk is full.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_segment_bytes() + self.state.lock().reserve_file_bytes
    }

    /// The size of the files that are ready to become segments.
    pub(crate) fn spare_segment_bytes(&self) -> u64 {
        self.state.lock().spare_files.iter().map(|(_, length)| length).sum()
    }

    /// The journal's maximum size: a quarter of the available space, because the tables need space too.
    pub(crate) fn max_journal_bytes(&self) -> u64 {
        self.fraction_of_available(4).max(4 * MIN_SEGMENT_BYTES)
    }

    fn fraction_of_available(&self, divisor: u64) -> u64 {
        self.available_bytes.load(Ordering::Relaxed) / divisor
    }

    /// The maximum segment length. Shorter segments let checkpoints free more of the journal, and a power of two keeps
    /// files reusable.
    fn max_segment_length(&self) -> u64 {
        let share = self.max_journal_bytes() / 8;
        self.configured_segment_length.min((1 << share.ilog2()).max(MIN_SEGMENT_BYTES))
    }

    fn reserve_file_length(&self) -> u64 {
        self.configured_reserve_bytes.min((1 << self.fraction_of_available(32).max(1).ilog2()).max(MIN_SEGMENT_BYTES))
    }

    /// The free space that preallocation must leave.
    fn min_free_bytes(&self) -> u64 {
        self.free_space_floor.min(self.fraction_of_available(10))
    }

    /// Counts bytes that were written to the journal.
    pub(crate) fn count_written_bytes(&self, bytes: u64) {
        self.written_bytes_by_period[0].fetch_add(bytes, Ordering::Relaxed);
    }

    fn recently_written_bytes(&self) -> u64 {
        self.written_bytes_by_period.iter().map(|period| period.load(Ordering::Relaxed)).sum()
    }

    /// Whether a segment of this length is much longer than the recent load needs.
    pub(crate) fn is_oversized(&self, length: u64) -> bool {
        length > FIRST_SEGMENT_BYTES.max(8 * self.recently_written_bytes())
    }

    /// The disk space that is appropriate for the whole journal at the recent load.
    pub(crate) fn journal_bytes_for_load(&self) -> u64 {
        (CHECKPOINT_JOURNAL_BYTES + 2 * FIRST_SEGMENT_BYTES).max(16 * self.recently_written_bytes())
    }

    /// Begins the next load period, and shortens future segments if the load has dropped.
    pub(crate) fn end_load_period(&self) {
        let mut newer = 0;
        for period in &self.written_bytes_by_period {
            newer = period.swap(newer, Ordering::Relaxed);
        }
        let mut state = self.state.lock();
        if self.is_oversized(state.next_segment_length) {
            state.next_segment_length = self.recently_written_bytes().next_power_of_two().max(FIRST_SEGMENT_BYTES);
        }
    }

    /// Ensures that a spare of suitable size is ready, then deletes the oversized spares.
    ///
    /// # Errors
    /// When no file can be created. Then all files stay, because the journal may need them on a full disk.
    pub(crate) fn replace_oversized_spares(&self) -> io::Result<()> {
        let (length, is_ready) = {
            let state = self.state.lock();
            (state.next_segment_length, state.spare_files.iter().any(|(_, length)| !self.is_oversized(*length)))
        };
        if !is_ready {
            if self.files.free_space()? <= length + self.min_free_bytes() / 2 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let name = self.create_spare_file(length, FillMode::Incremental)?;
            self.state.lock().spare_files.push((name, length));
        }
        let oversized: Vec<_> =
            self.state.lock().spare_files.extract_if(.., |file| self.is_oversized(file.1)).collect();
        oversized.into_iter().for_each(|(name, length)| self.delete_spare_file(name, length));
        Ok(())
    }

    /// Deletes the preallocated files in excess of `max_bytes` or of the recent write volume.
    pub(crate) fn delete_surplus_spares(&self, max_bytes: u64) {
        let wanted = self.recently_written_bytes().max(CHECKPOINT_JOURNAL_BYTES).min(max_bytes);
        let surplus = {
            let mut state = self.state.lock();
            let kept = usize::try_from(wanted / state.next_segment_length.max(1)).unwrap_or(usize::MAX);
            let kept = kept.max(ALWAYS_KEPT_FILES).min(state.spare_files.len());
            state.spare_files.split_off(kept)
        };
        surplus.into_iter().for_each(|(name, length)| self.delete_spare_file(name, length));
    }

    /// The length of the next segment. It grows with the journal, limited by the recent write volume.
    pub(crate) fn choose_next_segment_length(&self, journal: JournalSize) -> u64 {
        // If the free space cannot be measured, the previous measurement stays in effect.
        let _ = self.measure_space(journal.allocated_bytes);
        let mut state = self.state.lock();
        let wanted = journal.used_bytes.min(self.recently_written_bytes()).next_power_of_two();
        state.next_segment_length = state.next_segment_length.max(wanted).min(self.max_segment_length());
        state.next_segment_length
    }

    /// Takes a preallocated file of at least `needed` bytes from the pool. Returns its name and length.
    pub(crate) fn take_spare(&self, needed: u64) -> Option<(String, u64)> {
        let mut state = self.state.lock();
        let index = state.spare_files.iter().position(|(_, length)| *length >= needed)?;
        Some(state.spare_files.swap_remove(index))
    }

    /// Creates a file of this length, syncs it, and returns its name.
    pub(crate) fn create_spare_file(&self, length: u64, mode: FillMode) -> io::Result<String> {
        let name = self.next_spare_name();
        let unfinished = format!("{name}.new");
        self.create_zeroed_file(&unfinished, length, mode)?;
        self.files.rename(&unfinished, &name).inspect_err(|_| drop(self.files.remove(&unfinished)))?;
        Ok(name)
    }

    fn next_spare_name(&self) -> String {
        let mut state = self.state.lock();
        state.next_spare_number += 1;
        format!("{SPARE_FILE_PREFIX}{}", state.next_spare_number - 1)
    }

    /// Creates and syncs a zero-filled file of this length. Removes the file on failure.
    fn create_zeroed_file(&self, name: &str, length: u64, mode: FillMode) -> io::Result<()> {
        let write = || {
            let file = self.files.create(name)?;
            let zeros = vec![0; FILL_BLOCK_BYTES];
            let mut at = 0;
            while at < length {
                let size = (length - at).min(FILL_BLOCK_BYTES as u64);
                file.write_at(at, &zeros[..usize::try_from(size).unwrap_or(FILL_BLOCK_BYTES)])?;
                at += size;
                if mode == FillMode::Incremental && at < length && at.is_multiple_of(BACKGROUND_IO_STEP_BYTES) {
                    file.sync()?;
                    if self.state.lock().stop {
                        return Err(io::ErrorKind::Interrupted.into());
                    }
                }
            }
            file.sync()
        };
        write().inspect_err(|_| drop(self.files.remove(name)))
    }

    /// Renames an obsolete segment so that it can be passed to [`Self::recycle`]. Deletes it instead if a full disk has
    /// no room for the new name. The caller must sync the directory afterwards.
    pub(crate) fn retire_segment(&self, segment: &str) -> io::Result<Option<String>> {
        let name = self.next_spare_name();
        match self.files.rename(segment, &name) {
            Err(error) if is_disk_full(&error) => self.files.remove(segment).map(|()| None),
            renamed => renamed.map(|()| Some(name)),
        }
    }

    /// Keeps a retired segment for reuse if it has the current length, and deletes it otherwise. The rename must
    /// already be durable, or a crash could restore the old name with a new header or with only some of its records.
    pub(crate) fn recycle(&self, name: String, length: u64) {
        let mut state = self.state.lock();
        if length == state.next_segment_length {
            return state.spare_files.push((name, length));
        }
        drop(state);
        self.delete_spare_file(name, length);
    }

    /// Deletes a preallocated file. If that fails, the file is used again, or deleted when the disk is full.
    fn delete_spare_file(&self, name: String, length: u64) {
        if self.files.remove_in_steps(&name).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            self.state.lock().spare_files.push((name, length));
        }
    }

    /// Deletes the reserve and all preallocated files but one. Returns whether that freed anything.
    pub(crate) fn delete_reserve_and_spares(&self) -> bool {
        self.state.lock().reserve_file_bytes = 0;
        let mut freed = self.files.remove(RESERVE_FILE_NAME).is_ok();
        while let Some(name) = self.pop_spare_above(MIN_READY_FILES) {
            freed |= self.files.remove(&name).is_ok();
        }
        freed
    }

    pub(crate) fn has_reserve(&self) -> bool {
        self.state.lock().reserve_file_bytes > 0
    }

    fn pop_spare_above(&self, count: usize) -> Option<String> {
        let mut state = self.state.lock();
        if state.spare_files.len() > count { state.spare_files.pop().map(|(name, _)| name) } else { None }
    }

    /// Wakes the preallocation thread, so that it replaces missing files.
    pub(crate) fn wake_preallocation_thread(&self) {
        self.wakeup.notify_one();
    }

    /// Ends [`SegmentPool::run`].
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.wakeup.notify_all();
    }

    /// The main function of the preallocation thread. It keeps one spare segment and the reserve file while there is
    /// disk space.
    pub(crate) fn run(&self) {
        loop {
            let prepared = self.fill_pool();
            if let Err(error) = &prepared
                && !is_disk_full(error)
                && error.kind() != io::ErrorKind::Interrupted
            {
                tracing::warn!(%error, "cannot prepare a journal segment");
            }
            let mut state = self.state.lock();
            if state.stop {
                return;
            }
            if !matches!(prepared, Ok(true)) {
                self.wakeup.wait_for(&mut state, Duration::from_secs(1));
            } else if state.spare_files.len() >= MIN_READY_FILES {
                self.wakeup.wait(&mut state);
            }
        }
    }

    /// Preallocates a segment of up to `wanted` bytes. The segment is shorter if other programs have filled the disk,
    /// so that it does not take the space of the checkpoint that must free the journal.
    fn add_spare(&self, wanted: u64, free: u64) -> io::Result<()> {
        let length = wanted.min(1 << (free / 4).max(MIN_SEGMENT_BYTES).ilog2());
        let name = self.create_spare_file(length, FillMode::Incremental)?;
        if length > MIN_SEGMENT_BYTES && self.files.free_space().is_ok_and(|free| free < length) {
            // The disk has filled up while the file was written, so give the space back.
            self.delete_spare_file(name, length);
        } else {
            self.state.lock().spare_files.push((name, length));
        }
        Ok(())
    }

    /// Creates the spare segment and reserve files that are missing. Returns whether the pool is now complete.
    fn fill_pool(&self) -> io::Result<bool> {
        let (ready, length, reserve) = {
            let state = self.state.lock();
            (
                state.spare_files.len(),
                state.next_segment_length,
                state.reserve_file_bytes > 0 || self.configured_reserve_bytes == 0,
            )
        };
        let space = self.files.free_space()?;
        if ready < MIN_READY_FILES && space > length + self.min_free_bytes() / 2 {
            self.add_spare(length, space)?;
        }
        if !reserve && space > self.reserve_file_length() + self.min_free_bytes() {
            let length = self.reserve_file_length();
            self.create_zeroed_file(RESERVE_FILE_NAME, length, FillMode::Incremental)?;
            self.state.lock().reserve_file_bytes = length;
        }
        if !self.state.lock().has_start_reserve && space > self.start_reserve_length() + self.min_free_bytes() {
            self.create_start_reserve()?;
        }
        let state = self.state.lock();
        let has_reserves =
            (state.reserve_file_bytes > 0 || self.configured_reserve_bytes == 0) && state.has_start_reserve;
        Ok(state.spare_files.len() >= MIN_READY_FILES && has_reserves)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::DiskFiles;
    use crate::simulated_disk::SimDisk;

    const TEST_FILE_BYTES: u64 = 4 * BACKGROUND_IO_STEP_BYTES;

    #[test]
    fn background_fill_syncs_in_steps_and_aborts_on_stop() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), TEST_FILE_BYTES, 0, 0, 0).unwrap();
        for (mode, syncs) in [(FillMode::Immediate, 1), (FillMode::Incremental, 4)] {
            let before = disk.syncs();
            pool.create_spare_file(TEST_FILE_BYTES, mode).unwrap();
            assert_eq!(disk.syncs() - before, syncs);
        }
        pool.stop();
        assert!(pool.create_spare_file(TEST_FILE_BYTES, FillMode::Incremental).is_err());
        assert_eq!(disk.used(), 2 * TEST_FILE_BYTES);
    }

    #[test]
    fn a_spare_leaves_room_for_a_checkpoint_on_a_nearly_full_disk() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), TEST_FILE_BYTES, 0, 0, 0).unwrap();
        pool.state.lock().next_segment_length = TEST_FILE_BYTES;
        disk.set_capacity(TEST_FILE_BYTES + TEST_FILE_BYTES / 4);
        pool.add_spare(TEST_FILE_BYTES, 8 * TEST_FILE_BYTES).unwrap();
        assert_eq!(disk.used(), 0, "the disk filled up during the allocation");
        pool.fill_pool().unwrap();
        assert_eq!(disk.used(), TEST_FILE_BYTES / 4);
    }

    #[test]
    fn freed_segments_are_kept_while_the_load_lasts() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), TEST_FILE_BYTES, 0, 0, 0).unwrap();
        pool.count_written_bytes(5 * TEST_FILE_BYTES);
        assert_eq!(
            pool.choose_next_segment_length(JournalSize {
                used_bytes: TEST_FILE_BYTES,
                freeable_bytes: 0,
                allocated_bytes: 0
            }),
            TEST_FILE_BYTES
        );
        (0..5).for_each(|_| {
            pool.recycle(pool.create_spare_file(TEST_FILE_BYTES, FillMode::Immediate).unwrap(), TEST_FILE_BYTES)
        });
        for expected in [4 * TEST_FILE_BYTES, 4 * TEST_FILE_BYTES, FIRST_SEGMENT_BYTES] {
            pool.end_load_period();
            pool.replace_oversized_spares().unwrap();
            pool.delete_surplus_spares(4 * TEST_FILE_BYTES);
            assert_eq!(disk.used(), expected);
        }
    }

    #[test]
    fn a_surplus_segment_is_truncated_unless_it_has_other_hard_links() {
        let (directory, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let files = Arc::new(DiskFiles::new(directory.path()).unwrap());
        let pool = SegmentPool::open(files.clone(), TEST_FILE_BYTES, 0, 0, 0).unwrap();
        for (is_linked, left) in [(false, 0), (true, TEST_FILE_BYTES)] {
            let name = pool.create_spare_file(TEST_FILE_BYTES, FillMode::Immediate).unwrap();
            let file = std::fs::File::open(directory.path().join(&name)).unwrap();
            if is_linked {
                std::fs::hard_link(directory.path().join(&name), copies.path().join("copy")).unwrap();
            }
            pool.recycle(pool.retire_segment(&name).unwrap().unwrap(), TEST_FILE_BYTES);
            assert_eq!((files.list().unwrap(), file.metadata().unwrap().len()), (Vec::new(), left));
        }
    }
}
