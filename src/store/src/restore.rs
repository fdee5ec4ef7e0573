//! Atomically replaces the state of a data directory, either with a backup or with its current state plus imported
//! data.
//!
//! The new state is built in a staging subdirectory, which [`swap`] then moves into place. Its shards are modified
//! directly, bypassing the journal, and are periodically written to its tables.

mod first_start;
mod swap;

pub(crate) use first_start::{postpone_session_expiry, resume_session_expiry};
pub use swap::is_auxiliary_file;
pub(crate) use swap::recover_interrupted_restore;

use crate::backup::ShardTotals;
use crate::config::StoreConfig;
use crate::files::{DirectoryLock, DiskFiles, Files, create_directory, sync_directory};
use crate::open::RecoveredStore;
use crate::quarantine::{CLUSTER_NOTE, finish_pending_moves};
use crate::record::decode_changes;
use crate::recovery::tables_error;
use crate::sled::{STREAMING_CACHE_BYTES, SledEngine, wait_until_closed};
use crate::snapshot::{read_chunk, write_rows};
use crate::table_engine::AppliedState;
use crate::{Store, StoreError};
use nightjar_base::{ShardId, Wall};
use nightjar_platform::atomic_file;
use nightjar_shard::{BASE_PROTOCOL, Change, NEWEST_PROTOCOL, Shard, Tables, TablesError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// A restore or import fails below this much free disk space, because sled handles a full disk badly.
const MIN_FREE_BYTES: u64 = 16 << 20;

const RESTORE_ERROR_PREFIX: &str = "cannot restore into";
const IMPORT_ERROR_PREFIX: &str = "cannot import into";
const CLUSTER_RESTORE_ERROR: &str = "the directory belongs to a node of a cluster. While the cluster is running, \
    the node gets its data from the others: `nightjar ctl cluster replace`. To restore the cluster, \
    stop all nodes, give each an empty directory, and restore into one";
const CLUSTER_IMPORT_ERROR: &str = "the directory belongs to a node of a cluster. Import retained messages with --to. For sessions, \
    restore a backup of the cluster into an empty directory, import there, and start a new cluster from that directory";

/// A summary of a restored shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoredShard {
    /// The shard's totals.
    pub totals: ShardTotals,
    /// The number of subscriptions of all sessions.
    pub subscriptions: u64,
}

/// Updates the names of the bridges that have a session, by row key, with a chunk of rows from [`Store::copy_shard`].
pub fn track_bridge_sessions(rows: &[u8], names: &mut BTreeMap<Vec<u8>, String>) {
    let mut changes = Vec::new();
    // A restore reports malformed rows.
    let _ = decode_changes(rows, &mut changes);
    for Change { key, value } in changes {
        match value.and_then(|value| Shard::bridge_of_row(&key, &value)) {
            Some(name) => names.insert(key, name),
            None => names.remove(&key),
        };
    }
}

/// A restore or import in progress. Dropping it before [`Self::finish`] leaves the data directory unchanged.
pub struct Restoration {
    directory: PathBuf,
    /// The prefix of error messages, which names the operation.
    error_prefix: &'static str,
    /// Whether this operation created the directory.
    is_new_directory: bool,
    /// The staging directory in which the new state is built.
    staging_directory: PathBuf,
    /// The store of the staging directory, or `None` while it is closed.
    staging_store: Option<Store>,
    shards: Vec<Shard>,
    lock: Option<DirectoryLock>,
}

impl Restoration {
    /// Checks that [`Self::begin`] would accept `directory`.
    ///
    /// # Errors
    /// The same as those of [`Self::begin`].
    pub fn check(directory: &Path) -> Result<(), StoreError> {
        let failed = |source| StoreError::io(RESTORE_ERROR_PREFIX, directory, source);
        if directory.exists() && swap::is_data_directory(directory).map_err(failed)? {
            Self::lock(directory, RESTORE_ERROR_PREFIX, swap::RESTORE_STAGING_DIRECTORY)?.check_directory_unused()?;
        }
        Ok(())
    }

