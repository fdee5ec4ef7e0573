//! Users, groups and roles. Only shard 0 stores them, both on a standalone node and in a cluster.
//!
//! Each has its own row, keyed by its ID. A freeze takes immutable copies of the changed rows, so none has to be
//! written before a change.

use crate::codec;
use crate::freezer::Freezer;
use crate::keys;
use nightjar_base::{ShardId, TablesError, parts};
use nightjar_dynsec::{Applied, Command, Directory, Id, Row};
use std::collections::BTreeMap;

/// Users, groups and roles, and their rows.
#[derive(Debug, Default)]
pub(crate) struct Users {
    pub(crate) directory: Directory,
    /// How many parts a row has, if it has more than one.
    long_rows: BTreeMap<Id, u16>,
}

impl Users {
    pub(crate) fn apply(&self, request: u64, commands: Vec<Command>) -> Applied {
        self.directory.apply(request, commands)
    }

    /// The approximate memory used by the changes since the last freeze began.
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.directory.changed_rows() * 256
    }

    /// Writes a changed row, or deletes it.
    pub(crate) fn write_row(&mut self, shard: ShardId, (id, row): (Id, Option<Row>), freezer: &mut Freezer) {
        let (base, mut changes) = (keys::user(shard, id), Vec::new());
        let old = self.long_rows.remove(&id).unwrap_or(1);
        match row {
            Some(row) => {
                let parts = parts::put(&mut changes, &base, codec::encode(&row), old);
                if parts > 1 {
                    self.long_rows.insert(id, parts);
                }
            }
            None => parts::remove(&mut changes, &base, old),
        }
        freezer.add_work(1);
        freezer.write(changes);
    }

    pub(crate) fn restore(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let id = keys::read_u64(base, 3);
        if parts > 1 {
            self.long_rows.insert(id, parts);
        }
        let is_whole = self.directory.restore(id, codec::decode(base, value)?);
        if is_whole { Ok(()) } else { Err(TablesError::corrupt(base, "another row has the same name")) }
    }

    /// Swaps the contents. Existing handles to either directory see the other's contents afterwards.
    pub(crate) fn exchange(&mut self, other: &mut Self) {
        self.directory.exchange(&other.directory);
        std::mem::swap(&mut self.long_rows, &mut other.long_rows);
    }
}
