//! Row changes that are frozen for a checkpoint. The checkpoint writes them to the tables, and the state machine reads
//! them here until that write is complete.

use crate::Change;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keys and values up to this length are copied into shared memory blocks, instead of keeping their own allocations.
const MAX_BYTES_IN_SHARED_BLOCK: usize = 1024;
/// The size of each shared memory block.
const SHARED_BLOCK_BYTES: usize = 32 * MAX_BYTES_IN_SHARED_BLOCK;

/// A row's key, and its new value; `None` removes the row.
pub type ChangedRow<'a> = (&'a [u8], Option<&'a [u8]>);

/// Changed rows by key.
///
/// Small keys and values are copied into shared blocks. If each were freed separately, glibc would merge the free
/// chunks during a later allocation, on any thread and under any lock (`malloc_consolidate` in `malloc.c`). That took
/// 100 ms for the rows of 100,000 sessions.
#[derive(Debug, Default)]
pub struct ChangedRows {
    rows: BTreeMap<Bytes, Option<Bytes>>,
    current_shared_block: BytesMut,
}

impl ChangedRows {
    /// The row's new value: `None` if the row is unchanged, and `Some(None)` if it is removed.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.rows.get(key).map(Option::as_deref)
    }

    /// Records a change, replacing any earlier change to the same row.
    pub fn insert(&mut self, Change { key, value }: Change) {
        let (key, value) = (self.pack_if_small(key), value.map(|value| self.pack_if_small(value)));
        self.rows.insert(key, value);
    }

    fn pack_if_small(&mut self, bytes: Vec<u8>) -> Bytes {
        if bytes.len() > MAX_BYTES_IN_SHARED_BLOCK {
            return bytes.into();
        }
        if self.current_shared_block.capacity() < bytes.len() {
            self.current_shared_block = BytesMut::with_capacity(SHARED_BLOCK_BYTES);
        }
        self.current_shared_block.extend_from_slice(&bytes);
        self.current_shared_block.split().freeze()
    }
}

impl FromIterator<Change> for ChangedRows {
    fn from_iter<T: IntoIterator<Item = Change>>(changes: T) -> Self {
        let mut rows = Self::default();
        changes.into_iter().for_each(|change| rows.insert(change));
        rows
    }
}

/// The row changes that were frozen for checkpoints but are not written to the tables yet. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct FrozenRows {
    /// One set of changes for each time that the state was frozen, oldest first.
    change_sets: Vec<Arc<ChangedRows>>,
}

impl FrozenRows {
    /// Adds a newly frozen set of changes, which takes precedence over the earlier sets.
    pub fn push(&mut self, changes: ChangedRows) {
        self.change_sets.push(Arc::new(changes));
    }

    /// The row's new value: `None` if the row is unchanged, and `Some(None)` if it is removed.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.change_sets.iter().rev().find_map(|changes| changes.get(key))
    }

    /// The newest change of each row. The rows are ordered by key only within each frozen set.
    pub fn iter(&self) -> impl Iterator<Item = ChangedRow<'_>> + Clone {
        self.change_sets.iter().enumerate().flat_map(|(at, changes)| {
            let newer = &self.change_sets[at + 1..];
            let is_newest = move |key: &[u8]| !newer.iter().any(|changes| changes.rows.contains_key(key));
            changes.rows.iter().filter(move |(key, _)| is_newest(key)).map(|(key, value)| (&key[..], value.as_deref()))
        })
    }

    /// The number of changed rows.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.change_sets[..] {
            [] => 0,
            [changes] => changes.rows.len(),
            _ => self.iter().count(),
        }
    }

    /// Whether there are no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.change_sets.iter().all(|changes| changes.rows.is_empty())
    }

    /// The newest change of each row, ordered by key.
    #[must_use]
    pub fn to_changes(&self) -> Vec<Change> {
        let mut changes: Vec<Change> =
            self.iter().map(|(key, value)| Change { key: key.to_vec(), value: value.map(<[u8]>::to_vec) }).collect();
        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        changes
    }
}

impl FromIterator<Change> for FrozenRows {
    fn from_iter<T: IntoIterator<Item = Change>>(changes: T) -> Self {
        let mut rows = Self::default();
        rows.push(changes.into_iter().collect());
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_change_of_a_row_wins() {
        let change = |key: &str, value: Option<&str>| Change { key: key.into(), value: value.map(Into::into) };
        let mut rows = FrozenRows::default();
        assert!(rows.is_empty() && rows.get(b"a").is_none());
        rows.push(ChangedRows::from_iter([change("a", Some("1")), change("c", Some("1"))]));
        rows.push(ChangedRows::from_iter([change("a", None), change("b", Some("2"))]));
        assert_eq!(
            (rows.get(b"a"), rows.get(b"b"), rows.get(b"c")),
            (Some(None), Some(Some(&b"2"[..])), Some(Some(&b"1"[..])))
        );
        let changes = rows.to_changes();
        assert_eq!(changes.iter().map(|change| &change.key[..]).collect::<Vec<_>>(), [b"a", b"b", b"c"]);
        assert_eq!((rows.len(), changes[0].value.clone()), (3, None));
    }

    #[test]
    fn values_of_every_length_survive_block_boundaries() {
        let change = |at: usize| Change { key: at.to_be_bytes().into(), value: Some(vec![at as u8; at]) };
        let changes: Vec<Change> = (0..=2 * MAX_BYTES_IN_SHARED_BLOCK).map(change).collect();
        assert_eq!(changes.iter().rev().cloned().collect::<FrozenRows>().to_changes(), changes);
    }
}
