//! The index of a stream's topics. Requires cluster protocol 6.
//!
//! A *segment* maps the topics of a run of pages to their offsets. A freeze adds a segment when enough pages have none,
//! so the same mechanism indexes new pages and those of earlier releases. Each node builds its own segments. Offsets
//! without a segment are found by reading their pages.
//!
//! Only the extent of each segment is in memory, so memory does not depend on the number of topics.

mod format;

pub(crate) use format::{Blocks, EncodedSegment, TopicRange};

use crate::access::ShardAccess;
use crate::erasure::Erasure;
use crate::freeze_task::{FreezeTask, Work};
use crate::freezer::Freezer;
use crate::keys;
use crate::page::PageRef;
use crate::shard::Shard;
use hashbrown::HashMap;
use nightjar_base::{QueueId, SessionId, TablesError, parts};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Fewer pages than this get no segment, because reading them takes only milliseconds.
const MIN_PAGES_PER_SEGMENT: usize = 192;
const MAX_PAGES_PER_SEGMENT: usize = 2048;
/// A segment ends early when its distinct topics need this much memory.
const MAX_TOPIC_MEMORY_BYTES: usize = 8 << 20;
const MEMORY_BYTES_PER_TOPIC: usize = 96;
/// A freeze adds at most this many segments to a stream, so that old pages do not prolong one checkpoint.
const MAX_SEGMENTS_PER_FREEZE: usize = 8;
const PAGES_PER_READ: usize = 16;

/// The extent and the size of a segment.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) offsets: Range<u64>,
    pub(crate) stored_bytes: u32,
    directory_parts: u16,
    block_parts: u16,
}

/// The segments of one stream.
#[derive(Debug, Default)]
pub(crate) struct TopicIndex {
    /// The segments, ordered by their offsets.
    segments: VecDeque<Segment>,
    /// The offset at which the next segment may begin.
    end: u64,
    pub(crate) stored_bytes: u64,
}

/// The work that remains for a freeze in the index of one stream.
#[derive(Debug)]
pub(crate) struct IndexUpdate {
    stream: SessionId,
    /// The stream's first offset when the freeze began.
    head: u64,
    added_segments: usize,
}

impl TopicIndex {
    fn position_after(&self, offset: u64) -> usize {
        self.segments.partition_point(|segment| segment.offsets.end <= offset)
    }

    pub(crate) fn segment_ending_after(&self, offset: u64) -> Option<&Segment> {
        self.segments.get(self.position_after(offset))
    }

    /// The segment that contains `offset`, with its offsets. If there is none, returns the offsets between the
    /// neighbouring segments.
    pub(crate) fn locate(&self, offset: u64) -> (Range<u64>, Option<&Segment>) {
        let at = self.position_after(offset);
        match self.segments.get(at) {
            Some(segment) if segment.offsets.contains(&offset) => (segment.offsets.clone(), Some(segment)),
            next => {
                let start = at.checked_sub(1).map_or(0, |previous| self.segments[previous].offsets.end);
                (start..next.map_or(u64::MAX, |next| next.offsets.start), None)
            }
        }
    }

    fn insert(&mut self, segment: Segment) {
        self.stored_bytes += u64::from(segment.stored_bytes);
        self.end = self.end.max(segment.offsets.end);
        self.segments.insert(self.position_after(segment.offsets.start), segment);
    }

    /// Restores a segment from its directory during a load. Returns the number of parts of its blocks.
    pub(crate) fn restore_row(&mut self, key: &[u8], value: &[u8], parts: u16) -> Result<u16, TablesError> {
        let segment = format::decode_segment(key, value, parts)?;
        if segment.offsets.start < self.end || segment.offsets.is_empty() {
            return Err(TablesError::corrupt(key, "it overlaps the index segment before it"));
        }
        let block_parts = segment.block_parts;
        self.insert(segment);
        Ok(block_parts)
    }

    /// Writes a segment, if there is one, and records that no further segment may begin before `end`.
    pub(crate) fn write_segment(&mut self, id: QueueId, end: u64, new: Option<EncodedSegment>, freezer: &mut Freezer) {
        self.end = self.end.max(end);
        let Some(EncodedSegment { segment, directory, blocks }) = new else { return };
        let mut changes = Vec::new();
        parts::put(&mut changes, &keys::index_key(id, segment.offsets.start), directory, 0);
        parts::put(&mut changes, &keys::index_blocks_key(id, segment.offsets.start), blocks, 0);
        freezer.write_changes(changes);
        self.insert(segment);
    }

