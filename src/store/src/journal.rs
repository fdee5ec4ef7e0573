//! Writes records into the segments of the journal.

use super::files::{File, Files, is_disk_full};
use super::record::RecordBuilder;
use super::segment::{self, ChecksumSalt, HEADER_BLOCK_BYTES, Header};
use crate::group_log::DiskLocation;
use crate::segment_pool::{FillMode, SegmentPool};
use nightjar_base::ShardId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum length of a new segment on a nearly full disk, unless its first record needs more. A segment of this
/// length fits into the space freed by deleting the reserve file.
pub(crate) const SMALL_SEGMENT_BYTES: u64 = 1 << 20;
/// The page size of the page cache on most machines.
const OS_PAGE_BYTES: u64 = 4096;

/// Why a record could not be written.
#[derive(Debug)]
pub(crate) enum AppendError {
    /// The disk is full. The record was not appended, and the write may be retried.
    Full(io::Error),
    /// The content on disk is unknown: the journal must not be used any more.
    Broken(io::Error),
}

impl AppendError {
    fn from_io_error(error: io::Error) -> Self {
        if is_disk_full(&error) { Self::Full(error) } else { Self::Broken(error) }
    }
}

/// A segment that the journal still needs.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) first_record: u64,
    pub(crate) length: u64,
    /// The offset after the segment's last record.
    pub(crate) used_bytes: u64,
    /// Whether at least one record of the segment is durable. Only then may older segments be freed, because the first
    /// record repeats their Raft votes and purge positions.
    pub(crate) has_synced_record: bool,
    /// For each Raft group, the newest log index among its entries in this segment.
    pub(crate) newest_indexes: Vec<u64>,
}

/// The size of the journal in bytes.
#[derive(Clone, Copy)]
pub(crate) struct JournalSize {
    /// The bytes that recovery would read.
    pub(crate) used_bytes: u64,
    /// The part of `used_bytes` that checkpoints can free. It excludes the active segment and the segments that are
    /// kept only for followers.
    pub(crate) freeable_bytes: u64,
    /// The disk space of all segments.
    pub(crate) allocated_bytes: u64,
}

/// The segments in use, oldest first. The last one is being written.
#[derive(Default)]
pub(crate) struct SegmentList {
    segments: Mutex<VecDeque<Segment>>,
    /// The size of the old segments that are kept only because Raft followers may still need their entries.
    bytes_kept_for_followers: AtomicU64,
}

impl SegmentList {
    pub(crate) fn push(&self, segment: Segment) {
        self.segments.lock().push_back(segment);
    }

    /// Returns a segment that [`Self::take_obsolete_segment`] has removed to the front of the list.
    pub(crate) fn put_back(&self, segment: Segment) {
        self.segments.lock().push_front(segment);
    }

    pub(crate) fn size(&self) -> JournalSize {
        let segments = self.segments.lock();
        let used: u64 = segments.iter().map(|segment| segment.used_bytes).sum();
        let kept = self.bytes_kept_for_followers.load(Ordering::Relaxed);
        let finished = used.saturating_sub(segments.back().map_or(0, |last| last.used_bytes) + kept);
        JournalSize {
            used_bytes: used,
            freeable_bytes: finished,
            allocated_bytes: segments.iter().map(|segment| segment.length).sum(),
        }
    }

    /// Records that entries were appended to the last segment.
    fn record_append(&self, used: u64, entries: &[(ShardId, u64)]) {
        if let Some(last) = self.segments.lock().back_mut() {
            last.used_bytes = used;
            for &(shard, index) in entries {
                let newest = &mut last.newest_indexes[usize::from(shard.0)];
                *newest = index.max(*newest);
            }
        }
    }

    /// Removes the last segment, which has no records, because another one replaces it under the same name.
    fn pop_empty_segment(&self) {
        self.segments.lock().pop_back();
    }

    /// Records that the last segment is synced.
    fn mark_last_segment_synced(&self) {
        if let Some(last) = self.segments.lock().back_mut() {
            last.has_synced_record = last.used_bytes > HEADER_BLOCK_BYTES as u64;
        }
    }

    /// For each group, the newest index in the segments that precede the most recent `bytes` of the journal. `None` if
    /// there are no such segments.
    pub(crate) fn newest_before_recent(&self, bytes: u64) -> Option<Vec<u64>> {
        let segments = self.segments.lock();
        let mut newer = 0;
        newest_indexes(segments.iter().rev().skip_while(|segment| {
            let is_recent = newer < bytes;
            newer += segment.used_bytes;
            is_recent
        }))
    }

    /// For each group, the newest index in the finished segments that must be freed for the journal to fit into `bytes`
    /// of disk space.
    pub(crate) fn newest_beyond_allocation(&self, bytes: u64) -> Option<Vec<u64>> {
        let segments = self.segments.lock();
        let mut allocated = segments.back()?.length;
        newest_indexes(segments.iter().rev().skip(1).skip_while(|segment| {
            allocated += segment.length;
            allocated <= bytes
        }))
    }

