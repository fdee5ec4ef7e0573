//! sled, and everything that must be known about it; no other module names it.
//!
//! Version 0.34.7 answers `flush` before the disk has anything: every chunk is therefore also synced through a handle of
//! our own on its file. A crash while it starts can leave a snapshot that keeps it from opening; a damaged file can make
//! it panic; and after one failed write it answers every call with that error until it is opened again. That is done only
//! when the disk was full or sled has panicked: what the system has once failed to write is lost, and sled would find it in
//! the system's memory, build on it, and never write it again. It also takes a read that fails for the end of its data
//! ([`failed_reads`]), and its cache is only as small as it was told where pages are used often.

mod failed_reads;
mod read_bytes;

use super::files::{drop_cached_pages, is_full, sync_folder};
use crate::table_engine::{EngineError, TableEngine, file_error};
use failed_reads::{FailedRead, stop_at_failed_read, system_error};
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_shard::{Change, Tables, TablesError};
use parking_lot::RwLock;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{DirBuilder, Permissions};
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The length of sled's segments. Power cuts give two reasons for this size. sled never syncs the separate files that
/// it creates for pages above a quarter of a segment, and a page has more than 16 rows, with topics of up to 64 KiB.
/// And sled overwrites a segment once its rows were written elsewhere *and* the log has advanced by a whole segment.
/// Those rows are certainly on disk only if there was a sync in between, so each chunk must be smaller than a segment,
/// including the rows that sled moves because of it.
const SEGMENT_BYTES: usize = 8 << 20;
/// Bytes of rows after which sled has to write what it has in memory, if they need no sync.
const FLUSH_BYTES: u64 = 512 << 10;
/// What a row counts besides its own bytes, since sled writes the rows beside it again.
const ROW_COST: usize = 1024;
/// Bytes that sled may have written before they are synced. With what it writes until the next flush, that is less than a
/// segment.
const MAX_UNSYNCED_BYTES: u64 = 2 << 20;

/// A cache for rows that are written once and read once, in order. With it the memory does not grow with the tables.
pub(crate) const STREAMING_CACHE_BYTES: u64 = 256 << 10;
/// sled evicts pages only after some 16,000 accesses, whatever the size of its cache, and a scan makes one a page: it would keep
/// a gigabyte. A row that was read or written is therefore asked for once more for each so many of its bytes, or
/// of the page that was loaded for it: a small row may have 16 large ones beside it.
const BYTES_PER_ACCESS: usize = 1024;
/// After so many accesses to one page sled has counted it.
const MOST_ACCESSES: usize = 64;
/// A read that is quicker has loaded no page worth counting, and to ask the system would take longer than it did.
const LOADING_MICROS: u64 = 5;

/// sled's default tree in its own folder.
pub(crate) struct SledEngine {
    folder: PathBuf,
    cache_bytes: u64,
    open: RwLock<Option<Open>>,
    /// Bytes of rows since the last flush, and bytes that sled has written since the last sync.
    unflushed: AtomicU64,
    unsynced: AtomicU64,
    /// That of the machine, whichever the store has.
    clock: Clock,
}

struct Open {
    database: Database,
    /// The same file as sled's own handle: syncing one syncs both.
    file: std::fs::File,
}

/// sled, which is closed without a panic: closing flushes, which may meet an old error or a new one. Neither matters, since
/// only what was synced counts.
struct Database(Option<sled::Db>);

impl std::ops::Deref for Database {
    type Target = sled::Db;

    fn deref(&self) -> &sled::Db {
        self.0.as_ref().expect("only dropping takes it")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = catch_panic(|| drop(self.0.take()));
    }
}

impl Open {
    /// Has sled's cache count a row that was read or written as so many `bytes`: see [`BYTES_PER_ACCESS`].
    fn note_use(&self, key: &[u8], bytes: usize) -> Result<(), sled::Error> {
        (0..MOST_ACCESSES.min(bytes / BYTES_PER_ACCESS)).try_for_each(|_| self.database.contains_key(key).map(drop))
    }

