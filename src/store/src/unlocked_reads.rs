//! Reads from a shard without holding its lock during disk I/O, because every durable operation on the shard needs that
//! lock.

use crate::Store;
use crate::core::Core;
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_shard::{ReadStep, RowVisitor, Shard, ShardAccess, Tables, TablesError};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of fetched rows above which a sequential reader discards them.
const MAX_FETCHED_ROWS: usize = 256;
/// The maximum number of threads that read on behalf of async tasks.
pub(crate) const MAX_READER_THREADS: usize = 4;

struct FetchedRow {
    version: u64,
    value: Option<Vec<u8>>,
}

/// A row cache for one reader. A miss records the key and returns an error, and the reader retries after the rows are
/// fetched.
#[derive(Default)]
pub(crate) struct FetchedRows {
    rows: RefCell<HashMap<Vec<u8>, FetchedRow>>,
    missing_keys: RefCell<Vec<(Vec<u8>, u64)>>,
}

fn not_fetched_error() -> TablesError {
    TablesError::Unavailable("the row is not in memory yet".to_owned())
}

impl Tables for FetchedRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        if let Some(row) = self.rows.borrow().get(key) {
            return Ok(row.value.clone());
        }
        self.missing_keys.borrow_mut().push((key.to_vec(), 0));
        Err(not_fetched_error())
    }

    fn range(&self, _: &[u8], _: &[u8], _: RowVisitor<'_>) -> Result<(), TablesError> {
        Err(TablesError::Unavailable("a shard is scanned only when it is loaded".to_owned()))
    }

    fn prepare(&self, wanted: &mut dyn Iterator<Item = (Vec<u8>, u64)>) -> Result<(), TablesError> {
        let (rows, mut missing) = (self.rows.borrow(), self.missing_keys.borrow_mut());
        missing.extend(wanted.filter(|(key, version)| rows.get(key).is_none_or(|row| row.version != *version)));
        if missing.is_empty() { Ok(()) } else { Err(not_fetched_error()) }
    }
}

impl FetchedRows {
    /// Whether a reader that uses each row for only one step should discard the cache before fetching more rows.
    pub(crate) fn should_discard(&self) -> bool {
        self.rows.borrow().len() > MAX_FETCHED_ROWS && !self.missing_keys.borrow().is_empty()
    }

    /// Reads the missing rows from `tables`. Returns whether any rows were missing.
    pub(crate) fn fetch_missing_rows(&self, tables: &dyn Tables) -> Result<bool, TablesError> {
        let missing = std::mem::take(&mut *self.missing_keys.borrow_mut());
        let any = !missing.is_empty();
        for (key, version) in missing {
            let value = tables.get(&key)?;
            self.rows.borrow_mut().insert(key, FetchedRow { version, value });
        }
        Ok(any)
    }
}

/// A shard whose lock is taken for each step of a read.
pub(crate) struct UnlockedShard<'a> {
    shard: &'a Mutex<Shard>,
    /// The tables. Without them, a step fails if it needs rows from disk.
    tables: Option<&'a dyn Tables>,
}

impl<'a> UnlockedShard<'a> {
    pub(crate) fn new(core: &'a Core, shard: usize) -> Self {
        Self { shard: &core.shards[shard], tables: Some(&*core.engine) }
    }

    fn read<T>(&self, mut read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>) -> Result<T, TablesError> {
        let (mut fetched, mut generation) = (FetchedRows::default(), None);
        loop {
            let result = {
                let shard = self.shard.lock();
                // Discard rows that were fetched before a snapshot replaced the shard.
                if generation.replace(shard.generation()).is_some_and(|before| before != shard.generation()) {
                    fetched = FetchedRows::default();
                }
                read(&shard, &fetched)
            };
            if !self.tables.map_or(Ok(false), |tables| fetched.fetch_missing_rows(tables))? {
                return result;
            }
        }
    }
}

impl ShardAccess for UnlockedShard<'_> {
    fn run_step(&self, step: ReadStep<'_>) -> Result<(), TablesError> {
        self.read(step)
    }
}

impl Store {
    /// Calls `read` with the locked shard and its rows. If `read` needs rows from disk, it must return the error that
    /// it gets. The rows are then fetched without the lock, and `read` is called again.
    ///
    /// # Errors
    /// When `read` fails or the tables cannot be read.
    pub fn read<T>(
        &self,
        shard: ShardId,
        read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Result<T, TablesError> {
        UnlockedShard::new(&self.core, shard.0.into()).read(read)
    }

    /// Async version of [`Self::read`], which waits for the disk on another thread.
    ///
    /// # Errors
    /// The same as those of [`Self::read`], and when no thread can be started.
    pub async fn read_in_task<T: Send + 'static>(
        &self,
        shard: ShardId,
        mut read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, TablesError> {
        if let Some(result) = self.read_from_memory(shard, &mut read) {
            return result;
        }
        self.on_reader_thread(move |store| store.read(shard, read)).await
    }

    /// Runs `read`, which accesses the shard in several steps. If `may_be_in_memory`, it first runs on this thread, and
    /// is repeated on another one only if it needs rows from disk.
    ///
    /// # Errors
    /// The same as those of [`Self::read_in_task`].
    pub async fn read_in_steps<T: Send + 'static>(
        &self,
        shard: ShardId,
        may_be_in_memory: bool,
        mut read: impl FnMut(&dyn ShardAccess) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, TablesError> {
        let number = usize::from(shard.0);
        if may_be_in_memory && let Ok(result) = read(&UnlockedShard { shard: &self.core.shards[number], tables: None })
        {
            return Ok(result);
        }
        self.on_reader_thread(move |store| read(&UnlockedShard::new(&store.core, number))).await
    }

    async fn on_reader_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, TablesError> {
        let (store, permit) = (self.clone(), Arc::clone(&self.core.reader_permits).acquire_owned().await);
        let read = task::blocking("read", move || {
            let _permit = permit;
            read(&store)
        });
        read.await
            .unwrap_or_else(|error| Err(TablesError::Unavailable(format!("cannot start a reader thread: {error}"))))
    }

    /// Non-blocking version of [`Self::read`]. Returns `None` if `read` needs rows from disk.
    pub fn read_from_memory<T>(
        &self,
        shard: ShardId,
        read: impl FnOnce(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Option<Result<T, TablesError>> {
        let fetched = FetchedRows::default();
        let result = read(&self.lock(shard), &fetched);
        fetched.missing_keys.into_inner().is_empty().then_some(result)
    }
}
