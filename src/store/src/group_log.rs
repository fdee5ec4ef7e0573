//! The logs of a cluster's groups: which entries the journal contains, and where.
//!
//! ```text
//!   purged │ kept: checkpointed │ kept: applied │ committed │ appended, may be truncated
//!          └ the first index that can still be sent to a follower
//! ```
//! A change takes effect immediately and is reported as durable later. For old entries, only the disk location is kept
//! in memory.

use crate::files::Files;
use crate::record::{EntryKind, u64_at};
use crate::segment;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;

/// Identifies a log entry by term and index. Index 0 is before the first entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The term.
    pub term: u64,
    /// The index, from 1.
    pub index: u64,
}

impl EntryId {
    pub(crate) fn encode(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.term.to_le_bytes());
        bytes[8..].copy_from_slice(&self.index.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == 16).then_some(Self { term: u64_at(bytes, 0)?, index: u64_at(bytes, 8)? })
    }
}

/// The kind of payload in a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// No payload. A new leader starts its term with such an entry.
    Blank,
    /// A change of the group's members, encoded by the cluster.
    Members,
    /// Batches for the group's state machine.
    Batches,
}

impl Content {
    pub(crate) fn to_entry_kind(self) -> EntryKind {
        match self {
            Self::Blank => EntryKind::Blank,
            Self::Members => EntryKind::Members,
            Self::Batches => EntryKind::Batches,
        }
    }

    pub(crate) fn from_entry_kind(kind: EntryKind) -> Option<Self> {
        match kind {
            EntryKind::Blank => Some(Self::Blank),
            EntryKind::Members => Some(Self::Members),
            EntryKind::Batches => Some(Self::Batches),
            _ => None,
        }
    }
}

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's term and index.
    pub point: EntryId,
    /// The kind of payload.
    pub content: Content,
    /// The encoded payload.
    pub payload: Bytes,
}

/// The location of a log entry's payload in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskLocation {
    /// The number of the segment's first record, which identifies the file.
    pub(crate) segment: u64,
    /// The payload's offset in the segment file.
    pub(crate) offset: u64,
}

#[derive(Debug)]
struct IndexedEntry {
    term: u64,
    content: Content,
    payload_length: u32,
    location: Option<DiskLocation>,
    payload: Payload,
}

/// The payload of an entry, cached in memory at least until its location is known.
#[derive(Debug)]
enum Payload {
    Cached(Bytes),
    /// The payload is only on disk. The value is its checksum.
    Evicted(u32),
}

impl Payload {
    fn cached_bytes(&self) -> usize {
        match self {
            Self::Cached(bytes) => bytes.len(),
            Self::Evicted(_) => 0,
        }
    }
}

/// An entry whose payload may have to be read from disk.
#[derive(Debug)]
pub(crate) struct FoundEntry {
    point: EntryId,
    content: Content,
    length: usize,
    payload: FoundPayload,
}

#[derive(Debug)]
enum FoundPayload {
    Cached(Bytes),
    OnDisk(DiskLocation, u32),
}

impl FoundEntry {
    pub(crate) fn is_cached(&self) -> bool {
        matches!(self.payload, FoundPayload::Cached(_))
    }

    /// The entry, with an empty payload unless that is cached.
    pub(crate) fn into_outline(self) -> LogEntry {
        let payload = if let FoundPayload::Cached(bytes) = self.payload { bytes } else { Bytes::new() };
        LogEntry { point: self.point, content: self.content, payload }
    }

    fn location(&self) -> Option<DiskLocation> {
        match self.payload {
            FoundPayload::Cached(_) => None,
            FoundPayload::OnDisk(location, _) => Some(location),
        }
    }
}

/// The largest gap between two entries that a single read spans, because one large read is faster than two small ones.
const MAX_GAP_BYTES: u64 = 64 << 10;
/// The maximum size of one disk read, unless a single log entry is larger.
const MAX_READ_BYTES: u64 = 1 << 20;

