//! Copies the live rows into a new sled directory, and replaces the old directory with it.
//!
//! ```text
//! sled + sled.compacting ─► sled.replaced + sled.compacting ─► sled.replaced + sled ─► sled
//! ```
//! The rows are copied in key order. A write to a key that was already copied goes to both databases. Nothing is
//! written between the last sync of the copy and the sync of the renames, so after a crash either directory is
//! complete.

use super::{STREAMING_CACHE_BYTES, SledEngine, is_sync_due, open, wait_until_closed};
use crate::files::{remove_in_steps, sync_directory};
use crate::table_engine::{CompactionStep, EngineError, TableEngine, classify_file_error, split_into_write_chunks};
use nightjar_shard::{Change, TablesError};
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const COPY_DIRECTORY_EXTENSION: &str = "compacting";
const REPLACED_DIRECTORY_EXTENSION: &str = "replaced";
/// The number of copied bytes at which a compaction step ends. Smaller steps cost more, because each step rewrites the
/// last page of the previous one.
const MAX_STEP_BYTES: usize = 1 << 20;
/// The maximum number of rows that one compaction step copies.
const MAX_STEP_ROWS: usize = 1024;
/// sled rewrites a page when it splits it. From this average row size on, it is cheaper to insert the keys first.
const MIN_PREINSERT_ROW_BYTES: usize = 128;

/// Whether `name` is one of sled's directories in a data directory.
pub(crate) fn is_database_directory(name: &str) -> bool {
    name == "sled"
        || matches!(name.strip_prefix("sled."), Some(COPY_DIRECTORY_EXTENSION | REPLACED_DIRECTORY_EXTENSION))
}

/// The disk space of the copy that a compaction of the database in `directory` is filling.
pub(super) fn copy_bytes(directory: &Path) -> u64 {
    fs::metadata(directory.with_extension(COPY_DIRECTORY_EXTENSION).join("db")).map_or(0, |file| file.blocks() * 512)
}

/// The new database that a running compaction is filling.
pub(super) struct PartialCopy {
    target: Box<SledEngine>,
    /// The last key that was copied. The copy contains all rows up to this key.
    last_copied_key: Option<Vec<u8>>,
    /// The error after which the copy may differ from the original database, if one has occurred.
    error: Option<String>,
}

impl PartialCopy {
    /// Repeats a write to the original database in the copy, for those rows whose keys have already been copied.
    pub(super) fn mirror_write(&mut self, chunk: &[Change]) {
        let (Some(last_key), None) = (&self.last_copied_key, &self.error) else { return };
        let written = self.write(chunk.iter().filter(|row| row.key <= *last_key));
        self.error = written.err().map(|error| error.to_string());
    }

    /// Marks the copy as unreliable, so that the next compaction step fails.
    pub(super) fn invalidate(&mut self, reason: String) {
        self.error.get_or_insert(reason);
    }

    /// Writes rows to the copy one at a time. A batch would take sled's process-wide lock, which blocks the readers of
    /// the original database.
    fn write<'a>(&self, rows: impl Iterator<Item = &'a Change>) -> Result<(), EngineError> {
        self.target.write_exclusive(|open| {
            with_periodic_yields(rows).try_for_each(|Change { key, value }| {
                let previous = match value {
                    Some(value) => open.database.insert(key, value.as_slice())?,
                    None => open.database.remove(key)?,
                };
                open.register_cache_access(key, value.as_deref().or(previous.as_deref()).map_or(0, <[u8]>::len))
            })
        })?;
        self.target.flush(is_sync_due)
    }

    fn append(&mut self, rows: &[Change], bytes: usize) -> Result<(), EngineError> {
        if bytes >= rows.len() * MIN_PREINSERT_ROW_BYTES {
            let keys: Vec<_> =
                rows.iter().map(|row| Change { key: row.key.clone(), value: Some(Vec::new()) }).collect();
            split_into_write_chunks(&keys).try_for_each(|chunk| self.write(chunk.iter()))?;
        }
        split_into_write_chunks(rows).try_for_each(|chunk| self.write(chunk.iter()))?;
        self.last_copied_key = rows.last().map(|row| row.key.clone());
        Ok(())
    }
}

impl SledEngine {
    pub(super) fn run_compaction_step(&self) -> Result<CompactionStep, EngineError> {
        let mut slot = self.compaction_copy.lock();
        let mut copy = slot.take().map_or_else(|| self.create_compaction_copy(), Ok)?;
        if let Some(error) = copy.error {
            return Err(TablesError::Unavailable(error).into());
        }
        let (rows, bytes) = self.rows_after(copy.last_copied_key.as_deref())?;
        if !rows.is_empty() {
            // A failed write to the copy is not fatal, because nothing depends on the copy yet.
            copy.append(&rows, bytes).map_err(TablesError::from)?;
            *slot = Some(copy);
            return Ok(CompactionStep::Copied);
        }
        self.replace_with(*copy.target)?;
        drop(slot);
        self.discard_compaction_copy();
        Ok(CompactionStep::Finished)
    }

