//! The format of journal records. A record is the atomic unit of writing and syncing.
//!
//! ```text
//! record  magic u32 | body length u32 | crc u32 | entries u32 | number u64 | synced u64 | body
//! entry   shard u16 | kind u8 | 0 u8 | length u32 | index u64 | term u64 | payload
//! ```
//! All numbers are little-endian. `synced` is the last record known to be durable when this record was written. An
//! invalid record is a torn tail only if no later record marks it as synced. The checksum includes the segment's
//! [`ChecksumSalt`], so that neither a stale record in a recycled segment nor a client's payload can pass as a record.

use super::segment::ChecksumSalt;
use nightjar_base::{ChangedRow, ShardId};
use nightjar_shard::Change;

/// Length of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 32;
const ENTRY_HEADER_BYTES: usize = 24;
const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"NJR1");
const DELETED_VALUE_LENGTH: u32 = u32::MAX;

/// The kind of a record entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// The initial membership that a standalone node writes, with itself as the only voter. Always at index 0.
    Membership = 0,
    /// Operations of a standalone node, in the order of their submission.
    Ops = 1,
    /// A part of a checkpoint.
    Checkpoint = 2,
    /// An empty entry of a Raft group.
    Blank = 3,
    /// An entry of a Raft group that changes its members.
    Members = 4,
    /// An entry of a Raft group with batches of ops.
    Batches = 5,
    /// The vote of a Raft group. This and the following kinds are log metadata, not log entries, and have index 0.
    Vote = 6,
    /// A truncation of a Raft log: the entries after the index in the payload were removed.
    Truncate = 7,
    /// A purge of a Raft log: the entries up to the one in the payload were removed.
    Purged = 8,
    /// The state was replaced by a snapshot, which is stored in a separate file.
    Install = 9,
}

impl EntryKind {
    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Membership),
            1 => Some(Self::Ops),
            2 => Some(Self::Checkpoint),
            3 => Some(Self::Blank),
            4 => Some(Self::Members),
            5 => Some(Self::Batches),
            6 => Some(Self::Vote),
            7 => Some(Self::Truncate),
            8 => Some(Self::Purged),
            9 => Some(Self::Install),
            _ => None,
        }
    }
}

/// An entry in a journal record. Each entry belongs to one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) shard: ShardId,
    pub(crate) kind: EntryKind,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) payload: &'a [u8],
    /// Offset of the payload in the record.
    pub(crate) offset: usize,
}

/// Builds records in one reused buffer.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    buffer: Vec<u8>,
    entry_count: u32,
}

impl RecordBuilder {
    /// Starts a new record.
    pub(crate) fn reset(&mut self) {
        // Release a buffer that a huge message has grown.
        if self.buffer.capacity() > 8 << 20 {
            self.buffer = Vec::new();
        }
        self.buffer.clear();
        self.buffer.resize(RECORD_HEADER_BYTES, 0);
        self.entry_count = 0;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entry_count == 0
    }

    /// Adds an entry whose payload `write` appends. Returns the payload's offset in the record.
    pub(crate) fn add_entry(
        &mut self,
        shard: ShardId,
        kind: EntryKind,
        index: u64,
        term: u64,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&shard.0.to_le_bytes());
        self.buffer.extend_from_slice(&[kind as u8, 0, 0, 0, 0, 0]);
        self.buffer.extend_from_slice(&index.to_le_bytes());
        self.buffer.extend_from_slice(&term.to_le_bytes());
        write(&mut self.buffer);
        let length = length_as_u32(self.buffer.len() - start - ENTRY_HEADER_BYTES);
        self.buffer[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
        self.entry_count += 1;
        start + ENTRY_HEADER_BYTES
    }

    /// Length of the record so far.
    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Completes the record by writing its header, with a checksum for the segment that `salt` identifies. Returns its
    /// bytes.
    pub(crate) fn finish(&mut self, number: u64, synced: u64, salt: ChecksumSalt) -> &[u8] {
        let body = length_as_u32(self.buffer.len() - RECORD_HEADER_BYTES);
        self.buffer[0..4].copy_from_slice(&RECORD_MAGIC.to_le_bytes());
        self.buffer[4..8].copy_from_slice(&body.to_le_bytes());
        self.buffer[12..16].copy_from_slice(&self.entry_count.to_le_bytes());
        self.buffer[16..24].copy_from_slice(&number.to_le_bytes());
        self.buffer[24..32].copy_from_slice(&synced.to_le_bytes());
        let crc = record_checksum(salt, &self.buffer);
        self.buffer[8..12].copy_from_slice(&crc.to_le_bytes());
        &self.buffer
    }

