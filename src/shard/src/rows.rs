//! Reads a shard's rows. Changes that are captured for a checkpoint but not yet written take precedence over the
//! tables.

use nightjar_base::{ChangedRows, FrozenRows, Tables, TablesError, parts};
use std::ops::Range;

/// Reads rows as they will be once all pending checkpoints are written to the tables.
#[derive(Clone, Copy)]
pub(crate) struct RowReader<'a> {
    pub(crate) tables: &'a dyn Tables,
    pub(crate) frozen_rows: &'a FrozenRows,
    /// The rows written so far by the freeze in progress.
    pub(crate) current_freeze_rows: Option<&'a ChangedRows>,
}

impl RowReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        match self.pending_change(key) {
            Some(value) => Ok(value.map(<[u8]>::to_vec)),
            None => self.tables.get(key),
        }
    }

    /// Prefetches rows, each given as (key without part number, number of parts, version). See [`Tables::prepare`].
    pub(crate) fn prefetch(&self, rows: impl Iterator<Item = (Vec<u8>, u16, u64)>) -> Result<(), TablesError> {
        let keys =
            rows.flat_map(|(base, parts, version)| (0..parts).map(move |part| (parts::key(&base, part), version)));
        self.tables.prepare(&mut keys.filter(|(key, _)| self.pending_change(key).is_none()))
    }

    /// The row's change that is not yet in the tables, if any. The inner `None` is a deletion.
    fn pending_change(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.current_freeze_rows.and_then(|in_progress| in_progress.get(key)).or_else(|| self.frozen_rows.get(key))
    }

    /// Reads the bytes at `range` of the row with the key `base`, from only those parts that contain them.
    pub(crate) fn read_range(&self, base: &[u8], range: Range<usize>, version: u64) -> Result<Vec<u8>, TablesError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let too_short = || TablesError::corrupt(base, "it is too short");
        let end = u16::try_from(range.end.div_ceil(parts::LENGTH)).map_err(|_| too_short())?;
        let keys = ((range.start / parts::LENGTH) as u16..end).map(|part| parts::key(base, part));
        let stored = keys.clone().filter(|key| self.pending_change(key).is_none());
        self.tables.prepare(&mut stored.map(|key| (key, version)))?;
        let mut bytes = Vec::new();
        for key in keys {
            bytes.extend(self.get(&key)?.ok_or_else(too_short)?);
        }
        Ok(bytes
            .get(range.start % parts::LENGTH..)
            .and_then(|rest| rest.get(..range.len()))
            .ok_or_else(too_short)?
            .to_vec())
    }

    /// Reads and concatenates the `parts` parts of the row with the key `base`.
    pub(crate) fn read_row(&self, base: &[u8], parts: u16) -> Result<Vec<u8>, TablesError> {
        let mut whole = Vec::new();
        for part in 0..parts {
            let key = parts::key(base, part);
            let value = self.get(&key)?.ok_or_else(|| TablesError::corrupt(&key, "it is missing"))?;
            if whole.is_empty() {
                whole = value;
            } else {
                whole.extend_from_slice(&value);
            }
        }
        Ok(whole)
    }
}
