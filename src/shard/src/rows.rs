//! Reads rows, with the frozen changes layered over the tables.

use nightjar_base::{ChangedRows, FrozenRows, Tables, TablesError, parts};

/// Reads rows as they will be when the frozen changes are in the tables.
#[derive(Clone, Copy)]
pub(crate) struct RowReader<'a> {
    pub(crate) tables: &'a dyn Tables,
    pub(crate) frozen: &'a FrozenRows,
    /// The rows written so far by the freeze in progress.
    pub(crate) in_progress: Option<&'a ChangedRows>,
}

impl RowReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        match self.changed(key) {
            Some(value) => Ok(value.map(<[u8]>::to_vec)),
            None => self.tables.get(key),
        }
    }

    /// Prefetches rows, each given as its base key, number of parts and version. See [`Tables::prepare`].
    pub(crate) fn prepare(&self, rows: impl Iterator<Item = (Vec<u8>, u16, u64)>) -> Result<(), TablesError> {
        let keys =
            rows.flat_map(|(base, parts, version)| (0..parts).map(move |part| (parts::key(&base, part), version)));
        self.tables.prepare(&mut keys.filter(|(key, _)| self.changed(key).is_none()))
    }

    /// The row's change that is not yet in the tables, if any. The inner `None` is a deletion.
    fn changed(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.in_progress.and_then(|in_progress| in_progress.get(key)).or_else(|| self.frozen.get(key))
    }

    /// The value of the row `base`, which has `parts` parts.
    pub(crate) fn row(&self, base: &[u8], parts: u16) -> Result<Vec<u8>, TablesError> {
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
