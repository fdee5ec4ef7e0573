//! Replaces a group's rows with those of a received snapshot file.
//!
//! If the disk has no room for both the file and the rows, the file is installed from its end, and truncated after each
//! step. A marker row then records that the old rows are deleted, and that the rows beyond the file's end are durable.

use crate::checkpoint::AMPLE_SPACE_BYTES;
use crate::files::{File, Files};
use crate::record::u32_at;
use crate::snapshot::{SnapshotInstall, group_key_range, write_rows};
use crate::space::SPACE_PER_STORED_BYTE;
use crate::table_engine::{AppliedState, TableEngine, classify_file_error, install_marker_key};
use nightjar_base::ShardId;
use nightjar_shard::{Change, TablesError};
use std::io;
use std::ops::{ControlFlow, Range};

/// The number of bytes that are read from a snapshot file at a time.
const FILE_READ_BYTES: usize = 1 << 20;
/// The approximate number of bytes that are installed between two truncations of the file.
const STEP_BYTES: u64 = 8 << 20;
/// The free space that an installation needs in addition to its rows: one step, and four segments of sled.
pub(crate) const WORKING_SPACE_BYTES: u64 = STEP_BYTES + (32 << 20);
/// The maximum number of rows deleted in one write.
const MAX_ROWS_PER_DELETE: usize = 4096;

/// Whether a snapshot file of this length must be truncated during its installation.
pub(crate) fn must_truncate(files: &dyn Files, install: &SnapshotInstall) -> bool {
    let needed = SPACE_PER_STORED_BYTE * install.file_length + WORKING_SPACE_BYTES;
    install.file_length > STEP_BYTES && files.capacity().is_some() && files.free_space().is_ok_and(|free| free < needed)
}

/// Replaces a group's rows in the tables with those of the snapshot. An interrupted call can safely be repeated.
pub(crate) fn install_rows(
    files: &dyn Files,
    engine: &dyn TableEngine,
    (group, install): (ShardId, &SnapshotInstall),
    truncates: bool,
) -> Result<(), TablesError> {
    let name = install.file_name();
    let damaged = |what: &str| TablesError::Damaged(format!("{name}: {what}"));
    let failed = |error: io::Error| classify_file_error(&io::Error::new(error.kind(), format!("{name}: {error}")));
    let file = files.open(name).map_err(failed)?;
    let (marker_key, identity) = (install_marker_key(group), install.encode());
    let marker = engine.get(&marker_key)?;
    let saved_state = marker.as_ref().and_then(|marker| marker.strip_prefix(&identity[..]));
    let length = if saved_state.is_some() { file.length().map_err(failed)? } else { install.file_length };
    let Survey { checksum, steps, mut applied_state, has_foreign_rows } = survey(&*file, group, length)?;
    if let Some(value) = saved_state {
        applied_state = Some(Change { value: Some(value.to_vec()), ..AppliedState::default().to_row(group) });
    } else if checksum != install.checksum {
        return Err(damaged("the snapshot has an invalid checksum"));
    } else if has_foreign_rows {
        return Err(damaged("the snapshot holds rows of another group"));
    }
    let applied_state = applied_state.ok_or_else(|| damaged("the snapshot is malformed"))?;
    if saved_state.is_none() {
        delete_group_rows(engine, group)?;
    }
    let is_truncating = truncates || saved_state.is_some();
    let preinserts = is_truncating || files.free_space().is_ok_and(|free| free >= AMPLE_SPACE_BYTES + length);
    let install_range = |range| {
        read_rows(&*file, range, |_, mut rows| {
            rows.retain(|row| !AppliedState::is_applied_state_row(row, group));
            if preinserts {
                engine.preinsert_keys(&mut rows.iter().map(Change::as_row))?;
            }
            write_rows(engine, &rows)
        })
    };
    if is_truncating {
        let value = [&identity[..], applied_state.value.as_deref().unwrap_or_default()].concat();
        engine.sync()?;
        engine.write(&[Change { key: marker_key.clone(), value: Some(value) }])?;
        for step in steps.into_iter().rev() {
            install_range(step.clone())?;
            engine.sync()?;
            file.truncate(step.start).map_err(failed)?;
        }
    } else {
        install_range(0..length)?;
        engine.sync()?;
    }
    // The applied-state row is written last, so that an interrupted installation is repeated.
    let removed_marker = (is_truncating || marker.is_some()).then_some(Change { key: marker_key, value: None });
    Ok(engine.write(&Vec::from_iter([applied_state].into_iter().chain(removed_marker)))?)
}

/// The result of reading a snapshot file before it is installed.
struct Survey {
    checksum: u32,
    /// Consecutive ranges of the file that contain whole rows.
    steps: Vec<Range<u64>>,
    /// The applied-state row, if the file ends with it.
    applied_state: Option<Change>,
    has_foreign_rows: bool,
}

