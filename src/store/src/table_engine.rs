//! The interface of the table engine, and the rows that belong to the store itself.

use crate::group_log::EntryId;
use crate::writer::STANDALONE_RAFT_TERM;
use bytes::Bytes;
use nightjar_base::{ChangedRow, FrozenRows, ShardId};
use nightjar_shard::{Change, Tables, TablesError};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

/// The database that stores the tables as rows ordered by key. Checkpoints, recovery, snapshot installations and
/// restores write to it.
pub(crate) trait TableEngine: Tables + Send + Sync {
    /// Applies `chunk` atomically. It is on disk when this returns.
    fn write(&self, chunk: &[Change]) -> Result<(), EngineError>;
    /// Applies `chunk` atomically. It is durable after the next [`Self::sync`]. Until then, a power failure may lose
    /// it, but does not affect previously synced data.
    fn write_unsynced(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.write(chunk)
    }
    /// Inserts the keys of `changes` ahead of their values, to reduce write amplification. `changes` must be sorted by
    /// key and written next. Until then their rows have arbitrary values, even after a crash.
    fn preinsert_keys(&self, _changes: &mut dyn Iterator<Item = ChangedRow<'_>>) -> Result<(), EngineError> {
        Ok(())
    }
    /// Returns when everything that was written is on disk.
    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }
    /// Preallocates disk space for `bytes` more, using at most `room` bytes.
    fn reserve(&self, _bytes: u64, _room: u64) -> io::Result<()> {
        Ok(())
    }
    /// Returns the disk space of the tables in bytes, and how much of that space is only preallocated.
    fn size(&self) -> (u64, u64) {
        (0, 0)
    }
    /// The disk space that the tables need even for very few rows.
    fn empty_file_bytes(&self) -> u64 {
        0
    }
    /// Reads every row if an earlier read has found damage. A normal start does not read message payloads, so without
    /// this check, a cluster node would never replace the damaged ones.
    fn verify_if_suspect(&self) -> Result<(), TablesError> {
        Ok(())
    }
    /// Closes and opens the tables again after an error.
    fn reopen(&self) -> Result<(), EngineError>;
    /// Releases the files and their lock. Later reads fail.
    fn close(&self) {}
    /// Starts a compaction or runs its next step. After an error, the caller must call [`Self::cancel_compaction`].
    fn compact(&self) -> Result<CompactionStep, EngineError> {
        Ok(CompactionStep::Finished)
    }
    /// Deletes the files of an unfinished compaction.
    fn cancel_compaction(&self) {}
    /// The disk space of an unfinished compaction.
    fn compaction_copy_bytes(&self) -> u64 {
        0
    }
    /// Makes dead space reusable, with this many small writes that change no row.
    fn clean(&self, _writes: usize) -> Result<(), EngineError> {
        Ok(())
    }
}

/// The result of [`TableEngine::compact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionStep {
    /// Some rows were copied, and more steps are needed.
    Copied,
    /// The copy has replaced the tables.
    Finished,
}

/// Why a chunk was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    /// The write can be repeated after [`TableEngine::reopen`].
    #[error(transparent)]
    Retry(#[from] TablesError),
    /// A disk write has failed, so earlier writes may be lost too. Only recovery from the journal can repair that.
    #[error("{0}")]
    Lost(String),
}

impl From<EngineError> for TablesError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Retry(error) => error,
            EngineError::Lost(what) => Self::Unavailable(what),
        }
    }
}

/// Classifies an error of a file that the tables are read from.
pub(crate) fn classify_file_error(error: &io::Error) -> TablesError {
    if is_environment_error(error) {
        TablesError::Unavailable(error.to_string())
    } else {
        TablesError::Damaged(error.to_string())
    }
}

/// Whether the error comes from the environment, regardless of the file's content. The other error kinds can result
/// from damaged lengths, offsets or names. sled's lock error has kind `Other`, but does not indicate damage.
fn is_environment_error(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, Other, UnexpectedEof};
    !matches!(error.kind(), InvalidData | InvalidInput | NotFound | Other | UnexpectedEof)
        || error.to_string().starts_with("could not acquire lock")
}

/// The maximum number of rows in one atomic write. Small writes keep the engine's memory small and its readers' waits
/// short, but each write costs sled two round trips to the disk.
const MAX_CHUNK_ROWS: usize = 256;
/// The maximum size of the keys and values in one atomic write, for the same reasons as `MAX_CHUNK_ROWS`. A single row
/// may exceed this limit.
const MAX_CHUNK_BYTES: usize = 256 << 10;

/// The number of leading `rows` that form one chunk. It is at least 1, unless there are no rows.
fn chunk_length<'a>(rows: impl Iterator<Item = ChangedRow<'a>>) -> usize {
    let mut bytes = 0;
    let fits = |(position, (key, value)): &(usize, ChangedRow<'_>)| {
        bytes += key.len() + value.map_or(0, <[u8]>::len);
        bytes <= MAX_CHUNK_BYTES || *position == 0
    };
    rows.take(MAX_CHUNK_ROWS).enumerate().take_while(fits).count()
}