    /// Has sled write. An error of the disk is final; otherwise the write can be repeated after opening sled again.
    fn write(&self, work: impl FnOnce(&sled::Db) -> Result<(), sled::Error>) -> Result<(), EngineError> {
        match catch_panic(|| work(&self.database))? {
            Err(sled::Error::Io(error)) if !is_full(&error) => Err(lost(&error)),
            Err(error) => Err(tables_error(error).into()),
            Ok(()) => Ok(()),
        }
    }

    fn sync(&self) -> Result<(), EngineError> {
        sync(&self.file)
    }
}

fn sync(file: &std::fs::File) -> Result<(), EngineError> {
    file.sync_data().map_err(|error| lost(&error))
}

fn lost(error: &std::io::Error) -> EngineError {
    EngineError::Lost(format!("the tables could not be written: {error}"))
}

impl SledEngine {
    /// Opens or creates the tables in `folder`.
    pub(crate) fn open(folder: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        let open = open(folder, cache_bytes)?;
        let ((unflushed, unsynced), clock) = (Default::default(), Clock::machine());
        Ok(Self { folder: folder.to_owned(), cache_bytes, open: RwLock::new(Some(open)), unflushed, unsynced, clock })
    }

    /// Opens the tables as they were before a damage in their newest segment. sled refuses them then, since its snapshot is of
    /// a later time; so this is a copy without snapshots, which has no name any more once it is open.
    pub(crate) fn open_before_damage(folder: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        let copy = std::env::temp_dir().join(format!("nightjar-tables-{:016x}", entropy::u64()));
        DirBuilder::new().mode(0o700).create(&copy)?;
        let copied =
            ["conf", "db"].iter().try_for_each(|name| std::fs::copy(folder.join(name), copy.join(name)).map(drop));
        let opened = copied.map_err(OpenError::from).and_then(|()| Self::open(&copy, cache_bytes));
        std::fs::remove_dir_all(&copy)?;
        opened
    }

    fn apply(&self, chunk: &[Change]) -> Result<(), EngineError> {
        let mut batch = sled::Batch::default();
        for change in chunk {
            match &change.value {
                Some(value) => batch.insert(change.key.as_slice(), value.as_slice()),
                None => batch.remove(change.key.as_slice()),
            }
        }
        // Block readers meanwhile: concurrent reads and writes have caused deadlocks in sled.
        let open = self.open.write();
        let open = open.as_ref().ok_or_else(|| tables_error(closed_error()))?;
        open.write(|sled| {
            sled.apply_batch(batch)?;
            let loaded = read_bytes::since_last_call() / chunk.len().max(1);
            chunk.iter().try_for_each(|row| open.note_use(&row.key, loaded.max(row.value.as_ref().map_or(0, Vec::len))))
        })
    }

    fn read<T>(&self, work: impl FnOnce(&Open) -> Result<T, sled::Error>) -> Result<T, TablesError> {
        // Recursive, since a reader may read again within a range while a checkpoint waits to write.
        let open = self.open.read_recursive();
        catch_errors(|| work(open.as_ref().ok_or_else(closed_error)?))
    }
}

/// Why sled cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// There is no space for what sled writes when it opens. The data is fine.
    #[error("{0}")]
    Full(std::io::Error),
    /// Anything else.
    #[error(transparent)]
    Tables(#[from] TablesError),
}

impl From<std::io::Error> for OpenError {
    fn from(error: std::io::Error) -> Self {
        if is_full(&error) { Self::Full(error) } else { Self::Tables(file_error(&error)) }
    }
}

fn closed_error() -> sled::Error {
    sled::Error::Io(std::io::Error::new(ErrorKind::NotConnected, "closed after an error"))
}

fn tables_error(error: sled::Error) -> TablesError {
    match error {
        sled::Error::Io(error) => file_error(&error),
        error => TablesError::Damaged(error.to_string()),
    }
}

