//! The weights of a queue's entries. A long queue packs its older weights into a few bits each, because neighbouring
//! messages have similar sizes, and a stream can hold hundreds of millions of them.

use super::shrink_if_mostly_empty;
use crate::weight::Weight;
use std::collections::VecDeque;

/// The number of weights that are packed together.
const CHUNK_LEN: usize = 4096;

/// [`CHUNK_LEN`] weights, each stored as its distance from `base` in `width` bits. The distance 0 is a removed entry.
#[derive(Debug)]
struct Chunk {
    base: u16,
    width: usize,
    bits: Box<[u8]>,
}

impl Chunk {
    fn new(weights: &[u16]) -> Self {
        let present = || weights.iter().copied().filter(|&weight| weight != 0);
        let base = present().min().map_or(0, |smallest| smallest - 1);
        let width = present().max().map_or(0, |largest| largest - base).bit_width() as usize;
        let mut bits = vec![0; CHUNK_LEN * width / 8 + size_of::<u128>()];
        // Eight weights fill exactly `width` bytes.
        for (number, group) in weights.as_chunks::<8>().0.iter().enumerate() {
            let word = group.iter().rfold(0, |word, weight| word << width | u128::from(weight.saturating_sub(base)));
            bits[number * width..][..size_of::<u128>()].copy_from_slice(&word.to_le_bytes());
        }
        Self { base, width, bits: bits.into() }
    }

    /// The four bytes that contain the weight `at`, the position of the first of them, and the weight's first bit.
    fn word(&self, at: usize) -> (u32, usize, usize) {
        let (byte, bit) = (at * self.width / 8, at * self.width % 8);
        (self.bits[byte..].first_chunk().map_or(0, |word| u32::from_le_bytes(*word)), byte, bit)
    }

    fn get(&self, at: usize) -> Weight {
        let (word, _, bit) = self.word(at);
        match (word >> bit & ((1 << self.width) - 1)) as u16 {
            0 => Weight::REMOVED,
            distance => Weight::from_bits(self.base + distance),
        }
    }

    fn mark_removed(&mut self, at: usize) {
        let (word, byte, bit) = self.word(at);
        let word = word & !(((1 << self.width) - 1) << bit);
        self.bits[byte..byte + size_of::<u32>()].copy_from_slice(&word.to_le_bytes());
    }
}

#[derive(Debug, Default)]
struct Packed {
    chunks: VecDeque<Chunk>,
    /// The number of weights that were taken from the front of the first chunk.
    taken: usize,
}

/// A double-ended list of weights.
#[derive(Debug, Default)]
pub(super) struct Weights {
    /// The older weights. It has at least one.
    packed: Option<Box<Packed>>,
    recent: VecDeque<Weight>,
}

impl Weights {
    #[inline]
    fn packed_len(&self) -> usize {
        self.packed.as_ref().map_or(0, |packed| packed.chunks.len() * CHUNK_LEN - packed.taken)
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.packed_len() + self.recent.len()
    }

    #[inline]
    pub(super) fn get(&self, at: usize) -> Option<Weight> {
        let Some(packed) = &self.packed else { return self.recent.get(at).copied() };
        match at.checked_sub(self.packed_len()) {
            Some(at) => self.recent.get(at).copied(),
            None => Some(packed.chunks[(packed.taken + at) / CHUNK_LEN].get((packed.taken + at) % CHUNK_LEN)),
        }
    }

    /// The weights from the position `from` on.
    #[inline]
    pub(super) fn iter_from(&self, from: usize) -> impl Iterator<Item = Weight> {
        (from..).map_while(|at| self.get(at))
    }

    #[inline]
    pub(super) fn mark_removed(&mut self, at: usize) {
        let packed_len = self.packed_len();
        match self.packed.as_mut().filter(|_| at < packed_len) {
            Some(packed) => {
                packed.chunks[(packed.taken + at) / CHUNK_LEN].mark_removed((packed.taken + at) % CHUNK_LEN)
            }
            None => self.recent[at - packed_len] = Weight::REMOVED,
        }
    }

    #[inline]
    pub(super) fn push_back(&mut self, weight: Weight) {
        if self.recent.len() == 2 * CHUNK_LEN {
            self.pack_chunk();
        }
        self.recent.push_back(weight);
    }

    #[cold]
    fn pack_chunk(&mut self) {
        let weights: Vec<u16> = self.recent.drain(..CHUNK_LEN).map(Weight::to_bits).collect();
        self.packed.get_or_insert_default().chunks.push_back(Chunk::new(&weights));
    }

    /// Appends removed entries until the list has the length `len`.
    pub(super) fn pad_to(&mut self, len: usize) {
        (self.len()..len).for_each(|_| self.push_back(Weight::REMOVED));
    }

    #[inline]
    pub(super) fn pop_front(&mut self) {
        let Some(packed) = &mut self.packed else {
            self.recent.pop_front();
            return;
        };
        packed.taken = (packed.taken + 1) % CHUNK_LEN;
        if packed.taken == 0 {
            packed.chunks.pop_front();
            self.packed.take_if(|packed| packed.chunks.is_empty());
        }
    }

    #[inline]
    pub(super) fn shrink(&mut self) {
        shrink_if_mostly_empty(&mut self.recent);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let chunks = self.packed.iter().flat_map(|packed| &packed.chunks);
        self.recent.capacity() * size_of::<Weight>()
            + chunks.map(|chunk| size_of::<Chunk>() + chunk.bits.len()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_weights_equal_a_plain_list() {
        for spread in [1, 2, 19, 300, 65_535] {
            let (mut weights, mut plain) = (Weights::default(), VecDeque::new());
            for number in 0..6 * CHUNK_LEN {
                let weight = Weight::from_bits(u16::MAX - (number * 7919 % spread) as u16);
                weights.push_back(weight);
                plain.push_back(weight);
                if number % 11 == 0 {
                    let at = number * 31 % plain.len();
                    weights.mark_removed(at);
                    plain[at] = Weight::REMOVED;
                }
                if number == 3 * CHUNK_LEN {
                    plain.resize(plain.len() + 2 * CHUNK_LEN, Weight::REMOVED);
                    weights.pad_to(plain.len());
                }
            }
            assert!(weights.iter_from(5).eq(plain.iter().skip(5).copied()), "spread {spread}");
            while let Some(weight) = plain.pop_front() {
                assert_eq!((weights.len(), weights.get(0)), (plain.len() + 1, Some(weight)));
                weights.pop_front();
            }
            assert!(weights.packed.is_none() && weights.get(0).is_none());
        }
    }

    #[test]
    fn similar_weights_take_less_than_a_byte_each() {
        let mut weights = Weights::default();
        (0..1_000_000).for_each(|number| weights.push_back(Weight::from_bytes(280 + number % 25)));
        assert!(weights.memory_bytes() < 700_000, "{}", weights.memory_bytes());
    }
}
