//! The table engine on sled. No other module uses sled directly.
//!
//! This module works around these problems of sled 0.34.7:
//!
//! - `flush` returns before the data is durable, so the engine also syncs the file through its own handle.
//! - A crash during startup can leave a partial snapshot that prevents sled from opening.
//! - A damaged file can cause a panic.
//! - After a failed write, every call returns that error until sled is reopened. The engine reopens sled only after a
//!   full disk or a panic. After any other write error, sled would read the lost data from the page cache, depend on
//!   it, and never write it again.
//! - A failed read is treated as the end of the log. See [`failed_reads`].
//! - The cache respects its size limit only if pages are accessed often.
//! - Deleted data keeps its space until further writes arrive. See [`cleaning`].

mod cleaning;
mod compaction;
mod errors;
mod failed_reads;
mod files;

pub(crate) use compaction::is_database_directory;
pub(crate) use errors::OpenError;
pub use failed_reads::install_recovery_guard;
pub(crate) use files::{delete_database, wait_until_closed};

use super::files::{drop_cached_pages, is_disk_full, sync_directory};
use crate::table_engine::{CompactionStep, EngineError, TableEngine};
use compaction::PartialCopy;
use errors::{catch_errors, catch_panic, database_closed_error, fatal_write_error, tables_error};
use failed_reads::{FailedRead, stop_at_failed_read};
use files::{preallocate_segments, remove_unfinished_snapshots, restrict_permissions};
use nightjar_base::ChangedRow;
use nightjar_platform::{disk, entropy};
use nightjar_shard::{Change, Tables, TablesError};
use parking_lot::{Mutex, RwLock};
use std::fs::DirBuilder;
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};

/// The length of sled's segments. It is large because sled stores a page above a quarter of a segment in a separate
/// file, which it never syncs. A page can have more than 16 rows, with topics of up to 64 KiB.
const SLED_SEGMENT_BYTES: usize = 8 << 20;
/// A nearly empty database cycles through four segments.
pub(crate) const EMPTY_FILE_BYTES: u64 = 4 * SLED_SEGMENT_BYTES as u64;
/// sled's log is synced whenever its end passes a multiple of this size, which includes every segment boundary. That is
/// needed because sled overwrites an old segment as soon as its rows are in a completed segment, even an unsynced one.
/// sled never overwrites a segment within a batch, which matters because even a few small rows can cause pages of large
/// rows to be rewritten.
const SYNC_INTERVAL_BYTES: i64 = SLED_SEGMENT_BYTES as i64 / 4;
/// The value size from which a new row is preinserted: its key is inserted first, and its value follows after the page
/// splits. sled rewrites a whole page when it splits it, so a run of new rows would otherwise be written several times.
const LARGE_ROW_BYTES: usize = 2048;
/// The minimum length of a run of new large rows for which the keys are preinserted.
const MIN_PREINSERT_ROWS: usize = 8;
/// The number of keys that are preinserted between two flushes. They split at most 9 pages, and each split moves at
/// most two old pages, so they write far less than a segment.
const KEYS_PER_FLUSH: usize = 64;

/// The cache size for rows that are written once and read once, in order. It keeps memory independent of the table
/// size.
pub(crate) const STREAMING_CACHE_BYTES: u64 = 256 << 10;
/// sled evicts pages only after about 16,000 accesses, regardless of the cache size. A scan accesses each page once, so
/// it could keep a gigabyte cached. The engine therefore adds one lookup for every this many bytes of a row that it
/// reads or writes, or of the page loaded for that row: a small row may share a page with 16 large ones. sled does not
/// report page sizes, but it reads in the calling thread, whose read bytes can be measured.
const BYTES_PER_CACHE_ACCESS: usize = 1024;
/// The number of accesses to one page after which sled's cache has registered it.
const MAX_CACHE_ACCESSES_PER_ROW: usize = 64;
/// An empty file in sled's directory that records that a read has found damage.
const DAMAGE_MARKER_FILE: &str = "verify-at-startup";

/// The table engine that stores rows in the default tree of a sled database.
pub(crate) struct SledEngine {
    directory: PathBuf,
    cache_bytes: u64,
    open: RwLock<Option<OpenDatabase>>,
    /// The partial copy of the running compaction, if any. Every writer holds this lock, and takes it before `open`.
    compaction_copy: Mutex<Option<PartialCopy>>,
}