    /// Ends a compaction, and deletes the directory that is not in use.
    pub(super) fn discard_compaction_copy(&self) {
        *self.compaction_copy.lock() = None;
        if let Err(error) = clean_up_interrupted_compaction(&self.directory) {
            tracing::warn!(
                %error, directory = %self.directory.display(), "cannot delete the files left by a compaction"
            );
        }
    }

    fn create_compaction_copy(&self) -> Result<PartialCopy, TablesError> {
        check_directory_replaceable(&self.directory)
            .and_then(|()| clean_up_interrupted_compaction(&self.directory))
            .map_err(|error| unavailable_error(&error))?;
        let target = Self::open(&self.directory.with_extension(COPY_DIRECTORY_EXTENSION), STREAMING_CACHE_BYTES)?;
        Ok(PartialCopy { target: Box::new(target), last_copied_key: None, error: None })
    }

    /// Reads the rows after `key` that the next compaction step copies. Returns them with their total size.
    fn rows_after(&self, key: Option<&[u8]>) -> Result<(Vec<Change>, usize), TablesError> {
        self.read(|open| {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            let start = key.map_or(Bound::Unbounded, Bound::Excluded);
            for row in
                with_periodic_yields(open.database.range::<&[u8], _>((start, Bound::Unbounded)).take(MAX_STEP_ROWS))
            {
                let (key, value) = row?;
                open.register_cache_access(&key, value.len())?;
                bytes += key.len() + value.len();
                rows.push(Change { key: key.to_vec(), value: Some(value.to_vec()) });
                if bytes >= MAX_STEP_BYTES {
                    break;
                }
            }
            Ok((rows, bytes))
        })
    }

    /// Switches to the complete `copy`. The caller excludes writers. Readers use the old database until the new one is
    /// open.
    fn replace_with(&self, copy: Self) -> Result<(), EngineError> {
        copy.sync().map_err(TablesError::from)?;
        let copy_end = copy.read(|open| Ok(open.database.log_end_offset()))?;
        let (current, copied) = (&self.directory, copy.directory.clone());
        let replaced = current.with_extension(REPLACED_DIRECTORY_EXTENSION);
        // sled remembers its path, so the copy has to be opened again under its final name.
        drop(copy);
        wait_until_closed(&copied).map_err(|error| unavailable_error(&error))?;
        // Open the parent directory in advance, so that a rollback does not need a free file descriptor.
        let parent = File::open(parent_of(current)).map_err(|error| unavailable_error(&error))?;
        let rename = |from: &Path, to: &Path| fs::rename(from, to).and_then(|()| parent.sync_all());
        let renamed = rename(current, &replaced).and_then(|()| rename(&copied, current));
        let opened =
            renamed.map_err(|error| classify_file_error(&error)).and_then(|()| Ok(open(current, self.cache_bytes)?));
        // Check the length of the copy's log, because sled silently treats damage as the end of its log.
        let verified = opened.and_then(|new| match new.database.log_end_offset() >= copy_end {
            true => Ok(new),
            false => Err(TablesError::Unavailable("the disk did not return all of the copy".to_owned())),
        });
        let roll_back = || -> io::Result<()> {
            if !copied.try_exists()? {
                rename(current, &copied)?;
            }
            if replaced.try_exists()? { rename(&replaced, current) } else { Ok(()) }
        };
        match verified {
            Ok(new) => {
                let old = self.open.write().replace(new);
                // Close the old database only after releasing the lock, because closing takes time.
                drop(old);
                Ok(())
            }
            Err(error) => Err(match roll_back() {
                Ok(()) => error.into(),
                Err(cause) => EngineError::Lost(format!(
                    "the compaction of {} failed ({error}) and could not be rolled back: {cause}",
                    current.display()
                )),
            }),
        }
    }
}

/// Offers the CPU to other threads every few rows. On a machine with few cores, an acknowledgement would otherwise wait
/// for a whole time slice.
fn with_periodic_yields<T>(rows: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    const ROWS_PER_YIELD: usize = 32;
    rows.enumerate().map(|(number, row)| {
        if number % ROWS_PER_YIELD == ROWS_PER_YIELD - 1 {
            std::thread::yield_now();
        }
        row
    })
}

fn unavailable_error(error: &io::Error) -> TablesError {
    TablesError::Unavailable(error.to_string())
}

fn parent_of(directory: &Path) -> &Path {
    directory.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

/// Fails if the operator has put the database on another volume. A compaction would move it back.
fn check_directory_replaceable(directory: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(directory)?;
    if metadata.is_dir() && metadata.dev() == fs::metadata(parent_of(directory))?.dev() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} is a symbolic link or a mount point: link or mount the whole data directory instead",
        directory.display()
    )))
}

