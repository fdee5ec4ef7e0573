//! Reading rows: the frozen changes above the tables.

use nightjar_base::{ChangedRows, FrozenRows, Tables, TablesError, parts};

/// Reads rows as they will be when the frozen changes are in the tables.
#[derive(Clone, Copy)]
pub(crate) struct RowReader<'a> {
    pub(crate) tables: &'a dyn Tables,
    pub(crate) frozen: &'a FrozenRows,
    /// What a freeze has written that is under way.
    pub(crate) fresh: Option<&'a ChangedRows>,
}

impl RowReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        match self.changed(key) {
            Some(value) => Ok(value.map(<[u8]>::to_vec)),
            None => self.tables.get(key),
        }
    }

    /// Says which rows are read next: their bases, numbers of parts and versions, as [`Tables::prepare`] has them.
    pub(crate) fn prepare(&self, rows: impl Iterator<Item = (Vec<u8>, u16, u64)>) -> Result<(), TablesError> {
        let keys =
            rows.flat_map(|(base, parts, version)| (0..parts).map(move |part| (parts::key(&base, part), version)));
        self.tables.prepare(&mut keys.filter(|(key, _)| self.changed(key).is_none()))
    }

    /// What a row becomes that is not yet so in the tables.
    fn changed(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.fresh.and_then(|fresh| fresh.get(key)).or_else(|| self.frozen.get(key))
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