/// Runs `work` and turns panics into errors: sled panics on some kinds of damage and on a full disk.
fn catch_errors<T>(work: impl FnOnce() -> Result<T, sled::Error>) -> Result<T, TablesError> {
    catch_panic(work)?.map_err(tables_error)
}

fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, TablesError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Ok(result),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown");
            Err(system_error(text)
                .map_or_else(|| TablesError::Damaged(format!("sled panicked: {text}")), |error| file_error(&error)))
        }
    }
}

fn open(folder: &Path, cache_bytes: u64) -> Result<Open, OpenError> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    keep_private(folder)?;
    remove_leftovers(folder)?;
    drop_cached_pages(folder)?;
    // Without a flusher thread: only checkpoints write, and they sync themselves.
    let config = sled::Config::new().path(folder).cache_capacity(cache_bytes);
    let config = config.segment_size(SEGMENT_BYTES).flush_every_ms(None);
    let database = match catch_panic(|| stop_at_failed_read(|| config.open()))? {
        Ok(Ok(database)) => Database(Some(database)),
        Ok(Err(sled::Error::Io(error))) => return Err(error.into()),
        Ok(Err(error)) => return Err(tables_error(error).into()),
        Err(FailedRead(what)) => return Err(TablesError::Unavailable(what).into()),
    };
    let file = std::fs::OpenOptions::new().read(true).write(true).open(folder.join("db"))?;
    file.sync_all()?;
    // sled never syncs this one, and opens nothing if its write has failed later.
    std::fs::File::open(folder.join("conf"))?.sync_all()?;
    // It has made files.
    keep_private(folder)?;
    sync_folder(folder)?;
    if let Some(parent) = folder.parent() {
        sync_folder(parent)?;
    }
    Ok(Open { database, file })
}

/// Makes sled's files accessible by their owner alone, as all others are, also in copies: it makes them with the mode that
/// is usual on the system, and messages are in them.
fn keep_private(folder: &Path) -> std::io::Result<()> {
    let set = |path: &Path, mode: u32| {
        let permissions = std::fs::metadata(path)?.permissions();
        if permissions.mode() & 0o077 == 0 {
            return Ok(());
        }
        match std::fs::set_permissions(path, Permissions::from_mode(mode)) {
            // The folder may belong to another user who lets us write, as in some containers.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            other => other,
        }
    };
    set(folder, 0o700)?;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        set(&entry.path(), if entry.file_type()?.is_dir() { 0o700 } else { 0o600 })?;
    }
    Ok(())
}

/// Takes the disk space for the rest of the last segment, which sled fills with zeros when it opens, so that a start on a full
/// disk needs none; and for `bytes` more in segments behind it, since sled writes more than it is told. Takes `room` at most.
fn allocate(file: &std::fs::File, bytes: u64, room: u64) -> std::io::Result<()> {
    let segment = SEGMENT_BYTES as u64;
    let length = file.metadata()?.len();
    let end = length.next_multiple_of(segment) + bytes.next_multiple_of(segment);
    match fallocate(file, FallocateFlags::KEEP_SIZE, length, (end - length).min(room).max(1)) {
        // Some file systems cannot do this.
        Err(error) if is_full(&error.into()) => Err(error.into()),
        _ => Ok(()),
    }
}

/// sled refuses to open if a crash has left an unfinished snapshot, since that one sorts last and its checksum is
/// wrong.
fn remove_leftovers(folder: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            tracing::info!(%name, "removing a snapshot of the tables that was never finished");
            std::fs::remove_file(entry.path())?;
        }
    }
    sync_folder(folder)
}

impl Tables for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        self.read(|open| {
            let began = self.clock.micros();
            let Some(value) = open.database.get(key)? else { return Ok(None) };
            if self.clock.micros().saturating_sub(began) > LOADING_MICROS {
                open.note_use(key, read_bytes::since_last_call().max(value.len()))?;
            }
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
                open.note_use(&key, value.len())?;
                if each(&key, &value).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }
}

