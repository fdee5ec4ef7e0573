//! A journal segment: a file of fixed length with a header block and records.
//!
//! A file gets a segment's name only after its header is on disk, so a bad header is always damage. The records of a
//! segment are synced before the next segment is created, so only the last segment can have a torn tail.

use super::StoreError;
use super::record::{Record, u32_at, u64_at};
use nightjar_shard::NEWEST_PROTOCOL;
use std::path::Path;

/// The size of a segment's header block, after which the records begin. It has room for the start indexes of 1024
/// shards.
pub(crate) const HEADER_BLOCK_BYTES: usize = 12 << 10;
/// The newest format version that this release reads.
const NEWEST_FORMAT: u32 = format_version(NEWEST_PROTOCOL, true);
const SEGMENT_MAGIC: &[u8; 8] = b"NIGHTJAR";
const FIXED_HEADER_BYTES: usize = 64;
const START_INDEXES_CRC_OFFSET: usize = 40;

/// Values that each record's checksum covers in addition to the record, so that a record is valid only in its own
/// segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChecksumSalt {
    /// The node ID, a random number.
    pub(crate) node_id: u64,
    /// The number of the segment's first record.
    pub(crate) first_record: u64,
}

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) salt: ChecksumSalt,
    pub(crate) shard_count: u16,
    pub(crate) segment_length: u64,
    /// Whether a cluster node wrote the segment.
    pub(crate) is_replicated: bool,
    /// The newest protocol version that the segment's records may use. Below 5, the value only means "older".
    pub(crate) protocol: u16,
}

/// Each protocol version has two formats: an odd one for standalone nodes, and an even one for cluster nodes, whose
/// journal contains Raft logs. Protocol 5 has formats 5 and 6.
const fn format_version(protocol: u16, is_replicated: bool) -> u32 {
    2 * protocol as u32 - 5 + is_replicated as u32
}

/// The inverse of [`format_version`].
fn protocol_of_format(format: u32) -> u16 {
    u16::try_from((format + 5) / 2).unwrap_or(u16::MAX)
}

/// The file name of the segment whose first record is `first`.
pub(crate) fn file_name(first: u64) -> String {
    format!("journal-{first:016x}")
}

/// Parses a segment's file name into the number of its first record. Returns `None` for any other file name.
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("journal-")?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