/// Splits `changes` into chunks for [`TableEngine::write`].
pub(crate) fn split_into_write_chunks(changes: &[Change]) -> impl Iterator<Item = &[Change]> {
    let mut rest = changes;
    std::iter::from_fn(move || {
        let (chunk, after) = rest.split_at(chunk_length(rest.iter().map(Change::as_row)));
        rest = after;
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// Like [`split_into_write_chunks`]. The chunks are copied lazily, because together they are as large as all changes.
pub(crate) fn copy_into_write_chunks(rows: &FrozenRows) -> impl Iterator<Item = Vec<Change>> {
    let mut rest = rows.iter();
    std::iter::from_fn(move || {
        let length = chunk_length(rest.clone());
        let copy = |(key, value): ChangedRow<'_>| Change { key: key.to_vec(), value: value.map(<[u8]>::to_vec) };
        (length > 0).then(|| rest.by_ref().take(length).map(copy).collect())
    })
}

/// Prefix of the store's own keys. Keys of shards begin with the shard's number, which is lower.
const STORE_KEY_PREFIX: [u8; 2] = [0xff, 0xff];
/// The format version of the rows that belong to the store itself rather than to a shard.
const STORE_ROW_FORMAT: u8 = 1;
/// Format of the applied-state row of a replicated group.
const APPLIED_STATE_FORMAT: u8 = 2;

/// Node ID and number of shards, as stored in the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreIdentity {
    pub(crate) node_id: u64,
    pub(crate) shard_count: u16,
}

fn identity_key() -> Vec<u8> {
    [STORE_KEY_PREFIX.as_slice(), b"identity"].concat()
}

fn applied_state_key(shard: ShardId) -> Vec<u8> {
    [STORE_KEY_PREFIX.as_slice(), b"checkpoint", &shard.0.to_be_bytes()].concat()
}

/// The key of the row that marks a partly installed snapshot, whose file has been truncated.
pub(crate) fn install_marker_key(group: ShardId) -> Vec<u8> {
    [STORE_KEY_PREFIX.as_slice(), b"install", &group.0.to_be_bytes()].concat()
}

impl StoreIdentity {
    pub(crate) fn to_row(self) -> Change {
        let value =
            [&[STORE_ROW_FORMAT], self.node_id.to_le_bytes().as_slice(), &self.shard_count.to_le_bytes()].concat();
        Change { key: identity_key(), value: Some(value) }
    }

    pub(crate) fn read(tables: &dyn Tables) -> Result<Option<Self>, TablesError> {
        let key = identity_key();
        let Some(value) = tables.get(&key)? else { return Ok(None) };
        let fields = parse_fields::<10>(&key, &value)?;
        let (node, shards) = fields.split_at(8);
        Ok(Some(Self { node_id: parse_number(node), shard_count: u16::from_le_bytes([shards[0], shards[1]]) }))
    }
}

/// The last applied entry of a group, and its members at that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The last applied entry.
    pub point: EntryId,
    /// The group's members as of that entry, encoded by the cluster; empty on a standalone node.
    pub members: Bytes,
}

impl AppliedState {
    /// The applied state of a standalone node.
    pub(crate) fn standalone(index: u64) -> Self {
        Self { point: EntryId { term: STANDALONE_RAFT_TERM, index }, members: Bytes::new() }
    }

    /// The row that stores this state. A checkpoint writes it after all other rows are synced. A standalone node uses
    /// the older format.
    pub(crate) fn to_row(&self, group: ShardId) -> Change {
        let mut value = vec![STORE_ROW_FORMAT];
        value.extend_from_slice(&self.point.index.to_le_bytes());
        if !self.members.is_empty() || self.point.term != STANDALONE_RAFT_TERM {
            value[0] = APPLIED_STATE_FORMAT;
            value.extend_from_slice(&self.point.term.to_le_bytes());
            value.extend_from_slice(&self.members);
        }
        Change { key: applied_state_key(group), value: Some(value) }
    }

    /// Reads the applied state of a group's rows. Returns the default if the group has no checkpoint.
    pub(crate) fn read(tables: &dyn Tables, group: ShardId) -> Result<Self, TablesError> {
        let key = applied_state_key(group);
        let Some(value) = tables.get(&key)? else { return Ok(Self::default()) };
        if value.first() != Some(&APPLIED_STATE_FORMAT) {
            return Ok(Self::standalone(parse_number(&parse_fields::<8>(&key, &value)?)));
        }
        let fields = value.get(1..17).ok_or_else(|| TablesError::corrupt(&key, "wrong length"))?;
        let point = EntryId { index: parse_number(&fields[..8]), term: parse_number(&fields[8..]) };
        Ok(Self { point, members: Bytes::copy_from_slice(&value[17..]) })
    }

    /// Whether `change` is the applied-state row of `group`.
    pub(crate) fn is_applied_state_row(change: &Change, group: ShardId) -> bool {
        change.key == applied_state_key(group)
    }
}

fn parse_fields<const N: usize>(key: &[u8], value: &[u8]) -> Result<[u8; N], TablesError> {
    match value.split_first() {
        Some((&STORE_ROW_FORMAT, rest)) => rest.try_into().map_err(|_| TablesError::corrupt(key, "wrong length")),
        Some((&found, _)) if found > STORE_ROW_FORMAT => Err(TablesError::newer(key, found, STORE_ROW_FORMAT)),
        _ => Err(TablesError::corrupt(key, "unknown format")),
    }
}

fn parse_number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |value, &byte| value << 8 | u64::from(byte))
}

