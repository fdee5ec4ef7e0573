//! Gives a data folder a new state, whole or not at all: that of a backup, or its own with what is imported.
//!
//! The new state is made in a data folder of its own within the other one, which [`swap`] puts in place. Its shards are changed
//! directly, with no journal, and written to its tables now and then.

mod first_start;
mod swap;

pub(crate) use first_start::{delay_sessions, note_started};
pub(crate) use swap::finish_restoring;

use crate::backup::ShardTotals;
use crate::config::StoreConfig;
use crate::export::{CLUSTER_NOTE, finish_setting_aside};
use crate::files::{DiskFiles, Files, FolderLock, make_folder, sync_folder};
use crate::open::RecoveredStore;
use crate::record::decode_changes;
use crate::recovery::tables_error;
use crate::sled::{STREAMING_CACHE_BYTES, SledEngine, wait_until_closed};
use crate::snapshot::{read_chunk, write_rows};
use crate::table_engine::AppliedState;
use crate::{Store, StoreError};
use nightjar_base::{ShardId, Wall};
use nightjar_platform::atomic_file;
use nightjar_shard::{Change, Shard, TablesError};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// With less free space nothing more is written: sled does not fail well on a full disk.
const MIN_FREE_BYTES: u64 = 16 << 20;

const RESTORE: &str = "cannot restore into";
const IMPORT: &str = "cannot import into";
const RESTORE_IN_CLUSTER: &str = "the directory belongs to a node of a cluster. While the cluster is running, \
    the node gets its data from the others: `nightjar ctl cluster replace`. To restore the cluster, \
    stop all nodes, give each an empty directory, and restore into one";
const IMPORT_IN_CLUSTER: &str = "the directory belongs to a node of a cluster. Import retained messages with --to. For sessions, \
    restore a backup of the cluster into an empty directory, import there, and start a new cluster from that directory";

/// What was restored of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoredShard {
    /// What it holds.
    pub totals: ShardTotals,
    /// The subscriptions of its sessions.
    pub subscriptions: u64,
}

/// The new state of a data folder, while it is made. If it is dropped before [`Self::finish`], the folder is as it was.
pub struct Restoration {
    folder: PathBuf,
    /// What is done, for errors.
    action: &'static str,
    /// Whether the folder was made for this.
    is_new: bool,
    /// The data folder of the new state.
    unfinished: PathBuf,
    /// Its store; `None` while that is closed.
    store: Option<Store>,
    shards: Vec<Shard>,
    lock: Option<FolderLock>,
}

impl Restoration {
    /// Checks that [`Self::begin`] takes `folder`.
    ///
    /// # Errors
    /// As there.
    pub fn check(folder: &Path) -> Result<(), StoreError> {
        let failed = |source| StoreError::io(RESTORE, folder, source);
        if folder.exists() && swap::is_data_folder(folder).map_err(failed)? {
            Self::lock(folder, RESTORE, swap::RESTORING)?.check_unused()?;
        }
        Ok(())
    }

    /// Begins an empty state for `folder`, which is made if it is not there. The node gets the id `node`, and so many shards.
    ///
    /// # Errors
    /// When the folder is in use, damaged, somebody else's, or holds sessions or messages.
    pub fn begin(folder: &Path, node: u64, shards: u16) -> Result<Self, StoreError> {
        let mut restoration = Self::lock(folder, RESTORE, swap::RESTORING)?;
        // What an interrupted one has left.
        restoration.remove_unfinished().map_err(|source| restoration.error(source))?;
        restoration.check_unused()?;
        restoration.open(Some(node), shards)?;
        Ok(restoration)
    }

    /// Begins with the state that `folder` has. One without any gets so many shards.
    ///
    /// # Errors
    /// When the folder is in use, damaged, somebody else's, or that of a cluster's node.
    pub fn begin_with_present(folder: &Path, shards: u16) -> Result<Self, StoreError> {
        let mut restoration = Self::lock(folder, IMPORT, swap::IMPORTING)?;
        finish_restoring(&DiskFiles::new(folder)?)?;
        let Some(present) = restoration.open_present(IMPORT_IN_CLUSTER)? else {
            restoration.open(None, shards)?;
            return Ok(restoration);
        };
        let core = &present.store.core;
        restoration.open(Some(present.store.node()), present.store.shard_count())?;
        for (number, shard) in core.shards.iter().enumerate() {
            // With what it has of the journal, which its next freeze writes.
            std::mem::swap(&mut restoration.shards[number], &mut shard.lock());
            let (id, mut after) = (restoration.shards[number].id(), Vec::new());
            loop {
                let chunk = read_chunk(&*core.engine, id, &after);
                let chunk = chunk.map_err(|what| tables_error(&*core.files, TablesError::Damaged(what)))?;
                if chunk.rows.is_empty() {
                    break;
                }
                restoration.write_rows(id, &chunk.rows)?;
                after = chunk.last_key;
            }
        }
        Ok(restoration)
    }

