//! A small key-value table for administrative data, such as dashboard accounts. Requires cluster protocol 5.
//!
//! The shard does not interpret values, so a new kind of record needs no new operation or row format.

use crate::freezer::Freezer;
use crate::{Shard, codec, keys};
use nightjar_base::{ShardId, TablesError, Wall, parts};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The approximate size, in bytes, of the row of one changed key-value record.
const ESTIMATED_ROW_BYTES: usize = 512;

/// Whether the broker writes the record with this key by itself. Such a record does not make a store count as used, and
/// does not justify a checkpoint.
#[must_use]
pub fn is_housekeeping_record(key: &str) -> bool {
    ["retention/", "edit/", "tenant/", "database-user/"].iter().any(|prefix| key.starts_with(prefix))
}

/// A value in the key-value table. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The value.
    pub value: Arc<str>,
    /// After this time, the next change to the table removes the record. Restoring a backup removes every record that
    /// has an expiry time.
    pub expires: Option<Wall>,
}

/// The condition on a key's current record for a change to be applied. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// No condition.
    Any,
    /// The key must have no record.
    Absent,
    /// The key must have a record with this value.
    Value(Arc<str>),
}

/// A conditional change of one record. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordChange {
    /// The key.
    pub key: Arc<str>,
    /// The condition that the key's current record must meet.
    pub expected: Expected,
    /// The new record, or `None` to remove it.
    pub record: Option<Record>,
}

#[derive(Debug, Default)]
pub(crate) struct Records {
    /// The records by key, each with the number of the table row that stores it.
    by_key: BTreeMap<Arc<str>, (u64, Record)>,
    keys_by_row: BTreeMap<u64, Arc<str>>,
    /// The keys of the records that have an expiry time, so that a change need not visit all records.
    expiring_keys: BTreeSet<Arc<str>>,
    /// The number of parts of each row that is in the tables.
    part_counts_by_row: BTreeMap<u64, u16>,
    changed_rows: BTreeSet<u64>,
    /// Whether any of the changed rows is not a housekeeping record.
    pub(crate) has_user_changes: bool,
    /// The previous records, which answer queries while a snapshot is replacing the shard's state.
    previous_records: Option<Box<Records>>,
}

impl Records {
    /// Applies all changes if all their conditions hold, and otherwise none. Returns whether they were applied.
    pub(crate) fn apply(&mut self, changes: Vec<RecordChange>, now: Wall) -> bool {
        self.previous_records = None;
        self.remove_expired(now);
        let holds = |change: &RecordChange| match (&change.expected, self.by_key.get(&change.key)) {
            (Expected::Any, _) | (Expected::Absent, None) => true,
            (Expected::Value(value), Some((_, record))) => *value == record.value,
            _ => false,
        };
        let is_applied = changes.iter().all(holds);
        if is_applied {
            changes.into_iter().for_each(|change| self.set(change.key, change.record));
        }
        is_applied
    }

    pub(crate) fn remove_expired(&mut self, now: Wall) {
        let expired = self.expiring_keys.iter().filter(|key| self.by_key[*key].1.expires.is_some_and(|at| at <= now));
        for key in expired.cloned().collect::<Vec<_>>() {
            self.set(key, None);
        }
    }

    fn set(&mut self, key: Arc<str>, record: Option<Record>) {
        let old_row = self.by_key.remove(&key).map(|(row, _)| row);
        self.has_user_changes |= (old_row.is_some() || record.is_some()) && !is_housekeeping_record(&key);
        if let Some(row) = old_row {
            self.keys_by_row.remove(&row);
            self.expiring_keys.remove(&key);
            self.changed_rows.insert(row);
        }
        let Some(record) = record else { return };
        let row = old_row.unwrap_or_else(|| self.keys_by_row.last_key_value().map_or(1, |(last, _)| last + 1));
        self.insert(key, row, record);
        self.changed_rows.insert(row);
    }

    fn insert(&mut self, key: Arc<str>, row: u64, record: Record) {
        self.expiring_keys.extend(record.expires.map(|_| Arc::clone(&key)));
        self.keys_by_row.insert(row, Arc::clone(&key));
        self.by_key.insert(key, (row, record));
    }

    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.changed_rows.len() * ESTIMATED_ROW_BYTES
    }

    pub(crate) fn begin_freeze(&mut self, shard: ShardId, freezer: &mut Freezer) {
        let mut changes = Vec::new();
        self.has_user_changes = false;
        for row in std::mem::take(&mut self.changed_rows) {
            let base = keys::record_key(shard, row);
            let old_parts = self.part_counts_by_row.remove(&row).unwrap_or(0);
            match self.keys_by_row.get(&row).and_then(|key| Some((key, &self.by_key.get(key)?.1))) {
                Some(contents) => {
                    self.part_counts_by_row
                        .insert(row, parts::put(&mut changes, &base, codec::encode(&contents), old_parts));
                }
                None => parts::remove(&mut changes, &base, old_parts),
            }
        }
        freezer.write_changes(changes);
    }

    pub(crate) fn restore_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let row = keys::read_u64(base, 3);
        let (key, record): (Arc<str>, Record) = codec::decode(base, value)?;
        if self.by_key.contains_key(&key) {
            return Err(TablesError::corrupt(base, "another row has the same key"));
        }
        self.part_counts_by_row.insert(row, parts);
        self.insert(key, row, record);
        Ok(())
    }

    /// Makes the records in `old` answer queries while the shard is empty, so that operators stay logged in while a
    /// snapshot is installed.
    pub(crate) fn serve_queries_from(&mut self, old: &mut Self) {
        self.previous_records = Some(old.previous_records.take().unwrap_or_else(|| Box::new(std::mem::take(old))));
    }
}

impl Shard {
    fn visible_records(&self) -> &Records {
        self.records.previous_records.as_deref().filter(|_| self.applied_index == 0).unwrap_or(&self.records)
    }

    /// The key-value record with this key. The record is returned even if it has expired.
    #[must_use]
    pub fn record(&self, key: &str) -> Option<&Record> {
        self.visible_records().by_key.get(key).map(|(_, record)| record)
    }

    /// The records whose keys begin with `prefix`, in key order. Some may have expired.
    pub fn records<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a Arc<str>, &'a Record)> {
        let from = self.visible_records().by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |(key, _)| key.starts_with(prefix)).map(|(key, (_, record))| (key, record))
    }
}
