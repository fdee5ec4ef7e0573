//! Building blocks for login caches: a bounded map, and digests that are stored in place of secrets.

use nightjar_platform::entropy;
use ring::hmac;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::LazyLock;

/// An HMAC under a random per-process key. Caches store it instead of the secret that it was computed from.
pub(crate) type Digest = [u8; 32];

pub(crate) fn keyed_digest(parts: &[&[u8]]) -> Digest {
    static DIGEST_KEY: LazyLock<hmac::Key> = LazyLock::new(|| {
        let mut key = [0; 32];
        entropy::fill(&mut key);
        hmac::Key::new(hmac::HMAC_SHA256, &key)
    });
    let mut context = hmac::Context::with_key(&DIGEST_KEY);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    context.sign().as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes")
}

/// A map that keeps at least its `capacity` most recently used entries, and at most twice as many.
pub(crate) struct RecentMap<K, V> {
    capacity: usize,
    current: HashMap<K, V, foldhash::fast::RandomState>,
    /// The older generation of entries. When `current` is full, its entries replace the ones in this map.
    previous: HashMap<K, V, foldhash::fast::RandomState>,
}

impl<K: Copy + Eq + Hash, V> RecentMap<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, current: HashMap::default(), previous: HashMap::default() }
    }

    pub(crate) fn get(&mut self, key: K) -> Option<&V> {
        if let Some(value) = self.previous.remove(&key) {
            self.insert(key, value);
        }
        self.current.get(&key)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if self.capacity == 0 {
            return;
        }
        if self.current.len() >= self.capacity {
            self.previous = std::mem::take(&mut self.current);
        }
        self.previous.remove(&key);
        self.current.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: K) {
        self.current.remove(&key);
        self.previous.remove(&key);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.current.retain(|_, value| keep(value));
        self.previous.retain(|_, value| keep(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_is_bounded_and_keeps_entries_in_use() {
        let mut map = RecentMap::new(10);
        for number in 0..100 {
            map.insert(number, number);
            assert_eq!(map.get(0), Some(&0));
            assert!(map.current.len() + map.previous.len() <= 20);
        }
        assert_eq!(map.get(1), None);
    }

    #[test]
    fn a_digest_separates_its_parts() {
        assert_ne!(keyed_digest(&[b"a", b"bc"]), keyed_digest(&[b"ab", b"c"]));
    }
}
