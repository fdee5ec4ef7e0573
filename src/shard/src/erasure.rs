//! Erases messages from the middle of a stream or a dead-letter queue. Requires cluster protocol 6.
//!
//! An entry leaves its queue at once. The next freeze rewrites the pages and index segments that contain it. The rows
//! of a log record an erased entry only by its absence, so that freeze must rewrite all of them.

use crate::access::ShardAccess;
use crate::compression::Compressor;
use crate::freeze_task::{FreezeTask, Work};
use crate::ledger::Reason;
use crate::page::PageRef;
use crate::page_encoding::EncodedPage;
use crate::shard::Shard;
use crate::streams::is_stream;
use nightjar_base::{SessionId, TablesError, parts};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const PAGES_PER_TASK: usize = 32;

/// The erased entries that are still in the rows.
#[derive(Debug, Default)]
pub(crate) struct Erasures {
    sequences_by_queue: BTreeMap<SessionId, Vec<u64>>,
    /// The approximate size of the rows that the next freeze rewrites.
    pub(crate) unwritten_bytes: usize,
    /// The version of all pages and index segments, which tells a reader that its copy of a row may be outdated.
    pub(crate) rewritten_row_count: u64,
}

/// The entries that a freeze removes from the rows of one queue.
#[derive(Clone, Debug)]
pub(crate) struct Erasure {
    pub(crate) queue: SessionId,
    /// The first offset of a stream. Trimmed messages are removed too, because they may have the erased topics.
    head: u64,
    /// The erased sequences, in ascending order.
    sequences: Arc<[u64]>,
    /// The sequences from which pages and index segments have yet to be rewritten.
    next_in_pages: u64,
    next_in_index: u64,
}

/// A page without its erased entries.
#[derive(Debug)]
pub(crate) struct RewrittenPage {
    old: PageRef,
    /// `None` if no entry remains.
    new: Option<EncodedPage>,
    released_messages: Vec<u64>,
}

impl Erasure {
    pub(crate) fn keeps(&self, sequence: u64) -> bool {
        sequence >= self.head && self.sequences.binary_search(&sequence).is_err()
    }

    /// The first sequence at or after `from` that is not kept.
    fn next_removed(&self, from: u64) -> Option<u64> {
        let erased = || self.sequences.get(self.sequences.partition_point(|&sequence| sequence < from)).copied();
        Some(from).filter(|&from| from < self.head).or_else(erased)
    }

    /// Finds the next row that has a removed entry, and advances `from` past it. `row_at` returns the first row that
    /// ends after a sequence.
    fn next_row<T>(&self, from: &mut u64, row_at: impl Fn(u64) -> Option<(Range<u64>, T)>) -> Option<T> {
        loop {
            let removed = self.next_removed(*from)?;
            let (range, row) = row_at(removed)?;
            *from = if range.contains(&removed) { range.end } else { range.start };
            if range.contains(&removed) {
                return Some(row);
            }
        }
    }

    pub(crate) fn rewrite_pages(
        &self,
        access: &dyn ShardAccess,
        pages: &[PageRef],
    ) -> Result<Vec<RewrittenPage>, TablesError> {
        let mut rewritten = Vec::new();
        for stored in access.read(|shard, tables| shard.copy_pages(tables, self.queue, pages))? {
            let (stored, mut contents, mut entries, mut released) = (stored.expand()?, vec![], vec![], vec![]);
            let mut page = PageRef { has_large_messages: false, saved_bytes: 0, ..stored.page };
            for record in stored.records()? {
                let record = record?;
                if !self.keeps(record.sequence) {
                    released.extend(Some(record.large_message_id).filter(|&id| id != 0));
                    continue;
                }
                let entry = record.summary(&stored.key, page.first_sequence)?;
                page.sequence_span = entry.offset + 1;
                page.has_large_messages |= entry.large_message != 0;
                record.append_to(&mut contents);
                entries.push(entry);
            }
            let packed = (!entries.is_empty()).then_some((page, contents, entries));
            // A shared compressor would skip the pages after an incompressible one, and an erasure would enlarge them.
            let mut compressor = Compressor::default();
            let new = packed.map(|packed| EncodedPage::compressed(packed, is_stream(self.queue), &mut compressor));
            rewritten.push(RewrittenPage { old: stored.page, new, released_messages: released });
        }
        Ok(rewritten)
    }
}