    pub(crate) fn delete_segment(&mut self, id: QueueId, segment: &Segment, freezer: &mut Freezer) {
        self.segments.remove(self.position_after(segment.offsets.start));
        self.stored_bytes -= u64::from(segment.stored_bytes);
        freezer.delete_row(&keys::index_key(id, segment.offsets.start), segment.directory_parts);
        freezer.delete_row(&keys::index_blocks_key(id, segment.offsets.start), segment.block_parts);
    }
}

impl Shard {
    /// The work in the streams' indexes for a freeze that begins now.
    pub(crate) fn plan_index_updates(&self) -> Vec<IndexUpdate> {
        self.streams().map(|log| IndexUpdate { stream: log.id, head: log.queue.head(), added_segments: 0 }).collect()
    }

    /// Deletes one segment whose messages are all trimmed. Returns false if there is none.
    pub(crate) fn delete_trimmed_segment(&mut self, updates: &[IndexUpdate]) -> bool {
        updates.iter().any(|IndexUpdate { stream, head, .. }| {
            let Some(index) = self.topic_indexes.get_mut(stream) else { return false };
            let trimmed = index.segments.front().filter(|segment| segment.offsets.end <= *head).cloned();
            trimmed.map(|old| index.delete_segment((self.id, *stream), &old, &mut self.sessions.freezer)).is_some()
        })
    }

    /// The task that builds a stream's next segment, or `None` if this freeze adds no further one.
    pub(crate) fn next_index_task(&self, update: &mut IndexUpdate) -> Option<Arc<FreezeTask>> {
        let pages = &self.stream(update.stream)?.queue.pages;
        let from = self.topic_indexes.get(&update.stream).map_or(0, |index| index.end);
        let pages = pages.range(pages.partition_point(|page| page.first_sequence < from)..);
        update.added_segments += 1;
        (pages.len() >= MIN_PAGES_PER_SEGMENT && update.added_segments <= MAX_SEGMENTS_PER_FREEZE).then(|| {
            FreezeTask::new(
                update.stream,
                Work::Index(update.head, pages.take(MAX_PAGES_PER_SEGMENT).copied().collect()),
            )
        })
    }
}

/// Builds the segment for the first of `pages`, and for as many of the others as fit. It includes the entries that were
/// removed after the freeze began, because the checkpoint still has them.
pub(crate) fn build(
    access: &dyn ShardAccess,
    stream: SessionId,
    head: u64,
    pages: &[PageRef],
) -> Result<EncodedSegment, TablesError> {
    let first = pages.first().map_or(0, |page| page.first_sequence);
    let (mut offsets_by_topic, mut memory, mut end) = (HashMap::<Box<str>, Vec<u64>>::new(), 0, first);
    for batch in pages.chunks(PAGES_PER_READ) {
        for stored in access.read(|shard, tables| shard.copy_pages(tables, stream, batch))? {
            end = stored.page.end_sequence();
            stored.for_each_topic(access, |offset, topic| match offsets_by_topic.get_mut(topic) {
                _ if offset < head => {}
                Some(offsets) => offsets.push(offset),
                None => {
                    memory += topic.len() + MEMORY_BYTES_PER_TOPIC;
                    offsets_by_topic.insert(topic.into(), vec![offset]);
                }
            })?;
        }
        if memory >= MAX_TOPIC_MEMORY_BYTES {
            break;
        }
    }
    let mut topics: Vec<_> = offsets_by_topic.into_iter().collect();
    topics.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let mut encoder = format::Encoder::new(first..end);
    topics.into_iter().for_each(|(topic, offsets)| encoder.add(&topic, &offsets));
    Ok(encoder.finish())
}

/// Copies a segment without its erased offsets, and without the topics that have no others.
pub(crate) fn rewrite(
    access: &dyn ShardAccess,
    erasure: &Erasure,
    segment: &Segment,
) -> Result<EncodedSegment, TablesError> {
    let blocks = access.read(|shard, tables| Blocks::copy(shard, tables, erasure.queue, segment, TopicRange::ALL))?;
    let mut encoder = format::Encoder::new(segment.offsets.clone());
    blocks.for_each_topic(|topic, offsets| {
        let mut offsets = offsets.decode()?;
        offsets.retain(|&offset| erasure.keeps(offset));
        encoder.add(topic, &offsets);
        Ok(true)
    })?;
    Ok(encoder.finish())
}
