//! Receives a snapshot from the leader, and installs it in place of a group's state.

use super::Applier;
use super::raft_log::on_purge_durable;
use crate::checkpoint::AMPLE_SPACE_BYTES;
use crate::compaction::TableSize;
use crate::core::{Core, DurableCallback, LogJob, LogWrite};
use crate::files::is_disk_full;
use crate::group_log::EntryId;
use crate::snapshot;
use crate::snapshot::SnapshotFile;
use crate::snapshot_install::{WORKING_SPACE_BYTES, install_rows, must_truncate};
use crate::space::{SPACE_PER_STORED_BYTE, TemporarySpace};
use crate::state_machine::StateMachine;
use crate::table_engine::{AppliedState, MemoryEngine};
use nightjar_base::{ShardId, Tables};
use nightjar_platform::thread;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A snapshot that is being received.
pub struct SnapshotWriter {
    pub(super) core: Arc<Core>,
    pub(super) group: ShardId,
    pub(super) file: SnapshotFile,
    pub(super) last_included_entry: EntryId,
    pub(super) space: TemporarySpace,
}

impl SnapshotWriter {
    /// Writes the next chunk.
    ///
    /// # Errors
    /// When the chunk cannot be written, or the disk has no room to install the snapshot. The file is then deleted.
    pub fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.space.set(self.space.bytes() + chunk.len() as u64);
        let written = self.file.write(chunk).and_then(|()| self.check_room_to_install());
        written.inspect_err(|error| {
            if is_disk_full(error) {
                *self.core.snapshot_refused_at.lock() = Some(self.core.config.clock.tick());
            }
            drop(self.core.files.remove(&snapshot::file_name(self.group)));
        })
    }

    /// Fails if the rows received so far do not fit into the tables. A full disk during the installation is fatal,
    /// whereas a refused snapshot is sent again.
    fn check_room_to_install(&self) -> io::Result<()> {
        let (core, received) = (&self.core, self.space.bytes());
        let free = core.files.free_space()?.saturating_add(core.compaction_reserve.bytes());
        if core.files.capacity().is_none() || free >= AMPLE_SPACE_BYTES + received + received / 2 {
            return Ok(());
        }
        let replaced = core.shards.get(usize::from(self.group.0)).map_or(0, |shard| shard.lock().table_bytes());
        let kept = TableSize::measure(core).live_bytes.saturating_sub(replaced);
        let (file_bytes, _) = core.engine.size();
        let reusable = file_bytes.saturating_sub(kept);
        // Rows that take the place of their file need up to 1.4 times its size.
        let fits_in_place = free >= WORKING_SPACE_BYTES + (received / 2).saturating_sub(reusable);
        // sled writes new segments before it frees those of the old rows.
        let can_delete = free >= file_bytes.min(core.engine.empty_file_bytes());
        if fits_in_place || (can_delete && free + reusable >= SPACE_PER_STORED_BYTE * received) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no room to install the snapshot"))
    }

    /// Replaces the group's state with the complete snapshot, and purges the log up to it. This call blocks, but locks
    /// the applier only briefly. Nothing may be applied to the group until it returns.
    ///
    /// # Errors
    /// When the snapshot is damaged or the store cannot be written, which is also reported as fatal.
    pub fn install(self, applier: &Mutex<Applier>) -> io::Result<AppliedState> {
        let Self { core, group, file: incoming, last_included_entry: point, space } = self;
        let at = usize::from(group.0);
        let is_shard = at < core.shards.len();
        let install = incoming.finish(&*core.files, point)?;
        journal_snapshot_install(&core, group, install.clone())?;
        while !core.try_claim_rows(at) {
            thread::sleep(CHECKPOINT_POLL_INTERVAL);
        }
        core.checkpoint_feeds[at].begin_replacing_rows();
        if is_shard {
            applier.lock().effect_handler.replacing(group);
            // Install an empty state, so that no reader uses the old state with the new tables. The control group is
            // exempt: it does not read the tables, and its routes are needed until the new ones are loaded.
            replace_state(&core, at, &MemoryEngine::default(), |_, _| {})?;
        }
        core.compaction_reserve.release();
        let truncates = must_truncate(&*core.files, &install);
        let finished =
            install_rows(&*core.files, &*core.engine, (group, &install), truncates).map_err(io::Error::other);
        let applied_state = finished.and_then(|()| load_state(&core, group)).inspect_err(|error| {
            // The installation is recorded in the journal, so the next start completes it or reports the error.
            core.report_fatal_error(&format!("cannot install a snapshot of group {group}: {error}"));
        })?;
        core.release_row_claim(at);
        // Ignore a failure to delete the file, because the next snapshot overwrites it.
        let _ = core.files.remove(install.file_name());
        drop(space);
        *core.snapshot_refused_at.lock() = None;
        if is_shard {
            applier.lock().effect_handler.replaced(group);
        }
        Ok(applied_state)
    }
}

/// The polling interval while a checkpoint waits for a log entry to be fully applied, or a snapshot installation waits
/// for a checkpoint to end.
pub(crate) const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(1);

fn journal_snapshot_install(core: &Arc<Core>, group: ShardId, install: snapshot::SnapshotInstall) -> io::Result<()> {
    let replicated = core.replicated.get().expect("snapshots are received only for a store that is replicated");
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    let on_durable = on_purge_durable(core, group, install.last_included_entry());
    let done: DurableCallback = Box::new(move || {
        on_durable();
        let _ = sender.send(());
    });
    {
        let mut log = replicated.logs[usize::from(group.0)].lock();
        // Entries after the snapshot stay: the cluster has already truncated those that conflict, and may have appended
        // more.
        log.purge(install.last_included_entry());
        core.push_log_job(LogJob { group, write: LogWrite::Install(install), on_durable: Some(done) });
    }
    thread::recv(&receiver).map_err(|_| io::Error::other("the store has stopped"))
}

/// Replaces a group's state with the one stored in `tables`, and calls `then` before unlocking it. The new state is
/// loaded first, so that the lock is held only for the swap.
fn replace_state(
    core: &Core,
    at: usize,
    tables: &dyn Tables,
    then: impl FnOnce(&dyn StateMachine, &mut AppliedState),
) -> io::Result<()> {
    let load = core.with_group_state(at, |state, _| state.loader());
    let mut loaded = load.map(|load| load(tables)).transpose().map_err(io::Error::other)?;
    core.with_group_state(at, |state, applied_state| {
        match &mut loaded {
            Some(loaded) => state.swap(loaded),
            None => state.reload(tables).map_err(io::Error::other)?,
        }
        then(state, applied_state);
        Ok(())
    })
}

/// Loads a group's state from the tables and makes it current.
fn load_state(core: &Core, group: ShardId) -> io::Result<AppliedState> {
    let (at, engine) = (usize::from(group.0), &*core.engine);
    let applied_state = AppliedState::read(engine, group).map_err(io::Error::other)?;
    replace_state(core, at, engine, |state, current| {
        *current = applied_state.clone();
        core.update_state_totals(at, state);
    })?;
    core.checkpoint_feeds[at].finish_replacing_rows(&applied_state);
    core.checkpointed_indexes[at].store(applied_state.point.index, Ordering::Release);
    Ok(applied_state)
}
