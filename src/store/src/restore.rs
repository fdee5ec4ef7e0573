//! Puts a copy of a broker's state into a data folder that holds nothing.
//!
//! ```text
//! restoring/  a data folder of its own, which is filled ─► restored/  the same, whole ─► what is in it moves up
//! ```
//! While there is a `restoring`, no broker starts with the folder: it would begin with an empty state. Once there is a
//! `restored`, whoever opens the folder next completes the move.

use crate::backup::ShardTotals;
use crate::config::StoreConfig;
use crate::export::is_data;
use crate::files::{DiskFiles, Files, FolderLock, make_folder, sync_folder};
use crate::open::RecoveredStore;
use crate::record::decode_changes;
use crate::recovery::tables_error;
use crate::snapshot::write_rows;
use crate::table_engine::AppliedState;
use crate::{Store, StoreError};
use nightjar_base::{ShardId, Wall};
use nightjar_platform::atomic_file;
use nightjar_shard::{Change, Shard, TablesError};
use rustix::fs::{FlockOperation, flock};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const UNFINISHED_FOLDER: &str = "restoring";
const WHOLE_FOLDER: &str = "restored";
/// How long the tables may take to close, and how often to look.
const CLOSE_TRIES: u32 = 500;
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What was restored of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoredShard {
    /// What it holds.
    pub totals: ShardTotals,
    /// The subscriptions of its sessions.
    pub subscriptions: u64,
}

/// A data folder that is being filled. If it is dropped before [`Self::finish`], it is as it was.
pub struct Restoration {
    folder: PathBuf,
    lock: Option<FolderLock>,
    /// The new state; `None` once it is closed.
    store: Option<Store>,
}

impl Restoration {
    /// Begins to fill `folder`, which is made if it is not there. The node gets the id `node`, and its state has so many shards.
    ///
    /// # Errors
    /// When the folder is in use, damaged, or holds sessions or messages.
    pub fn begin(folder: &Path, node: u64, shards: u16) -> Result<Self, StoreError> {
        make_folder(folder)?;
        let failed = |source| StoreError::io("cannot restore into", folder, source);
        let files = Arc::new(DiskFiles::new(folder)?);
        let lock = FolderLock::take(folder)?;
        let unfinished = folder.join(UNFINISHED_FOLDER);
        if unfinished.exists() {
            fs::remove_dir_all(&unfinished).map_err(failed)?;
        }
        finish_restoring(&files)?;
        let lock = if data_in(folder).map_err(failed)?.is_empty() { lock } else { check_empty(&files, lock)? };
        let config = StoreConfig { node: Some(node), shards, ..StoreConfig::new(unfinished) };
        let opened = RecoveredStore::open(config)?;
        sync_folder(folder).map_err(failed)?;
        Ok(Self { folder: folder.to_owned(), lock: Some(lock), store: Some(opened.store().clone()) })
    }

    fn store(&self) -> &Store {
        self.store.as_ref().expect("only `finish` and `drop` close it")
    }

    fn tables_error(&self, error: impl Into<TablesError>) -> StoreError {
        tables_error(&*self.store().core.files, error.into())
    }

    /// Adds rows that [`Store::copy_shard`] has passed on, in their order.
    ///
    /// # Errors
    /// When these are no rows of this shard, or cannot be written.
    pub fn write_rows(&mut self, shard: ShardId, rows: &[u8]) -> Result<(), StoreError> {
        let mut changes = Vec::new();
        let are_its_own = |changes: &[Change]| changes.iter().all(|row| row.key.starts_with(&shard.0.to_be_bytes()));
        if decode_changes(rows, &mut changes).is_none() || !are_its_own(&changes) {
            return Err(self.tables_error(TablesError::Damaged(format!("these are no rows of shard {shard}"))));
        }
        self.write(&changes)
    }

    fn write(&self, changes: &[Change]) -> Result<(), StoreError> {
        write_rows(&*self.store().core.engine, changes).map_err(|error| self.tables_error(error))
    }

    /// All rows of `shard` are there, which was copied at `copied`. Makes them the state of a node that starts at `now`.
    ///
    /// # Errors
    /// When the rows are damaged or of a newer format, or cannot be written.
    pub fn finish_shard(&mut self, shard: ShardId, copied: Wall, now: Wall) -> Result<RestoredShard, StoreError> {
        let engine = Arc::clone(&self.store().core.engine);
        engine.sync().map_err(|error| self.tables_error(error))?;
        let loaded = Shard::load_without_retained(shard, &*engine);
        let (mut state, (retained, retained_bytes)) = loaded.map_err(|error| self.tables_error(error))?;
        let subscriptions = state.sessions().map(|session| session.subscription_count() as u64).sum();
        let totals = ShardTotals { retained, retained_bytes, ..ShardTotals::of(&state) };
        let restored = RestoredShard { totals, subscriptions };
        if state.applied() > 0 {
            state.resume_copy(copied, now);
            let changes = state.freeze(&*engine).map_err(|error| self.tables_error(error))?;
            self.write(&changes)?;
            let applied = [AppliedState::standalone(state.applied()).to_row(shard)];
            engine.sync().and_then(|()| engine.write(&applied)).map_err(|error| self.tables_error(error))?;
        }
        Ok(restored)
    }