impl TableEngine for SledEngine {
    fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.apply(chunk)?;
        self.sync()
    }

    fn write_unsynced(&self, chunk: &[Change]) -> Result<(), EngineError> {
        self.apply(chunk)?;
        let bytes = |row: &Change| (ROW_COST + row.key.len() + row.value.as_ref().map_or(0, Vec::len)) as u64;
        let bytes = chunk.iter().map(bytes).sum();
        if self.unflushed.fetch_add(bytes, Ordering::Relaxed) + bytes < FLUSH_BYTES {
            return Ok(());
        }
        self.unflushed.store(0, Ordering::Relaxed);
        let open = self.open.read_recursive();
        let mut written = 0;
        open.as_ref().ok_or_else(|| tables_error(closed_error()))?.write(|sled| {
            written = sled.flush()? as u64;
            Ok(())
        })?;
        if self.unsynced.fetch_add(written, Ordering::Relaxed) + written < MAX_UNSYNCED_BYTES {
            return Ok(());
        }
        drop(open);
        self.sync()
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.unflushed.store(0, Ordering::Relaxed);
        self.unsynced.store(0, Ordering::Relaxed);
        let open = self.open.read_recursive();
        let open = open.as_ref().ok_or_else(|| tables_error(closed_error()))?;
        open.write(|sled| sled.flush().map(drop))?;
        open.sync()
    }

    fn reserve(&self, bytes: u64, room: u64) -> std::io::Result<()> {
        self.open.read_recursive().as_ref().map_or(Ok(()), |open| allocate(&open.file, bytes, room))
    }

    fn size(&self) -> (u64, u64) {
        // By its name: a checkpoint has the lock while it reads the disk, and the thread of a cluster asks too.
        let Ok(file) = std::fs::metadata(self.folder.join("db")) else { return (0, 0) };
        let allocated = file.blocks() * 512;
        (allocated, allocated.saturating_sub(file.len()))
    }

    fn reopen(&self) -> Result<(), EngineError> {
        let mut current = self.open.write();
        if let Some(Open { database, file }) = current.take() {
            drop(database);
            sync(&file)?;
        }
        let opened = open(&self.folder, self.cache_bytes).map_err(|error| match error {
            OpenError::Full(error) => file_error(&error),
            OpenError::Tables(error) => error,
        });
        *current = Some(opened?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::until;

    fn put(key: &[u8], value: &[u8]) -> Change {
        Change { key: key.to_vec(), value: Some(value.to_vec()) }
    }

    #[test]
    fn rows_survive_reopening_and_an_unfinished_sled_snapshot() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sled");
        {
            let engine = SledEngine::open(&path, 1 << 20).unwrap();
            engine.write(&[put(b"a", b"1"), put(b"b", b"2"), put(b"c", b"3")]).unwrap();
            engine.write(&[Change { key: b"b".to_vec(), value: None }]).unwrap();
            // sled's threads may hold its lock for a moment after it was closed.
            until("the tables open again", || engine.reopen().is_ok());
        }
        std::fs::write(path.join("snap.0000000000000FFF.generating"), b"half").unwrap();
        let mut opened = None;
        until("the tables open", || {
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
    fn a_page_that_is_loaded_for_a_small_row_is_read_by_the_thread_that_asks() {
        let folder = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(folder.path(), 1 << 20).unwrap();
        engine.write(&[put(b"a", &[7; 12_000]), put(b"b", b"1"), put(b"c", &[7; 12_000])]).unwrap();
        until("the tables open again", || engine.reopen().is_ok());
        read_bytes::since_last_call();
        assert!(engine.read(|open| open.database.contains_key(b"b")).unwrap());
        assert!(read_bytes::since_last_call() > 24_000);
        assert!(read_bytes::since_last_call() < BYTES_PER_ACCESS);
    }

    #[test]
    fn a_damaged_folder_is_an_error_not_a_panic() {
        let folder = tempfile::tempdir().unwrap();
        drop(SledEngine::open(folder.path(), 1 << 20).unwrap());
        std::fs::write(folder.path().join("conf"), [0; 40]).unwrap();
        assert!(SledEngine::open(folder.path(), 1 << 20).is_err());
    }
}