    /// Starts with an empty state that has the given node ID and shard count. Creates `directory` if necessary.
    ///
    /// # Errors
    /// When the directory is in use, is damaged, is neither empty nor a data directory, or holds sessions or messages.
    pub fn begin(directory: &Path, node: u64, shards: u16) -> Result<Self, StoreError> {
        let mut restoration = Self::lock(directory, RESTORE_ERROR_PREFIX, swap::RESTORE_STAGING_DIRECTORY)?;
        // Remove the leftovers of an interrupted restore.
        restoration.remove_staging_directory().map_err(|source| restoration.io_error(source))?;
        restoration.check_directory_unused()?;
        // The restored rows record their own version if it is newer.
        restoration.open_staging_store(Some(node), shards, BASE_PROTOCOL)?;
        Ok(restoration)
    }

    /// Starts with the existing state of `directory`. If there is none, starts with an empty state of `shards` shards.
    ///
    /// # Errors
    /// When the directory is in use, is damaged, is neither empty nor a data directory, or belongs to a cluster node.
    pub fn begin_with_present(directory: &Path, shards: u16) -> Result<Self, StoreError> {
        let mut restoration = Self::lock(directory, IMPORT_ERROR_PREFIX, swap::IMPORT_STAGING_DIRECTORY)?;
        recover_interrupted_restore(&DiskFiles::new(directory)?)?;
        let Some(existing) = restoration.open_existing_store(CLUSTER_IMPORT_ERROR)? else {
            restoration.open_staging_store(None, shards, NEWEST_PROTOCOL)?;
            return Ok(restoration);
        };
        let core = &existing.store.core;
        restoration.open_staging_store(
            Some(existing.store.node()),
            existing.store.shard_count(),
            core.active_protocol(),
        )?;
        for (number, shard) in core.shards.iter().enumerate() {
            // Take over the recovered shard with the changes replayed from the journal. The next `save` writes them to
            // the tables.
            std::mem::swap(&mut restoration.shards[number], &mut shard.lock());
            let (id, mut after) = (restoration.shards[number].id(), Vec::new());
            loop {
                let chunk = read_chunk(&*core.engine, id, &after);
                let chunk = chunk.map_err(|what| tables_error(&*core.files, TablesError::Damaged(what)))?;
                if chunk.encoded_rows.is_empty() {
                    break;
                }
                restoration.write_rows(id, &chunk.encoded_rows)?;
                after = chunk.last_key;
            }
        }
        Ok(restoration)
    }

    fn lock(directory: &Path, action: &'static str, staging: &str) -> Result<Self, StoreError> {
        let is_new_directory = !directory.exists();
        if !is_new_directory {
            swap::is_data_directory(directory).map_err(|source| StoreError::io(action, directory, source))?;
        }
        create_directory(directory)?;
        let lock = Some(DirectoryLock::acquire(directory)?);
        let (directory, staging) = (directory.to_owned(), directory.join(staging));
        Ok(Self {
            directory,
            error_prefix: action,
            is_new_directory,
            staging_directory: staging,
            staging_store: None,
            shards: Vec::new(),
            lock,
        })
    }

    /// Opens the directory's existing state, if any. `cluster_error` is the error message for a cluster node's
    /// directory.
    fn open_existing_store(&mut self, cluster_error: &str) -> Result<Option<RecoveredStore>, StoreError> {
        let files = Arc::new(DiskFiles::new(&self.directory)?);
        finish_pending_moves(&files)?;
        swap::finish_swap(&files)?;
        let is_node = self.directory.join(CLUSTER_NOTE).is_file();
        if !is_node && !swap::has_store_data(&self.directory).map_err(|source| self.io_error(source))? {
            return Ok(None);
        }
        if !is_node {
            let config = StoreConfig { sled_cache_bytes: STREAMING_CACHE_BYTES, ..StoreConfig::new(&self.directory) };
            let opened = RecoveredStore::open_locked(config, &files, None, BASE_PROTOCOL)?;
            if !opened.is_replicated() {
                return Ok(Some(opened));
            }
        }
        Err(self.io_error(io::Error::new(io::ErrorKind::AlreadyExists, cluster_error)))
    }

