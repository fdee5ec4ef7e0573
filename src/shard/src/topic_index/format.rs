//! The stored format of an index segment. Numbers have a variable length.
//!
//! ```text
//! directory: version u8 | parts of the blocks | end offset | (first topic, compressed length) of each block
//! blocks:    version u8 | block | block | …
//! block:     Zstandard of (topic, offsets) in the order of the topics
//! offsets:   ascending, each as its distance from the previous one, or from the segment's first offset
//! ```
//! A lookup reads only those parts of the second row that contain its blocks.

use super::Segment;
use crate::compression::{self, Compressor};
use crate::shard::Shard;
use crate::{codec, keys, summary};
use nightjar_base::encoding::compact;
use nightjar_base::{SessionId, Tables, TablesError, parts};
use std::ops::Range;

const VERSION: u8 = codec::DEFAULT_ROW_VERSION;
/// A block ends when its contents reach this size.
const BLOCK_BYTES: usize = 24 << 10;
/// The directory holds at most this many bytes of a block's first topic.
const MAX_SEPARATOR_BYTES: usize = 128;

/// The segment's end offset, and the shortened first topic and the length of each block.
type Directory = (u64, Vec<(Vec<u8>, u32)>);

fn separator(topic: &str) -> &[u8] {
    &topic.as_bytes()[..topic.len().min(MAX_SEPARATOR_BYTES)]
}

fn decode_directory(key: &[u8], value: &[u8]) -> Result<(u16, Directory), TablesError> {
    summary::decode(VERSION, key, value)?.ok_or_else(|| TablesError::corrupt(key, "unknown format"))
}

pub(super) fn decode_segment(key: &[u8], value: &[u8], directory_parts: u16) -> Result<Segment, TablesError> {
    let (block_parts, (end, blocks)) = decode_directory(key, value)?;
    let stored_bytes = blocks.iter().fold(value.len() as u32, |bytes, (_, length)| bytes.saturating_add(*length));
    Ok(Segment { offsets: keys::read_u64(key, 11)..end, stored_bytes, directory_parts, block_parts })
}

/// The rows of a segment.
#[derive(Debug)]
pub(crate) struct EncodedSegment {
    pub(crate) segment: Segment,
    pub(super) directory: Vec<u8>,
    pub(super) blocks: Vec<u8>,
}

pub(super) struct Encoder {
    offsets: Range<u64>,
    compressor: Compressor,
    directory: Vec<(Vec<u8>, u32)>,
    blocks: Vec<u8>,
    current_block: Vec<(String, Vec<u8>)>,
    current_block_bytes: usize,
}

impl Encoder {
    pub(super) fn new(offsets: Range<u64>) -> Self {
        let (compressor, directory, current_block) = Default::default();
        Self { offsets, compressor, directory, blocks: vec![VERSION], current_block, current_block_bytes: 0 }
    }

    /// Adds a topic, unless it has no offsets. Topics and offsets must be in ascending order.
    pub(super) fn add(&mut self, topic: &str, offsets: &[u64]) {
        if offsets.is_empty() {
            return;
        }
        let previous = std::iter::once(&self.offsets.start).chain(offsets);
        let distances: Vec<u64> = offsets.iter().zip(previous).map(|(offset, previous)| offset - previous).collect();
        let encoded = compact::encode(&distances);
        self.current_block_bytes += topic.len() + encoded.len();
        self.current_block.push((topic.to_owned(), encoded));
        if self.current_block_bytes >= BLOCK_BYTES {
            self.finish_block();
        }
    }

    fn finish_block(&mut self) {
        let Some((first, _)) = self.current_block.first() else { return };
        let block = compact::encode(&self.current_block);
        let compressed = self.compressor.compress(&block);
        self.directory.push((separator(first).to_vec(), compressed.len() as u32));
        self.blocks.extend_from_slice(&compressed);
        self.current_block.clear();
        self.current_block_bytes = 0;
    }

    pub(super) fn finish(mut self) -> EncodedSegment {
        self.finish_block();
        let part_count = |row: &[u8]| u16::try_from(row.len().div_ceil(parts::LENGTH)).expect("a segment is limited");
        let block_parts = part_count(&self.blocks);
        let directory = summary::encode(VERSION, block_parts, &(self.offsets.end, self.directory));
        let stored_bytes = (directory.len() + self.blocks.len() - 1) as u32;
        let segment =
            Segment { offsets: self.offsets, stored_bytes, directory_parts: part_count(&directory), block_parts };
        EncodedSegment { segment, directory, blocks: self.blocks }
    }
}