    /// The size of the segments that must be kept until the next checkpoint, given each group's checkpointed index.
    pub(crate) fn bytes_after_checkpoints(&self, checkpointed: &[u64]) -> u64 {
        let segments = self.segments.lock();
        let first = segments.iter().position(|segment| !all_at_or_below(&segment.newest_indexes, checkpointed));
        let (Some(first), Some(current)) = (first, segments.back()) else { return 0 };
        segments.range(first..).map(|segment| segment.length).sum::<u64>() - current.length + current.used_bytes
    }

    /// The length of the segment that is being written.
    pub(crate) fn active_segment_length(&self) -> u64 {
        self.segments.lock().back().map_or(0, |current| current.length)
    }

    /// Records the size of the old segments that are fully checkpointed but still kept for followers.
    pub(crate) fn record_kept_for_followers(&self, checkpointed: &[u64]) {
        let segments = self.segments.lock();
        let is_passed = |segment: &&Segment| all_at_or_below(&segment.newest_indexes, checkpointed);
        let finished = segments.iter().take(segments.len().saturating_sub(1));
        let kept = finished.take_while(is_passed).map(|segment| segment.used_bytes).sum();
        self.bytes_kept_for_followers.store(kept, Ordering::Relaxed);
    }

    /// The newest index of `group` in the segments that precede the most recent `bytes` of the journal, or 0 if there
    /// is none.
    pub(crate) fn newest_of_group_before_recent(&self, bytes: u64, group: usize) -> u64 {
        let segments = self.segments.lock();
        let mut newer = 0;
        let older = segments.iter().rev().skip_while(|segment| {
            let is_recent = newer < bytes;
            newer += segment.used_bytes;
            is_recent
        });
        // A segment from before the node joined its cluster has no control group.
        older.filter_map(|segment| segment.newest_indexes.get(group).copied()).max().unwrap_or(0)
    }

    /// Removes and returns the oldest segment if nothing needs it: each group's entries in it are at or below
    /// `unneeded`, and a later segment repeats its log state.
    pub(crate) fn take_obsolete_segment(&self, unneeded: &[u64]) -> Option<Segment> {
        let mut segments = self.segments.lock();
        if !segments.iter().skip(1).any(|segment| segment.has_synced_record) {
            return None;
        }
        if all_at_or_below(&segments.front()?.newest_indexes, unneeded) { segments.pop_front() } else { None }
    }
}

/// For each Raft group, the newest log index in `segments`, which are ordered from new to old. `None` if there are no
/// segments.
fn newest_indexes<'a>(mut segments: impl Iterator<Item = &'a Segment>) -> Option<Vec<u64>> {
    let mut newest = segments.next()?.newest_indexes.clone();
    for segment in segments {
        newest.iter_mut().zip(&segment.newest_indexes).for_each(|(newest, index)| *newest = (*newest).max(*index));
    }
    Some(newest)
}

/// Whether each group's newest index is at or below its index in `passed`.
fn all_at_or_below(newest_indexes: &[u64], passed: &[u64]) -> bool {
    newest_indexes.iter().zip(passed).all(|(newest, passed)| newest <= passed)
}

/// Appends records to the journal's segment files. Only the journal thread uses it.
pub(crate) struct Journal {
    files: Arc<dyn Files>,
    segment_pool: Arc<SegmentPool>,
    segments: Arc<SegmentList>,
    node_id: u64,
    is_replicated: bool,
    /// The protocol version of the next record's segment.
    protocol: u16,
    active_segment: Option<ActiveSegment>,
    /// For each Raft group, the newest log index that was written to the journal.
    newest_log_indexes: Vec<u64>,
    /// The number of the next record.
    next_record_number: u64,
    /// All records up to this number are on disk.
    last_synced_record_number: u64,
}

struct ActiveSegment {
    file: Arc<dyn File>,
    salt: ChecksumSalt,
    length: u64,
    write_offset: u64,
    /// Whether the next record must start a new segment, even if it would fit.
    is_closed: bool,
}

/// The end of a recovered journal, at which new records are appended.
pub(crate) struct JournalEnd {
    pub(crate) next_record_number: u64,
    /// The first record number, length and end offset of the last segment.
    pub(crate) last_segment: Option<(u64, u64, u64)>,
    /// The protocol version of the last segment, or 0 if there is none.
    pub(crate) protocol: u16,
}