/// Reads the payloads of `entries`, coalescing reads of nearby entries.
pub(crate) fn read_payloads(files: &dyn Files, entries: &[FoundEntry]) -> io::Result<Vec<LogEntry>> {
    let mut read = Vec::with_capacity(entries.len());
    // The buffer holds the most recent disk read, as its segment, offset and bytes.
    let mut buffer = (0, 0, Bytes::new());
    for (number, entry) in entries.iter().enumerate() {
        let &FoundEntry { point, content, length, ref payload } = entry;
        let payload = match payload {
            FoundPayload::Cached(bytes) => bytes.clone(),
            FoundPayload::OnDisk(location, checksum) => {
                let end = location.offset + length as u64;
                let is_read = buffer.0 == location.segment
                    && buffer.1 <= location.offset
                    && end <= buffer.1 + buffer.2.len() as u64;
                let name = segment::file_name(location.segment);
                if !is_read {
                    let mut bytes = vec![0; length_of_read(*location, &entries[number..])];
                    files.open(&name)?.read_at(location.offset, &mut bytes)?;
                    buffer = (location.segment, location.offset, bytes.into());
                }
                let begin = usize::try_from(location.offset - buffer.1).expect("the entry is within the buffer");
                let bytes = &buffer.2[begin..begin + length];
                if crc32fast::hash(bytes) != *checksum {
                    let what = format!("{name}, offset {}: an entry has an invalid checksum", location.offset);
                    return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                }
                // Copy the payload, so that one entry does not keep the whole read buffer alive.
                Bytes::copy_from_slice(bytes)
            }
        };
        read.push(LogEntry { point, content, payload });
    }
    Ok(read)
}

/// The length of a read that starts at the first entry's `location` and covers all nearby entries that follow.
fn length_of_read(location: DiskLocation, entries: &[FoundEntry]) -> usize {
    let mut end = location.offset + entries[0].length as u64;
    for entry in &entries[1..] {
        let Some(next) = entry.location().filter(|next| next.segment == location.segment) else { break };
        let next_end = next.offset + entry.length as u64;
        if next.offset < end || next.offset - end > MAX_GAP_BYTES || next_end - location.offset > MAX_READ_BYTES {
            break;
        }
        end = next_end;
    }
    usize::try_from(end - location.offset).expect("a read is bounded far below 4 GiB")
}

/// The state of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// All entries up to this one were purged.
    pub purged: EntryId,
    /// The index of the first entry that can be read, if there is one.
    pub first: u64,
    /// The newest entry; equals `purged` if there are none.
    pub last: EntryId,
    /// The last vote, encoded by the cluster.
    pub vote: Option<Bytes>,
}

/// The Raft log of one group, as an in-memory index of its entries in the journal.
#[derive(Debug, Default)]
pub(crate) struct Log {
    last_purged: EntryId,
    /// The last purged entry whose purge has been written to disk.
    last_durably_purged: EntryId,
    /// The log index of the first element of `entries`. It directly follows `last_purged`, except in a log that began
    /// after index 1 and was never purged.
    first_index: u64,
    /// Entries with consecutive indexes.
    entries: VecDeque<IndexedEntry>,
    vote: Option<Bytes>,
    /// The total size of the payloads that are cached in memory.
    cached_bytes: usize,
    /// The number of leading `entries` that are known to have had their payloads evicted from memory.
    evicted_entry_count: usize,
}

impl Log {
    /// Creates an empty log that begins after the entry `purged`.
    pub(crate) fn starting_after(purged: EntryId, vote: Option<Bytes>) -> Self {
        Self { last_purged: purged, last_durably_purged: purged, vote, ..Self::default() }
    }

    pub(crate) fn state(&self) -> LogState {
        LogState {
            purged: self.last_purged,
            first: self.first_index,
            last: self.last_entry_id(),
            vote: self.vote.clone(),
        }
    }

    pub(crate) fn last_entry_id(&self) -> EntryId {
        let last = |indexed: &IndexedEntry| EntryId {
            term: indexed.term,
            index: self.first_index + self.entries.len() as u64 - 1,
        };
        self.entries.back().map_or(self.last_purged, last)
    }

    pub(crate) fn vote(&self) -> Option<&Bytes> {
        self.vote.as_ref()
    }

    pub(crate) fn last_purged(&self) -> EntryId {
        self.last_purged
    }

    /// The last entry whose purge is on disk. Entries up to it are not needed even after a crash.
    pub(crate) fn last_durably_purged(&self) -> EntryId {
        self.last_durably_purged
    }

    /// Records that the purge up to `point` is on disk.
    pub(crate) fn record_durable_purge(&mut self, point: EntryId) {
        if point.index > self.last_durably_purged.index {
            self.last_durably_purged = point;
        }
    }