/// Tables in memory, for `durability = "memory"` and for tests.
#[derive(Default)]
pub(crate) struct MemoryEngine {
    rows: RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl Tables for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        Tables::get(&*self.rows.read_recursive(), key)
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), TablesError> {
        Tables::range(&*self.rows.read_recursive(), from, to, each)
    }
}

impl TableEngine for MemoryEngine {
    fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
        let mut rows = self.rows.write();
        for change in chunk {
            match &change.value {
                Some(value) => rows.insert(change.key.clone(), value.clone()),
                None => rows.remove(&change.key),
            };
        }
        Ok(())
    }

    fn reopen(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn change(n: usize, size: usize) -> Change {
        Change { key: n.to_be_bytes().to_vec(), value: Some(vec![0; size]) }
    }

    #[test]
    fn chunks_respect_their_limits_and_the_order() {
        let changes: Vec<Change> = (0..1000).map(|n| change(n, n * 37 % 9000)).collect();
        let cut: Vec<&[Change]> = split_into_write_chunks(&changes).collect();
        assert_eq!(cut.concat(), changes);
        let frozen: FrozenRows = changes.iter().cloned().collect();
        assert_eq!(copy_into_write_chunks(&frozen).collect::<Vec<_>>(), cut);
        for chunk in cut {
            let bytes: usize = chunk.iter().map(|c| c.key.len() + c.value.as_ref().unwrap().len()).sum();
            assert!(chunk.len() <= MAX_CHUNK_ROWS && bytes <= MAX_CHUNK_BYTES);
        }
        assert_eq!(split_into_write_chunks(&[change(1, MAX_CHUNK_BYTES + 1), change(2, 1)]).count(), 2);
        assert_eq!(split_into_write_chunks(&[]).count(), 0);
    }

    #[test]
    fn environment_errors_are_not_damage() {
        use rustix::io::Errno;
        let is_damage = |error: io::Error| matches!(classify_file_error(&error), TablesError::Damaged(_));
        for errno in [Errno::NOSPC, Errno::ACCESS, Errno::MFILE, Errno::IO, Errno::ROFS, Errno::DQUOT] {
            assert!(!is_damage(errno.into()), "{errno}");
        }
        assert!(!is_damage(io::Error::other("could not acquire lock on \"db\"")));
        assert!(is_damage(Errno::INVAL.into()) && is_damage(Errno::NOENT.into()));
        assert!(is_damage(io::ErrorKind::UnexpectedEof.into()) && is_damage(io::Error::other("no segment")));
    }

    #[test]
    fn rows_of_the_store_survive_a_round_trip() {
        let engine = MemoryEngine::default();
        assert_eq!(StoreIdentity::read(&engine).unwrap(), None);
        assert_eq!(AppliedState::read(&engine, ShardId(3)).unwrap(), AppliedState::default());
        let identity = StoreIdentity { node_id: u64::MAX - 5, shard_count: 16 };
        let (standalone, point) = (AppliedState::standalone(0x0102_0304_0506), EntryId { term: 77, index: 1 << 40 });
        let replicated = AppliedState { point, members: Bytes::from_static(b"members") };
        engine.write(&[identity.to_row(), standalone.to_row(ShardId(3)), replicated.to_row(ShardId(5))]).unwrap();
        assert_eq!(StoreIdentity::read(&engine).unwrap(), Some(identity));
        assert_eq!(AppliedState::read(&engine, ShardId(3)).unwrap(), standalone);
        assert_eq!(AppliedState::read(&engine, ShardId(5)).unwrap(), replicated);
        assert_eq!(AppliedState::read(&engine, ShardId(4)).unwrap(), AppliedState::default());
        let row = standalone.to_row(ShardId(3));
        assert_eq!(
            row.value.as_ref().map(|value| (value[0], value.len())),
            Some((1, 9)),
            "the released format is unchanged"
        );
    }

    #[test]
    fn a_row_of_a_newer_format_is_refused() {
        let engine = MemoryEngine::default();
        engine.write(&[Change { key: identity_key(), value: Some(vec![9, 1, 2]) }]).unwrap();
        assert!(matches!(StoreIdentity::read(&engine), Err(TablesError::Newer { found: 9, .. })));
    }
}
