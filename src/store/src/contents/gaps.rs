//! Scans tables that have damaged pages. A scan stops at a damaged page, and the first key of the next page is unknown,
//! so this module searches for it by probing keys.

use nightjar_shard::{RowVisitor, Tables, TablesError};
use std::ops::ControlFlow;

/// The maximum key length. Shorter keys are padded with zeros, so that they can be treated as numbers.
const MAX_KEY_BYTES: usize = 24;

/// Like [`Tables::range`], but skips unreadable ranges and reports each of them to `damaged`.
pub(crate) fn range_with_gaps(
    tables: &dyn Tables,
    (from, to): (&[u8], &[u8]),
    each: RowVisitor<'_>,
    damaged: &mut dyn FnMut(TablesError),
) {
    let mut from = from.to_vec();
    loop {
        let mut last = from.clone();
        let read = tables.range(&from, to, &mut |key, value| {
            last.clear();
            last.extend_from_slice(key);
            each(key, value)
        });
        let Err(error) = read else { return };
        damaged(error);
        let is_readable = |key: &[u8]| key >= to || tables.range(key, to, &mut |_, _| ControlFlow::Break(())).is_ok();
        match next_readable_key(&last, &is_readable) {
            Some(next) if next > from && next.as_slice() < to => from = next,
            _ => return,
        }
    }
}

/// The first key after `last` from which a scan succeeds.
fn next_readable_key(last: &[u8], is_readable: &dyn Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mask = |bit: usize| 0x80 >> (bit % 8);
    let with_bit = |mut key: Vec<u8>, bit: usize| {
        key[bit / 8] |= mask(bit);
        key
    };
    let mut base = last.to_vec();
    base.resize(MAX_KEY_BYTES, 0);
    let (mut unreadable, mut found) = (base.clone(), None);
    // Exponential search. Each probe is a prefix of `last`, then a 1 where `last` has a 0, then zeros.
    for bit in (0..MAX_KEY_BYTES * 8).rev() {
        if base[bit / 8] & mask(bit) != 0 {
            base[bit / 8] &= !mask(bit);
            continue;
        }
        let key = with_bit(base.clone(), bit);
        if is_readable(&key) {
            found = Some((key, bit));
            break;
        }
        unreadable = key;
    }
    // Binary search, starting from the last unreadable key.
    let (mut readable, step) = found?;
    for bit in step + 1..MAX_KEY_BYTES * 8 {
        let key = with_bit(unreadable.clone(), bit);
        if key != unreadable && is_readable(&key) {
            readable = key;
        } else {
            unreadable = key;
        }
    }
    // The key of the first readable row may lack some of the trailing zeros.
    let shortest = readable.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    (shortest..=MAX_KEY_BYTES).map(|length| readable[..length].to_vec()).find(|key| is_readable(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// Mock tables whose rows are stored in pages of ten. Reading a page that is listed in `unreadable` fails.
    struct PagedTables {
        rows: BTreeMap<Vec<u8>, Vec<u8>>,
        unreadable: Vec<usize>,
    }

    impl Tables for PagedTables {
        fn get(&self, _: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
            Ok(None)
        }

        fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
            let first = self.rows.keys().rposition(|key| key.as_slice() <= from).unwrap_or(0);
            for (at, (key, value)) in self.rows.iter().enumerate().skip(first) {
                if self.unreadable.contains(&(at / 10)) {
                    return Err(TablesError::Damaged("a page".to_owned()));
                }
                if key.as_slice() >= to || (key.as_slice() >= from && each(key, value).is_break()) {
                    break;
                }
            }
            Ok(())
        }
    }

    #[test]
    fn only_the_rows_of_damaged_pages_are_missing() {
        let key = |n: u64| [&[0, 0, 4 + (n / 500) as u8][..], &n.to_be_bytes(), &[0, 0]].concat();
        for unreadable in [vec![], vec![0], vec![3], vec![49, 50], vec![7, 30, 99]] {
            let pages =
                PagedTables { rows: (0..1000).map(|n| (key(n), Vec::new())).collect(), unreadable: unreadable.clone() };
            let (mut found, mut gaps) = (Vec::new(), 0);
            let mut each = |key: &[u8], _: &[u8]| {
                found.push(key.to_vec());
                ControlFlow::Continue(())
            };
            range_with_gaps(&pages, (&[0, 0], &[0, 0, 255]), &mut each, &mut |_| gaps += 1);
            let expected: Vec<_> = (0..1000).filter(|n| !unreadable.contains(&(*n as usize / 10))).map(key).collect();
            assert!(found == expected, "{unreadable:?}: {} of {}", found.len(), expected.len());
            assert_eq!(gaps == 0, unreadable.is_empty());
        }
    }
}
