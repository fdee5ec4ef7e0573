//! A group's rows at one checkpoint, which a leader sends to followers that are too far behind. Checkpoints continue
//! while the rows are sent at the speed of the follower.
//!
//! Unchanged rows are read from the tables. Before a later checkpoint changes a row, it saves the old value in a
//! temporary file. The disk space therefore depends on the changes during the transfer, not on the size of the group.

use crate::core::Core;
use crate::files::{File, Files};
use crate::snapshot::{SNAPSHOT_CHUNK_BYTES, applied_state_chunk, file_name, group_key_range, push_row};
use crate::space::TemporarySpace;
use crate::table_engine::{AppliedState, TableEngine};
use nightjar_base::{FrozenRows, ShardId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

/// The state of a group at a checkpoint.
pub struct SnapshotCopy {
    group: ShardId,
    state: AppliedState,
    rows: Arc<Mutex<SnapshotRows>>,
}

/// The rows of a [`SnapshotCopy`].
pub(crate) struct SnapshotRows {
    engine: Arc<dyn TableEngine>,
    files: Arc<dyn Files>,
    /// The saved values. The file is unlinked, so it disappears when the process exits.
    file: Arc<dyn File>,
    file_space: TemporarySpace,
    /// The rows that may differ in the tables, each with the offset and length of its value in the file. `None` if the
    /// snapshot does not have the row.
    saved_rows: BTreeMap<Vec<u8>, Option<(u64, usize)>>,
    /// The first key of each chunk that has been read, and of the chunk after those.
    chunk_starts: Vec<Vec<u8>>,
    end_key: Vec<u8>,
    /// Why the rows can no longer be read.
    failure: Option<String>,
}

impl SnapshotCopy {
    /// Captures the rows of `group` at its newest checkpoint. Blocks on file I/O.
    pub(crate) fn create(core: &Core, group: ShardId) -> io::Result<Self> {
        let name = format!("{}-copy", file_name(group));
        let (file, (first_key, end_key)) = (core.files.create(&name)?, group_key_range(group));
        core.files.remove(&name)?;
        let rows = Arc::new(Mutex::new(SnapshotRows {
            engine: Arc::clone(&core.engine),
            files: Arc::clone(&core.files),
            file,
            file_space: core.temporary_space(),
            saved_rows: BTreeMap::new(),
            chunk_starts: vec![first_key],
            end_key,
            failure: None,
        }));
        // The lock delays the next checkpoint until the changes of the running one are saved.
        let mut locked = rows.lock();
        let registered = core.checkpoint_feeds[usize::from(group.0)].register_snapshot(&rows);
        let (state, unwritten) = registered.ok_or_else(|| io::Error::other("the rows are being replaced"))?;
        let max_bytes = locked.max_file_bytes()?;
        unwritten.iter().try_for_each(|(key, value)| locked.save(key, value, max_bytes))?;
        drop(locked);
        Ok(Self { group, state, rows })
    }

    /// The last entry that the snapshot includes, and the members at that time.
    #[must_use]
    pub fn applied_state(&self) -> &AppliedState {
        &self.state
    }

    /// Reads chunk `number`, or returns `None` after the last chunk. Repeated calls return the same data.
    ///
    /// # Errors
    /// When the rows cannot be read, or a checkpoint could not save the rows that it has changed.
    pub fn chunk(&self, number: usize) -> io::Result<Option<Vec<u8>>> {
        let mut rows = self.rows.lock();
        if let Some(failure) = &rows.failure {
            return Err(io::Error::other(failure.clone()));
        }
        loop {
            let next = number.min(rows.chunk_starts.len() - 1);
            if rows.chunk_starts[next] == rows.end_key {
                return Ok((next == number).then(|| applied_state_chunk(self.group, &self.state)));
            }
            let chunk = rows.read_chunk(next)?;
            if next == number {
                return Ok(Some(chunk));
            }
        }
    }
}

impl SnapshotRows {
    /// Saves the rows that a checkpoint is about to change. A failure ends the snapshot instead of the checkpoint.
    pub(crate) fn save_before(&mut self, changes: &FrozenRows) {
        let saved = self.max_file_bytes().and_then(|max_bytes| {
            changes.iter().try_for_each(|(key, _)| {
                if self.failure.is_some() || self.saved_rows.contains_key(key) {
                    return Ok(());
                }
                let value = self.engine.get(key).map_err(io::Error::other)?;
                self.save(key, value.as_deref(), max_bytes)
            })
        });
        if let Err(error) = saved {
            self.fail(error.to_string());
        }
    }

    pub(crate) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    /// The limit of the file, which leaves disk space for the journal and the tables.
    fn max_file_bytes(&self) -> io::Result<u64> {
        Ok(self.files.free_space()?.saturating_add(self.file_space.bytes()) / 2)
    }

    fn save(&mut self, key: &[u8], value: Option<&[u8]>, max_file_bytes: u64) -> io::Result<()> {
        let offset = self.file_space.bytes();
        if let Some(value) = value {
            if offset + value.len() as u64 > max_file_bytes {
                let cause = "the changes during the snapshot would use more than half of the free disk space";
                return Err(io::Error::new(io::ErrorKind::StorageFull, cause));
            }
            self.file_space.set(offset + value.len() as u64);
            self.file.write_at(offset, value)?;
        }
        self.saved_rows.insert(key.to_vec(), value.map(|value| (offset, value.len())));
        Ok(())
    }

    /// Reads a chunk whose start is known. The first read of a chunk decides where it ends.
    fn read_chunk(&mut self, number: usize) -> io::Result<Vec<u8>> {
        let (start, known_end) = (&self.chunk_starts[number], self.chunk_starts.get(number + 1));
        let max_bytes = if known_end.is_some() { usize::MAX } else { SNAPSHOT_CHUNK_BYTES };
        let is_full = |bytes: &mut usize, row_bytes: usize| {
            *bytes += row_bytes;
            *bytes > max_bytes.max(row_bytes)
        };
        let mut end = known_end.unwrap_or(&self.end_key).clone();
        let (mut rows, mut bytes) = (BTreeMap::new(), 0);
        let read = self.engine.range(start, &end.clone(), &mut |key, value| {
            if is_full(&mut bytes, key.len() + value.len()) {
                end = key.to_vec();
                return ControlFlow::Break(());
            }
            rows.extend((!self.saved_rows.contains_key(key)).then(|| (key.to_vec(), value.to_vec())));
            ControlFlow::Continue(())
        });
        read.map_err(io::Error::other)?;
        let (saved, mut bytes) =
            (self.saved_rows.range::<[u8], _>((Bound::Included(&**start), Bound::Excluded(&*end))), 0);
        for (key, (offset, length)) in saved.filter_map(|(key, value)| Some((key, (*value)?))) {
            if is_full(&mut bytes, key.len() + length) {
                end.clone_from(key);
                break;
            }
            let mut value = vec![0; length];
            self.file.read_at(offset, &mut value)?;
            rows.insert(key.clone(), value);
        }
        let mut chunk = Vec::new();
        rows.iter().take_while(|(key, _)| **key < end).for_each(|(key, value)| push_row(&mut chunk, key, value));
        if known_end.is_none() {
            self.chunk_starts.push(end);
        }
        Ok(chunk)
    }
}

/// Reads a [`SnapshotCopy`] from its first chunk to its last.
pub struct SnapshotReader {
    copy: Arc<SnapshotCopy>,
    next_chunk_number: usize,
}

impl SnapshotReader {
    /// Creates a reader that starts at the first chunk of `copy`.
    #[must_use]
    pub fn new(copy: Arc<SnapshotCopy>) -> Self {
        Self { copy, next_chunk_number: 0 }
    }

    /// The next chunk; `None` after the last. Reads from disk.
    ///
    /// # Errors
    /// When the copy cannot be read.
    pub fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let chunk = self.copy.chunk(self.next_chunk_number)?;
        self.next_chunk_number += usize::from(chunk.is_some());
        Ok(chunk)
    }
}