struct OpenDatabase {
    database: Database,
    /// A second handle to sled's data file. Syncing it also syncs what sled has written through its own handle.
    file: std::fs::File,
    /// The end of sled's log at the last sync.
    synced_log_end: AtomicI64,
}

/// A sled database that never panics on drop. Closing flushes, which may hit an old or a new error. Such errors do not
/// matter, because only synced data counts.
struct Database(Option<sled::Db>);

impl Database {
    /// The end of the written part of sled's log. The result of `flush` omits what sled's own threads have written.
    fn log_end_offset(&self) -> i64 {
        self.context.pagecache.log.stable_offset() + 1
    }
}

impl std::ops::Deref for Database {
    type Target = sled::Db;

    fn deref(&self) -> &sled::Db {
        self.0.as_ref().expect("the database is taken only on drop")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = catch_panic(|| drop(self.0.take()));
    }
}

impl OpenDatabase {
    /// Makes sled's cache account for `bytes` that were read or written for `key`. See [`BYTES_PER_CACHE_ACCESS`].
    fn register_cache_access(&self, key: &[u8], bytes: usize) -> Result<(), sled::Error> {
        (0..MAX_CACHE_ACCESSES_PER_ROW.min(bytes / BYTES_PER_CACHE_ACCESS))
            .try_for_each(|_| self.database.contains_key(key).map(drop))
    }

    /// Runs a write. A disk error is fatal. After any other error, the write can be retried once sled is reopened.
    fn write(&self, work: impl FnOnce(&Self) -> Result<(), sled::Error>) -> Result<(), EngineError> {
        match catch_panic(|| work(self))? {
            Err(sled::Error::Io(error)) if !is_disk_full(&error) => Err(fatal_write_error(&error)),
            Err(error) => Err(tables_error(error).into()),
            Ok(()) => Ok(()),
        }
    }
}

/// Whether the log must be synced, given its current end and its end at the last sync. See [`SYNC_INTERVAL_BYTES`].
fn is_sync_due(log_end: i64, synced_log_end: i64) -> bool {
    log_end / SYNC_INTERVAL_BYTES != synced_log_end / SYNC_INTERVAL_BYTES
}

fn sync_data_file(file: &std::fs::File) -> Result<(), EngineError> {
    file.sync_data().map_err(|error| fatal_write_error(&error))
}

impl SledEngine {
    /// Opens or creates the tables in `directory`.
    pub(crate) fn open(directory: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        compaction::clean_up_interrupted_compaction(directory)?;
        let open = open(directory, cache_bytes)?;
        Ok(Self {
            directory: directory.to_owned(),
            cache_bytes,
            open: RwLock::new(Some(open)),
            compaction_copy: Mutex::default(),
        })
    }

    /// Opens the tables in the state that precedes damage in their newest segment. sled rejects such a directory
    /// because its snapshot is newer than its log, so this opens a temporary copy without snapshots, and then unlinks
    /// the copy.
    pub(crate) fn open_before_damage(directory: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        let copy = std::env::temp_dir().join(format!("nightjar-tables-{:016x}", entropy::u64()));
        DirBuilder::new().mode(0o700).create(&copy)?;
        let copied =
            ["conf", "db"].iter().try_for_each(|name| std::fs::copy(directory.join(name), copy.join(name)).map(drop));
        let opened = copied.map_err(OpenError::from).and_then(|()| Self::open(&copy, cache_bytes));
        std::fs::remove_dir_all(&copy)?;
        opened
    }

    fn apply_changes(&self, chunk: &[Change]) -> Result<(), EngineError> {
        let mut batch = sled::Batch::default();
        for change in chunk {
            match &change.value {
                Some(value) => batch.insert(change.key.as_slice(), value.as_slice()),
                None => batch.remove(change.key.as_slice()),
            }
        }
        let mut copy = self.compaction_copy.lock();
        let applied = self.write_exclusive(|open| {
            open.database.apply_batch(batch)?;
            let loaded = disk::bytes_read_since_last_call().unwrap_or(0) / chunk.len().max(1);
            chunk.iter().try_for_each(|row| {
                open.register_cache_access(&row.key, loaded.max(row.value.as_ref().map_or(0, Vec::len)))
            })
        });
        match (&mut *copy, &applied) {
            (Some(copy), Ok(())) => copy.mirror_write(chunk),
            (Some(copy), Err(error)) => copy.invalidate(error.to_string()),
            (None, _) => {}
        }
        applied
    }