    pub(crate) fn set_vote(&mut self, vote: Bytes) {
        self.vote = Some(vote);
    }

    /// Appends an entry. Returns false if it does not follow the last entry. The first entry may have any index.
    pub(crate) fn push(&mut self, entry: &LogEntry, location: Option<DiskLocation>) -> bool {
        let is_first = self.entries.is_empty() && self.last_purged == EntryId::default();
        if entry.point.index != self.last_entry_id().index + 1 && !is_first {
            return false;
        }
        if self.entries.is_empty() {
            self.first_index = entry.point.index;
        }
        let length = u32::try_from(entry.payload.len()).expect("an entry is bounded far below 4 GiB");
        self.cached_bytes += entry.payload.len();
        let payload = Payload::Cached(entry.payload.clone());
        self.entries.push_back(IndexedEntry {
            term: entry.point.term,
            content: entry.content,
            payload_length: length,
            location,
            payload,
        });
        true
    }

    /// Records where an entry is on disk. Does nothing if it was truncated meanwhile.
    pub(crate) fn set_location(&mut self, point: EntryId, location: DiskLocation) {
        if let Some(indexed) = self.get_mut(point.index).filter(|indexed| indexed.term == point.term) {
            indexed.location = Some(location);
        }
    }

    /// Removes the entries after `index`.
    pub(crate) fn truncate(&mut self, index: u64) {
        let keep = usize::try_from((index + 1).saturating_sub(self.first_index)).unwrap_or(usize::MAX);
        for indexed in self.entries.drain(keep.min(self.entries.len())..) {
            self.cached_bytes -= indexed.payload.cached_bytes();
        }
        self.evicted_entry_count = self.evicted_entry_count.min(self.entries.len());
    }

    /// Removes the entries up to `point`, which may be after the last one.
    pub(crate) fn purge(&mut self, point: EntryId) {
        if point.index < self.last_purged.index {
            return;
        }
        let count = usize::try_from((point.index + 1).saturating_sub(self.first_index)).unwrap_or(usize::MAX);
        let purged_count = count.min(self.entries.len());
        for indexed in self.entries.drain(..purged_count) {
            self.cached_bytes -= indexed.payload.cached_bytes();
        }
        self.evicted_entry_count = self.evicted_entry_count.saturating_sub(purged_count);
        self.first_index = self.first_index.max(point.index + 1);
        self.last_purged = point;
    }

    /// Evicts the oldest payloads that are on disk until at most `max_bytes` are cached.
    pub(crate) fn evict_payloads(&mut self, max_bytes: usize) {
        while self.cached_bytes > max_bytes {
            let Some(indexed) =
                self.entries.get_mut(self.evicted_entry_count).filter(|indexed| indexed.location.is_some())
            else {
                return;
            };
            if let Payload::Cached(bytes) = &indexed.payload {
                self.cached_bytes -= bytes.len();
                indexed.payload = Payload::Evicted(crc32fast::hash(bytes));
            }
            self.evicted_entry_count += 1;
        }
    }