impl Journal {
    pub(crate) fn new(
        files: Arc<dyn Files>,
        segment_pool: Arc<SegmentPool>,
        segments: Arc<SegmentList>,
        (node, replicated): (u64, bool),
        indexes: Vec<u64>,
        end: &JournalEnd,
    ) -> io::Result<Self> {
        let current = match end.last_segment {
            Some((first, length, offset)) => {
                let file = files.open(&segment::file_name(first))?;
                let salt = ChecksumSalt { node_id: node, first_record: first };
                Some(ActiveSegment { file, salt, length, write_offset: offset, is_closed: false })
            }
            None => None,
        };
        let (next, synced) = (end.next_record_number, end.next_record_number - 1);
        Ok(Self {
            files,
            segment_pool,
            segments,
            node_id: node,
            is_replicated: replicated,
            protocol: end.protocol,
            active_segment: current,
            newest_log_indexes: indexes,
            next_record_number: next,
            last_synced_record_number: synced,
        })
    }

    /// Switches to the format of a cluster node. This starts a new segment, whose header has an index for the control
    /// group.
    pub(crate) fn switch_to_replicated(&mut self) -> io::Result<()> {
        if !self.is_replicated {
            self.sync().map_err(|error| match error {
                AppendError::Full(error) | AppendError::Broken(error) => error,
            })?;
            self.is_replicated = true;
            self.close_segment();
            self.newest_log_indexes.push(0);
        }
        Ok(())
    }

    /// Allows later records to use the protocol `version`. A newer version starts a new segment, whose header makes
    /// older releases reject the journal as newer.
    pub(crate) fn raise_protocol(&mut self, version: u16) {
        if version > self.protocol {
            self.protocol = version;
            self.close_segment();
        }
    }

    /// Makes the next record begin a new segment.
    pub(crate) fn close_segment(&mut self) {
        self.active_segment.iter_mut().for_each(|current| current.is_closed = true);
    }

    /// Whether a record of `size` bytes needs a new segment.
    fn needs_new_segment(&self, size: u64) -> bool {
        self.active_segment
            .as_ref()
            .is_none_or(|current| current.is_closed || current.write_offset + size > current.length)
    }

    /// Whether a record of `size` bytes would be the first of its segment. The current segment may be empty after a
    /// crash.
    pub(crate) fn would_be_first_in_segment(&self, size: u64) -> bool {
        self.needs_new_segment(size)
            || self.active_segment.as_ref().is_some_and(|current| current.write_offset == HEADER_BLOCK_BYTES as u64)
    }

    /// Writes the record in `builder` without syncing it, and returns its location. `entries` lists the shard and index
    /// of each entry in the record.
    ///
    /// Set `small_segment` if the disk is nearly full: a newly created segment file is then limited to
    /// [`SMALL_SEGMENT_BYTES`], unless the record needs more. The segment keeps room for `reserve` more bytes after the
    /// record.
    pub(crate) fn append(
        &mut self,
        builder: &mut RecordBuilder,
        entries: &[(ShardId, u64)],
        small_segment: bool,
        reserve: u64,
    ) -> Result<DiskLocation, AppendError> {
        let size = builder.len() as u64;
        if self.needs_new_segment(size + reserve) {
            self.begin_segment(size + reserve, small_segment)?;
        }
        let (next, synced) = (self.next_record_number, self.last_synced_record_number);
        let Some(current) = &mut self.active_segment else {
            return Err(AppendError::Broken(io::Error::other("the journal has no segment")));
        };
        builder.finish(next, synced, current.salt);
        // If the record reaches into a new page, pad it with zeros to the end of that page. Otherwise the kernel first
        // reads the page from disk, queued behind other reads.
        let end = current.write_offset + size;
        let begins_page = end > current.write_offset.next_multiple_of(OS_PAGE_BYTES);
        let zeros = if begins_page { end.next_multiple_of(OS_PAGE_BYTES).min(current.length) - end } else { 0 };
        // Unlike a failed sync, a write that fails because the disk is full can be repeated: the same bytes go to the
        // same place.
        let written = builder.with_padding(zeros as usize, |bytes| current.file.write_at(current.write_offset, bytes));
        written.map_err(AppendError::from_io_error)?;
        let location = DiskLocation { segment: current.salt.first_record, offset: current.write_offset };
        current.write_offset += size;
        self.next_record_number += 1;
        self.segment_pool.count_written_bytes(size);
        self.segments.record_append(current.write_offset, entries);
        for &(shard, index) in entries {
            let newest = &mut self.newest_log_indexes[usize::from(shard.0)];
            *newest = index.max(*newest);
        }
        Ok(location)
    }

    /// Returns when everything appended is on disk. A failed sync is never repeated: the system may have dropped the
    /// data that it could not write, and would report success the next time.
    pub(crate) fn sync(&mut self) -> Result<(), AppendError> {
        if self.is_synced() {
            return Ok(());
        }
        if let Some(current) = &self.active_segment {
            current.file.sync().map_err(AppendError::Broken)?;
            self.segments.mark_last_segment_synced();
        }
        self.last_synced_record_number = self.next_record_number - 1;
        Ok(())
    }

