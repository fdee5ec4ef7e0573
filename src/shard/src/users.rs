//! Users, groups and roles. Only shard 0 stores them, both on a standalone node and in a cluster.
//!
//! Each user, group or role has its own row, keyed by its ID. A freeze takes immutable copies of the changed rows, so
//! no row has to be written before it changes.

use crate::freezer::Freezer;
use crate::{codec, keys};
use nightjar_base::{ShardId, TablesError, parts};
use nightjar_dynsec::{Applied, Command, Directory, Id, Row};
use std::collections::BTreeMap;

/// The users, groups and roles of a shard, with the state needed to store them.
#[derive(Debug, Default)]
pub(crate) struct Users {
    pub(crate) directory: Directory,
    /// The number of parts of each row that is stored in more than one part.
    multi_part_rows: BTreeMap<Id, u16>,
}

impl Users {
    pub(crate) fn apply(&self, request: u64, commands: Vec<Command>) -> Applied {
        self.directory.apply(request, commands)
    }

    /// The approximate memory used by the changes since the last freeze began.
    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.directory.changed_rows() * 256
    }

    /// Writes the row of a changed user, group or role, or deletes the row if `row` is `None`.
    pub(crate) fn write_row(&mut self, shard: ShardId, (id, row): (Id, Option<Row>), freezer: &mut Freezer) {
        let (base, mut changes) = (keys::user_key(shard, id), Vec::new());
        let old = self.multi_part_rows.remove(&id).unwrap_or(1);
        match row {
            Some(row) => {
                let parts = parts::put(&mut changes, &base, codec::encode(&row), old);
                if parts > 1 {
                    self.multi_part_rows.insert(id, parts);
                }
            }
            None => parts::remove(&mut changes, &base, old),
        }
        freezer.add_work_units(1);
        freezer.write_changes(changes);
    }

    pub(crate) fn restore_row(&mut self, base: &[u8], value: &[u8], parts: u16) -> Result<(), TablesError> {
        let id = keys::read_u64(base, 3);
        if parts > 1 {
            self.multi_part_rows.insert(id, parts);
        }
        let is_whole = self.directory.restore(id, codec::decode(base, value)?);
        if is_whole { Ok(()) } else { Err(TablesError::corrupt(base, "another row has the same name")) }
    }

    /// Swaps the users, groups and roles with those of `other`. Existing directory handles see the swapped contents.
    pub(crate) fn swap_contents(&mut self, other: &mut Self) {
        self.directory.exchange(&other.directory);
        std::mem::swap(&mut self.multi_part_rows, &mut other.multi_part_rows);
    }
}
