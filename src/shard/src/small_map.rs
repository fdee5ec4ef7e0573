//! An ordered map that is compact while it has few entries.
//!
//! A `BTreeMap` allocates room for eleven entries with the first one. Most sessions have one or two subscriptions.

use std::borrow::Borrow;
use std::collections::BTreeMap;

/// The maximum length of the sorted vector. It is small, because each insertion shifts the later entries.
const MAX_VEC_LEN: usize = 16;

#[derive(Debug)]
pub(crate) enum SmallMap<K, V> {
    /// A few entries, in a vector that is sorted by key.
    Few(Vec<(K, V)>),
    #[allow(clippy::box_collection, reason = "keeps the map as small as a vector")]
    Many(Box<BTreeMap<K, V>>),
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(other, _)| other.borrow().cmp(key))
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn new() -> Self {
        Self::Few(Vec::new())
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Few(entries) => entries.len(),
            Self::Many(map) => map.len(),
        }
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Few(entries) => search(entries, key).ok().map(|at| (&entries[at].0, &entries[at].1)),
            Self::Many(map) => map.get_key_value(key),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Self::Few(entries) => search(entries, key).ok().map(|at| &mut entries[at].1),
            Self::Many(map) => map.get_mut(key),
        }
    }

    pub(crate) fn get_or_insert_with(&mut self, key: K, value: impl FnOnce() -> V) -> &mut V {
        if let Self::Few(entries) = self
            && entries.len() == MAX_VEC_LEN
        {
            *self = Self::Many(Box::new(entries.drain(..).collect()));
        }
        match self {
            Self::Few(entries) => {
                let at = search(entries, &key).unwrap_or_else(|at| {
                    entries.reserve_exact(1);
                    entries.insert(at, (key, value()));
                    at
                });
                &mut entries[at].1
            }
            Self::Many(map) => map.entry(key).or_insert_with(value),
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::Few(entries) => search(entries, key).ok().map(|at| entries.remove(at).1),
            Self::Many(map) => map.remove(key),
        }
    }

    /// The entries in the order of their keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (few, many) = match self {
            Self::Few(entries) => (entries.as_slice(), Default::default()),
            Self::Many(map) => (&[][..], map.iter()),
        };
        few.iter().map(|(key, value)| (key, value)).chain(many)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_a_btree_map_at_every_size() {
        let (mut small, mut model) = (SmallMap::new(), BTreeMap::new());
        for step in 0..400_u32 {
            let key = step * step % (3 + step / 4);
            if step % 3 == 2 {
                assert_eq!(small.remove(&key), model.remove(&key));
            } else {
                assert_eq!(small.get_or_insert_with(key, || step), model.entry(key).or_insert(step));
            }
            assert_eq!(small.get_key_value(&key), model.get_key_value(&key));
            assert_eq!(small.get_mut(&(key + 1)), model.get_mut(&(key + 1)));
            assert!(small.len() == model.len() && small.iter().eq(&model));
        }
        assert!(matches!(small, SmallMap::Many(_)));
    }
}
