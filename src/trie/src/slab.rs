//! A vector whose entries keep their number until they are removed.

use std::mem::size_of;
use std::ops::{Index, IndexMut};

/// The number that represents a missing entry.
pub(crate) const NONE: u32 = u32::MAX;

/// Numbered entries of one type. The numbers of removed entries are reused.
pub struct Slab<T> {
    entries: Vec<T>,
    free_numbers: Vec<u32>,
}

impl<T: Default> Slab<T> {
    /// Creates an empty slab.
    #[must_use]
    pub const fn new() -> Self {
        Self { entries: Vec::new(), free_numbers: Vec::new() }
    }

    /// Adds an entry; returns its number.
    ///
    /// # Panics
    /// If the slab already has 2^32 entries.
    pub fn insert(&mut self, value: T) -> u32 {
        if let Some(number) = self.free_numbers.pop() {
            self[number] = value;
            return number;
        }
        // Growing by a quarter wastes less memory than doubling.
        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve_exact((self.entries.len() / 4).max(8));
        }
        let number = u32::try_from(self.entries.len()).expect("2^32 entries would need 100 GB of memory first");
        self.entries.push(value);
        number
    }

    /// Removes and returns an entry, which must be in use.
    pub fn remove(&mut self, number: u32) -> T {
        self.free_numbers.push(number);
        std::mem::take(&mut self[number])
    }

    /// The number of entries in use.
    #[must_use]
    pub fn live(&self) -> usize {
        self.entries.len() - self.free_numbers.len()
    }

    /// The number of allocated entries, whether in use or free.
    #[must_use]
    pub fn occupied(&self) -> usize {
        self.entries.len()
    }

    /// The slab's own heap memory, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.entries.capacity() * size_of::<T>() + self.free_numbers.capacity() * size_of::<u32>()
    }

    /// Iterates over all entries in order. Removed entries appear as default values.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries.iter()
    }

    /// Like [`Self::iter`], but yields mutable references.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut()
    }

    /// Closes the gaps left by removed entries, preserving the order. Returns the new numbers, indexed by the old ones.
    pub fn compact(&mut self) -> Vec<u32> {
        let mut moved = vec![0; self.entries.len()];
        for &number in &self.free_numbers {
            moved[number as usize] = NONE;
        }
        let mut next = 0;
        for (old, new) in moved.iter_mut().enumerate() {
            if *new != NONE {
                *new = next;
                self.entries.swap(old, next as usize);
                next += 1;
            }
        }
        self.entries.truncate(next as usize);
        self.entries.shrink_to_fit();
        self.free_numbers = Vec::new();
        moved
    }
}

impl<T: Default> Default for Slab<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    fn index(&self, number: u32) -> &T {
        &self.entries[number as usize]
    }
}

impl<T> IndexMut<u32> for Slab<T> {
    fn index_mut(&mut self, number: u32) -> &mut T {
        &mut self.entries[number as usize]
    }
}
