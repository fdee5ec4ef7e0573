//! Reads a shard without waiting for the disk while it is locked: everything durable of all other clients needs that lock.

use crate::Store;
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_shard::{RowVisitor, Shard, Tables, TablesError};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

/// Rows that are kept after they were used.
const MAX_SPENT: usize = 256;
/// The threads that read for tasks at a time.
pub(crate) const MAX_READERS: usize = 4;

struct FetchedRow {
    version: u64,
    value: Option<Vec<u8>>,
}

/// Rows in memory for one reader, which learns by an error that some are missing, and begins again when they are there.
#[derive(Default)]
pub(crate) struct FetchedRows {
    rows: RefCell<HashMap<Vec<u8>, FetchedRow>>,
    missing: RefCell<Vec<(Vec<u8>, u64)>>,
}

fn not_fetched() -> TablesError {
    TablesError::Unavailable("the row is not in memory yet".to_owned())
}

impl Tables for FetchedRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        if let Some(row) = self.rows.borrow().get(key) {
            return Ok(row.value.clone());
        }
        self.missing.borrow_mut().push((key.to_vec(), 0));
        Err(not_fetched())
    }

    fn range(&self, _: &[u8], _: &[u8], _: RowVisitor<'_>) -> Result<(), TablesError> {
        Err(TablesError::Unavailable("a shard is scanned only when it is loaded".to_owned()))
    }

    fn prepare(&self, wanted: &mut dyn Iterator<Item = (Vec<u8>, u64)>) -> Result<(), TablesError> {
        let (rows, mut missing) = (self.rows.borrow(), self.missing.borrow_mut());
        missing.extend(wanted.filter(|(key, version)| rows.get(key).is_none_or(|row| row.version != *version)));
        if missing.is_empty() { Ok(()) } else { Err(not_fetched()) }
    }
}

impl FetchedRows {
    /// Whether a reader that needs each row for one step only should begin anew with none, since it needs others now.
    pub(crate) fn are_spent(&self) -> bool {
        self.rows.borrow().len() > MAX_SPENT && !self.missing.borrow().is_empty()
    }

    /// Reads what is missing from `tables`. Returns whether anything was.
    pub(crate) fn fetch(&self, tables: &dyn Tables) -> Result<bool, TablesError> {
        let missing = std::mem::take(&mut *self.missing.borrow_mut());
        let any = !missing.is_empty();
        for (key, version) in missing {
            let value = tables.get(&key)?;
            self.rows.borrow_mut().insert(key, FetchedRow { version, value });
        }
        Ok(any)
    }
}

impl Store {
    /// Calls `read` with a locked shard and its rows. What has to come from the disk is read while the shard is not locked;
    /// then `read` is called again, and its result of before, which must be an error, is dropped.
    ///
    /// # Errors
    /// Those of `read`, and when the tables cannot be read.
    pub fn read<T>(
        &self,
        shard: ShardId,
        mut read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Result<T, TablesError> {
        let (mut fetched, mut generation) = (FetchedRows::default(), None);
        loop {
            let result = {
                let shard = self.lock(shard);
                // Rows of before a snapshot took the shard's place say nothing about it.
                if generation.replace(shard.generation()).is_some_and(|before| before != shard.generation()) {
                    fetched = FetchedRows::default();
                }
                read(&shard, &fetched)
            };
            if !fetched.fetch(self.tables())? {
                return result;
            }
        }
    }

    /// The same for tasks: another thread waits for the disk.
    ///
    /// # Errors
    /// Also when no thread can be started.
    pub async fn read_in_task<T: Send + 'static>(
        &self,
        shard: ShardId,
        mut read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, TablesError> {
        if let Some(result) = self.read_from_memory(shard, &mut read) {
            return result;
        }
        let (store, permit) = (self.clone(), Arc::clone(&self.core.readers).acquire_owned().await);
        let read = task::blocking("read", move || {
            let _permit = permit;
            store.read(shard, read)
        });
        read.await
            .unwrap_or_else(|error| Err(TablesError::Unavailable(format!("cannot start a reader thread: {error}"))))
    }

    /// The same for threads that must not wait for the disk: `None` if something would have to come from there.
    pub fn read_from_memory<T>(
        &self,
        shard: ShardId,
        read: impl FnOnce(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Option<Result<T, TablesError>> {
        let fetched = FetchedRows::default();
        let result = read(&self.lock(shard), &fetched);
        fetched.missing.into_inner().is_empty().then_some(result)
    }
}
