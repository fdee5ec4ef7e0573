//! Raft snapshots, which consist of a group's rows. The leader reads the rows from its tables, and a follower that is
//! too far behind replaces its own rows with them.
//!
//! ```text
//! leader    rows ─► a copy ─► chunks
//! follower  chunks ─► a file, synced ─► an `Install` entry in the journal, synced ─► old rows out, new rows in ─► loaded
//! ```
//! The `Install` entry is the commit point. Before it, the follower keeps its old state. After it, recovery completes
//! an interrupted installation from the file.

use super::files::{File, Files};
use super::record::{u32_at, u64_at};
use crate::checkpoint::AMPLE_SPACE_BYTES;
use crate::group_log::EntryId;
use crate::table_engine::{AppliedState, TableEngine, classify_file_error, split_into_write_chunks};
use nightjar_base::ShardId;
use nightjar_shard::{Change, TablesError};
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The maximum size of the rows in one snapshot chunk, unless a single row is larger.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 128 << 10;
/// The number of bytes that are read from a snapshot file at a time.
const FILE_READ_BYTES: usize = 1 << 20;
/// The maximum number of rows deleted in one write.
const MAX_ROWS_PER_DELETE: usize = 4096;

/// A received snapshot in a file, which will replace a group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotInstall {
    last_included_entry: EntryId,
    file_length: u64,
    checksum: u32,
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

fn group_key_range(group: ShardId) -> (Vec<u8>, Vec<u8>) {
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

/// Replaces a group's rows in the tables with those of the snapshot. An interrupted call can safely be repeated.
pub(crate) fn install_rows(
    files: &dyn Files,
    engine: &dyn TableEngine,
    group: ShardId,
    install: &SnapshotInstall,
) -> Result<(), TablesError> {
    let damaged = |what: &str| TablesError::Damaged(format!("{}: {what}", install.file_name));
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", install.file_name));
    let file = files.open(&install.file_name).map_err(|error| classify_file_error(&named(error)))?;
    let mut hasher = crc32fast::Hasher::new();
    read_snapshot_file(&*file, install.file_length, |bytes| {
        hasher.update(bytes);
        Ok(())
    })?;
    if hasher.finalize() != install.checksum {
        return Err(damaged("the snapshot has an invalid checksum"));
    }
    delete_group_rows(engine, group)?;
    let has_ample_space = files.free_space().is_ok_and(|free| free >= AMPLE_SPACE_BYTES + install.file_length);
    let (mut rest, mut applied_state) = (Vec::new(), None);
    read_snapshot_file(&*file, install.file_length, |bytes| {
        rest.extend_from_slice(bytes);
        let mut changes = Vec::new();
        let parsed = parse_rows(&rest, &mut changes);
        rest.drain(..parsed);
        // The applied-state row is written last, so that an interrupted installation is repeated.
        if changes.last().is_some_and(|last| AppliedState::is_applied_state_row(last, group)) {
            applied_state = changes.pop();
        }
        if changes.iter().any(|change| !change.key.starts_with(&group.0.to_be_bytes())) {
            return Err(damaged("the snapshot holds rows of another group"));
        }
        if has_ample_space {
            engine.preinsert_keys(&changes)?;
        }
        write_rows(engine, &changes)
    })?;
    let applied_state = applied_state.filter(|_| rest.is_empty());
    let applied_state = applied_state.ok_or_else(|| damaged("the snapshot is malformed"))?;
    engine.sync()?;
    Ok(engine.write(&[applied_state])?)
}

fn read_snapshot_file(
    file: &dyn File,
    length: u64,
    mut each: impl FnMut(&[u8]) -> Result<(), TablesError>,
) -> Result<(), TablesError> {
    let mut buffer = vec![0; FILE_READ_BYTES];
    let mut at = 0;
    while at < length {
        let count = usize::try_from(length - at).unwrap_or(FILE_READ_BYTES).min(FILE_READ_BYTES);
        file.read_at(at, &mut buffer[..count]).map_err(|error| classify_file_error(&error))?;
        each(&buffer[..count])?;
        at += count as u64;
    }
    Ok(())
}

/// Parses the complete rows at the start of `bytes` into `out`. Returns the number of bytes consumed.
fn parse_rows(bytes: &[u8], out: &mut Vec<Change>) -> usize {
    let mut at = 0;
    while let (Some(key), Some(value)) = (u32_at(bytes, at), u32_at(bytes, at + 4)) {
        let (key_at, value_at) = (at + 8, (at + 8).saturating_add(key as usize));
        let end = value_at.saturating_add(value as usize);
        let Some(value) = bytes.get(value_at..end) else { break };
        out.push(Change { key: bytes[key_at..value_at].to_vec(), value: Some(value.to_vec()) });
        at = end;
    }
    at
}

/// Deletes all rows of a group.
fn delete_group_rows(engine: &dyn TableEngine, group: ShardId) -> Result<(), TablesError> {
    let (from, to) = group_key_range(group);
    loop {
        let mut changes = Vec::new();
        engine.range(&from, &to, &mut |key, _| {
            changes.push(Change { key: key.to_vec(), value: None });
            if changes.len() < MAX_ROWS_PER_DELETE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if changes.is_empty() {
            return Ok(());
        }
        write_rows(engine, &changes)?;
    }
}

/// Writes rows without syncing each chunk. After a power failure, the caller must write them again.
pub(crate) fn write_rows(engine: &dyn TableEngine, changes: &[Change]) -> Result<(), TablesError> {
    Ok(split_into_write_chunks(changes).try_for_each(|chunk| engine.write_unsynced(chunk))?)
}