impl Shard {
    /// The approximate size of the rows that the next checkpoint rewrites, because they have erased messages.
    #[must_use]
    pub fn unwritten_erasure_bytes(&self) -> usize {
        self.erasures.unwritten_bytes
    }

    pub(crate) fn erase(&mut self, id: SessionId, sequences: Vec<u64>) {
        let queues = if is_stream(id) {
            self.remove_from_log(id, sequences.iter().copied());
            &self.sessions.logs
        } else {
            self.remove_dead_letters(id, &sequences, Some(Reason::Erased));
            &self.sessions.dead_letters
        };
        let Some(queue) = queues.get(&id) else { return };
        let pending = self.erasures.sequences_by_queue.entry(id).or_default();
        self.erasures.unwritten_bytes += size_of::<Erasure>();
        // A later entry may get a sequence that is not assigned yet.
        for sequence in sequences.into_iter().filter(|&sequence| sequence < queue.next_sequence()) {
            let is_new = |first: u64| pending.last().is_none_or(|&previous| !(first..=sequence).contains(&previous));
            let page = queue.queue.page_ending_after(sequence).filter(|page| is_new(page.first_sequence));
            let segment = self.topic_indexes.get(&id).and_then(|index| index.segment_ending_after(sequence));
            let segment = segment.filter(|segment| is_new(segment.offsets.start));
            self.erasures.unwritten_bytes += size_of::<u64>()
                + page.map_or(0, |page| usize::from(page.part_count) * parts::LENGTH)
                + segment.map_or(0, |segment| segment.stored_bytes as usize);
            pending.push(sequence);
        }
    }

    /// Takes the erasures for a freeze that begins now.
    pub(crate) fn take_erasures(&mut self) -> Vec<Erasure> {
        self.erasures.unwritten_bytes = 0;
        let pending = std::mem::take(&mut self.erasures.sequences_by_queue);
        let erasure = |(queue, mut sequences): (SessionId, Vec<u64>)| {
            sequences.sort_unstable();
            let head = self.stream(queue).map_or(0, |log| log.queue.head());
            Erasure { queue, head, sequences: sequences.into(), next_in_pages: 0, next_in_index: 0 }
        };
        pending.into_iter().map(erasure).collect()
    }

    /// The task that rewrites the next rows of an erasure, or `None` if all are rewritten.
    pub(crate) fn next_erasure_task(&self, erasure: &mut Erasure) -> Option<Arc<FreezeTask>> {
        let (queue, this) = (&self.sessions.get_any_queue(&erasure.queue)?.queue, erasure.clone());
        let page_at = |at| queue.page_ending_after(at).map(|page| (page.first_sequence..page.end_sequence(), *page));
        let pages = std::iter::from_fn(|| this.next_row(&mut erasure.next_in_pages, page_at));
        let pages: Vec<PageRef> = pages.take(PAGES_PER_TASK).collect();
        if !pages.is_empty() {
            return Some(FreezeTask::new(this.queue, Work::RewritePages(this, pages)));
        }
        let index = self.topic_indexes.get(&this.queue)?;
        let segment_at = |at| index.segment_ending_after(at).map(|segment| (segment.offsets.clone(), segment.clone()));
        let segment = this.next_row(&mut erasure.next_in_index, segment_at)?;
        Some(FreezeTask::new(this.queue, Work::RewriteIndex(this, segment)))
    }

    pub(crate) fn replace_page(&mut self, id: SessionId, RewrittenPage { old, new, released_messages }: RewrittenPage) {
        // If a dead-letter queue has been deleted since the freeze began, the next freeze deletes its old pages.
        let Some((session, freezer)) = self.sessions.any_queue_mut_without_write(&id) else { return };
        freezer.delete_page_rows(id, old);
        released_messages.into_iter().for_each(|message| freezer.release_message(message));
        session.queue.replace_page(old, new.map(|new| freezer.write_page(id, new)));
        self.erasures.rewritten_row_count += 1;
    }
}