    /// Checks that the directory has no store, or an [unused](RecoveredStore::is_unused) one.
    fn check_directory_unused(&mut self) -> Result<(), StoreError> {
        let used = self.open_existing_store(CLUSTER_RESTORE_ERROR)?.filter(|opened| !opened.is_unused());
        let Some(totals) = used.map(|opened| opened.totals()) else { return Ok(()) };
        let contents = if totals == ShardTotals::default() {
            "streams or dynamic security settings".to_owned()
        } else {
            let ShardTotals { sessions, queued, retained, users, .. } = totals;
            let (sessions, retained) =
                (crate::quantity(sessions, "session"), crate::quantity(retained, "retained message"));
            format!("{sessions}, {queued} queued and {retained}, {users} users and roles")
        };
        let data = self.directory.display();
        let what = format!(
            "it holds {contents}: \
             choose another directory, or move the data with `nightjar store set-aside --yes --data {data}`"
        );
        Err(self.io_error(io::Error::new(io::ErrorKind::AlreadyExists, what)))
    }

    fn open_staging_store(&mut self, node: Option<u64>, shards: u16, protocol: u16) -> Result<(), StoreError> {
        self.check_free_space()?;
        let config = StoreConfig {
            node,
            shards,
            sled_cache_bytes: STREAMING_CACHE_BYTES,
            ..StoreConfig::new(&self.staging_directory)
        };
        self.shards = (0..shards).map(|number| Shard::new(ShardId(number))).collect();
        self.staging_store = Some(RecoveredStore::open(config, protocol)?.store);
        sync_directory(&self.directory).map_err(|source| self.io_error(source))
    }

