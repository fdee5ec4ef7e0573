//! The entries that a queue had in memory when a freeze wrote its row, until they are packed into pages.
//!
//! Like a page, a frozen tail does not change when entries leave the queue. The queue's weights record which entries
//! remain.

use crate::queue::Queue;
use crate::stored_entry::StoredEntry;
use std::collections::{BTreeMap, VecDeque};

/// The queue entries that a freeze has taken from memory but not yet packed into pages.
#[derive(Debug)]
pub(crate) struct FrozenTail {
    /// The few old entries whose sequences are before `start_sequence`.
    pub(crate) stragglers: BTreeMap<u64, StoredEntry>,
    pub(crate) start_sequence: u64,
    /// The entries from `start_sequence` on. An element is `None` if its entry was removed before the freeze.
    pub(crate) entries: VecDeque<Option<StoredEntry>>,
}

impl FrozenTail {
    pub(crate) fn is_empty(&self) -> bool {
        self.stragglers.is_empty() && self.entries.is_empty()
    }

    /// The entries, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &StoredEntry> {
        self.stragglers.values().chain(self.entries.iter().flatten())
    }

    /// Takes the oldest entry.
    pub(crate) fn pop(&mut self) -> Option<StoredEntry> {
        if let Some((_, entry)) = self.stragglers.pop_first() {
            return Some(entry);
        }
        std::iter::from_fn(|| self.entries.pop_front()).inspect(|_| self.start_sequence += 1).flatten().next()
    }

    /// The entries with a sequence of at least `from` that have not been removed from `queue`.
    pub(crate) fn remaining_entries_from<'a>(
        &'a self,
        queue: &'a Queue,
        from: u64,
    ) -> impl Iterator<Item = &'a StoredEntry> {
        let first = self.stragglers.first_key_value().map_or(self.start_sequence, |(&first, _)| first);
        queue.entry_weights_from(from.max(first)).map_while(|(sequence, _)| {
            match sequence.checked_sub(self.start_sequence) {
                Some(at) => self.entries.get(at as usize)?.as_ref(),
                None => self.stragglers.get(&sequence),
            }
        })
    }
}
