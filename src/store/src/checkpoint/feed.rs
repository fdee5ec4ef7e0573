//! Passes the changes of checkpoints to backups and snapshot copies that are reading the tables concurrently.

use crate::backup::{BackupFeed, CopiedState, ShardTotals};
use crate::table_engine::AppliedState;
use nightjar_base::FrozenRows;
use parking_lot::Mutex;
use std::io;

/// Passes the row changes of one group's checkpoints to a running backup or snapshot copy.
#[derive(Default)]
pub(crate) struct CheckpointFeed(Mutex<FeedState>);

#[derive(Default)]
struct FeedState {
    /// The group's applied log position and members at its newest checkpoint, which may not be completely written yet.
    applied_state: AppliedState,
    /// The row changes that the running checkpoint is writing. `None` once they are in the tables.
    changes_being_written: Option<FrozenRows>,
    /// Whether a snapshot from another node is currently replacing the group's rows.
    is_replacing_rows: bool,
    /// The number of snapshot copies started so far, which is also the ID of the latest one.
    latest_copy_id: u64,
    /// The checkpoint changes that the running snapshot copy has not taken yet. `None` if no copy is running.
    snapshot_copy_changes: Option<Vec<FrozenRows>>,
    /// The counts and sizes of the group's contents at its newest checkpoint.
    totals: ShardTotals,
    backup: BackupFeed,
}

impl CheckpointFeed {
    pub(crate) fn new(state: AppliedState) -> Self {
        Self(Mutex::new(FeedState { applied_state: state, ..FeedState::default() }))
    }

    /// Records that a checkpoint is starting to write `changes`, after which the tables will contain `state`.
    pub(crate) fn begin_checkpoint(&self, changes: &FrozenRows, state: &AppliedState, totals: ShardTotals) {
        let mut feed = self.0.lock();
        (feed.applied_state, feed.totals) = (state.clone(), totals);
        feed.changes_being_written = Some(changes.clone());
        if let Some(copy_changes) = &mut feed.snapshot_copy_changes {
            copy_changes.push(changes.clone());
        }
    }

    /// Records that the checkpoint's changes are in the tables.
    pub(crate) fn end_checkpoint(&self) {
        let mut feed = self.0.lock();
        if let Some(written) = feed.changes_being_written.take() {
            feed.backup.record_written(written);
        }
    }

    /// Records that a snapshot is about to replace all rows. Copies and backups fail until the replacement is complete.
    pub(crate) fn begin_replacing_rows(&self) {
        let mut feed = self.0.lock();
        (feed.is_replacing_rows, feed.snapshot_copy_changes) = (true, None);
        feed.backup.fail("a snapshot from another node replaced the shard during the backup: try again");
    }

    /// Records that the rows have been replaced and correspond to `state`.
    pub(crate) fn finish_replacing_rows(&self, state: &AppliedState) {
        let mut feed = self.0.lock();
        (feed.is_replacing_rows, feed.applied_state) = (false, state.clone());
    }

    /// The group's applied log position and members at its newest checkpoint.
    pub(crate) fn checkpointed_state(&self) -> AppliedState {
        self.0.lock().applied_state.clone()
    }

    /// Registers a new backup and returns its ID.
    pub(crate) fn begin_backup(&self) -> u64 {
        let mut feed = self.0.lock();
        let number = feed.backup.begin();
        if feed.is_replacing_rows {
            feed.backup.fail("this node is still receiving the shard from another node: try again");
        }
        number
    }

    /// Takes the checkpoint changes that were written to the tables since this backup's last call, oldest first.
    pub(crate) fn take_backup_changes(&self, backup: u64) -> io::Result<Vec<FrozenRows>> {
        self.0.lock().backup.take_unsent_changes(backup)
    }

    /// Takes the final changes and the resulting state. Returns `None` if the newest checkpoint is older than index
    /// `wanted`.
    pub(crate) fn finish_backup(&self, backup: u64, wanted: u64) -> io::Result<Option<CopiedState>> {
        let mut feed = self.0.lock();
        if feed.applied_state.point.index < wanted {
            return Ok(None);
        }
        let mut changes = feed.backup.take_unsent_changes(backup)?;
        changes.extend(feed.changes_being_written.clone());
        Ok(Some(CopiedState { changes, log_index: feed.applied_state.point.index, totals: feed.totals }))
    }

    /// Stops buffering changes for the backup.
    pub(crate) fn end_backup(&self, backup: u64) {
        self.0.lock().backup.end(backup);
    }

    /// Starts a snapshot copy and returns its ID. Any earlier copy that is still running will fail.
    pub(crate) fn begin_snapshot_copy(&self) -> u64 {
        let mut feed = self.0.lock();
        feed.snapshot_copy_changes =
            (!feed.is_replacing_rows).then(|| feed.changes_being_written.iter().cloned().collect());
        feed.latest_copy_id += 1;
        feed.latest_copy_id
    }

    /// Takes the changes since the last call, and the resulting state. Returns `None` if another copy has started or
    /// the rows are being replaced.
    pub(crate) fn take_snapshot_copy_changes(&self, copy: u64) -> Option<(Vec<FrozenRows>, AppliedState)> {
        let mut feed = self.0.lock();
        let is_newest = feed.latest_copy_id == copy;
        let changes = std::mem::take(feed.snapshot_copy_changes.as_mut().filter(|_| is_newest)?);
        Some((changes, feed.applied_state.clone()))
    }

    pub(crate) fn end_snapshot_copy(&self, copy: u64) {
        let mut feed = self.0.lock();
        if feed.latest_copy_id == copy {
            feed.snapshot_copy_changes = None;
        }
    }
}