/// Cleans up after a compaction that was interrupted at any point: leaves the complete database in `directory`, and
/// deletes the other one.
pub(super) fn clean_up_interrupted_compaction(directory: &Path) -> io::Result<()> {
    if directory.extension().is_some() {
        // `directory` is the compaction's own copy, which has nothing to clean up.
        return Ok(());
    }
    let (copied, replaced) =
        (directory.with_extension(COPY_DIRECTORY_EXTENSION), directory.with_extension(REPLACED_DIRECTORY_EXTENSION));
    match (directory.try_exists()?, copied.try_exists()?, replaced.try_exists()?) {
        (_, false, false) => return Ok(()),
        (false, _, true) => fs::rename(&replaced, directory)?,
        // An older version was started between the two renames, and has created an empty database.
        (true, true, true) => {
            let (directory, replaced) = (directory.display(), replaced.display());
            let advice = format!("a compaction was interrupted and the data is in {replaced}: move {directory} away");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, advice));
        }
        _ => {}
    }
    // Sync the renames first, so that a power cut cannot undo them after the unused database is deleted.
    sync_directory(parent_of(directory))?;
    for unused in [copied, replaced].iter().filter(|unused| unused.exists()) {
        // Ignore errors here, because `remove_dir_all` reports any that matter.
        let _ = remove_in_steps(&unused.join("db"));
        fs::remove_dir_all(unused)?;
    }
    sync_directory(parent_of(directory))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::simulated_disk::Random;
    use nightjar_shard::Tables;
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;

    type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

    fn rows_of(engine: &SledEngine) -> Rows {
        let mut rows = Rows::new();
        let mut each = |key: &[u8], value: &[u8]| {
            rows.insert(key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        };
        engine.range(&[], &[0xff; 9], &mut each).unwrap();
        rows
    }

    fn write_random_changes(engine: &SledEngine, model: &mut Rows, random: &mut Random) {
        let mut chunk = Vec::new();
        for _ in 0..50 {
            let key = random.below(2_000).to_be_bytes().to_vec();
            let value = (random.below(4) > 0).then(|| vec![random.next() as u8; random.below(6_000) as usize]);
            match &value {
                Some(value) => model.insert(key.clone(), value.clone()),
                None => model.remove(&key),
            };
            chunk.push(Change { key, value });
        }
        engine.write(&chunk).unwrap();
    }

    fn sorted_file_names(directory: &Path) -> Vec<String> {
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn writes_between_the_steps_are_in_the_compacted_database() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("sled");
        let (engine, mut model, mut random) = (SledEngine::open(&path, 1 << 20).unwrap(), Rows::new(), Random(7));
        (0..100).for_each(|_| write_random_changes(&engine, &mut model, &mut random));
        let (before, mut steps) = (engine.size().0, 0);
        while engine.compact().unwrap() != CompactionStep::Finished {
            write_random_changes(&engine, &mut model, &mut random);
            steps += 1;
        }
        assert!(steps > 3 && engine.size().0 < before, "{steps} steps, {before} to {:?}", engine.size());
        assert_eq!(sorted_file_names(data.path()), ["sled"]);
        write_random_changes(&engine, &mut model, &mut random);
        drop(engine);
        wait_until_closed(&path).unwrap();
        assert!(rows_of(&SledEngine::open(&path, 1 << 20).unwrap()) == model);
    }

    #[test]
    fn a_damaged_copy_does_not_replace_the_database() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("sled");
        let (engine, mut model, mut random) = (SledEngine::open(&path, 1 << 20).unwrap(), Rows::new(), Random(8));
        write_random_changes(&engine, &mut model, &mut random);
        assert!(matches!(engine.compact(), Ok(CompactionStep::Copied)));
        let copy = File::options().write(true).open(data.path().join("sled.compacting/db")).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&copy, b"damage", copy.metadata().unwrap().len() / 2).unwrap();
        assert!(matches!(engine.compact(), Err(EngineError::Retry(_))));
        engine.cancel_compaction();
        write_random_changes(&engine, &mut model, &mut random);
        drop(engine);
        wait_until_closed(&path).unwrap();
        assert!(rows_of(&SledEngine::open(&path, 1 << 20).unwrap()) == model);
    }

    #[test]
    fn cleanup_keeps_the_complete_database_after_any_interruption() {
        for (found, kept) in [
            (&["sled", "sled.compacting"][..], Some("sled")),
            (&["sled.replaced", "sled.compacting"], Some("sled.replaced")),
            (&["sled.replaced", "sled"], Some("sled")),
            (&["sled", "sled.replaced", "sled.compacting"], None),
        ] {
            let data = tempfile::tempdir().unwrap();
            for name in found {
                assert!(is_database_directory(name));
                fs::create_dir(data.path().join(name)).unwrap();
                fs::write(data.path().join(name).join("db"), name).unwrap();
            }
            let content = clean_up_interrupted_compaction(&data.path().join("sled"))
                .and_then(|()| fs::read(data.path().join("sled/db")));
            assert_eq!(content.ok().as_deref(), kept.map(str::as_bytes));
            assert_eq!(sorted_file_names(data.path()).len(), if kept.is_some() { 1 } else { 3 });
        }
    }

    #[test]
    fn a_linked_database_is_not_moved() {
        let (data, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(other.path(), data.path().join("sled")).unwrap();
        let engine = SledEngine::open(&data.path().join("sled"), 1 << 20).unwrap();
        assert!(engine.compact().unwrap_err().to_string().contains("symbolic link"));
    }
}
