//! Preallocated segments: files filled with zeros by a thread of their own, or recycled from the trimmed journal.
//! Overwriting existing blocks halves the time of a sync, and filling a file takes tens of milliseconds.

use crate::files::{Files, STEP_BYTES, is_full};
use crate::journal::JournalSize;
use nightjar_platform::thread::Condvar;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The length of the first segments, so that the folder of an idle broker stays small.
const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// The journal has a quarter of the disk, as far as others leave it: see [`SegmentPool::journal_share`].
const MIN_SEGMENT_BYTES: u64 = 64 << 10;
const RESERVE_FILE: &str = "reserve";
/// Given up only by a start on a full disk: sled writes when it opens.
const START_RESERVE_FILE: &str = "reserve-for-start";
const START_RESERVE_BYTES: u64 = 1 << 20;
const SPARE_PREFIX: &str = "spare-";
const MIN_READY_FILES: usize = 1;
/// This many freed segments are kept even if the load is low or space is scarce.
const ALWAYS_KEPT_FILES: usize = 2;
/// The size of the journal at which a periodic checkpoint is worth its writes. A restart replays about this much.
pub(crate) const CHECKPOINT_JOURNAL_BYTES: u64 = 4 * FIRST_SEGMENT_BYTES;
const FILL_BLOCK_BYTES: usize = 256 << 10;

/// Makes room on a full disk before there is a [`SegmentPool`]: deletes the reserve and all preallocated files. Returns
/// whether there were any.
pub(crate) fn free_space_for_start(files: &dyn Files) -> bool {
    let found = files.list().unwrap_or_default().into_iter().map(|(name, _)| name);
    found.filter(|name| is_spare(name)).filter(|name| files.remove(name).is_ok()).count() > 0
}

/// Whether a file is there for its space alone.
pub(crate) fn is_spare(name: &str) -> bool {
    name == RESERVE_FILE || name == START_RESERVE_FILE || name.starts_with(SPARE_PREFIX)
}

/// Preallocated segments, and the reserve: a file that is deleted when the disk is full.
pub(crate) struct SegmentPool {
    files: Arc<dyn Files>,
    max_length: u64,
    reserve_bytes: u64,
    free_space_floor: u64,
    /// What the journal takes of the disk and what is free there, when it was last looked at.
    room: AtomicU64,
    /// Bytes written to the journal in the current load period, and in the two before it.
    load: [AtomicU64; 3],
    state: Mutex<PoolState>,
    wakeup: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// Preallocated files and their lengths.
    ready: Vec<(String, u64)>,
    /// The length of files that are allocated from now on.
    next_length: u64,
    next_number: u64,
    /// The length of the reserve; 0 if there is none.
    reserve: u64,
    has_start_reserve: bool,
    stop: bool,
}

/// How a file is filled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Somebody waits for it.
    AtOnce,
    /// Beside the journal, with a sync after each [`STEP_BYTES`]. It is given up when the store stops.
    InSteps,
}

impl SegmentPool {
    /// Adopts the preallocated files of an earlier process if they have the first length. Deletes the others and
    /// unfinished ones.
    pub(crate) fn open(
        files: Arc<dyn Files>,
        max_length: u64,
        reserve_bytes: u64,
        floor: u64,
        journal_allocated: u64,
    ) -> io::Result<Arc<Self>> {
        let mut pool = Self {
            files,
            max_length,
            reserve_bytes,
            free_space_floor: floor,
            room: AtomicU64::new(u64::MAX),
            load: Default::default(),
            state: Mutex::default(),
            wakeup: Condvar::default(),
        };
        let free = pool.measure_space(journal_allocated)?;
        let mut state = PoolState { next_length: pool.longest().min(FIRST_SEGMENT_BYTES), ..PoolState::default() };
        for (name, length) in pool.files.list()? {
            if name == RESERVE_FILE {
                // On a full disk any reserve will do.
                let is_wanted = length == pool.reserve_length() || free < pool.floor() + pool.reserve_length();
                state.reserve = if is_wanted { length } else { 0 };
            } else if name == START_RESERVE_FILE {
                state.has_start_reserve = length == pool.start_reserve_length();
            } else if let Some(number) = name.strip_prefix(SPARE_PREFIX) {
                state.next_number =
                    number.parse().map_or(state.next_number, |number: u64| state.next_number.max(number + 1));
                if length == state.next_length && !name.ends_with(".new") {
                    state.ready.push((name, length));
                } else {
                    pool.files.remove(&name)?;
                }
            }
        }
        pool.state = Mutex::new(state);
        // On a full disk it was given up a moment ago, and nobody has taken its space yet.
        if !pool.state.lock().has_start_reserve {
            let _ = pool.make_start_reserve();
        }
        Ok(Arc::new(pool))
    }

