//! The entries that a queue had in memory when a freeze wrote its row, until they are packed into pages.
//!
//! Like a page, a frozen tail does not change when entries leave the queue. The queue's weights record which entries
//! remain.

use crate::queue::Queue;
use crate::stored_entry::StoredEntry;
use std::collections::{BTreeMap, VecDeque};

/// The entries between a queue's pages and its tail.
#[derive(Debug)]
pub(crate) struct FrozenTail {
    /// Entries before `start`.
    pub(crate) stragglers: BTreeMap<u64, StoredEntry>,
    pub(crate) start: u64,
    /// The entries from `start` on; `None` where one was removed before the freeze.
    pub(crate) entries: VecDeque<Option<StoredEntry>>,
}

impl FrozenTail {
    pub(crate) fn is_empty(&self) -> bool {
        self.stragglers.is_empty() && self.entries.is_empty()
    }

    /// Takes the oldest entry.
    pub(crate) fn pop(&mut self) -> Option<StoredEntry> {
        if let Some((_, entry)) = self.stragglers.pop_first() {
            return Some(entry);
        }
        std::iter::from_fn(|| self.entries.pop_front()).inspect(|_| self.start += 1).flatten().next()
    }

    /// The entries from `from` on that `queue` still has.
    pub(crate) fn live_from<'a>(&'a self, queue: &'a Queue, from: u64) -> impl Iterator<Item = &'a StoredEntry> {
        let first = self.stragglers.first_key_value().map_or(self.start, |(&first, _)| first);
        queue.live_from(from.max(first)).map_while(|(sequence, _)| match sequence.checked_sub(self.start) {
            Some(at) => self.entries.get(at as usize)?.as_ref(),
            None => self.stragglers.get(&sequence),
        })
    }
}
