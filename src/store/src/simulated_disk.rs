//! An in-memory disk for tests. It can lose unsynced data, fail once or permanently at a given call, and fill up. Other
//! crates can use it through the `simulation` feature.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::should_implement_trait,
    reason = "tests read the code"
)]

mod latency;
mod losses;

use self::latency::DiskLatency;
use super::files::{File, Files};
use super::{RecoveredStore, StoreConfig, StoreError};
use crate::progress::finish_discard;
use crate::segment_pool::free_space_for_start;
use crate::table_engine::{EngineError, MemoryEngine, TableEngine};
use nightjar_base::ChangedRow;
use nightjar_platform::thread::Condvar;
use nightjar_shard::{BASE_PROTOCOL, Change, Tables, TablesError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

const SECTOR_BYTES: usize = 512;

/// A small random generator, so that a seed reproduces a run.
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 16
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

#[derive(Default)]
struct Inode {
    /// The content in the page cache, which is what reads return.
    cached_content: Vec<u8>,
    durable_content: Vec<u8>,
    unsynced_writes: Vec<(usize, Vec<u8>)>,
    /// The number of syncs of this file.
    sync_count: u64,
}

enum DirectoryChange {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

type InodesByName = BTreeMap<String, usize>;

struct DiskState {
    inodes: Vec<Inode>,
    inodes_by_name: InodesByName,
    durable_names: InodesByName,
    unsynced_directory_changes: Vec<DirectoryChange>,
    random: Random,
    io_call_count: u64,
    power_cut_at_call: u64,
    single_failure_at_call: u64,
    capacity_bytes: u64,
    /// The size of the rows of the [`SimTables`] on this disk.
    table_bytes: u64,
    sync_count: u64,
    drops_syncs: bool,
    current_process_id: u64,
}

/// A simulated disk as one simulated process sees it. Clones of a handle belong to the same process.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    latency: Arc<DiskLatency>,
    /// The process that owns this handle. Threads left over from a killed process cannot write to the disk.
    process_id: u64,
}

fn power_off_error() -> io::Error {
    io::Error::other("the power is off")
}

fn bad_block_error() -> io::Error {
    io::Error::other("a block cannot be written")
}

impl DiskState {
    /// Counts one I/O call to the disk. Returns `Ok(true)` if the power fails during this call.
    fn count_io_call(&mut self, process: u64) -> io::Result<bool> {
        if process != self.current_process_id {
            return Err(power_off_error());
        }
        self.io_call_count += 1;
        if self.io_call_count > self.power_cut_at_call {
            Err(power_off_error())
        } else {
            Ok(self.io_call_count == self.power_cut_at_call)
        }
    }

    /// Whether this call should return the one-time injected error.
    fn take_single_failure(&mut self) -> bool {
        let fails = self.io_call_count >= self.single_failure_at_call;
        if fails {
            self.single_failure_at_call = u64::MAX;
        }
        fails
    }

    fn used_bytes(&self) -> u64 {
        let files = self.inodes_by_name.values().map(|&inode| self.inodes[inode].cached_content.len() as u64);
        files.sum::<u64>() + self.table_bytes
    }

    fn apply_directory_change(&mut self, change: DirectoryChange, process: u64) -> io::Result<()> {
        let loses_power = self.count_io_call(process)?;
        if loses_power && self.random.below(2) == 0 {
            return Err(power_off_error());
        }
        apply_name_change(&mut self.inodes_by_name, &change)?;
        self.unsynced_directory_changes.push(change);
        if loses_power { Err(power_off_error()) } else { Ok(()) }
    }

    fn find_inode(&self, name: &str) -> io::Result<usize> {
        self.inodes_by_name.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

fn apply_name_change(names: &mut InodesByName, change: &DirectoryChange) -> io::Result<()> {
    let missing = || io::Error::from(io::ErrorKind::NotFound);
    match change {
        DirectoryChange::Create(name, inode) => drop(names.insert(name.clone(), *inode)),
        DirectoryChange::Rename(from, to) => {
            let inode = names.remove(from).ok_or_else(missing)?;
            names.insert(to.clone(), inode);
        }
        DirectoryChange::Remove(name) => drop(names.remove(name).ok_or_else(missing)?),
    }
    Ok(())
}

fn write_content(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if content.len() < offset + bytes.len() {
        content.resize(offset + bytes.len(), 0);
    }
    content[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl SimDisk {
    pub fn new(seed: u64) -> Self {
        let state = Arc::new(Mutex::new(DiskState {
            inodes: Vec::new(),
            inodes_by_name: InodesByName::new(),
            durable_names: InodesByName::new(),
            unsynced_directory_changes: Vec::new(),
            random: Random(seed),
            io_call_count: 0,
            power_cut_at_call: u64::MAX,
            single_failure_at_call: u64::MAX,
            capacity_bytes: u64::MAX,
            table_bytes: 0,
            sync_count: 0,
            drops_syncs: false,
            current_process_id: 0,
        }));
        Self { state, latency: Arc::default(), process_id: 0 }
    }

    /// Cuts the power during the `n`th I/O call from now.
    pub fn fail_in(&self, n: u64) {
        let mut state = self.state.lock();
        state.power_cut_at_call = state.io_call_count + n.max(1);
    }

    /// Fails the first write or sync at or after the `n`th call from now. As on Linux, the failed data never reaches
    /// the disk, but reads still return it from the cache.
    pub fn fail_once_in(&self, n: u64) {
        let mut state = self.state.lock();
        state.single_failure_at_call = state.io_call_count + n.max(1);
    }

    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Returns a handle to the same disk for a restarted process. Handles of earlier processes stop working.
    pub fn next_process(&self) -> Self {
        let mut state = self.state.lock();
        state.current_process_id += 1;
        Self {
            state: Arc::clone(&self.state),
            latency: Arc::clone(&self.latency),
            process_id: state.current_process_id,
        }
    }

    /// Sets the duration of each sync and each table write, in the simulated time that [`Self::advance`] controls.
    pub fn set_latency(&self, millis: u64) {
        self.latency.set(millis);
    }

    /// Adds a random time of up to `millis` to the latency of each call.
    pub fn set_jitter(&self, millis: u64) {
        self.latency.set_jitter(millis);
    }

    pub fn advance(&self, millis: u64) {
        self.latency.advance(millis);
    }

    /// Makes all later syncs report success without effect, except the first sync of each file.
    pub fn drop_syncs(&self) {
        self.state.lock().drops_syncs = true;
    }

    pub fn used(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    pub fn calls(&self) -> u64 {
        self.state.lock().io_call_count
    }

    pub fn syncs(&self) -> u64 {
        self.state.lock().sync_count
    }

    /// Simulates a power cycle. Any subset of the unsynced 512-byte sectors survives, as does any prefix of the
    /// unsynced directory changes.
    pub fn power_cut(&self) {
        let mut state = self.state.lock();
        let DiskState {
            inodes,
            inodes_by_name: names,
            durable_names,
            unsynced_directory_changes: unsynced_names,
            random,
            drops_syncs,
            ..
        } = &mut *state;
        let kept = random.below(unsynced_names.len() as u64 + 1);
        for change in unsynced_names.drain(..).take(usize::try_from(kept).unwrap()) {
            let _ = apply_name_change(durable_names, &change);
        }
        *names = durable_names.clone();
        for inode in inodes {
            let survival_mode = if *drops_syncs { 0 } else { random.below(4) };
            for (offset, bytes) in std::mem::take(&mut inode.unsynced_writes) {
                let mut at = 0;
                while at < bytes.len() {
                    let end = (((offset + at) / SECTOR_BYTES + 1) * SECTOR_BYTES - offset).min(bytes.len());
                    let survives = match survival_mode {
                        0 => false,
                        1 => true,
                        _ => random.below(2) == 0,
                    };
                    if survives {
                        write_content(&mut inode.durable_content, offset + at, &bytes[at..end]);
                    }
                    at = end;
                }
            }
            inode.cached_content = inode.durable_content.clone();
        }
        state.power_cut_at_call = u64::MAX;
    }

    /// A copy of everything written so far, as after a process crash without a power failure.
    pub fn image(&self) -> Self {
        let image = Self::new(0);
        {
            let (state, mut copy) = (self.state.lock(), image.state.lock());
            for (name, &inode) in &state.inodes_by_name {
                let content = state.inodes[inode].cached_content.clone();
                let at = copy.inodes.len();
                copy.inodes.push(Inode {
                    durable_content: content.clone(),
                    cached_content: content,
                    ..Inode::default()
                });
                copy.inodes_by_name.insert(name.clone(), at);
            }
            copy.durable_names = copy.inodes_by_name.clone();
        }
        image
    }

    /// Corrupts a file, both in the cache and on the disk.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state.lock();
        let at = state.find_inode(name).unwrap();
        let inode = &mut state.inodes[at];
        change(&mut inode.cached_content);
        inode.durable_content = inode.cached_content.clone();
        inode.unsynced_writes.clear();
    }
}

struct SimFile {
    disk: SimDisk,
    inode: usize,
}

impl File for SimFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let offset = usize::try_from(offset).unwrap();
        let loses_power = state.count_io_call(self.disk.process_id)?;
        let growth = (offset + bytes.len()).saturating_sub(state.inodes[self.inode].cached_content.len());
        if growth > 0 && state.used_bytes() + growth as u64 > state.capacity_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let fails = state.take_single_failure();
        let written =
            if loses_power || fails { state.random.below(bytes.len() as u64 + 1) } else { bytes.len() as u64 };
        let bytes = &bytes[..usize::try_from(written).unwrap()];
        let inode = &mut state.inodes[self.inode];
        write_content(&mut inode.cached_content, offset, bytes);
        inode.unsynced_writes.push((offset, bytes.to_vec()));
        if fails {
            return Err(bad_block_error());
        }
        if loses_power { Err(power_off_error()) } else { Ok(()) }
    }

    fn read_all(&self) -> io::Result<Vec<u8>> {
        Ok(self.disk.state.lock().inodes[self.inode].cached_content.clone())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let state = self.disk.state.lock();
        let from = usize::try_from(offset).unwrap();
        let content = state.inodes[self.inode].cached_content.get(from..from + buffer.len());
        buffer.copy_from_slice(content.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.latency.wait();
        let mut state = self.disk.state.lock();
        if state.count_io_call(self.disk.process_id)? {
            return Err(power_off_error());
        }
        if state.take_single_failure() {
            state.inodes[self.inode].unsynced_writes.clear();
            return Err(bad_block_error());
        }
        state.sync_count += 1;
        let drops_syncs = state.drops_syncs;
        let inode = &mut state.inodes[self.inode];
        inode.sync_count += 1;
        if drops_syncs && inode.sync_count > 1 {
            return Ok(());
        }
        for (offset, bytes) in std::mem::take(&mut inode.unsynced_writes) {
            write_content(&mut inode.durable_content, offset, &bytes);
        }
        Ok(())
    }
}

impl Files for SimDisk {
    fn directory(&self) -> &Path {
        Path::new("simulated")
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        let inode = state.inodes.len();
        state.inodes.push(Inode::default());
        state.apply_directory_change(DirectoryChange::Create(name.to_owned(), inode), self.process_id)?;
        Ok(Arc::new(SimFile { disk: self.clone(), inode }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let inode = self.state.lock().find_inode(name)?;
        Ok(Arc::new(SimFile { disk: self.clone(), inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.state
            .lock()
            .apply_directory_change(DirectoryChange::Rename(from.to_owned(), to.to_owned()), self.process_id)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.state.lock().apply_directory_change(DirectoryChange::Remove(name.to_owned()), self.process_id)
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let state = self.state.lock();
        let length = |inode: &usize| state.inodes[*inode].cached_content.len() as u64;
        Ok(state.inodes_by_name.iter().map(|(name, inode)| (name.clone(), length(inode))).collect())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.count_io_call(self.process_id)? {
            return Err(power_off_error());
        }
        if state.take_single_failure() {
            return Err(bad_block_error());
        }
        state.durable_names = state.inodes_by_name.clone();
        state.unsynced_directory_changes.clear();
        Ok(())
    }

    fn drop_cached_pages(&self) -> io::Result<()> {
        for inode in &mut self.state.lock().inodes {
            inode.cached_content = inode.durable_content.clone();
            for (offset, bytes) in &inode.unsynced_writes {
                write_content(&mut inode.cached_content, *offset, bytes);
            }
        }
        Ok(())
    }

    fn free_space(&self) -> io::Result<u64> {
        let state = self.state.lock();
        Ok(state.capacity_bytes.saturating_sub(state.used_bytes()))
    }
}

/// Tables that lose power together with a disk. A chunk is written completely or not at all. Writes may fail at random
/// and work again after reopening.
pub struct SimTables {
    rows: Arc<MemoryEngine>,
    disk: SimDisk,
    /// On average, one in this many writes fails. 0 disables failures.
    pub failure_rate: u64,
    is_paused: (Mutex<bool>, Condvar),
}

impl SimTables {
    pub fn new(disk: &SimDisk, failure_rate: u64) -> Self {
        Self { rows: Arc::default(), disk: disk.clone(), failure_rate, is_paused: Default::default() }
    }

    /// Pauses or resumes table writes. The journal is not affected.
    pub fn set_paused(&self, is_paused: bool) {
        *self.is_paused.0.lock() = is_paused;
        self.is_paused.1.notify_all();
    }

    /// Returns the same tables for a restarted process, which uses `disk`.
    pub fn next_process(&self, disk: &SimDisk) -> Self {
        Self { rows: Arc::clone(&self.rows), ..Self::new(disk, self.failure_rate) }
    }

    /// A copy of the rows on another disk.
    pub fn image(&self, disk: &SimDisk) -> Self {
        let image = Self::new(disk, self.failure_rate);
        image.store_rows(&self.all_rows(), u64::MAX).unwrap();
        image
    }

    fn all_rows(&self) -> Vec<Change> {
        let mut rows = Vec::new();
        let mut each = |key: &[u8], value: &[u8]| {
            rows.push(Change { key: key.to_vec(), value: Some(value.to_vec()) });
            ControlFlow::Continue(())
        };
        self.rows.range(&[], &[0xff; 64], &mut each).unwrap();
        rows
    }

    /// Applies `chunk`, unless it needs more than `free` bytes of the disk.
    fn store_rows(&self, chunk: &[Change], free: u64) -> Result<(), EngineError> {
        let size = |key: &[u8], value: Option<&[u8]>| value.map_or(0, |value| (key.len() + value.len()) as u64);
        let before: u64 = chunk.iter().map(|row| size(&row.key, self.rows.get(&row.key).unwrap().as_deref())).sum();
        let after: u64 = chunk.iter().map(|row| size(&row.key, row.value.as_deref())).sum();
        if after.saturating_sub(before) > free {
            return Err(TablesError::Unavailable(io::Error::from(io::ErrorKind::StorageFull).to_string()).into());
        }
        let mut state = self.disk.state.lock();
        state.table_bytes = (state.table_bytes + after).saturating_sub(before);
        self.rows.write(chunk)
    }
}

impl Tables for SimTables {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        self.rows.get(key)
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), TablesError> {
        self.rows.range(from, to, each)
    }
}

impl TableEngine for SimTables {
    fn write(&self, chunk: &[Change]) -> Result<(), EngineError> {
        let mut is_paused = self.is_paused.0.lock();
        while *is_paused {
            self.is_paused.1.wait(&mut is_paused);
        }
        drop(is_paused);
        self.disk.latency.wait();
        let (loses_power, is_applied, fails) = {
            let mut state = self.disk.state.lock();
            let loses_power =
                state.count_io_call(self.disk.process_id).map_err(|error| EngineError::Lost(error.to_string()))?;
            let is_applied = state.random.below(2) == 0;
            let fails = self.failure_rate > 0 && state.random.below(self.failure_rate) == 0;
            (loses_power, is_applied, fails)
        };
        if !(loses_power || fails) || is_applied {
            self.store_rows(chunk, self.disk.free_space().unwrap())?;
        }
        if loses_power {
            return Err(EngineError::Lost(power_off_error().to_string()));
        }
        if fails { Err(TablesError::Unavailable("simulated failure".to_owned()).into()) } else { Ok(()) }
    }

    /// Inserts new keys with empty values, as the sled engine does for large rows.
    fn preinsert_keys(&self, changes: &mut dyn Iterator<Item = ChangedRow<'_>>) -> Result<(), EngineError> {
        let state = self.disk.state.lock();
        if state.current_process_id != self.disk.process_id || state.io_call_count >= state.power_cut_at_call {
            return Err(EngineError::Lost(power_off_error().to_string()));
        }
        let new = changes.filter(|(key, value)| value.is_some() && matches!(self.rows.get(key), Ok(None)));
        drop(state);
        let keys: Vec<_> = new.map(|(key, _)| Change { key: key.to_vec(), value: Some(Vec::new()) }).collect();
        self.store_rows(&keys, self.disk.free_space().unwrap())
    }

    fn size(&self) -> (u64, u64) {
        (self.disk.state.lock().table_bytes, 0)
    }

    fn reopen(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// Opens the store with this disk and these tables.
///
/// # Errors
/// Like [`Store::open`](crate::Store::open).
pub fn open(config: StoreConfig, disk: &SimDisk, tables: &Arc<SimTables>) -> Result<RecoveredStore, StoreError> {
    let delete_tables = || {
        let rows: Vec<_> = tables.all_rows().into_iter().map(|row| Change { value: None, ..row }).collect();
        tables.store_rows(&rows, 0).map_err(io::Error::other)
    };
    finish_discard(disk, delete_tables).map_err(|source| StoreError::io("cannot discard", disk.directory(), source))?;
    let open = || {
        RecoveredStore::open_with(config.clone(), Arc::new(disk.clone()), Arc::clone(tables) as _, None, BASE_PROTOCOL)
    };
    match open() {
        Err(error) if error.to_string().contains("no storage space") && free_space_for_start(disk) => open(),
        opened => opened,
    }
}
