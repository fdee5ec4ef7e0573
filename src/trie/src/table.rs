//! A hash table of numbers, split into parts that grow independently. Resizing a single table with millions of entries
//! would stall routing.

use hashbrown::HashTable;

/// The length at which the table is split into parts.
const SPLIT_THRESHOLD_LEN: usize = 1 << 13;
/// The number of parts after the split.
const PART_COUNT: usize = 64;
/// Selects the hash bits that choose a part. These bits differ from those that hashbrown uses: the top seven for its
/// tag, and the lowest ones for its bucket.
const PART_INDEX_HASH_SHIFT: u32 = 64 - 7 - PART_COUNT.ilog2();

#[derive(Default)]
pub(crate) struct PartitionedTable {
    /// Holds all entries until the table is split into parts, and is empty afterwards.
    table_before_split: HashTable<u32>,
    parts: Option<Box<[HashTable<u32>; PART_COUNT]>>,
}

#[inline]
fn part_index(hash: u64) -> usize {
    (hash >> PART_INDEX_HASH_SHIFT) as usize % PART_COUNT
}

impl PartitionedTable {
    #[inline]
    pub(crate) fn find(&self, hash: u64, is_wanted: impl FnMut(&u32) -> bool) -> Option<u32> {
        self.parts
            .as_ref()
            .map_or(&self.table_before_split, |parts| &parts[part_index(hash)])
            .find(hash, is_wanted)
            .copied()
    }

    fn part_mut(&mut self, hash: u64) -> &mut HashTable<u32> {
        self.parts.as_mut().map_or(&mut self.table_before_split, |parts| &mut parts[part_index(hash)])
    }

    /// Adds a number that is not in the table.
    pub(crate) fn insert(&mut self, number: u32, hash_of: impl Fn(&u32) -> u64 + Copy) {
        if self.table_before_split.len() == SPLIT_THRESHOLD_LEN {
            self.parts = Some(Box::new(std::array::from_fn(|_| HashTable::new())));
            std::mem::take(&mut self.table_before_split).into_iter().for_each(|moved| self.insert(moved, hash_of));
        }
        let hash = hash_of(&number);
        self.part_mut(hash).insert_unique(hash, number, hash_of);
    }

    pub(crate) fn remove(&mut self, hash: u64, number: u32) {
        if let Ok(entry) = self.part_mut(hash).find_entry(hash, |&other| other == number) {
            entry.remove();
        }
    }

    pub(crate) fn allocation_size(&self) -> usize {
        self.parts
            .iter()
            .flat_map(|parts| parts.iter())
            .chain([&self.table_before_split])
            .map(HashTable::allocation_size)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    #[test]
    fn no_insertion_moves_the_whole_table() {
        let calls = Cell::new(0);
        let hash_of = |number: &u32| {
            calls.set(calls.get() + 1);
            BuildHasherDefault::<DefaultHasher>::new().hash_one(number)
        };
        let mut table = PartitionedTable::default();
        for number in 0..120_000 {
            table.insert(number, hash_of);
            assert!(calls.take() < 4 * SPLIT_THRESHOLD_LEN, "at {number}");
        }
        (0..120_000).step_by(2).for_each(|number| table.remove(hash_of(&number), number));
        for number in 0..120_000 {
            assert_eq!(table.find(hash_of(&number), |&other| other == number).is_some(), number % 2 == 1);
        }
    }
}