    pub(crate) fn last_synced_record(&self) -> u64 {
        self.last_synced_record_number
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.last_synced_record_number + 1 == self.next_record_number
    }

    fn begin_segment(&mut self, record: u64, small_segment: bool) -> Result<(), AppendError> {
        // Sync the current segment first, because recovery accepts an incomplete write only in the last segment.
        self.sync()?;
        let needed = HEADER_BLOCK_BYTES as u64 + record;
        let preferred = self.segment_pool.choose_next_segment_length(self.segments.size());
        let length = if small_segment { preferred.min(SMALL_SEGMENT_BYTES) } else { preferred }.max(needed);
        let (name, length) = match self.segment_pool.take_spare(needed) {
            Some(spare) => spare,
            None => (
                self.segment_pool.create_spare_file(length, FillMode::Immediate).map_err(AppendError::from_io_error)?,
                length,
            ),
        };
        let salt = ChecksumSalt { node_id: self.node_id, first_record: self.next_record_number };
        let header = Header {
            salt,
            shard_count: self.shard_count(),
            segment_length: length,
            is_replicated: self.is_replicated,
            protocol: self.protocol,
        };
        let file = self.activate_segment(&name, header).map_err(|error| {
            // If the removal fails, the file is harmless: recovery ignores files that are not named like a segment.
            let _ = self.files.remove(&name);
            AppendError::from_io_error(error)
        })?;
        self.files.sync_directory().map_err(AppendError::Broken)?;
        // After a crash the last segment may have no records. The new one has replaced it under the same name.
        if self.active_segment.as_ref().is_some_and(|current| current.salt.first_record == salt.first_record) {
            self.segments.pop_empty_segment();
        }
        let newest = vec![0; self.newest_log_indexes.len()];
        self.segments.push(Segment {
            first_record: salt.first_record,
            length,
            used_bytes: HEADER_BLOCK_BYTES as u64,
            has_synced_record: false,
            newest_indexes: newest,
        });
        self.active_segment =
            Some(ActiveSegment { file, salt, length, write_offset: HEADER_BLOCK_BYTES as u64, is_closed: false });
        self.segment_pool.wake_preallocation_thread();
        Ok(())
    }

    fn shard_count(&self) -> u16 {
        u16::try_from(self.newest_log_indexes.len() - usize::from(self.is_replicated))
            .expect("there are at most 1024 shards")
    }

    /// Turns the prepared file `name` into a segment. Its header is on disk before it gets a segment's name.
    fn activate_segment(&self, name: &str, header: Header) -> io::Result<Arc<dyn File>> {
        let file = self.files.open(name)?;
        file.write_at(0, &header.encode(&self.newest_log_indexes))?;
        file.sync()?;
        self.files.rename(name, &segment::file_name(header.salt.first_record))?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// If the empty segment stayed in the list, it would be obsolete at once, and removing it would delete the new
    /// segment's file, which has the same name.
    #[test]
    fn the_first_segment_of_a_cluster_node_replaces_an_empty_one() {
        let directory = tempfile::tempdir().unwrap();
        let files: Arc<dyn Files> = Arc::new(crate::files::DiskFiles::new(directory.path()).unwrap());
        let pool = SegmentPool::open(Arc::clone(&files), 64 << 10, 0, 0, 0).unwrap();
        let (list, end) =
            (Arc::new(SegmentList::default()), JournalEnd { next_record_number: 1, last_segment: None, protocol: 5 });
        let mut journal = Journal::new(files, pool, Arc::clone(&list), (1, false), vec![0], &end).unwrap();
        assert!(journal.begin_segment(0, false).is_ok());
        journal.switch_to_replicated().unwrap();
        assert!(journal.needs_new_segment(0) && journal.begin_segment(0, false).is_ok());
        assert_eq!(list.segments.lock().len(), 1);
    }

    #[test]
    fn newest_indexes_outside_recent_segments() {
        let list = SegmentList::default();
        assert_eq!(list.newest_before_recent(0), None);
        for (first, newest) in [(1, vec![7, 2]), (2, vec![9, 0]), (3, vec![0, 3]), (4, vec![12, 0])] {
            list.push(Segment {
                first_record: first,
                length: 100,
                used_bytes: 100,
                has_synced_record: true,
                newest_indexes: newest,
            });
        }
        assert_eq!(list.newest_before_recent(400), None);
        assert_eq!(list.newest_before_recent(301), None);
        assert_eq!(list.newest_before_recent(300), Some(vec![7, 2]));
        assert_eq!(list.newest_before_recent(101), Some(vec![9, 2]));
        assert_eq!(list.newest_before_recent(100), Some(vec![9, 3]));
        assert_eq!(list.newest_before_recent(0), Some(vec![12, 3]));
    }
}