    /// Calls `use_bytes` with the finished record, padded with `zeros` zero bytes.
    pub(crate) fn with_padding<T>(&mut self, zeros: usize, use_bytes: impl FnOnce(&[u8]) -> T) -> T {
        let length = self.buffer.len();
        self.buffer.resize(length + zeros, 0);
        let result = use_bytes(&self.buffer);
        self.buffer.truncate(length);
        result
    }
}

fn length_as_u32(length: usize) -> u32 {
    u32::try_from(length).expect("a submission is a few packets of at most 256 MiB each, far below 4 GiB")
}

fn record_checksum(salt: ChecksumSalt, record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.node_id.to_le_bytes());
    hasher.update(&salt.first_record.to_le_bytes());
    hasher.update(&record[4..8]);
    hasher.update(&record[12..]);
    hasher.finalize()
}

/// A record with a valid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) number: u64,
    pub(crate) last_synced_number: u64,
    entry_count: u32,
    bytes: &'a [u8],
}

impl<'a> Record<'a> {
    /// Parses the record at the start of `bytes`. `None` if it is incomplete, damaged or of another segment.
    pub(crate) fn parse(bytes: &'a [u8], salt: ChecksumSalt) -> Option<Self> {
        let number = Self::unverified_record_number(bytes)?;
        let length = RECORD_HEADER_BYTES.checked_add(u32_at(bytes, 4)? as usize)?;
        // Reject stale records of a recycled segment by their number, which is cheaper than computing the checksum.
        if number < salt.first_record {
            return None;
        }
        let bytes = bytes.get(..length)?;
        if u32_at(bytes, 8)? != record_checksum(salt, bytes) {
            return None;
        }
        Some(Self { number, last_synced_number: u64_at(bytes, 24)?, entry_count: u32_at(bytes, 12)?, bytes })
    }

    /// The record number at the start of `bytes`, if they look like a record.
    fn unverified_record_number(bytes: &[u8]) -> Option<u64> {
        if u32_at(bytes, 0)? != RECORD_MAGIC {
            return None;
        }
        u64_at(bytes, 16)
    }

    /// Whether `bytes` start with a damaged copy of record `next`, in the segment whose first record is `first`. Two of
    /// three header fields must match: one may be damaged, and a stale record in a recycled segment matches only the
    /// magic number.
    pub(crate) fn is_damaged_record(bytes: &[u8], next: u64, first: u64) -> bool {
        let known_synced = first.saturating_sub(1)..next;
        let field_matches = [
            u32_at(bytes, 0) == Some(RECORD_MAGIC),
            u64_at(bytes, 16) == Some(next),
            u64_at(bytes, 24).is_some_and(|synced| known_synced.contains(&synced)),
        ];
        field_matches.into_iter().filter(|&is_match| is_match).count() > 1
    }

    /// The first valid record of this segment at or after `from`, with its offset.
    pub(crate) fn find_next_valid(bytes: &'a [u8], from: usize, salt: ChecksumSalt) -> Option<(usize, Self)> {
        let magic = RECORD_MAGIC.to_le_bytes();
        let mut at = from;
        while let Some(skip) = bytes.get(at..)?.iter().position(|&byte| byte == magic[0]) {
            at += skip;
            if let Some(record) = Self::parse(&bytes[at..], salt) {
                return Some((at, record));
            }
            at += 1;
        }
        None
    }