    /// The term of the entry at `index`, which may be the last purged entry.
    #[cfg(test)]
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.last_purged.index {
            return Some(self.last_purged.term);
        }
        self.get(index).map(|indexed| indexed.term)
    }

    /// Looks up the entries in `from..to`, up to `max_bytes` but at least one. [`read_payloads`] then reads their
    /// payloads without holding the log's lock.
    ///
    /// # Errors
    /// When an entry is missing.
    pub(crate) fn find_entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<FoundEntry>> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in from..to {
            let indexed = self.get(index).ok_or_else(|| {
                let (first, last) = (self.first_index, self.last_entry_id().index);
                io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("entry {index} is not in the log, which has entries {first} to {last}"),
                )
            })?;
            let length = indexed.payload_length as usize;
            bytes += length;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            let payload = match (&indexed.payload, indexed.location) {
                (Payload::Cached(bytes), _) => FoundPayload::Cached(bytes.clone()),
                (Payload::Evicted(checksum), Some(location)) => FoundPayload::OnDisk(location, *checksum),
                (Payload::Evicted(_), None) => {
                    return Err(io::Error::other("an entry was evicted from memory before it was written"));
                }
            };
            let point = EntryId { term: indexed.term, index };
            found.push(FoundEntry { point, content: indexed.content, length, payload });
        }
        Ok(found)
    }

    fn get(&self, index: u64) -> Option<&IndexedEntry> {
        let location = index.checked_sub(self.first_index)?;
        self.entries.get(usize::try_from(location).ok()?)
    }

    fn get_mut(&mut self, index: u64) -> Option<&mut IndexedEntry> {
        let location = index.checked_sub(self.first_index)?;
        self.entries.get_mut(usize::try_from(location).ok()?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::NoFiles;

    fn log_entry(term: u64, index: u64) -> LogEntry {
        LogEntry { point: EntryId { term, index }, content: Content::Batches, payload: Bytes::from(vec![7; 10]) }
    }

    fn location(offset: u64) -> DiskLocation {
        DiskLocation { segment: 1, offset }
    }

    fn read_entries(log: &Log, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        read_payloads(&NoFiles, &log.find_entries(from, to, max_bytes)?)
    }

    fn read_entry_ids(log: &Log, from: u64, to: u64) -> Vec<EntryId> {
        read_entries(log, from, to, usize::MAX).unwrap().iter().map(|entry| entry.point).collect()
    }

    #[test]
    fn entries_can_be_truncated_and_replaced() {
        let mut log = Log::default();
        assert!(log.push(&log_entry(1, 3), None), "openraft's own tests begin anywhere");
        assert_eq!(
            (read_entry_ids(&log, 3, 4).len(), log.last_entry_id().index, log.state().purged),
            (1, 3, EntryId::default())
        );

        let mut log = Log::starting_after(EntryId { term: 1, index: 4 }, None);
        assert_eq!(log.last_entry_id(), EntryId { term: 1, index: 4 });
        assert!(!log.push(&log_entry(2, 6), None));
        assert!(
            log.push(&log_entry(2, 5), None) && log.push(&log_entry(2, 6), None) && log.push(&log_entry(2, 7), None)
        );
        log.truncate(5);
        assert!(log.push(&log_entry(3, 6), None));
        assert_eq!(read_entry_ids(&log, 5, 7), [EntryId { term: 2, index: 5 }, EntryId { term: 3, index: 6 }]);
        assert_eq!((log.term_at(4), log.term_at(6), log.term_at(7)), (Some(1), Some(3), None));
        assert_eq!(log.cached_bytes, 20);
        assert!(read_entries(&log, 4, 6, 100).is_err());
    }

    #[test]
    fn a_purge_may_exceed_the_last_entry() {
        let mut log = Log::default();
        assert!((1..=3).all(|index| log.push(&log_entry(1, index), None)));
        log.purge(EntryId { term: 1, index: 2 });
        assert_eq!(read_entry_ids(&log, 3, 4).len(), 1);
        log.purge(EntryId { term: 4, index: 90 });
        assert_eq!((log.last_entry_id(), log.cached_bytes), (EntryId { term: 4, index: 90 }, 0));
        assert!(log.push(&log_entry(4, 91), None));
        log.purge(EntryId { term: 1, index: 2 });
        assert_eq!(log.last_purged().index, 90);
    }

    #[test]
    fn only_entries_on_disk_are_evicted() {
        let mut log = Log::default();
        assert!((1..=4).all(|index| log.push(&log_entry(1, index), None)));
        log.evict_payloads(0);
        assert_eq!(log.cached_bytes, 40);
        log.set_location(EntryId { term: 1, index: 1 }, location(0));
        log.set_location(EntryId { term: 9, index: 2 }, location(0));
        log.evict_payloads(0);
        assert_eq!(log.cached_bytes, 30);
        assert!(read_entries(&log, 1, 2, 100).is_err(), "it is only on disk now");
        log.purge(EntryId { term: 1, index: 1 });
        log.set_location(EntryId { term: 1, index: 2 }, location(0));
        log.evict_payloads(20);
        assert_eq!(log.cached_bytes, 20);
        log.truncate(1);
        assert!(log.push(&log_entry(2, 2), None));
        assert_eq!(read_entry_ids(&log, 2, 3), [EntryId { term: 2, index: 2 }]);
    }

    #[test]
    fn a_read_is_limited_but_returns_at_least_one_entry() {
        let mut log = Log::default();
        assert!((1..=5).all(|index| log.push(&log_entry(1, index), None)));
        assert_eq!(read_entries(&log, 1, 6, 25).unwrap().len(), 2);
        assert_eq!(read_entries(&log, 1, 6, 1).unwrap().len(), 1);
    }
}
