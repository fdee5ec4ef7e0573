//! The progress file of a cluster node, which reveals that the node has lost records that were on its disk.
//!
//! The file has the number of the last synced journal record, so recovery can tell a damaged record from a torn write.
//! It also has the last progress that each other node has reported, which exposes an older copy of that node. Neither
//! needs a sync, because a stale number only proves less.
//!
//! ```text
//! offset 0     node u64 | shards u64 | standing u64 | progress u64 | checksum u32
//! offset 512   count u64 | (node u64 | progress u64)* | checksum u32
//! ```

use crate::Store;
use crate::files::{File, Files};
use crate::quarantine::is_store_file;
use crate::record::{u32_at, u64_at};
use crate::segment_pool::is_preallocated;
use crate::table_engine::StoreIdentity;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// The prefix makes older releases delete the file, which they would not keep up to date.
pub(crate) const PROGRESS_FILE: &str = "spare-progress";
/// The peers have their own sector, so that a torn write of their list cannot affect the node's own state.
const PEERS_OFFSET: usize = 512;
const RECORD_BITS: u32 = 48;

/// How far a node's journal has come: the number of its repairs, and then its last synced record. It decreases only if
/// the node loses data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProgressMark(pub u64);

impl ProgressMark {
    fn with_record(self, record: u64) -> Self {
        Self(self.0 >> RECORD_BITS << RECORD_BITS | record)
    }

    fn next_repair(self) -> Self {
        Self(self.with_record(0).0.wrapping_add(1 << RECORD_BITS))
    }
}

/// Whether the node still has everything that it has acknowledged. This is a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Complete = 0,
    /// The node has lost records, and has not caught up since.
    Incomplete = 1,
    /// The next start deletes all data.
    Discarded = 2,
}

/// The contents of the progress file.
#[derive(Clone, Debug)]
pub(crate) struct ProgressState {
    identity: StoreIdentity,
    standing: Standing,
    mark: ProgressMark,
    pub(crate) peers: BTreeMap<u64, ProgressMark>,
    have_peers_changed: bool,
}

fn encode(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).collect();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8], count: usize) -> Option<Vec<u64>> {
    let content = bytes.get(..count.checked_mul(8)?)?;
    let numbers = content.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    (u32_at(bytes, content.len())? == crc32fast::hash(content)).then(|| numbers.collect())
}

impl ProgressState {
    /// Returns `None` if the file is missing or unreadable, because it then proves nothing.
    pub(crate) fn read(files: &dyn Files) -> Option<Self> {
        let bytes = files.open(PROGRESS_FILE).and_then(|file| file.read_all()).ok()?;
        let [node_id, shards, standing, mark] = decode(&bytes, 4)?.try_into().ok()?;
        let standings = [Standing::Complete, Standing::Incomplete, Standing::Discarded];
        let peers = bytes
            .get(PEERS_OFFSET..)
            .and_then(|bytes| decode(bytes, usize::try_from(u64_at(bytes, 0)?.checked_mul(2)?.checked_add(1)?).ok()?));
        let peers = peers.iter().flat_map(|numbers| numbers[1..].as_chunks().0);
        Some(Self {
            identity: StoreIdentity { node_id, shard_count: shards.try_into().ok()? },
            standing: standings.into_iter().find(|known| *known as u64 == standing)?,
            mark: ProgressMark(mark),
            peers: peers.map(|&[node, mark]| (node, ProgressMark(mark))).collect(),
            have_peers_changed: false,
        })
    }

    /// The identity of a node whose data was discarded. A new directory takes it over.
    pub(crate) fn identity_to_keep(&self) -> Option<StoreIdentity> {
        (self.standing != Standing::Complete).then_some(self.identity)
    }

    fn encode_own(&self) -> Vec<u8> {
        encode([self.identity.node_id, self.identity.shard_count.into(), self.standing as u64, self.mark.0])
    }

    fn encode_peers(&self) -> Vec<u8> {
        encode([self.peers.len() as u64].into_iter().chain(self.peers.iter().flat_map(|(node, mark)| [*node, mark.0])))
    }
}

/// The progress file of an open store.
pub(crate) struct Progress {
    files: Arc<dyn Files>,
    /// This lock is never held during I/O, because heartbeats need it while the disk hangs.
    state: Mutex<ProgressState>,
    /// The file, once it is open. The lock orders the writes.
    file: Mutex<Option<Arc<dyn File>>>,
}

impl Progress {
    /// Compares the `stored` file with the journal, which ends with `last_record`.
    pub(crate) fn new(
        files: Arc<dyn Files>,
        stored: Option<ProgressState>,
        identity: StoreIdentity,
        last_record: u64,
    ) -> io::Result<Self> {
        let (standing, mark, peers) = Default::default();
        let new = ProgressState { identity, standing, mark, peers, have_peers_changed: true };
        let mut state = stored.filter(|stored| stored.identity == identity).unwrap_or(new);
        let has_lost_records = state.mark > state.mark.with_record(last_record);
        state.mark = state.mark.with_record(last_record);
        let progress = Self { files, state: Mutex::new(state), file: Mutex::default() };
        if has_lost_records {
            progress.set_standing(Standing::Incomplete)?;
        }
        Ok(progress)
    }

