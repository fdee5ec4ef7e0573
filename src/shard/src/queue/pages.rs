//! A queue's list of pages, and the handover of its tail to a freeze.

use super::{Queue, shrink};
use crate::frozen_tail::FrozenTail;
use crate::page::PageRef;
use std::mem::replace;

impl Queue {
    /// Appends a page. Most queues never have a second one, so the first gets no spare capacity.
    pub(crate) fn add_page(&mut self, page: PageRef) {
        if self.pages.is_empty() {
            self.pages.reserve_exact(1);
        }
        self.pages.push_back(page);
    }

    /// Pages that may hold entries from `from` on.
    pub(crate) fn pages_from(&self, from: u64) -> impl Iterator<Item = &PageRef> {
        let from = from.max(self.first_live());
        let pages = self.pages.range(self.pages.partition_point(|page| page.end() <= from)..);
        pages.filter(|page| !self.is_consumed(page))
    }

    fn is_consumed(&self, page: &PageRef) -> bool {
        page.end() <= self.head && self.stragglers.range(page.first..page.end()).next().is_none()
    }

    /// The pages whose entries have all been removed.
    fn consumed_pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().take_while(|page| page.end() <= self.head).filter(|page| self.is_consumed(page))
    }

    /// Removes and returns the fully consumed pages.
    pub(crate) fn take_consumed_pages(&mut self) -> Vec<PageRef> {
        let passed: Vec<PageRef> = self.consumed_pages().copied().collect();
        if !passed.is_empty() {
            let mut pages = std::mem::take(&mut self.pages);
            pages.retain(|page| !self.is_consumed(page));
            self.pages = pages;
            shrink(&mut self.pages);
        }
        passed
    }

    /// Moves the in-memory entries before `end` to a freeze, which packs them into pages. Only stragglers are moved one
    /// by one.
    pub(crate) fn freeze_tail(&mut self, end: u64) -> FrozenTail {
        let stragglers = self.stragglers.iter_mut().filter_map(|(&at, straggler)| Some((at, straggler.entry.take()?)));
        let stragglers = stragglers.collect();
        let later = self.tail.split_off((end - self.tail_start) as usize);
        let (start, entries) = (replace(&mut self.tail_start, end), replace(&mut self.tail, later));
        self.unfrozen_bytes = self.live_from(end).map(|(_, weight)| weight.bytes()).sum();
        FrozenTail { stragglers, start, entries }
    }
}
