//! Walks over a range of a stream's offsets in either direction, and finds where the next messages are stored.

use crate::page::PageRef;
use crate::session::Session;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::topic_index::Segment;
use std::ops::Range;

/// The number of messages in memory that one step examines under the shard's lock.
const MEMORY_ENTRIES_PER_STEP: u64 = 1024;

/// Where consecutive messages of a stream are stored.
pub(super) enum Location<'a> {
    Memory,
    /// In pages, which may have an index segment.
    Pages(Option<&'a Segment>),
}

/// The offsets that remain to be read.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    pub(super) offsets: Range<u64>,
    pub(super) is_newest_first: bool,
}

pub(super) fn intersection(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

impl Cursor {
    /// The offset that is read next. The range must not be empty.
    pub(super) fn next_offset(&self) -> u64 {
        if self.is_newest_first { self.offsets.end - 1 } else { self.offsets.start }
    }

    /// Moves past `passed`.
    pub(super) fn pass(&mut self, passed: &Range<u64>) {
        let Range { start, end } = self.offsets;
        self.offsets = match self.is_newest_first {
            true => start..passed.start.min(end).max(start),
            false => passed.end.max(start).min(end)..end,
        };
    }

    /// The next offsets that have one location. `None` if the stream has none of the next offsets.
    pub(super) fn locate<'a>(&self, shard: &'a Shard, log: &Session) -> Option<(Self, Location<'a>)> {
        let stored = intersection(&self.offsets, &(log.queue.head()..log.next_sequence()));
        if stored.is_empty() || (self.is_newest_first && stored.end < self.offsets.end) {
            return None;
        }
        let at = Self { offsets: stored.clone(), ..*self }.next_offset();
        let paged_end = log.queue.pages.back().map_or(0, PageRef::end_sequence);
        let (bounds, location) = if at >= paged_end {
            (paged_end.max(at.saturating_sub(MEMORY_ENTRIES_PER_STEP))..at + MEMORY_ENTRIES_PER_STEP, Location::Memory)
        } else {
            let (bounds, segment) =
                shard.topic_indexes.get(&log.id).map_or((0..u64::MAX, None), |index| index.locate(at));
            (intersection(&bounds, &(0..paged_end)), Location::Pages(segment))
        };
        Some((Self { offsets: intersection(&stored, &bounds), ..*self }, location))
    }

    /// The messages in memory at these offsets, oldest first.
    pub(super) fn memory_entries<'a>(
        &self,
        shard: &'a Shard,
        log: &'a Session,
    ) -> impl Iterator<Item = &'a StoredEntry> {
        let Range { start, end } = self.offsets;
        let frozen = shard.sessions.freezer.unpacked_entries(log.id);
        let frozen = frozen.into_iter().flat_map(move |frozen| frozen.remaining_entries_from(&log.queue, start));
        frozen.chain(log.queue.in_memory_entries_from(start)).take_while(move |entry| entry.sequence < end)
    }

    /// Takes the next pages, for as long as `wants_more` accepts the number of offsets in the last one. If `wanted` is
    /// given, pages without one of those ascending offsets are skipped. Also returns the offsets that were passed.
    pub(super) fn select_pages(
        &self,
        log: &Session,
        wanted: Option<&[u64]>,
        mut wants_more: impl FnMut(usize) -> bool,
    ) -> (Range<u64>, Vec<PageRef>) {
        let within = |range: &Range<u64>| {
            let position = |all: &[u64], bound| all.partition_point(|&offset| offset < bound);
            wanted.map(|all| &all[position(all, range.start)..position(all, range.end.max(range.start))])
        };
        let (mut rest, mut pages) = (self.clone(), Vec::new());
        while !rest.offsets.is_empty() {
            let next = match within(&rest.offsets) {
                None => Some(rest.next_offset()),
                Some(offsets) if self.is_newest_first => offsets.last().copied(),
                Some(offsets) => offsets.first().copied(),
            };
            let page = next.and_then(|offset| match self.is_newest_first {
                true => log.queue.page_starting_before(offset + 1),
                false => log.queue.page_ending_after(offset),
            });
            let extent = page.map(|page| intersection(&(page.first_sequence..page.end_sequence()), &rest.offsets));
            let Some((page, extent)) = page.zip(extent.filter(|extent| !extent.is_empty())) else {
                return (self.offsets.clone(), pages);
            };
            pages.push(*page);
            rest.pass(&extent);
            if !wants_more(within(&extent).map_or((extent.end - extent.start) as usize, <[u64]>::len)) {
                break;
            }
        }
        match self.is_newest_first {
            true => (rest.offsets.end..self.offsets.end, pages),
            false => (self.offsets.start..rest.offsets.start, pages),
        }
    }
}