    fn lock(folder: &Path, action: &'static str, unfinished: &str) -> Result<Self, StoreError> {
        let is_new = !folder.exists();
        if !is_new {
            swap::is_data_folder(folder).map_err(|source| StoreError::io(action, folder, source))?;
        }
        make_folder(folder)?;
        let lock = Some(FolderLock::take(folder)?);
        let (folder, unfinished) = (folder.to_owned(), folder.join(unfinished));
        Ok(Self { folder, action, is_new, unfinished, store: None, shards: Vec::new(), lock })
    }

    /// Opens the state that the folder has, if it has one. `in_cluster` is what to do if that is a cluster's.
    fn open_present(&mut self, in_cluster: &str) -> Result<Option<RecoveredStore>, StoreError> {
        let files = Arc::new(DiskFiles::new(&self.folder)?);
        finish_setting_aside(&files)?;
        swap::finish(&files)?;
        let is_node = self.folder.join(CLUSTER_NOTE).is_file();
        if !is_node && !swap::has_data(&self.folder).map_err(|source| self.error(source))? {
            return Ok(None);
        }
        if !is_node {
            let config = StoreConfig { sled_cache_bytes: STREAMING_CACHE_BYTES, ..StoreConfig::new(&self.folder) };
            let opened = RecoveredStore::open_locked(config, &files, None)?;
            if !opened.is_replicated() {
                return Ok(Some(opened));
            }
        }
        Err(self.error(io::Error::new(io::ErrorKind::AlreadyExists, in_cluster)))
    }

    /// Checks that nobody has used the folder, though a broker may have started with it.
    fn check_unused(&mut self) -> Result<(), StoreError> {
        let held = self.open_present(RESTORE_IN_CLUSTER)?.map(|opened| opened.totals()).unwrap_or_default();
        if held == ShardTotals::default() {
            return Ok(());
        }
        let (ShardTotals { sessions, queued, retained, users, .. }, data) = (held, self.folder.display());
        let (sessions, retained) =
            (crate::quantity(sessions, "session"), crate::quantity(retained, "retained message"));
        let what = format!(
            "it holds {sessions}, {queued} queued and {retained}, {users} users and roles: \
             choose another directory, or move the data with `nightjar store set-aside --yes --data {data}`"
        );
        Err(self.error(io::Error::new(io::ErrorKind::AlreadyExists, what)))
    }

    fn open(&mut self, node: Option<u64>, shards: u16) -> Result<(), StoreError> {
        self.check_space()?;
        let config =
            StoreConfig { node, shards, sled_cache_bytes: STREAMING_CACHE_BYTES, ..StoreConfig::new(&self.unfinished) };
        self.shards = (0..shards).map(|number| Shard::new(ShardId(number))).collect();
        self.store = Some(RecoveredStore::open(config)?.store);
        sync_folder(&self.folder).map_err(|source| self.error(source))
    }

    fn store(&self) -> &Store {
        self.store.as_ref().expect("it is open from `begin` to `finish` or `drop`")
    }

    fn error(&self, source: io::Error) -> StoreError {
        StoreError::io(self.action, &self.folder, source)
    }

    fn tables_error(&self, error: impl Into<TablesError>) -> StoreError {
        tables_error(&*self.store().core.files, error.into())
    }

    fn check_space(&self) -> Result<(), StoreError> {
        if DiskFiles::new(&self.folder)?.free_space().is_ok_and(|free| free < MIN_FREE_BYTES) {
            let what = "the disk is full: the new data needs about three times the size of its messages, plus 32 MiB";
            return Err(self.error(io::Error::new(io::ErrorKind::StorageFull, what)));
        }
        Ok(())
    }

    /// Adds rows that [`Store::copy_shard`] has passed on, in their order.
    ///
    /// # Errors
    /// When these are no rows of this shard, or cannot be written.
    pub fn write_rows(&mut self, shard: ShardId, rows: &[u8]) -> Result<(), StoreError> {
        let mut changes = Vec::new();
        let are_its_own = |changes: &[Change]| changes.iter().all(|row| row.key.starts_with(&shard.0.to_be_bytes()));
        if decode_changes(rows, &mut changes).is_none() || !are_its_own(&changes) {
            return Err(self.tables_error(TablesError::Damaged(format!("the rows do not belong to shard {shard}"))));
        }
        self.write(&changes)
    }