    /// The record's length, including the header.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Calls `each` with every entry. Returns an error message if the body is malformed.
    pub(crate) fn for_each_entry(&self, mut each: impl FnMut(Entry<'a>) -> Result<(), String>) -> Result<(), String> {
        let mut rest = &self.bytes[RECORD_HEADER_BYTES..];
        for _ in 0..self.entry_count {
            let at = self.bytes.len() - rest.len();
            let (entry, after) = parse_next_entry(rest, at).ok_or("an entry is malformed")?;
            each(entry)?;
            rest = after;
        }
        if rest.is_empty() { Ok(()) } else { Err("bytes follow the last entry".into()) }
    }
}

fn parse_next_entry(bytes: &[u8], at: usize) -> Option<(Entry<'_>, &[u8])> {
    let head = bytes.get(..ENTRY_HEADER_BYTES)?;
    let length = u32_at(head, 4)? as usize;
    let payload = bytes.get(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES.checked_add(length)?)?;
    let entry = Entry {
        shard: ShardId(u16::from_le_bytes([head[0], head[1]])),
        kind: EntryKind::from_byte(head[2])?,
        index: u64_at(head, 8)?,
        term: u64_at(head, 16)?,
        payload,
        offset: at + ENTRY_HEADER_BYTES,
    };
    Some((entry, &bytes[ENTRY_HEADER_BYTES + length..]))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// The length of the header of a checkpoint [`Part`].
const PART_HEADER_BYTES: usize = 16;

/// A part of a checkpoint. Its changes turn the tables as of `base_index` into the tables as of the entry's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part<'a> {
    /// The log index that the tables had reached before this checkpoint.
    pub(crate) base_index: u64,
    /// The number of this part, from 0.
    pub(crate) part_number: u32,
    /// The total number of parts in the checkpoint.
    pub(crate) part_count: u32,
    encoded_changes: &'a [u8],
}

/// Splits `changes` into one or more checkpoint entry payloads of about `limit` bytes. Payloads are built lazily,
/// because together they are as large as all changes.
pub(crate) fn encode_checkpoint_parts<'a, I>(base: u64, changes: I, limit: usize) -> impl Iterator<Item = Vec<u8>>
where
    I: Iterator<Item = ChangedRow<'a>> + Clone,
{
    let part_sizes = plan_checkpoint_parts(changes.clone(), limit);
    let parts = length_as_u32(part_sizes.len());
    let mut rest = changes;
    part_sizes.into_iter().enumerate().map(move |(part, (count, size))| {
        let mut payload = Vec::with_capacity(PART_HEADER_BYTES + size);
        payload.extend_from_slice(&base.to_le_bytes());
        payload.extend_from_slice(&length_as_u32(part).to_le_bytes());
        payload.extend_from_slice(&parts.to_le_bytes());
        rest.by_ref().take(count).for_each(|row| encode_change(&mut payload, row));
        payload
    })
}

/// Divides `changes` into checkpoint parts of about `limit` bytes. Returns each part's number of changes and size.
fn plan_checkpoint_parts<'a>(changes: impl Iterator<Item = ChangedRow<'a>>, limit: usize) -> Vec<(usize, usize)> {
    let mut part_sizes = Vec::new();
    let (mut count, mut bytes) = (0, 0);
    for (key, value) in changes {
        let size = 8 + key.len() + value.map_or(0, <[u8]>::len);
        if count > 0 && bytes + size > limit {
            part_sizes.push((count, bytes));
            (count, bytes) = (0, 0);
        }
        (count, bytes) = (count + 1, bytes + size);
    }
    part_sizes.push((count, bytes));
    part_sizes
}

/// Appends a changed row to `body`. A deleted row has no value.
pub(crate) fn encode_change(body: &mut Vec<u8>, (key, value): ChangedRow<'_>) {
    body.extend_from_slice(&length_as_u32(key.len()).to_le_bytes());
    match value {
        Some(value) => body.extend_from_slice(&length_as_u32(value.len()).to_le_bytes()),
        None => body.extend_from_slice(&DELETED_VALUE_LENGTH.to_le_bytes()),
    }
    body.extend_from_slice(key);
    body.extend_from_slice(value.unwrap_or_default());
}

impl<'a> Part<'a> {
    /// Parses the payload of a checkpoint entry.
    pub(crate) fn parse(payload: &'a [u8]) -> Option<Self> {
        let part = Self {
            base_index: u64_at(payload, 0)?,
            part_number: u32_at(payload, 8)?,
            part_count: u32_at(payload, 12)?,
            encoded_changes: payload.get(PART_HEADER_BYTES..)?,
        };
        (part.part_number < part.part_count).then_some(part)
    }

    /// Appends the part's changes to `out`. Returns `None` if they are malformed.
    pub(crate) fn decode_changes_into(&self, out: &mut Vec<Change>) -> Option<()> {
        decode_changes(self.encoded_changes, out)
    }
}