    fn start_reserve_length(&self) -> u64 {
        START_RESERVE_BYTES.min(self.reserve_bytes)
    }

    fn make_start_reserve(&self) -> io::Result<()> {
        if self.start_reserve_length() > 0 {
            self.fill(START_RESERVE_FILE, self.start_reserve_length(), Pace::AtOnce)?;
        }
        self.state.lock().has_start_reserve = true;
        Ok(())
    }

    /// Asks how much disk space is free, and notes what the journal could have, which takes `allocated` bytes now.
    pub(crate) fn measure_space(&self, allocated: u64) -> io::Result<u64> {
        let free = self.files.free_space()?;
        self.room.store(free.saturating_add(allocated + self.spare_bytes()), Ordering::Relaxed);
        Ok(free)
    }

    /// Bytes of files that are given up when the disk is full.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.ready.iter().map(|(_, length)| length).sum::<u64>() + state.reserve
    }

    /// The most that the journal may take: a quarter of what there is for it, since the tables need space too.
    pub(crate) fn journal_share(&self) -> u64 {
        self.part_of_room(4).max(4 * MIN_SEGMENT_BYTES)
    }

    fn part_of_room(&self, part: u64) -> u64 {
        self.room.load(Ordering::Relaxed) / part
    }

    /// The longest segment: of shorter ones more can be freed. A power of two, so that files can be used again.
    fn longest(&self) -> u64 {
        let share = self.journal_share() / 8;
        self.max_length.min((1 << share.ilog2()).max(MIN_SEGMENT_BYTES))
    }

    fn reserve_length(&self) -> u64 {
        self.reserve_bytes.min((1 << self.part_of_room(32).max(1).ilog2()).max(MIN_SEGMENT_BYTES))
    }

    /// Free space that files made ahead leave to others.
    fn floor(&self) -> u64 {
        self.free_space_floor.min(self.part_of_room(10))
    }

    /// Counts bytes that were written to the journal.
    pub(crate) fn record_write(&self, bytes: u64) {
        self.load[0].fetch_add(bytes, Ordering::Relaxed);
    }

    fn recent_bytes(&self) -> u64 {
        self.load.iter().map(|period| period.load(Ordering::Relaxed)).sum()
    }

    /// Whether a segment of this length is much longer than the recent load needs.
    pub(crate) fn is_oversized(&self, length: u64) -> bool {
        length > FIRST_SEGMENT_BYTES.max(8 * self.recent_bytes())
    }

    /// The disk space that is appropriate for the whole journal at the recent load.
    pub(crate) fn journal_bytes_for_load(&self) -> u64 {
        (CHECKPOINT_JOURNAL_BYTES + 2 * FIRST_SEGMENT_BYTES).max(16 * self.recent_bytes())
    }

    /// Begins the next load period, and shortens future segments if the load has dropped.
    pub(crate) fn end_load_period(&self) {
        let mut newer = 0;
        for period in &self.load {
            newer = period.swap(newer, Ordering::Relaxed);
        }
        let mut state = self.state.lock();
        if self.is_oversized(state.next_length) {
            state.next_length = self.recent_bytes().next_power_of_two().max(FIRST_SEGMENT_BYTES);
        }
    }

    /// Makes sure that a file which is not oversized is ready, and deletes the oversized ones.
    ///
    /// # Errors
    /// When no file can be created. Then all files stay, because the journal may need them on a full disk.
    pub(crate) fn replace_oversized(&self) -> io::Result<()> {
        let (length, is_ready) = {
            let state = self.state.lock();
            (state.next_length, state.ready.iter().any(|(_, length)| !self.is_oversized(*length)))
        };
        if !is_ready {
            if self.files.free_space()? <= length + self.floor() / 2 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let name = self.create(length, Pace::InSteps)?;
            self.state.lock().ready.push((name, length));
        }
        let oversized: Vec<_> = self.state.lock().ready.extract_if(.., |file| self.is_oversized(file.1)).collect();
        oversized.into_iter().for_each(|(name, length)| self.delete(name, length));
        Ok(())
    }

    /// Deletes the preallocated files that exceed `max_bytes`, or what the recent load needs.
    pub(crate) fn trim(&self, max_bytes: u64) {
        let wanted = self.recent_bytes().max(CHECKPOINT_JOURNAL_BYTES).min(max_bytes);
        let surplus = {
            let mut state = self.state.lock();
            let kept = usize::try_from(wanted / state.next_length.max(1)).unwrap_or(usize::MAX);
            let kept = kept.max(ALWAYS_KEPT_FILES).min(state.ready.len());
            state.ready.split_off(kept)
        };
        surplus.into_iter().for_each(|(name, length)| self.delete(name, length));
    }

    /// The length of the next segment. It grows with the journal, as far as that was written recently.
    pub(crate) fn next_length(&self, journal: JournalSize) -> u64 {
        // If the system does not say how much is free, what it said last still holds.
        let _ = self.measure_space(journal.allocated);
        let mut state = self.state.lock();
        let wanted = journal.used.min(self.recent_bytes()).next_power_of_two();
        state.next_length = state.next_length.max(wanted).min(self.longest());
        state.next_length
    }

    /// A preallocated file of at least `needed` bytes, and its length.
    pub(crate) fn take_spare(&self, needed: u64) -> Option<(String, u64)> {
        let mut state = self.state.lock();
        let index = state.ready.iter().position(|(_, length)| *length >= needed)?;
        Some(state.ready.swap_remove(index))
    }

    /// Creates a file of this length, syncs it, and returns its name.
    pub(crate) fn create(&self, length: u64, pace: Pace) -> io::Result<String> {
        let name = self.new_name();
        let unfinished = format!("{name}.new");
        self.fill(&unfinished, length, pace)?;
        self.files.rename(&unfinished, &name).inspect_err(|_| drop(self.files.remove(&unfinished)))?;
        Ok(name)
    }

    fn new_name(&self) -> String {
        let mut state = self.state.lock();
        state.next_number += 1;
        format!("{SPARE_PREFIX}{}", state.next_number - 1)
    }

    /// Creates a file of this length, on disk when this returns. Nothing is left of it if that fails.
    fn fill(&self, name: &str, length: u64, pace: Pace) -> io::Result<()> {
        let write = || {
            let file = self.files.create(name)?;
            let zeros = vec![0; FILL_BLOCK_BYTES];
            let mut at = 0;
            while at < length {
                let size = (length - at).min(FILL_BLOCK_BYTES as u64);
                file.write_at(at, &zeros[..usize::try_from(size).unwrap_or(FILL_BLOCK_BYTES)])?;
                at += size;
                if pace == Pace::InSteps && at < length && at.is_multiple_of(STEP_BYTES) {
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

    /// Renames a segment that the journal no longer needs, for [`Self::take_back`]; or deletes it, where a full disk has no room
    /// for another name. The caller must sync the folder then.
    pub(crate) fn retire(&self, segment: &str) -> io::Result<Option<String>> {
        let name = self.new_name();
        match self.files.rename(segment, &name) {
            Err(error) if is_full(&error) => self.files.remove(segment).map(|()| None),
            renamed => renamed.map(|()| Some(name)),
        }
    }

    /// Keeps a retired segment for reuse if it has the current length, or deletes it. Its new name is durable: otherwise a crash could
    /// restore the old name with a new header, or with a part of its records.
    pub(crate) fn take_back(&self, name: String, length: u64) {
        let mut state = self.state.lock();
        if length == state.next_length {
            return state.ready.push((name, length));
        }
        drop(state);
        self.delete(name, length);
    }

    /// Deletes a preallocated file. If that fails, the file is used again, or deleted when the disk is full.
    fn delete(&self, name: String, length: u64) {
        if self.files.remove_in_steps(&name).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            self.state.lock().ready.push((name, length));
        }
    }

    /// Deletes the reserve and all preallocated files but one. Returns whether that freed anything.
    pub(crate) fn free_space(&self) -> bool {
        self.state.lock().reserve = 0;
        let mut freed = self.files.remove(RESERVE_FILE).is_ok();
        while let Some(name) = self.pop_spare_above(MIN_READY_FILES) {
            freed |= self.files.remove(&name).is_ok();
        }
        freed
    }

    fn pop_spare_above(&self, count: usize) -> Option<String> {
        let mut state = self.state.lock();
        if state.ready.len() > count { state.ready.pop().map(|(name, _)| name) } else { None }
    }

    /// Makes the thread check whether files are missing.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Ends [`SegmentPool::run`].
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.wakeup.notify_all();
    }

    /// The thread's main function: keeps one preallocated file and the reserve while there is disk space.
    pub(crate) fn run(&self) {
        loop {
            let prepared = self.fill_pool();
            if let Err(error) = &prepared
                && !is_full(error)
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
            } else if state.ready.len() >= MIN_READY_FILES {
                self.wakeup.wait(&mut state);
            }
        }
    }

    /// Preallocates a segment, which is shorter than `wanted` if other programs have filled the disk since that was chosen.
    /// It could otherwise take the space of the checkpoint that has to free the journal.
    fn add_spare(&self, wanted: u64, free: u64) -> io::Result<()> {
        let length = wanted.min(1 << (free / 4).max(MIN_SEGMENT_BYTES).ilog2());
        let name = self.create(length, Pace::InSteps)?;
        if length > MIN_SEGMENT_BYTES && self.files.free_space().is_ok_and(|free| free < length) {
            // The disk has filled up meanwhile.
            self.delete(name, length);
        } else {
            self.state.lock().ready.push((name, length));
        }
        Ok(())
    }

    /// Allocates missing files. Returns whether the pool is full now.
    fn fill_pool(&self) -> io::Result<bool> {
        let (ready, length, reserve) = {
            let state = self.state.lock();
            (state.ready.len(), state.next_length, state.reserve > 0 || self.reserve_bytes == 0)
        };
        let space = self.files.free_space()?;
        if ready < MIN_READY_FILES && space > length + self.floor() / 2 {
            self.add_spare(length, space)?;
        }
        if !reserve && space > self.reserve_length() + self.floor() {
            let length = self.reserve_length();
            self.fill(RESERVE_FILE, length, Pace::InSteps)?;
            self.state.lock().reserve = length;
        }
        if !self.state.lock().has_start_reserve && space > self.start_reserve_length() + self.floor() {
            self.make_start_reserve()?;
        }
        let state = self.state.lock();
        let has_reserves = (state.reserve > 0 || self.reserve_bytes == 0) && state.has_start_reserve;
        Ok(state.ready.len() >= MIN_READY_FILES && has_reserves)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::DiskFiles;
    use crate::simulated_disk::SimDisk;

    const LENGTH: u64 = 4 * STEP_BYTES;

    #[test]
    fn a_file_that_nobody_waits_for_is_synced_in_steps_until_the_store_stops() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), LENGTH, 0, 0, 0).unwrap();
        for (pace, syncs) in [(Pace::AtOnce, 1), (Pace::InSteps, 4)] {
            let before = disk.syncs();
            pool.create(LENGTH, pace).unwrap();
            assert_eq!(disk.syncs() - before, syncs);
        }
        pool.stop();
        assert!(pool.create(LENGTH, Pace::InSteps).is_err());
        assert_eq!(disk.used(), 2 * LENGTH);
    }

    #[test]
    fn a_spare_leaves_room_for_a_checkpoint_on_a_disk_that_others_have_filled() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), LENGTH, 0, 0, 0).unwrap();
        pool.state.lock().next_length = LENGTH;
        disk.set_capacity(LENGTH + LENGTH / 4);
        pool.add_spare(LENGTH, 8 * LENGTH).unwrap();
        assert_eq!(disk.used(), 0, "it was filled during the allocation");
        pool.fill_pool().unwrap();
        assert_eq!(disk.used(), LENGTH / 4);
    }

    #[test]
    fn freed_segments_are_kept_while_the_load_lasts() {
        let disk = SimDisk::new(1);
        let pool = SegmentPool::open(Arc::new(disk.clone()), LENGTH, 0, 0, 0).unwrap();
        pool.record_write(5 * LENGTH);
        assert_eq!(pool.next_length(JournalSize { used: LENGTH, finished: 0, allocated: 0 }), LENGTH);
        (0..5).for_each(|_| pool.take_back(pool.create(LENGTH, Pace::AtOnce).unwrap(), LENGTH));
        for expected in [4 * LENGTH, 4 * LENGTH, FIRST_SEGMENT_BYTES] {
            pool.end_load_period();
            pool.replace_oversized().unwrap();
            pool.trim(4 * LENGTH);
            assert_eq!(disk.used(), expected);
        }
    }

    #[test]
    fn a_segment_that_is_not_wanted_is_given_back_unless_it_has_another_name() {
        let (folder, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let files = Arc::new(DiskFiles::new(folder.path()).unwrap());
        let pool = SegmentPool::open(files.clone(), LENGTH, 0, 0, 0).unwrap();
        for (is_linked, left) in [(false, 0), (true, LENGTH)] {
            let name = pool.create(LENGTH, Pace::AtOnce).unwrap();
            let file = std::fs::File::open(folder.path().join(&name)).unwrap();
            if is_linked {
                std::fs::hard_link(folder.path().join(&name), copies.path().join("copy")).unwrap();
            }
            pool.take_back(pool.retire(&name).unwrap().unwrap(), LENGTH);
            assert_eq!((files.list().unwrap(), file.metadata().unwrap().len()), (Vec::new(), left));
        }
    }
}