/// Bounds for the topics that a lookup needs.
#[derive(Clone, Copy)]
pub(crate) struct TopicRange<'a> {
    pub(crate) prefix: &'a str,
    pub(crate) first: &'a str,
    pub(crate) last: Option<&'a str>,
}

impl<'a> TopicRange<'a> {
    pub(crate) const ALL: Self = Self { prefix: "", first: "", last: None };

    /// The bounds of the topics that match a filter.
    pub(crate) fn of_filter(filter: &'a str) -> Self {
        let Some(wildcard) = filter.find(['+', '#']) else {
            return Self { prefix: filter, first: filter, last: Some(filter) };
        };
        // `a/#` also matches `a`.
        let prefix = &filter[..wildcard - usize::from(filter[wildcard..] == *"#" && wildcard > 0)];
        Self { prefix, first: prefix, last: None }
    }

    /// Whether `topic`, and every greater one, is beyond the bounds.
    pub(crate) fn ends_before(&self, topic: &[u8]) -> bool {
        topic[..topic.len().min(self.prefix.len())] > *self.prefix.as_bytes()
            || self.last.is_some_and(|last| topic > last.as_bytes())
    }
}

/// The encoded offsets of one topic.
pub(crate) struct TopicOffsets<'a> {
    blocks: &'a Blocks,
    encoded: &'a [u8],
}

impl TopicOffsets<'_> {
    /// The offsets, in ascending order.
    pub(crate) fn decode(&self) -> Result<Vec<u64>, TablesError> {
        let decoded = compact::decode(self.encoded);
        let mut offsets: Vec<u64> = decoded.map_err(|error| TablesError::corrupt(&self.blocks.key, error))?;
        let mut previous = self.blocks.offsets.start;
        for offset in &mut offsets {
            previous = previous.saturating_add(*offset);
            *offset = previous;
        }
        Ok(offsets)
    }
}

/// A copy of consecutive compressed blocks of a segment.
pub(crate) struct Blocks {
    /// The offsets of the whole segment.
    pub(crate) offsets: Range<u64>,
    key: Vec<u8>,
    bytes: Vec<u8>,
    lengths: Vec<u32>,
}

impl Blocks {
    /// Copies the blocks that may contain `topics`.
    pub(crate) fn copy(
        shard: &Shard,
        tables: &dyn Tables,
        stream: SessionId,
        segment: &Segment,
        topics: TopicRange<'_>,
    ) -> Result<Self, TablesError> {
        let (reader, version) = (shard.row_reader(tables), shard.erasures.rewritten_row_count);
        let key = keys::index_key((shard.id, stream), segment.offsets.start);
        reader.prefetch(std::iter::once((key.clone(), segment.directory_parts, version)))?;
        let (_, (_, directory)) = decode_directory(&key, &reader.read_row(&key, segment.directory_parts)?)?;
        let first = directory.partition_point(|(start, _)| **start < *separator(topics.first)).saturating_sub(1);
        let end = directory.partition_point(|(start, _)| !topics.ends_before(start)).max(first);
        let position = |block: usize| 1 + directory[..block].iter().map(|(_, length)| *length as usize).sum::<usize>();
        let key = keys::index_blocks_key((shard.id, stream), segment.offsets.start);
        let bytes = reader.read_range(&key, position(first)..position(end), version)?;
        let lengths = directory[first..end].iter().map(|(_, length)| *length).collect();
        Ok(Self { offsets: segment.offsets.clone(), key, bytes, lengths })
    }

    pub(crate) fn count(&self) -> usize {
        self.lengths.len()
    }

    /// Visits the topics in ascending order, for as long as `visit` returns true.
    pub(crate) fn for_each_topic(
        &self,
        mut visit: impl FnMut(&str, TopicOffsets<'_>) -> Result<bool, TablesError>,
    ) -> Result<(), TablesError> {
        let mut rest = &self.bytes[..];
        for &length in &self.lengths {
            let (compressed, after) = rest.split_at(length as usize);
            rest = after;
            let block = compression::decompress(&self.key, compressed)?;
            let topics: Vec<(&str, &[u8])> =
                compact::decode(&block).map_err(|error| TablesError::corrupt(&self.key, error))?;
            for (topic, encoded) in topics {
                if !visit(topic, TopicOffsets { blocks: self, encoded })? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_compact_encoding_is_unchanged as check;
        check::<(u16, Directory)>();
        check::<Vec<u64>>();
        check::<Vec<(String, Vec<u8>)>>();
        check::<Vec<(&str, &[u8])>>();
    }
}
