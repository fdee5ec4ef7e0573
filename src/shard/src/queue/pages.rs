//! A queue's list of stored pages, and the handover of its in-memory entries to a freeze.

use super::{Queue, shrink_if_mostly_empty};
use crate::frozen_tail::FrozenTail;
use crate::page::PageRef;
use std::mem::replace;

impl Queue {
    /// Appends a page to the queue's list of pages. The list starts without spare capacity, because most queues never
    /// have a second page.
    pub(crate) fn add_page(&mut self, page: PageRef) {
        if self.pages.is_empty() {
            self.pages.reserve_exact(1);
        }
        self.pages.push_back(page);
    }

    /// The pages that may hold queued entries at or after the sequence `from`.
    pub(crate) fn pages_from(&self, from: u64) -> impl Iterator<Item = &PageRef> {
        let from = from.max(self.first_live_sequence());
        let pages = self.pages.range(self.pages.partition_point(|page| page.end_sequence() <= from)..);
        pages.filter(|page| !self.is_page_consumed(page))
    }

    /// The first page that ends after `sequence`.
    pub(crate) fn page_ending_after(&self, sequence: u64) -> Option<&PageRef> {
        self.pages.get(self.pages.partition_point(|page| page.end_sequence() <= sequence))
    }

    /// The last page that starts before `sequence`.
    pub(crate) fn page_starting_before(&self, sequence: u64) -> Option<&PageRef> {
        self.pages.get(self.pages.partition_point(|page| page.first_sequence < sequence).checked_sub(1)?)
    }

    /// Replaces a page with its rewritten version, or removes it.
    pub(crate) fn replace_page(&mut self, old: PageRef, new: Option<PageRef>) {
        let at = self.pages.partition_point(|page| page.first_sequence < old.first_sequence);
        match new {
            Some(new) => self.pages[at] = new,
            None => drop(self.pages.remove(at)),
        }
    }

    fn is_page_consumed(&self, page: &PageRef) -> bool {
        page.end_sequence() <= self.head
            && self.stragglers.range(page.first_sequence..page.end_sequence()).next().is_none()
    }

    /// The pages whose entries have all been removed.
    pub(crate) fn fully_consumed_pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().take_while(|page| page.end_sequence() <= self.head).filter(|page| self.is_page_consumed(page))
    }

    /// Removes and returns the pages whose entries have all left the queue.
    pub(crate) fn take_consumed_pages(&mut self) -> Vec<PageRef> {
        let passed: Vec<PageRef> = self.fully_consumed_pages().copied().collect();
        if self.stragglers.is_empty() {
            // Do not visit the other pages, of which a stream can have millions.
            self.pages.drain(..passed.len());
        } else if !passed.is_empty() {
            let mut pages = std::mem::take(&mut self.pages);
            pages.retain(|page| !self.is_page_consumed(page));
            self.pages = pages;
        }
        shrink_if_mostly_empty(&mut self.pages);
        passed
    }

    /// Moves the in-memory entries before the sequence `end` to a freeze, which packs them into pages. The tail is
    /// moved as a whole; only stragglers are moved one by one.
    pub(crate) fn take_tail_for_freeze(&mut self, end: u64) -> FrozenTail {
        let stragglers = self.stragglers.iter_mut().filter_map(|(&at, straggler)| Some((at, straggler.entry.take()?)));
        let stragglers = stragglers.collect();
        let later = self.tail.split_off((end - self.tail_start_sequence) as usize);
        let (start, entries) = (replace(&mut self.tail_start_sequence, end), replace(&mut self.tail, later));
        self.unfrozen_bytes = self.entry_weights_from(end).map(|(_, weight)| weight.bytes()).sum();
        FrozenTail { stragglers, start_sequence: start, entries }
    }
}