    fn write(&self, must_sync: bool) -> io::Result<()> {
        let mut slot = self.file.lock();
        let file = Arc::clone(match &*slot {
            Some(file) => file,
            None => slot.insert(self.files.open(PROGRESS_FILE).or_else(|_| self.files.create(PROGRESS_FILE))?),
        });
        let mut state = self.state.lock();
        let mut bytes = state.encode_own();
        if std::mem::take(&mut state.have_peers_changed) {
            bytes.resize(PEERS_OFFSET, 0);
            bytes.extend(state.encode_peers());
        }
        drop(state);
        file.write_at(0, &bytes).inspect_err(|_| self.state.lock().have_peers_changed = true)?;
        drop(slot);
        if must_sync { file.sync().and_then(|()| self.files.sync_directory()) } else { Ok(()) }
    }

    fn set_standing(&self, standing: Standing) -> io::Result<()> {
        self.state.lock().standing = standing;
        self.write(true)
    }

    /// Records that the journal is synced up to `record`. Call this before the record is acknowledged.
    pub(crate) fn record_sync(&self, record: u64) {
        let mut state = self.state.lock();
        state.mark = state.mark.with_record(record);
        drop(state);
        // After a failure, the file proves less until a later write succeeds.
        let _ = self.write(false);
    }

    /// Writes what other nodes have reported since the last sync of the journal.
    pub(crate) fn save(&self) {
        let state = self.state.lock();
        let is_due = state.have_peers_changed && !state.peers.is_empty();
        drop(state);
        if is_due {
            // A failed write is repeated at the next call.
            let _ = self.write(false);
        }
    }
}

/// Deletes the data of a node that has decided to discard it. An interrupted call can be repeated. The caller has
/// locked the directory, and has not opened the tables.
pub(crate) fn finish_discard(files: &dyn Files, delete_tables: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let Some(state) = ProgressState::read(files).filter(|state| state.standing == Standing::Discarded) else {
        return Ok(());
    };
    for (name, _) in files.list()? {
        if name != PROGRESS_FILE && (is_store_file(&name) || is_preallocated(&name)) {
            files.remove_in_steps(&name)?;
        }
    }
    delete_tables()?;
    files.sync_directory()?;
    let file = files.open(PROGRESS_FILE)?;
    file.write_at(0, &ProgressState { standing: Standing::Incomplete, ..state }.encode_own())?;
    file.sync()
}

impl Store {
    /// How far this node's journal is synced.
    #[must_use]
    pub fn progress(&self) -> ProgressMark {
        self.core.progress.state.lock().mark
    }

    /// The highest progress that the node `peer` has reported.
    #[must_use]
    pub fn progress_of_peer(&self, peer: u64) -> ProgressMark {
        self.core.progress.state.lock().peers.get(&peer).copied().unwrap_or_default()
    }

    /// Records the progress that the node `peer` has reported. Never waits for the disk.
    pub fn record_progress_of_peer(&self, peer: u64, mark: ProgressMark) {
        let mut state = self.core.progress.state.lock();
        if mark > state.peers.get(&peer).copied().unwrap_or_default() {
            state.peers.insert(peer, mark);
            state.have_peers_changed = true;
        }
    }

    /// Whether this node has lost records, and has not caught up since.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.core.progress.state.lock().standing != Standing::Complete
    }

    /// Records durably that this node has lost records. Blocks on file I/O.
    ///
    /// # Errors
    /// When the progress file cannot be written.
    pub fn mark_incomplete(&self) -> io::Result<()> {
        self.core.progress.set_standing(Standing::Incomplete)
    }

    /// Records durably that this node has caught up. Its progress then exceeds `lost`, which other nodes remember.
    /// Blocks on file I/O.
    ///
    /// # Errors
    /// When the progress file cannot be written.
    pub fn mark_complete(&self, lost: ProgressMark) -> io::Result<()> {
        let mut state = self.core.progress.state.lock();
        let record = state.mark.0 - state.mark.with_record(0).0;
        state.mark = state.mark.max(lost).next_repair().with_record(record);
        drop(state);
        self.core.progress.set_standing(Standing::Complete)
    }

    /// Makes the next start delete all data. The node keeps its ID, and is then [incomplete](Self::is_incomplete).
    /// Blocks on file I/O.
    ///
    /// # Errors
    /// When the progress file cannot be written.
    pub fn discard_at_next_start(&self) -> io::Result<()> {
        // A copy-on-write file system needs space even to overwrite a file.
        self.core.compaction_reserve.release();
        self.core.progress.set_standing(Standing::Discarded)
    }
}
