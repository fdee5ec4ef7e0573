//! Interns topic levels: each distinct text is stored once and identified by a number.

use crate::slab::Slab;
use crate::table::PartitionedTable;
use hashbrown::DefaultHashBuilder;
use std::hash::BuildHasher;

#[derive(Default)]
struct Level {
    text: Box<str>,
    /// The number of trie edges with this level.
    reference_count: u32,
    /// The hash of the text, cached so that growing the table does not rehash the texts.
    hash: u32,
}

/// A reference-counted, two-way mapping between level texts and numbers.
pub(crate) struct Levels {
    entries: Slab<Level>,
    table: PartitionedTable,
    hasher: DefaultHashBuilder,
    text_bytes: usize,
}

/// Repeats a 32-bit hash in both halves, because the table takes its tag from the top bits and its bucket from the
/// bottom bits.
fn widen_hash_to_u64(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl Levels {
    pub(crate) fn new() -> Self {
        Self {
            entries: Slab::new(),
            table: PartitionedTable::default(),
            hasher: DefaultHashBuilder::default(),
            text_bytes: 0,
        }
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "both halves are folded into the one that is kept")]
    fn hash(&self, text: &str) -> u32 {
        let hash = self.hasher.hash_one(text);
        (hash ^ (hash >> 32)) as u32
    }

    #[inline]
    fn find_with_hash(&self, hash: u32, text: &str) -> Option<u32> {
        let same = |&number: &u32| {
            let level = &self.entries[number];
            level.hash == hash && *level.text == *text
        };
        self.table.find(widen_hash_to_u64(hash), same)
    }

    /// The text of the level `number`.
    pub(crate) fn text(&self, number: u32) -> &str {
        &self.entries[number].text
    }

    /// The number of the level `text`, if any filter contains that level.
    #[inline]
    pub(crate) fn find(&self, text: &str) -> Option<u32> {
        self.find_with_hash(self.hash(text), text)
    }

    /// Returns the number of `text`, adding it if necessary. The caller must call [`Self::add_reference`] on a new
    /// level.
    pub(crate) fn intern(&mut self, text: &str) -> u32 {
        let hash = self.hash(text);
        if let Some(number) = self.find_with_hash(hash, text) {
            return number;
        }
        self.text_bytes += text.len();
        let number = self.entries.insert(Level { text: text.into(), reference_count: 0, hash });
        let entries = &self.entries;
        self.table.insert(number, |&other| widen_hash_to_u64(entries[other].hash));
        number
    }

    /// Adds a reference to the level `number`.
    pub(crate) fn add_reference(&mut self, number: u32) {
        self.entries[number].reference_count += 1;
    }

    /// Drops a reference to the level `number`, and removes the level if that was its last reference.
    pub(crate) fn drop_reference(&mut self, number: u32) {
        let level = &mut self.entries[number];
        level.reference_count -= 1;
        if level.reference_count > 0 {
            return;
        }
        let hash = widen_hash_to_u64(level.hash);
        self.table.remove(hash, number);
        self.text_bytes -= self.entries.remove(number).text.len();
    }

    pub(crate) fn live_count(&self) -> usize {
        self.entries.live()
    }

    pub(crate) fn allocated_count(&self) -> usize {
        self.entries.occupied()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // Assume 16 bytes of allocator overhead for each level's text.
        self.entries.memory() + self.table.allocation_size() + self.text_bytes + 16 * self.entries.live()
    }

    /// Frees unused memory and renumbers the levels. Returns the new numbers, indexed by the old ones.
    pub(crate) fn compact(&mut self) -> Vec<u32> {
        let moved = self.entries.compact();
        let entries = &self.entries;
        self.table = PartitionedTable::default();
        for &number in moved.iter().filter(|&&number| number != crate::slab::NONE) {
            self.table.insert(number, |&other| widen_hash_to_u64(entries[other].hash));
        }
        moved
    }
}