/// Decodes a sequence of changes written by [`encode_change`] into `out`. Returns `None` if they are malformed.
pub(crate) fn decode_changes(mut rest: &[u8], out: &mut Vec<Change>) -> Option<()> {
    while !rest.is_empty() {
        let (key_length, value_length) = (u32_at(rest, 0)? as usize, u32_at(rest, 4)?);
        let key = rest.get(8..8usize.checked_add(key_length)?)?.to_vec();
        rest = &rest[8 + key_length..];
        let value = if value_length == DELETED_VALUE_LENGTH {
            None
        } else {
            let value = rest.get(..value_length as usize)?.to_vec();
            rest = &rest[value_length as usize..];
            Some(value)
        };
        out.push(Change { key, value });
    }
    Some(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SALT: ChecksumSalt = ChecksumSalt { node_id: 7, first_record: 100 };

    fn build_sample_record(builder: &mut RecordBuilder) -> Vec<u8> {
        builder.reset();
        builder.add_entry(ShardId(3), EntryKind::Ops, 41, 1, |out| out.extend_from_slice(b"ops"));
        builder.add_entry(ShardId(9), EntryKind::Membership, 0, 1, |_| {});
        builder.finish(101, 100, SALT).to_vec()
    }

    fn collect_entries(record: Record<'_>) -> Vec<Entry<'_>> {
        let mut found = Vec::new();
        let keep = |entry| {
            found.push(entry);
            Ok(())
        };
        record.for_each_entry(keep).unwrap();
        found
    }

    #[test]
    fn a_record_survives_a_round_trip() {
        let bytes = build_sample_record(&mut RecordBuilder::default());
        let record = Record::parse(&bytes, SALT).unwrap();
        assert_eq!((record.number, record.last_synced_number, record.len()), (101, 100, bytes.len()));
        let found = collect_entries(record);
        assert_eq!(found.len(), 2);
        let offset = RECORD_HEADER_BYTES + ENTRY_HEADER_BYTES;
        assert_eq!(
            found[0],
            Entry { shard: ShardId(3), kind: EntryKind::Ops, index: 41, term: 1, payload: b"ops", offset }
        );
        assert_eq!(&bytes[offset..offset + 3], b"ops");
        assert_eq!(found[1].kind, EntryKind::Membership);
    }

    #[test]
    fn every_flipped_bit_and_truncation_is_detected() {
        let bytes = build_sample_record(&mut RecordBuilder::default());
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Record::parse(&damaged, SALT), None, "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert_eq!(Record::parse(&bytes[..length], SALT), None, "length {length}");
        }
    }

    #[test]
    fn a_record_of_another_segment_or_node_is_ignored() {
        let bytes = build_sample_record(&mut RecordBuilder::default());
        assert_eq!(Record::parse(&bytes, ChecksumSalt { node_id: 7, first_record: 99 }), None);
        assert_eq!(Record::parse(&bytes, ChecksumSalt { node_id: 8, first_record: 100 }), None);
    }

    #[test]
    fn find_skips_garbage() {
        let bytes = build_sample_record(&mut RecordBuilder::default());
        let mut file = b"NJR1 this is none NNJ".to_vec();
        let at = file.len();
        file.extend_from_slice(&bytes);
        assert_eq!(Record::find_next_valid(&file, 0, SALT).unwrap().0, at);
        assert_eq!(Record::find_next_valid(&file, at + 1, SALT), None);
    }

    #[test]
    fn checkpoint_parts_can_be_joined_again() {
        let put =
            |n: u8| Change { key: vec![n; 3], value: (!n.is_multiple_of(3)).then(|| vec![n; 10 * usize::from(n)]) };
        let changes: Vec<Change> = (0..20).map(put).collect();
        let parts: Vec<Vec<u8>> = encode_checkpoint_parts(5, changes.iter().map(Change::as_row), 300).collect();
        assert!(parts.len() > 3);
        let mut joined = Vec::new();
        for (number, payload) in parts.iter().enumerate() {
            let part = Part::parse(payload).unwrap();
            assert_eq!(
                (part.base_index, part.part_number as usize, part.part_count as usize),
                (5, number, parts.len())
            );
            part.decode_changes_into(&mut joined).unwrap();
        }
        let plain = |list: &[Change]| list.iter().map(|c| (c.key.clone(), c.value.clone())).collect::<Vec<_>>();
        assert_eq!(plain(&joined), plain(&changes));
        assert_eq!(encode_checkpoint_parts(5, std::iter::empty(), 300).count(), 1);
    }
}
