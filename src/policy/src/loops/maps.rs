//! The bounded maps in which the loop guard remembers messages by their hashes.

use nightjar_base::Tick;
use std::collections::{HashMap, VecDeque};

/// The maximum number of distinct messages that are remembered. Beyond it, the oldest are forgotten before their loop
/// window ends.
pub(super) const MAX_REMEMBERED_MESSAGES: usize = 262_144;
/// How many distinct messages stay remembered after their loop window has ended.
pub(super) const MESSAGES_KEPT_AFTER_WINDOW: usize = 16_384;

/// A map that forgets its oldest entries when it is full. It holds at least the last `generation_size` entries, and at
/// most twice as many.
#[derive(Debug)]
pub(super) struct RecentMap<T> {
    pub(super) newer_generation: HashMap<u64, T>,
    pub(super) older_generation: HashMap<u64, T>,
    generation_size: usize,
}

impl<T> RecentMap<T> {
    pub(super) fn new(kept: usize) -> Self {
        Self { newer_generation: HashMap::new(), older_generation: HashMap::new(), generation_size: kept }
    }

    pub(super) fn get(&self, key: u64) -> Option<&T> {
        self.newer_generation.get(&key).or_else(|| self.older_generation.get(&key))
    }

    pub(super) fn insert(&mut self, key: u64, value: T) {
        self.rotate_if_full();
        self.newer_generation.insert(key, value);
    }

    /// Returns the value of `key`, inserting the default if necessary, and moves it to the newer generation.
    pub(super) fn entry(&mut self, key: u64) -> &mut T
    where
        T: Default,
    {
        self.rotate_if_full();
        self.newer_generation.entry(key).or_insert_with(|| self.older_generation.remove(&key).unwrap_or_default())
    }

    fn rotate_if_full(&mut self) {
        if self.newer_generation.len() >= self.generation_size {
            self.older_generation = std::mem::take(&mut self.newer_generation);
        }
    }
}

/// A map whose values expire, except for the last [`MESSAGES_KEPT_AFTER_WINDOW`].
#[derive(Debug)]
pub(super) struct ExpiringMap<T> {
    pub(super) values: HashMap<u64, Option<T>>,
    pub(super) insertion_order: VecDeque<(Tick, u64)>,
}

impl<T> Default for ExpiringMap<T> {
    fn default() -> Self {
        Self { values: HashMap::new(), insertion_order: VecDeque::new() }
    }
}

impl<T> ExpiringMap<T> {
    pub(super) fn entry(&mut self, key: u64, now: Tick) -> &mut Option<T> {
        self.values.entry(key).or_insert_with(|| {
            self.insertion_order.push_back((now, key));
            None
        })
    }

    pub(super) fn remove_expired(&mut self, now: Tick, window: u64) {
        while let Some((at, key)) = self.insertion_order.front().copied() {
            let is_kept = now.since(at) < window || self.insertion_order.len() < MESSAGES_KEPT_AFTER_WINDOW;
            if is_kept && self.insertion_order.len() < MAX_REMEMBERED_MESSAGES {
                break;
            }
            self.insertion_order.pop_front();
            self.values.remove(&key);
        }
    }
}
