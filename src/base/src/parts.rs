//! Splits long values into several rows. Each part's key is the *base* key followed by the part number.

use crate::{Change, Tables, TablesError};
use std::ops::ControlFlow;

/// The maximum length of a part. sled stores values of up to 16 KiB in its pages, and does not sync larger ones.
pub const LENGTH: usize = 12 * 1024;

/// The key of one part of a row.
#[must_use]
pub fn key(base: &[u8], part: u16) -> Vec<u8> {
    let mut key = Vec::with_capacity(base.len() + 2);
    key.extend_from_slice(base);
    key.extend_from_slice(&part.to_be_bytes());
    key
}

/// Adds the changes that store `bytes` under the key `base`, replacing the previous value, which has `old` parts.
/// Returns the new number of parts.
///
/// # Panics
/// When `bytes` are longer than 65,535 parts.
pub fn put(changes: &mut Vec<Change>, base: &[u8], bytes: Vec<u8>, old: u16) -> u16 {
    let parts = if bytes.len() <= LENGTH {
        changes.push(Change { key: key(base, 0), value: Some(bytes) });
        1
    } else {
        let mut parts = 0_u16;
        for chunk in bytes.chunks(LENGTH) {
            changes.push(Change { key: key(base, parts), value: Some(chunk.to_vec()) });
            parts = parts.checked_add(1).expect("no value of ours is longer than 65,535 parts of 12 KiB");
        }
        parts
    };
    changes.extend((parts..old).map(|part| Change { key: key(base, part), value: None }));
    parts
}

/// Adds the changes that remove the value under the key `base`, which is split into `parts` parts.
pub fn remove(changes: &mut Vec<Change>, base: &[u8], parts: u16) {
    changes.extend((0..parts).map(|part| Change { key: key(base, part), value: None }));
}

/// A callback that receives the base key, the reassembled value and the number of parts of each row.
pub type Taker<'a> = &'a mut dyn FnMut(&[u8], &[u8], u16) -> Result<(), TablesError>;

/// Calls `each` with every reassembled row in the range `from <= key < to`, in key order.
///
/// # Errors
/// When the tables cannot be read, a part is missing, or `each` returns an error.
pub fn scan(tables: &dyn Tables, from: &[u8], to: &[u8], each: Taker<'_>) -> Result<(), TablesError> {
    let mut row = PartialRow::default();
    let mut failure = None;
    tables.range(from, to, &mut |key, value| match row.add_part(key, value, each) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            failure = Some(error);
            ControlFlow::Break(())
        }
    })?;
    match failure {
        Some(error) => Err(error),
        None => row.emit_row(each),
    }
}

/// Like [`scan`], but skips unreadable rows and reports each error to `damaged`.
pub fn scan_readable(
    tables: &dyn Tables,
    from: &[u8],
    to: &[u8],
    each: Taker<'_>,
    damaged: &mut dyn FnMut(TablesError),
) {
    let (mut row, mut skipped_base) = (PartialRow::default(), None::<Vec<u8>>);
    let read = tables.range(from, to, &mut |key, value| {
        let base = &key[..key.len().saturating_sub(2)];
        if skipped_base.as_deref() == Some(base) {
            return ControlFlow::Continue(());
        }
        if row.part_count > 0 && base != row.base_key {
            row.emit_row(each).unwrap_or_else(&mut *damaged);
            row = PartialRow::default();
        }
        if let Err(error) = row.add_part(key, value, each) {
            damaged(error);
            (row, skipped_base) = (PartialRow::default(), Some(base.to_vec()));
        }
        ControlFlow::Continue(())
    });
    row.emit_row(each).and(read).unwrap_or_else(damaged);
}

/// A row that is being reassembled from its parts.
#[derive(Default)]
struct PartialRow {
    base_key: Vec<u8>,
    value: Vec<u8>,
    part_count: u16,
}

impl PartialRow {
    fn add_part(&mut self, key: &[u8], value: &[u8], each: Taker<'_>) -> Result<(), TablesError> {
        let Some((base, part)) = key.split_last_chunk::<2>() else {
            return Err(TablesError::corrupt(key, "the key is too short"));
        };
        if self.part_count == 0 || base != self.base_key {
            self.emit_row(each)?;
            self.base_key.clear();
            self.base_key.extend_from_slice(base);
            self.value.clear();
            self.part_count = 0;
        }
        if u16::from_be_bytes(*part) != self.part_count {
            return Err(TablesError::corrupt(key, format_args!("the preceding part {} is missing", self.part_count)));
        }
        self.value.extend_from_slice(value);
        self.part_count = self.part_count.checked_add(1).ok_or_else(|| TablesError::corrupt(key, "too many parts"))?;
        Ok(())
    }

    fn emit_row(&self, each: Taker<'_>) -> Result<(), TablesError> {
        if self.part_count == 0 { Ok(()) } else { each(&self.base_key, &self.value, self.part_count) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_long_value_is_split_and_reassembled() {
        let mut rows = BTreeMap::new();
        let long: Vec<u8> = (0..LENGTH * 2 + 5).map(|n| n as u8).collect();
        let mut changes = Vec::new();
        assert_eq!(put(&mut changes, b"ab", long.clone(), 0), 3);
        assert_eq!(put(&mut changes, b"b", vec![1], 0), 1);
        rows.extend(changes.drain(..).map(|change| (change.key, change.value.unwrap())));
        let mut seen = Vec::new();
        let mut each = |base: &[u8], value: &[u8], parts| {
            seen.push((base.to_vec(), value.to_vec(), parts));
            Ok(())
        };
        scan(&rows, b"a", b"c", &mut each).unwrap();
        assert_eq!(seen, [(b"ab".to_vec(), long, 3), (b"b".to_vec(), vec![1], 1)]);

        rows.remove(&key(b"ab", 1));
        let error = scan(&rows, b"a", b"c", &mut |_, _, _| Ok(())).unwrap_err();
        assert_eq!(error, TablesError::corrupt(&key(b"ab", 2), "the preceding part 1 is missing"));

        rows.insert(key(b"aa", 0), vec![7]);
        rows.insert(key(b"ba", 0), vec![8]);
        let (mut seen, mut damage) = (Vec::new(), Vec::new());
        let mut each = |base: &[u8], _: &[u8], _| {
            seen.push(base.to_vec());
            if base == b"aa" { Err(TablesError::corrupt(base, "refused")) } else { Ok(()) }
        };
        scan_readable(&rows, b"a", b"c", &mut each, &mut |error| damage.push(error));
        assert_eq!(seen, [b"aa".to_vec(), b"b".to_vec(), b"ba".to_vec()]);
        assert_eq!(damage, [TablesError::corrupt(b"aa", "refused"), error]);
    }

    #[test]
    fn a_shorter_value_removes_surplus_parts() {
        let mut changes = Vec::new();
        assert_eq!(put(&mut changes, b"a", vec![1], 3), 1);
        let removed: Vec<_> = changes[1..].iter().map(|change| (change.key.clone(), change.value.clone())).collect();
        assert_eq!(removed, [(key(b"a", 1), None), (key(b"a", 2), None)]);
    }
}
