//! Raft snapshots, which consist of a group's rows. The leader reads the rows from its tables, and a follower that is
//! too far behind replaces its own rows with them.
//!
//! ```text
//! leader    rows at one checkpoint ─► chunks
//! follower  chunks ─► a file, synced ─► an `Install` entry in the journal, synced ─► old rows out, new rows in ─► loaded
//! ```
//! The `Install` entry is the commit point. Before it, the follower keeps its old state. After it, recovery completes
//! an interrupted installation from the file.

use super::files::{File, Files};
use super::record::{u32_at, u64_at};
use crate::group_log::EntryId;
use crate::table_engine::{AppliedState, TableEngine, split_into_write_chunks};
use nightjar_base::ShardId;
use nightjar_shard::{Change, TablesError};
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The maximum size of the rows in one snapshot chunk, unless a single row is larger.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 128 << 10;

/// A received snapshot in a file, which will replace a group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotInstall {
    last_included_entry: EntryId,
    pub(crate) file_length: u64,
    pub(crate) checksum: u32,
    file_name: String,
}

impl SnapshotInstall {
    /// The last entry that the snapshot includes.
    pub(crate) fn last_included_entry(&self) -> EntryId {
        self.last_included_entry
    }

    pub(crate) fn file_name(&self) -> &str {
        &self.file_name
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.last_included_entry.encode().to_vec();
        bytes.extend_from_slice(&self.file_length.to_le_bytes());
        bytes.extend_from_slice(&self.checksum.to_le_bytes());
        bytes.extend_from_slice(self.file_name.as_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let point = EntryId::decode(bytes.get(..16)?)?;
        let file = std::str::from_utf8(bytes.get(28..)?).ok()?.to_owned();
        Some(Self {
            last_included_entry: point,
            file_length: u64_at(bytes, 16)?,
            checksum: u32_at(bytes, 24)?,
            file_name: file,
        })
    }
}

/// The name of the file that a group's snapshot is received in.
pub(crate) fn file_name(group: ShardId) -> String {
    format!("snapshot-{:04x}", group.0)
}

pub(crate) fn group_key_range(group: ShardId) -> (Vec<u8>, Vec<u8>) {
    let from = group.0.to_be_bytes().to_vec();
    let to = [from.as_slice(), &[u8::MAX]].concat();
    (from, to)
}

/// One chunk of a snapshot's encoded rows.
#[derive(Default)]
pub(crate) struct RowChunk {
    pub(crate) encoded_rows: Vec<u8>,
    /// The key of the last row.
    pub(crate) last_key: Vec<u8>,
}

/// Reads the next chunk of a group's rows after the key `after`, or from the start if `after` is empty. An empty chunk
/// marks the end.
pub(crate) fn read_chunk(engine: &dyn TableEngine, group: ShardId, after: &[u8]) -> Result<RowChunk, String> {
    let (mut from, to) = group_key_range(group);
    if !after.is_empty() {
        // Appending a zero byte gives the smallest key after `after`.
        from = [after, &[0]].concat();
    }
    let mut chunk = RowChunk::default();
    let read = engine.range(&from, &to, &mut |key, value| {
        let RowChunk { encoded_rows: rows, last_key: last } = &mut chunk;
        if !rows.is_empty() && rows.len() + key.len() + value.len() > SNAPSHOT_CHUNK_BYTES {
            return ControlFlow::Break(());
        }
        push_row(rows, key, value);
        last.clear();
        last.extend_from_slice(key);
        ControlFlow::Continue(())
    });
    read.map_err(|error| error.to_string())?;
    Ok(chunk)
}

/// Encodes the last chunk of a snapshot, which contains only the applied-state row.
pub(crate) fn applied_state_chunk(group: ShardId, applied_state: &AppliedState) -> Vec<u8> {
    let mut chunk = Vec::new();
    let Change { key, value } = applied_state.to_row(group);
    push_row(&mut chunk, &key, &value.unwrap_or_default());
    chunk
}

pub(crate) fn push_row(chunk: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("rows are split at some 16 KiB").to_le_bytes();
    chunk.extend_from_slice(&length(key));
    chunk.extend_from_slice(&length(value));
    chunk.extend_from_slice(key);
    chunk.extend_from_slice(value);
}

/// Iterates over the rows in a chunk, yielding each row's key and its complete encoding.
#[cfg(test)]
pub(crate) fn encoded_rows(mut chunk: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (key, value) = (u32_at(chunk, 0)? as usize, u32_at(chunk, 4)? as usize);
        let (row, rest) = chunk.split_at_checked(key.checked_add(value)?.checked_add(8)?)?;
        chunk = rest;
        Some((&row[8..8 + key], row))
    })
}

/// A snapshot that is being received.
pub(crate) struct SnapshotFile {
    file: Arc<dyn File>,
    name: String,
    length: u64,
    hasher: crc32fast::Hasher,
}

impl SnapshotFile {
    pub(crate) fn create(files: &dyn Files, group: ShardId) -> io::Result<Self> {
        let name = file_name(group);
        Ok(Self { file: files.create(&name)?, name, length: 0, hasher: crc32fast::Hasher::new() })
    }

    pub(crate) fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_at(self.length, chunk)?;
        self.length += chunk.len() as u64;
        self.hasher.update(chunk);
        Ok(())
    }

    /// Completes the snapshot. It is on disk when this returns.
    pub(crate) fn finish(self, files: &dyn Files, point: EntryId) -> io::Result<SnapshotInstall> {
        self.file.sync()?;
        files.sync_directory()?;
        Ok(SnapshotInstall {
            last_included_entry: point,
            file_length: self.length,
            checksum: self.hasher.finalize(),
            file_name: self.name,
        })
    }
}

/// Writes rows without syncing each chunk. After a power failure, the caller must write them again.
pub(crate) fn write_rows(engine: &dyn TableEngine, changes: &[Change]) -> Result<(), TablesError> {
    Ok(split_into_write_chunks(changes).try_for_each(|chunk| engine.write_unsynced(chunk))?)
}