    /// Adds rows that a shard has made.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write(&self, changes: &[Change]) -> Result<(), StoreError> {
        self.check_space()?;
        write_rows(&*self.store().core.engine, changes).map_err(|error| self.tables_error(error))
    }

    /// All rows of `shard` are there: loads it, all but its retained messages.
    ///
    /// # Errors
    /// When the rows are damaged or of a newer format.
    pub fn load_shard(&mut self, shard: ShardId) -> Result<RestoredShard, StoreError> {
        let engine = Arc::clone(&self.store().core.engine);
        engine.sync().map_err(|error| self.tables_error(error))?;
        let loaded = Shard::load_without_retained(shard, &*engine);
        let (state, (retained, retained_bytes)) = loaded.map_err(|error| self.tables_error(error))?;
        let subscriptions = state.sessions().map(|session| session.subscription_count() as u64).sum();
        let totals = ShardTotals { retained, retained_bytes, ..ShardTotals::of(&state) };
        self.shards[usize::from(shard.0)] = state;
        Ok(RestoredShard { totals, subscriptions })
    }

    /// All shards, to be changed.
    pub fn shards(&mut self) -> &mut [Shard] {
        &mut self.shards
    }

    /// The shard of a client identifier, a topic or a shared subscription, to be changed.
    pub fn shard_of(&mut self, key: &str) -> &mut Shard {
        let shard = self.store().shard_of(key);
        &mut self.shards[usize::from(shard.0)]
    }

    /// Writes what has changed in the shards, so that it needs no memory any more.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save(&mut self) -> Result<(), StoreError> {
        let engine = Arc::clone(&self.store().core.engine);
        for number in 0..self.shards.len() {
            if self.shards[number].is_dirty() {
                let changes = self.shards[number].freeze(&*engine).map_err(|error| self.tables_error(error))?;
                self.write(&changes)?;
                self.shards[number].thaw();
            }
        }
        Ok(())
    }

    /// Adds a file that the broker keeps in its data folder.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn add_file(&mut self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let path = self.unfinished.join(name);
        atomic_file::write_atomic(&path, content).map_err(|source| StoreError::io("cannot write", path, source))
    }

    /// The time from `now` until a broker starts with the folder does not count against its sessions.
    ///
    /// # Errors
    /// When that cannot be noted.
    pub fn stop_time(&mut self, now: Wall) -> Result<(), StoreError> {
        first_start::note_stopped(&self.unfinished, now)
    }

    /// Puts all of it in place. A broker can start with the folder then.
    ///
    /// # Errors
    /// When the system refuses. Then the folder is as it was, or gets the new state when it is opened next.
    pub fn finish(mut self) -> Result<(), StoreError> {
        self.save()?;
        let engine = Arc::clone(&self.store().core.engine);
        for shard in self.shards.iter().filter(|shard| shard.applied() > 0) {
            self.write(&[AppliedState::standalone(shard.applied()).to_row(shard.id())])?;
        }
        engine.sync().map_err(|error| self.tables_error(error))?;
        drop(engine);
        self.store = None;
        // When they are opened, the tables note how far they reach. Without that, damage would look like their end.
        wait_until_closed(&self.unfinished.join("sled")).map_err(|source| self.error(source))?;
        let reopened = SledEngine::open(&self.unfinished.join("sled"), STREAMING_CACHE_BYTES);
        drop(reopened.map_err(|error| self.error(io::Error::other(error)))?);
        let closed = wait_until_closed(&self.unfinished.join("sled"))
            .and_then(|()| wait_until_closed(&self.folder.join("sled")));
        closed.and_then(|()| swap::begin(&self.folder, &self.unfinished)).map_err(|source| self.error(source))?;
        self.is_new = false;
        swap::finish(&DiskFiles::new(&self.folder)?)
    }

    fn remove_unfinished(&self) -> io::Result<()> {
        if !self.unfinished.exists() {
            return Ok(());
        }
        wait_until_closed(&self.unfinished.join("sled"))?;
        fs::remove_dir_all(&self.unfinished)
    }
}

impl Drop for Restoration {
    fn drop(&mut self) {
        self.store = None;
        // What stays is removed by the next attempt.
        if !self.shards.is_empty() {
            let _ = self.remove_unfinished();
        }
        if self.is_new {
            let _ = fs::remove_file(self.folder.join("lock")).and_then(|()| fs::remove_dir(&self.folder));
        }
        self.lock = None;
    }
}