impl Header {
    /// Encodes the header block. `start_indexes` holds each group's newest index when the segment was created. A
    /// journal that starts with this segment cannot recover tables that are older than those indexes.
    pub(crate) fn encode(&self, start_indexes: &[u64]) -> Vec<u8> {
        let mut block = vec![0; HEADER_BLOCK_BYTES];
        block[0..8].copy_from_slice(SEGMENT_MAGIC);
        let format = format_version(self.protocol, self.is_replicated);
        block[8..12].copy_from_slice(&format.to_le_bytes());
        block[12..14].copy_from_slice(&self.shard_count.to_le_bytes());
        block[16..24].copy_from_slice(&self.salt.node_id.to_le_bytes());
        block[24..32].copy_from_slice(&self.salt.first_record.to_le_bytes());
        block[32..40].copy_from_slice(&self.segment_length.to_le_bytes());
        let table = FIXED_HEADER_BYTES..FIXED_HEADER_BYTES + 8 * start_indexes.len();
        let encoded: Vec<u8> = start_indexes.iter().flat_map(|index| index.to_le_bytes()).collect();
        block[table].copy_from_slice(&encoded);
        block[START_INDEXES_CRC_OFFSET..START_INDEXES_CRC_OFFSET + 4]
            .copy_from_slice(&crc32fast::hash(&encoded).to_le_bytes());
        let crc = crc32fast::hash(&block[..FIXED_HEADER_BYTES - 4]);
        block[FIXED_HEADER_BYTES - 4..FIXED_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// Reads and checks the header of `file`.
    pub(crate) fn parse(content: &[u8], file: &Path) -> Result<Self, StoreError> {
        let corrupt = |offset, what: &str| StoreError::Corrupt { file: file.to_owned(), offset, what: what.to_owned() };
        if content.get(0..8) != Some(SEGMENT_MAGIC.as_slice()) {
            return Err(corrupt(0, "this is not a journal segment"));
        }
        // Format and checksum are at the same offsets in every format.
        let crc = u32_at(content, FIXED_HEADER_BYTES - 4).ok_or_else(|| corrupt(0, "the header is truncated"))?;
        if crc != crc32fast::hash(&content[..FIXED_HEADER_BYTES - 4]) {
            return Err(corrupt(0, "the header's checksum is wrong"));
        }
        let format = u32_at(content, 8).unwrap_or_default();
        if format > NEWEST_FORMAT {
            return Err(StoreError::NewerFormat { file: file.to_owned(), found: format, known: NEWEST_FORMAT });
        }
        let number = |at| u64_at(content, at).unwrap_or_default();
        let header = Self {
            salt: ChecksumSalt { node_id: number(16), first_record: number(24) },
            shard_count: u16::from_le_bytes([content[12], content[13]]),
            segment_length: number(32),
            is_replicated: format.is_multiple_of(2),
            protocol: protocol_of_format(format),
        };
        if header.segment_length != content.len() as u64 {
            let what =
                format!("the segment is {} bytes long, its header says {}", content.len(), header.segment_length);
            return Err(corrupt(header.segment_length.min(content.len() as u64), &what));
        }
        if content.len() < HEADER_BLOCK_BYTES {
            return Err(corrupt(0, "the segment is shorter than a header block"));
        }
        Ok(header)
    }

    /// The number of groups in the segment: the shards, and in a cluster the control group.
    pub(crate) fn group_count(&self) -> usize {
        usize::from(self.shard_count) + usize::from(self.is_replicated)
    }

    /// For each Raft group, its newest log index at the time when the segment was created.
    pub(crate) fn start_indexes(&self, content: &[u8], file: &Path) -> Result<Vec<u64>, StoreError> {
        let table = content.get(FIXED_HEADER_BYTES..FIXED_HEADER_BYTES + 8 * self.group_count()).unwrap_or_default();
        if u32_at(content, START_INDEXES_CRC_OFFSET) != Some(crc32fast::hash(table)) {
            let what = "the checksum of the header's indexes is wrong".to_owned();
            return Err(StoreError::Corrupt { file: file.to_owned(), offset: FIXED_HEADER_BYTES as u64, what });
        }
        Ok((0..self.group_count()).filter_map(|group| u64_at(table, 8 * group)).collect())
    }
}

/// The end of a segment's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentEnd {
    /// The offset after the last valid record.
    pub(crate) offset: usize,
    /// The number of the next record.
    pub(crate) next_record_number: u64,
    /// Whether the last record is invalid. No later record shows whether a crash or disk damage was the cause. Its
    /// remains must be zeroed before the next record is written.
    pub(crate) has_torn_tail: bool,
}

/// Calls `each` with every record of the segment, in order. Returns where they end.
pub(crate) fn scan<'a>(
    content: &'a [u8],
    header: &Header,
    file: &Path,
    mut each: impl FnMut(usize, Record<'a>) -> Result<(), StoreError>,
) -> Result<SegmentEnd, StoreError> {
    let corrupt =
        |offset: usize, what: String| StoreError::Corrupt { file: file.to_owned(), offset: offset as u64, what };
    let (mut offset, mut next) = (HEADER_BLOCK_BYTES, header.salt.first_record);
    while let Some(record) = content.get(offset..).and_then(|rest| Record::parse(rest, header.salt)) {
        if record.number != next {
            return Err(corrupt(offset, format!("record {next} is missing, record {} follows", record.number)));
        }
        each(offset, record)?;
        offset += record.len();
        next += 1;
    }
    let rest = content.get(offset..).unwrap_or_default();
    let mut torn = Record::is_damaged_record(rest, next, header.salt.first_record);
    let mut from = 1;
    while let Some((at, later)) = Record::find_next_valid(rest, from, header.salt) {
        // A later record marks the invalid record as synced, so a crash cannot explain the damage.
        if later.number > next && later.last_synced_number >= next {
            let what = format!("record {next} is damaged: record {} follows at offset {}", later.number, offset + at);
            return Err(corrupt(offset, what));
        }
        torn = true;
        from = at + later.len();
    }
    Ok(SegmentEnd { offset, next_record_number: next, has_torn_tail: torn })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::record::{EntryKind, RecordBuilder};
    use super::*;
    use nightjar_base::ShardId;

    const SALT: ChecksumSalt = ChecksumSalt { node_id: 3, first_record: 50 };
    const TEST_SEGMENT_BYTES: usize = HEADER_BLOCK_BYTES + 2000;

    fn header() -> Header {
        Header {
            salt: SALT,
            shard_count: 4,
            segment_length: TEST_SEGMENT_BYTES as u64,
            is_replicated: false,
            protocol: NEWEST_PROTOCOL,
        }
    }

    /// Builds a segment with the records `numbers`, each of which marks `number - lag` as synced. Also returns their
    /// offsets.
    fn build_segment(numbers: &[u64], lag: u64) -> (Vec<u8>, Vec<usize>) {
        let (mut content, mut starts, mut builder) =
            (header().encode(&[4, 5, 6, 7]), Vec::new(), RecordBuilder::default());
        for &number in numbers {
            starts.push(content.len());
            builder.reset();
            builder.add_entry(ShardId(1), EntryKind::Ops, number, 1, |out| out.extend_from_slice(&[number as u8; 40]));
            content.extend_from_slice(builder.finish(number, number - lag, SALT));
        }
        content.resize(TEST_SEGMENT_BYTES, 0);
        (content, starts)
    }

    fn scan_record_numbers(content: &[u8]) -> Result<(Vec<u64>, SegmentEnd), StoreError> {
        let file = Path::new("journal-x");
        let mut numbers = Vec::new();
        let end = scan(content, &Header::parse(content, file)?, file, |_, record| {
            numbers.push(record.number);
            Ok(())
        })?;
        Ok((numbers, end))
    }

    #[test]
    fn scan_reads_all_records() {
        let (content, _) = build_segment(&[50, 51, 52], 1);
        let (numbers, end) = scan_record_numbers(&content).unwrap();
        assert_eq!((numbers, end.next_record_number, end.has_torn_tail), (vec![50, 51, 52], 53, false));
    }

    #[test]
    fn start_indexes_are_stored_with_a_checksum() {
        let (mut content, _) = build_segment(&[50], 1);
        assert_eq!(header().start_indexes(&content, Path::new("x")).unwrap(), [4, 5, 6, 7]);
        content[FIXED_HEADER_BYTES + 9] ^= 1;
        assert!(header().start_indexes(&content, Path::new("x")).is_err());
    }

    #[test]
    fn every_truncation_of_the_last_record_is_a_torn_tail() {
        let (content, starts) = build_segment(&[50, 51, 52], 1);
        let end = starts[2] + (starts[2] - starts[1]);
        for cut in starts[2]..end {
            let mut torn = content.clone();
            torn[cut..].fill(0);
            // This relies on the record's last byte not being zero, so that zeroing it changes the record.
            let (numbers, found) = scan_record_numbers(&torn).unwrap();
            assert_eq!(
                (numbers, found.offset, found.next_record_number),
                (vec![50, 51], starts[2], 52),
                "cut at {cut}"
            );
        }
    }

    #[test]
    fn damage_anywhere_in_the_last_record_is_noticed() {
        let (content, starts) = build_segment(&[50, 51, 52], 1);
        let end = starts[2] + (starts[2] - starts[1]);
        for byte in starts[2]..end {
            for bit in 0..8 {
                let mut damaged = content.clone();
                damaged[byte] ^= 1 << bit;
                let (numbers, found) = scan_record_numbers(&damaged).unwrap();
                assert_eq!(
                    (numbers, found.next_record_number, found.has_torn_tail),
                    (vec![50, 51], 52, true),
                    "byte {byte}"
                );
            }
        }
    }

    #[test]
    fn damage_before_the_last_record_is_reported_with_its_offset() {
        let (content, starts) = build_segment(&[50, 51, 52], 1);
        for byte in starts[0]..starts[2] {
            let mut damaged = content.clone();
            damaged[byte] ^= 0x10;
            let expected = if byte < starts[1] { starts[0] } else { starts[1] };
            match scan_record_numbers(&damaged) {
                Err(StoreError::Corrupt { offset, .. }) => assert_eq!(offset, expected as u64, "byte {byte}"),
                other => panic!("byte {byte}: {other:?}"),
            }
        }
    }

    #[test]
    fn damage_in_unsynced_records_is_a_torn_tail() {
        let (mut content, starts) = build_segment(&[50, 51, 52, 53], 3);
        content[starts[1] + 40] ^= 1;
        let (numbers, end) = scan_record_numbers(&content).unwrap();
        assert_eq!((numbers, end.next_record_number, end.has_torn_tail), (vec![50], 51, true));
    }

    #[test]
    fn a_missing_record_is_refused() {
        let (content, _) = build_segment(&[50, 52], 1);
        assert!(matches!(scan_record_numbers(&content), Err(StoreError::Corrupt { .. })));
    }

    #[test]
    fn a_wrong_length_is_refused() {
        let (content, _) = build_segment(&[50, 51], 1);
        for length in
            [0, 7, 63, 64, HEADER_BLOCK_BYTES - 1, HEADER_BLOCK_BYTES, TEST_SEGMENT_BYTES / 2, TEST_SEGMENT_BYTES - 1]
        {
            assert!(matches!(scan_record_numbers(&content[..length]), Err(StoreError::Corrupt { .. })), "{length}");
        }
        let mut longer = content.clone();
        longer.push(0);
        assert!(matches!(scan_record_numbers(&longer), Err(StoreError::Corrupt { .. })));
        assert!(matches!(scan_record_numbers(&vec![0; TEST_SEGMENT_BYTES]), Err(StoreError::Corrupt { .. })));
    }

    #[test]
    fn a_newer_format_is_not_reported_as_damage() {
        let (mut content, _) = build_segment(&[50], 1);
        content[8] = 11;
        assert!(matches!(scan_record_numbers(&content), Err(StoreError::Corrupt { .. })));
        let crc = crc32fast::hash(&content[..FIXED_HEADER_BYTES - 4]);
        content[FIXED_HEADER_BYTES - 4..FIXED_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        assert!(matches!(scan_record_numbers(&content), Err(StoreError::NewerFormat { found: 11, known: 10, .. })));
    }

    #[test]
    fn the_format_follows_the_protocol_version() {
        for (protocol, is_replicated, format) in
            [(5, false, 5), (5, true, 6), (6, false, 7), (6, true, 8), (7, true, 10)]
        {
            let header = Header { protocol, is_replicated, ..header() };
            let mut content = header.encode(&[]);
            content.resize(TEST_SEGMENT_BYTES, 0);
            assert_eq!((content[8], Header::parse(&content, Path::new("x")).unwrap()), (format, header));
        }
    }

    #[test]
    fn segment_names_sort_like_their_numbers() {
        assert_eq!(parse_file_name(&file_name(0x1f)), Some(0x1f));
        assert_eq!(parse_file_name("journal-1f"), None);
        assert_eq!(parse_file_name("spare-0000000000000000"), None);
        assert!(file_name(9) < file_name(10) && file_name(255) < file_name(256));
    }
}