    /// Flushes sled's buffers. Then syncs if `is_due` holds for the log's current end and its end at the last sync.
    fn flush(&self, is_due: impl FnOnce(i64, i64) -> bool) -> Result<(), EngineError> {
        let open = self.open.read_recursive();
        let open = open.as_ref().ok_or_else(|| tables_error(database_closed_error()))?;
        open.write(|open| open.database.flush().map(drop))?;
        let log_end = open.database.log_end_offset();
        if is_due(log_end, open.synced_log_end.load(Ordering::Relaxed)) {
            sync_data_file(&open.file)?;
            open.synced_log_end.store(log_end, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Runs a write under the exclusive lock, because concurrent reads and writes have caused deadlocks in sled.
    fn write_exclusive(&self, work: impl FnOnce(&OpenDatabase) -> Result<(), sled::Error>) -> Result<(), EngineError> {
        self.open.write().as_ref().ok_or_else(|| tables_error(database_closed_error()))?.write(work)
    }

    /// The number of leading `keys` that are new and have no existing row between them.
    fn count_new_keys(&self, keys: &[&[u8]]) -> Result<usize, TablesError> {
        self.read(|open| {
            let next = open.database.range(keys[0]..).keys().next().transpose()?;
            open.register_cache_access(keys[0], disk::bytes_read_since_last_call().unwrap_or(0))?;
            Ok(keys.iter().take_while(|&&key| next.as_deref().is_none_or(|next| key < next)).count())
        })
    }

    fn read<T>(&self, work: impl FnOnce(&OpenDatabase) -> Result<T, sled::Error>) -> Result<T, TablesError> {
        // Take the lock recursively, because a reader may read again during a range scan while a checkpoint waits to
        // write.
        let open = self.open.read_recursive();
        catch_errors(|| work(open.as_ref().ok_or_else(database_closed_error)?)).inspect_err(|error| {
            if matches!(error, TablesError::Damaged(_)) {
                // If the marker file cannot be created, the next read that finds damage tries again.
                let _ = std::fs::File::create(self.directory.join(DAMAGE_MARKER_FILE));
            }
        })
    }
}

fn open(directory: &Path, cache_bytes: u64) -> Result<OpenDatabase, OpenError> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    restrict_permissions(directory)?;
    remove_unfinished_snapshots(directory)?;
    drop_cached_pages(directory)?;
    // Disable sled's flusher thread, because the engine flushes and syncs explicitly.
    let config = sled::Config::new().path(directory).cache_capacity(cache_bytes);
    let config = config.segment_size(SLED_SEGMENT_BYTES).flush_every_ms(None);
    let database = match catch_panic(|| stop_at_failed_read(|| config.open()))? {
        Ok(Ok(database)) => Database(Some(database)),
        Ok(Err(sled::Error::Io(error))) => return Err(error.into()),
        Ok(Err(error)) => return Err(tables_error(error).into()),
        Err(FailedRead(what)) => return Err(TablesError::Unavailable(what).into()),
    };
    let file = std::fs::OpenOptions::new().read(true).write(true).open(directory.join("db"))?;
    file.sync_all()?;
    // sled never syncs its `conf` file, and cannot open again if the writeback of that file fails.
    std::fs::File::open(directory.join("conf"))?.sync_all()?;
    // Restrict the permissions again, because sled may have created new files.
    restrict_permissions(directory)?;
    sync_directory(directory)?;
    if let Some(parent) = directory.parent() {
        sync_directory(parent)?;
    }
    Ok(OpenDatabase { synced_log_end: database.log_end_offset().into(), database, file })
}

impl Tables for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        self.read(|open| {
            let Some(value) = open.database.get(key)? else { return Ok(None) };
            open.register_cache_access(key, disk::bytes_read_since_last_call().unwrap_or(value.len()))?;
            Ok(Some(value.to_vec()))
        })
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), TablesError> {
        if from >= to {
            return Ok(());
        }
        self.read(|open| {
            for row in open.database.range(from..to) {
                let (key, value) = row?;
                open.register_cache_access(&key, value.len())?;
                if each(&key, &value).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }
}

impl TableEngine for SledEngine {
    fn verify_if_suspect(&self) -> Result<(), TablesError> {
        let marker = self.directory.join(DAMAGE_MARKER_FILE);
        if marker.exists() {
            tracing::warn!("an earlier read found damaged data: verifying the whole database");
            self.range(&[], &[0xff; 3], &mut |_, _| ControlFlow::Continue(()))?;
            std::fs::remove_file(marker).map_err(|error| TablesError::Unavailable(error.to_string()))?;
        }
        Ok(())
    }

    fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.apply_changes(chunk)?;
        self.sync()
    }

    fn write_unsynced(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.apply_changes(chunk)?;
        self.flush(is_sync_due)
    }

    fn preinsert_keys(&self, changes: &mut dyn Iterator<Item = ChangedRow<'_>>) -> Result<(), EngineError> {
        let large = changes.filter(|(_, value)| value.is_some_and(|value| value.len() >= LARGE_ROW_BYTES));
        let keys: Vec<&[u8]> = large.map(|(key, _)| key).collect();
        let mut rest = &keys[..];
        // The empty placeholder rows are not mirrored to a running compaction, because their real values are written
        // next.
        let _writing = self.compaction_copy.lock();
        while rest.len() >= MIN_PREINSERT_ROWS {
            let (run, after) = rest.split_at(self.count_new_keys(rest)?);
            if run.len() < MIN_PREINSERT_ROWS {
                rest = &rest[MIN_PREINSERT_ROWS..];
                continue;
            }
            // Insert the keys singly, because a sled batch is unordered. sled may then overwrite a segment: see
            // `SYNC_INTERVAL_BYTES`.
            for keys in run.chunks(KEYS_PER_FLUSH) {
                self.write_exclusive(|open| keys.iter().try_for_each(|key| open.database.insert(key, &[]).map(drop)))?;
                self.flush(is_sync_due)?;
            }
            rest = after;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.flush(|_, _| true)
    }

    fn reserve(&self, bytes: u64, room: u64) -> std::io::Result<()> {
        self.open.read_recursive().as_ref().map_or(Ok(()), |open| preallocate_segments(&open.file, bytes, room))
    }

    fn size(&self) -> (u64, u64) {
        // Use the path instead of the locked handle: a checkpoint holds the lock during disk reads, and the cluster
        // thread calls this too.
        let Ok(file) = std::fs::metadata(self.directory.join("db")) else { return (0, 0) };
        let allocated = file.blocks() * 512;
        (allocated, allocated.saturating_sub(file.len()))
    }

    fn empty_file_bytes(&self) -> u64 {
        EMPTY_FILE_BYTES
    }

    fn reopen(&self) -> Result<(), EngineError> {
        // Abandon a running compaction: reopening may lose unsynced rows that its copy has, and a full disk needs the
        // copy's space.
        self.discard_compaction_copy();
        let mut current = self.open.write();
        if let Some(OpenDatabase { database, file, .. }) = current.take() {
            drop(database);
            sync_data_file(&file)?;
        }
        *current = Some(open(&self.directory, self.cache_bytes).map_err(TablesError::from)?);
        Ok(())
    }

    fn close(&self) {
        drop(self.compaction_copy.lock().take());
        drop(self.open.write().take());
        if let Err(error) = wait_until_closed(&self.directory) {
            tracing::warn!(%error, "the database is still locked");
        }
    }

    fn compact(&self) -> Result<CompactionStep, EngineError> {
        self.run_compaction_step()
    }

    fn compaction_copy_bytes(&self) -> u64 {
        compaction::copy_bytes(&self.directory)
    }

    fn clean(&self, writes: usize) -> Result<(), EngineError> {
        self.write_filler(writes)
    }

    fn cancel_compaction(&self) {
        self.discard_compaction_copy();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::table_engine::split_into_write_chunks;
    use crate::tests::wait_until;

    fn put_change(key: &[u8], value: &[u8]) -> Change {
        Change { key: key.to_vec(), value: Some(value.to_vec()) }
    }

    #[test]
    fn rows_survive_reopening_and_an_unfinished_sled_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sled");
        {
            let engine = SledEngine::open(&path, 1 << 20).unwrap();
            engine.write(&[put_change(b"a", b"1"), put_change(b"b", b"2"), put_change(b"c", b"3")]).unwrap();
            engine.write(&[Change { key: b"b".to_vec(), value: None }]).unwrap();
            // Retry, because sled's threads may hold its file lock for a moment after the database was closed.
            wait_until("the tables open again", || engine.reopen().is_ok());
        }
        std::fs::write(path.join("snap.0000000000000FFF.generating"), b"half").unwrap();
        let mut opened = None;
        wait_until("the tables open", || {
            opened = SledEngine::open(&path, 1 << 20).ok();
            opened.is_some()
        });
        let engine = opened.unwrap();
        let mut found = Vec::new();
        let mut each = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        engine.range(b"a", b"z", &mut each).unwrap();
        assert_eq!(found, [(b"a".to_vec(), b"1".to_vec()), (b"c".to_vec(), b"3".to_vec())]);
        assert_eq!(engine.get(b"b").unwrap(), None);
    }

    #[test]
    fn sled_loads_pages_in_the_calling_thread() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path(), 1 << 20).unwrap();
        engine
            .write(&[put_change(b"a", &[7; 12_000]), put_change(b"b", b"1"), put_change(b"c", &[7; 12_000])])
            .unwrap();
        wait_until("the tables open again", || engine.reopen().is_ok());
        disk::bytes_read_since_last_call();
        assert!(engine.read(|open| open.database.contains_key(b"b")).unwrap());
        assert!(disk::bytes_read_since_last_call().unwrap() > 24_000);
        assert!(disk::bytes_read_since_last_call().unwrap() < BYTES_PER_CACHE_ACCESS);
    }

    #[test]
    fn a_completed_segment_is_synced_before_the_next_chunk() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path(), 64 << 20).unwrap();
        let ends = || {
            let open = engine.open.read();
            let open = open.as_ref().unwrap();
            open.database.flush().unwrap();
            (open.database.log_end_offset(), open.synced_log_end.load(Ordering::Relaxed))
        };
        let mut max_written = 0;
        let mut write = |chunk: Vec<Change>| {
            let before = ends().0;
            engine.write_unsynced(&chunk).unwrap();
            let (log_end, synced_log_end) = ends();
            assert!(
                log_end - synced_log_end < SYNC_INTERVAL_BYTES
                    && log_end / SLED_SEGMENT_BYTES as i64 == synced_log_end / SLED_SEGMENT_BYTES as i64
            );
            max_written = max_written.max(log_end - before);
        };
        // Create long queues, then append a short message to each of them per checkpoint.
        for (queue, pages) in (0..200).flat_map(|queue| [(queue, 0..4), (queue, 4..8)]) {
            write(pages.map(|page| put_change(&[queue, page], &[7; 12_000])).collect());
        }
        (8..20).for_each(|page| write((0..200).map(|queue| put_change(&[queue, page], b"short")).collect()));
        assert!(max_written > SLED_SEGMENT_BYTES as i64, "{max_written} bytes for one chunk");
    }

    #[test]
    fn preinserted_large_rows_are_written_about_once() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path(), 64 << 20).unwrap();
        engine.write(&[put_change(&[1, 200], b"between"), put_change(&[2, 0], b"replaced")]).unwrap();
        let rows: Vec<Change> =
            (0..4).flat_map(|queue| (0..150).map(move |page| put_change(&[queue, page], &[page; 12_000]))).collect();
        engine.preinsert_keys(&mut rows.iter().map(Change::as_row)).unwrap();
        split_into_write_chunks(&rows).for_each(|chunk| engine.write_unsynced(chunk).unwrap());
        let log_end = engine.open.read().as_ref().unwrap().database.log_end_offset();
        assert!(log_end < 600 * 12_000 * 3 / 2, "{log_end}");
        rows.iter().for_each(|row| assert_eq!(engine.get(&row.key).unwrap(), row.value));
        assert_eq!(engine.get(&[1, 200]).unwrap().unwrap(), b"between");
    }

    #[test]
    fn a_damaged_directory_is_an_error_not_a_panic() {
        let directory = tempfile::tempdir().unwrap();
        drop(SledEngine::open(directory.path(), 1 << 20).unwrap());
        std::fs::write(directory.path().join("conf"), [0; 40]).unwrap();
        assert!(SledEngine::open(directory.path(), 1 << 20).is_err());
    }
}