    /// Adds a file that the broker keeps in its data folder.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn add_file(&mut self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let path = self.store().folder().join(name);
        atomic_file::write_atomic(&path, content).map_err(|source| StoreError::io("cannot write", path, source))
    }

    /// Puts all of it in place. A broker can start with the folder then.
    ///
    /// # Errors
    /// When the system refuses. Then it is done when the folder is opened, or has to be restored again.
    pub fn finish(mut self) -> Result<(), StoreError> {
        let failed = |source| StoreError::io("cannot restore into", &self.folder, source);
        let unfinished = self.folder.join(UNFINISHED_FOLDER);
        self.store = None;
        wait_until_closed(&unfinished).map_err(failed)?;
        give_to_owner(&self.folder, &unfinished).map_err(failed)?;
        sync_folder(&unfinished).map_err(failed)?;
        for name in data_in(&self.folder).map_err(failed)? {
            let path = self.folder.join(name);
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.map_err(failed)?;
        }
        fs::rename(&unfinished, self.folder.join(WHOLE_FOLDER)).map_err(failed)?;
        sync_folder(&self.folder).map_err(failed)?;
        finish_restoring(&DiskFiles::new(&self.folder)?)
    }
}

impl Drop for Restoration {
    fn drop(&mut self) {
        self.store = None;
        let unfinished = self.folder.join(UNFINISHED_FOLDER);
        if unfinished.exists() {
            // What stays is refused by the broker, and removed by the next attempt.
            let _ = wait_until_closed(&unfinished).and_then(|()| fs::remove_dir_all(unfinished));
        }
        self.lock = None;
    }
}

/// Moves what was restored to its place, if that was interrupted. The caller has locked the folder.
pub(crate) fn finish_restoring(files: &DiskFiles) -> Result<(), StoreError> {
    let folder = files.folder();
    let (unfinished, whole) = (folder.join(UNFINISHED_FOLDER), folder.join(WHOLE_FOLDER));
    if unfinished.exists() {
        let what =
            "a restore was interrupted: run `nightjar store restore` again, or delete this folder to begin empty";
        return Err(StoreError::io("cannot use", unfinished, io::Error::other(what)));
    }
    if !whole.exists() {
        return Ok(());
    }
    let move_up = || {
        for entry in fs::read_dir(&whole)? {
            let entry = entry?;
            if entry.file_name() != "lock" {
                fs::rename(entry.path(), folder.join(entry.file_name()))?;
            }
        }
        files.sync_folder()?;
        fs::remove_dir_all(&whole)?;
        files.sync_folder()
    };
    move_up().map_err(|source| StoreError::io("cannot move what was restored out of", whole.clone(), source))
}

/// The names of what holds state in a data folder.
fn data_in(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| is_data(name)));
    }
    Ok(names)
}

/// Checks that a broker has started with the folder and nobody has used it. Returns the lock.
fn check_empty(files: &Arc<DiskFiles>, lock: FolderLock) -> Result<FolderLock, StoreError> {
    let folder = files.folder();
    let opened = RecoveredStore::open_locked(StoreConfig::new(folder), files, lock)?;
    let held = opened.totals();
    let why = if opened.is_replicated() {
        "it belongs to a node of a cluster".to_owned()
    } else if held != ShardTotals::default() {
        let ShardTotals { sessions, queued, retained, users, .. } = held;
        format!(
            "it holds {sessions} sessions, {queued} queued and {retained} retained messages, {users} users and roles"
        )
    } else {
        return Ok(opened.store().core.lock.lock().take().expect("it was put there just now"));
    };
    let data = folder.display();
    let what =
        format!("{why}: name another folder, or move it away with `nightjar store set-aside --yes --data {data}`");
    Err(StoreError::io("cannot restore into", folder, io::Error::new(io::ErrorKind::AlreadyExists, what)))
}

/// Waits until sled's threads have let go of its files: they may write for a moment after it was closed, or has failed to open.
pub(crate) fn wait_until_closed(folder: &Path) -> io::Result<()> {
    let Ok(file) = fs::File::open(folder.join("sled").join("db")) else { return Ok(()) };
    for _ in 0..CLOSE_TRIES {
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
            return Ok(());
        }
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
    Err(io::Error::other("the tables do not close"))
}

/// Root may restore for the broker's user, to whom the folder belongs.
fn give_to_owner(folder: &Path, restored: &Path) -> io::Result<()> {
    let owner = fs::metadata(folder)?;
    if fs::metadata(restored)?.uid() == owner.uid() {
        return Ok(());
    }
    let mut paths = vec![folder.join("lock"), restored.to_owned()];
    while let Some(path) = paths.pop() {
        lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
        if path.is_dir() && !path.is_symlink() {
            paths.extend(fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?.into_iter().map(|entry| entry.path()));
        }
    }
    Ok(())
}