    /// The protocol version that the new data may use.
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.staging_store().core.active_protocol()
    }

    fn staging_store(&self) -> &Store {
        self.staging_store.as_ref().expect("the store is open from `begin` to `finish` or `drop`")
    }

    fn io_error(&self, source: io::Error) -> StoreError {
        StoreError::io(self.error_prefix, &self.directory, source)
    }

    fn tables_error(&self, error: impl Into<TablesError>) -> StoreError {
        tables_error(&*self.staging_store().core.files, error.into())
    }

    fn check_free_space(&self) -> Result<(), StoreError> {
        if DiskFiles::new(&self.directory)?.free_space().is_ok_and(|free| free < MIN_FREE_BYTES) {
            let what = "the disk is full: the new data needs about three times the size of its messages, plus 32 MiB";
            return Err(self.io_error(io::Error::new(io::ErrorKind::StorageFull, what)));
        }
        Ok(())
    }

    /// Adds rows produced by [`Store::copy_shard`]. Chunks must be added in their original order.
    ///
    /// # Errors
    /// When the rows are malformed, belong to another shard, or cannot be written.
    pub fn write_rows(&mut self, shard: ShardId, rows: &[u8]) -> Result<(), StoreError> {
        let mut changes = Vec::new();
        let belong_to_shard =
            |changes: &[Change]| changes.iter().all(|row| row.key.starts_with(&shard.0.to_be_bytes()));
        if decode_changes(rows, &mut changes).is_none() || !belong_to_shard(&changes) {
            return Err(self.tables_error(TablesError::Damaged(format!("the rows do not belong to shard {shard}"))));
        }
        self.write(&changes)
    }

    /// Writes rows that a [`Shard`] has encoded directly to the new tables.
    ///
    /// # Errors
    /// When the rows cannot be written.
    pub fn write(&self, changes: &[Change]) -> Result<(), StoreError> {
        self.check_free_space()?;
        write_rows(&*self.staging_store().core.engine, changes).map_err(|error| self.tables_error(error))
    }

    /// Loads `shard`, except for its retained messages. Call this after all its rows have been added.
    ///
    /// # Errors
    /// When the rows are damaged or of a newer format.
    pub fn load_shard(&mut self, shard: ShardId) -> Result<RestoredShard, StoreError> {
        let engine = Arc::clone(&self.staging_store().core.engine);
        engine.sync().map_err(|error| self.tables_error(error))?;
        let loaded = Shard::load_without_retained(shard, &*engine);
        let (state, (retained, retained_bytes)) = loaded.map_err(|error| self.tables_error(error))?;
        let subscriptions = state.sessions().map(|session| session.subscription_count() as u64).sum();
        let totals = ShardTotals { retained, retained_bytes, ..ShardTotals::from_shard(&state) };
        self.shards[usize::from(shard.0)] = state;
        Ok(RestoredShard { totals, subscriptions })
    }

    /// Mutable access to all shards.
    pub fn shards(&mut self) -> &mut [Shard] {
        &mut self.shards
    }

    /// Mutable access to the shard of a client identifier, topic or shared subscription.
    pub fn shard_of(&mut self, key: &str) -> &mut Shard {
        let shard = self.staging_store().shard_of(key);
        &mut self.shards[usize::from(shard.0)]
    }

    /// Calls `read` with a shard and the new tables.
    ///
    /// # Errors
    /// When `read` fails.
    pub fn read<T>(
        &self,
        shard: ShardId,
        read: impl FnOnce(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Result<T, StoreError> {
        read(&self.shards[usize::from(shard.0)], &*self.staging_store().core.engine)
            .map_err(|error| self.tables_error(error))
    }

    /// Writes the shards' changes to the tables, which frees their memory.
    ///
    /// # Errors
    /// When the changes cannot be written.
    pub fn save(&mut self) -> Result<(), StoreError> {
        let engine = Arc::clone(&self.staging_store().core.engine);
        for number in 0..self.shards.len() {
            if self.shards[number].is_dirty() {
                let changes = self.shards[number].freeze(&*engine).map_err(|error| self.tables_error(error))?;
                self.write(&changes)?;
                self.shards[number].thaw();
            }
        }
        Ok(())
    }

    /// Adds a file that the broker keeps in its data directory.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn add_file(&mut self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let path = self.staging_directory.join(name);
        atomic_file::write_atomic(&path, content).map_err(|source| StoreError::io("cannot write", path, source))
    }

    /// Pauses session expiry from `now` until a broker starts with the directory.
    ///
    /// # Errors
    /// When the marker file cannot be written.
    pub fn stop_time(&mut self, now: Wall) -> Result<(), StoreError> {
        first_start::pause_session_expiry(&self.staging_directory, now)
    }

    /// Moves the new state into place, after which a broker can start with the directory.
    ///
    /// # Errors
    /// When an I/O operation fails. The directory is then either unchanged, or gets the new state when it is next
    /// opened.
    pub fn finish(mut self) -> Result<(), StoreError> {
        self.save()?;
        let engine = Arc::clone(&self.staging_store().core.engine);
        for shard in self.shards.iter().filter(|shard| shard.applied() > 0) {
            self.write(&[AppliedState::standalone(shard.applied()).to_row(shard.id())])?;
        }
        engine.sync().map_err(|error| self.tables_error(error))?;
        drop(engine);
        self.staging_store = None;
        // Reopen the tables once, because sled records the end of its log only when it opens. Otherwise sled would
        // mistake later damage for the end of its log.
        wait_until_closed(&self.staging_directory.join("sled")).map_err(|source| self.io_error(source))?;
        let reopened = SledEngine::open(&self.staging_directory.join("sled"), STREAMING_CACHE_BYTES);
        drop(reopened.map_err(|error| self.io_error(io::Error::other(error)))?);
        let closed = wait_until_closed(&self.staging_directory.join("sled"))
            .and_then(|()| wait_until_closed(&self.directory.join("sled")));
        closed
            .and_then(|()| swap::commit_staged_state(&self.directory, &self.staging_directory))
            .map_err(|source| self.io_error(source))?;
        self.is_new_directory = false;
        swap::finish_swap(&DiskFiles::new(&self.directory)?)
    }

    fn remove_staging_directory(&self) -> io::Result<()> {
        if !self.staging_directory.exists() {
            return Ok(());
        }
        wait_until_closed(&self.staging_directory.join("sled"))?;
        fs::remove_dir_all(&self.staging_directory)
    }
}

impl Drop for Restoration {
    fn drop(&mut self) {
        self.staging_store = None;
        // Ignore errors, because the next restore or import removes any leftovers.
        if !self.shards.is_empty() {
            let _ = self.remove_staging_directory();
        }
        if self.is_new_directory {
            let _ = fs::remove_file(self.directory.join("lock")).and_then(|()| fs::remove_dir(&self.directory));
        }
        self.lock = None;
    }
}