fn survey(file: &dyn File, group: ShardId, length: u64) -> Result<Survey, TablesError> {
    let (mut hasher, mut steps, mut position) = (crc32fast::Hasher::new(), Vec::<Range<u64>>::new(), 0);
    let (mut applied_state, mut has_foreign_rows) = (None, false);
    read_rows(file, 0..length, |bytes, mut rows| {
        hasher.update(bytes);
        let range = position..position + bytes.len() as u64;
        position = range.end;
        match steps.last_mut().filter(|step| step.end - step.start < STEP_BYTES) {
            Some(step) => step.end = range.end,
            None => steps.push(range),
        }
        applied_state = rows.pop_if(|last| position == length && AppliedState::is_applied_state_row(last, group));
        has_foreign_rows |= rows.iter().any(|row| !row.key.starts_with(&group.0.to_be_bytes()));
        Ok(())
    })?;
    Ok(Survey { checksum: hasher.finalize(), steps, applied_state, has_foreign_rows })
}

/// Passes the complete rows in `range` to `each` in batches, both encoded and decoded.
fn read_rows(
    file: &dyn File,
    range: Range<u64>,
    mut each: impl FnMut(&[u8], Vec<Change>) -> Result<(), TablesError>,
) -> Result<(), TablesError> {
    let mut buffer = Vec::new();
    for offset in range.clone().step_by(FILE_READ_BYTES) {
        let known = buffer.len();
        buffer.resize(known + (range.end - offset).min(FILE_READ_BYTES as u64) as usize, 0);
        file.read_at(offset, &mut buffer[known..]).map_err(|error| classify_file_error(&error))?;
        let mut rows = Vec::new();
        let parsed = parse_rows(&buffer, &mut rows);
        each(&buffer[..parsed], rows)?;
        buffer.drain(..parsed);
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::DiskFiles;
    use crate::group_log::EntryId;
    use crate::snapshot::{SnapshotFile, applied_state_chunk, push_row};
    use crate::table_engine::{EngineError, MemoryEngine};
    use nightjar_shard::{RowVisitor, Tables};
    use std::sync::atomic::{AtomicI64, Ordering};

    /// Tables that fail after a number of writes.
    struct FailingEngine(MemoryEngine, AtomicI64);

    impl Tables for FailingEngine {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
            self.0.get(key)
        }

        fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
            self.0.range(from, to, each)
        }
    }

    impl TableEngine for FailingEngine {
        fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
            match self.1.fetch_sub(1, Ordering::Relaxed) {
                ..=0 => Err(EngineError::Lost("killed".to_owned())),
                _ => self.0.write(chunk),
            }
        }

        fn reopen(&self) -> Result<(), EngineError> {
            Ok(())
        }
    }

    #[test]
    fn an_interrupted_installation_continues_from_its_truncated_file() {
        let (directory, group) = (tempfile::tempdir().unwrap(), ShardId(1));
        let files = DiskFiles::new(directory.path()).unwrap();
        let state = AppliedState { point: EntryId { term: 2, index: 9 }, ..AppliedState::default() };
        let row = |number: u16| ([[0, 1], number.to_be_bytes()].concat(), vec![number as u8; 12_000]);
        let mut file = SnapshotFile::create(&files, group).unwrap();
        for (key, value) in (1..2_500).map(row) {
            let mut chunk = Vec::new();
            push_row(&mut chunk, &key, &value);
            file.write(&chunk).unwrap();
        }
        file.write(&applied_state_chunk(group, &state)).unwrap();
        let install = file.finish(&files, state.point).unwrap();
        let engine = FailingEngine(MemoryEngine::default(), AtomicI64::new(0));
        engine.0.write(&[Change { key: row(0).0, value: Some(b"outdated".to_vec()) }]).unwrap();
        let mut lengths = std::collections::BTreeSet::new();
        // Each attempt may write more, and only the first ones ask for truncation.
        for writes in (0..).map(|attempt| attempt * attempt) {
            engine.1.store(writes, Ordering::Relaxed);
            if install_rows(&files, &engine, (group, &install), writes < 10).is_ok() {
                break;
            }
            assert_eq!(AppliedState::read(&engine, group).unwrap(), AppliedState::default());
            lengths.insert(files.open(install.file_name()).unwrap().length().unwrap());
        }
        assert!(lengths.len() > 1, "no attempt was interrupted after a truncation");
        assert_eq!(AppliedState::read(&engine, group).unwrap(), state);
        assert!((1..2_500).map(row).all(|(key, value)| engine.get(&key).unwrap() == Some(value)));
        assert_eq!([row(0).0, install_marker_key(group)].map(|key| engine.get(&key).unwrap()), [None, None]);
    }
}
