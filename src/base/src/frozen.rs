//! The changes of a freeze, shared by the state, which reads them until they are in the tables, and by who writes them there.

use crate::Change;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keys and values up to this length share blocks of memory.
const SMALL: usize = 1024;
const BLOCK: usize = 32 * SMALL;

/// A row's key, and its new value; `None` removes the row.
pub type ChangedRow<'a> = (&'a [u8], Option<&'a [u8]>);

/// Changed rows by key.
///
/// Small ones are copied into blocks. Were each freed by itself, glibc would sort them all in some later allocation, of
/// any thread and under any lock (`malloc_consolidate` in its `malloc.c`): 100 ms after the rows of 100,000 sessions.
#[derive(Debug, Default)]
pub struct ChangedRows {
    rows: BTreeMap<Bytes, Option<Bytes>>,
    block: BytesMut,
}

impl ChangedRows {
    /// What the row becomes, if it changes.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.rows.get(key).map(Option::as_deref)
    }

    /// Notes a change, in place of an earlier one of its row.
    pub fn insert(&mut self, Change { key, value }: Change) {
        let (key, value) = (self.keep(key), value.map(|value| self.keep(value)));
        self.rows.insert(key, value);
    }

    fn keep(&mut self, bytes: Vec<u8>) -> Bytes {
        if bytes.len() > SMALL {
            return bytes.into();
        }
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(BLOCK);
        }
        self.block.extend_from_slice(&bytes);
        self.block.split().freeze()
    }
}

impl FromIterator<Change> for ChangedRows {
    fn from_iter<T: IntoIterator<Item = Change>>(changes: T) -> Self {
        let mut rows = Self::default();
        changes.into_iter().for_each(|change| rows.insert(change));
        rows
    }
}

/// The changes of one freeze, or of several, if those of an earlier one are not in the tables yet. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct FrozenRows {
    /// Oldest first.
    freezes: Vec<Arc<ChangedRows>>,
}

impl FrozenRows {
    /// Adds the changes of another freeze.
    pub fn push(&mut self, changes: ChangedRows) {
        self.freezes.push(Arc::new(changes));
    }

    /// What the row becomes, if it changes.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.freezes.iter().rev().find_map(|changes| changes.get(key))
    }

    /// The newest change of each row, ordered by key within a freeze.
    pub fn iter(&self) -> impl Iterator<Item = ChangedRow<'_>> + Clone {
        self.freezes.iter().enumerate().flat_map(|(at, changes)| {
            let newer = &self.freezes[at + 1..];
            let is_newest = move |key: &[u8]| !newer.iter().any(|changes| changes.rows.contains_key(key));
            changes.rows.iter().filter(move |(key, _)| is_newest(key)).map(|(key, value)| (&key[..], value.as_deref()))
        })
    }

    /// How many rows change.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.freezes[..] {
            [] => 0,
            [changes] => changes.rows.len(),
            _ => self.iter().count(),
        }
    }

    /// Whether nothing changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.freezes.iter().all(|changes| changes.rows.is_empty())
    }

    /// The same as a list, ordered by key.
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
    fn the_newest_change_of_a_row_counts() {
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
    fn values_of_every_length_stay_whole_across_blocks() {
        let change = |at: usize| Change { key: at.to_be_bytes().into(), value: Some(vec![at as u8; at]) };
        let changes: Vec<Change> = (0..=2 * SMALL).map(change).collect();
        assert_eq!(changes.iter().rev().cloned().collect::<FrozenRows>().to_changes(), changes);
    }
}
