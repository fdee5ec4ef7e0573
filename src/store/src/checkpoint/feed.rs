//! Passes the changes of checkpoints to backups and snapshot copies that are reading the tables concurrently.

use crate::backup::{BackupFeed, CopiedState, ShardTotals};
use crate::snapshot_copy::SnapshotRows;
use crate::table_engine::AppliedState;
use nightjar_base::FrozenRows;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};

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
    /// The snapshots that read the tables.
    snapshots: Vec<Weak<Mutex<SnapshotRows>>>,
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
        feed.snapshots.retain(|snapshot| snapshot.strong_count() > 0);
        let snapshots = feed.snapshots.clone();
        drop(feed);
        snapshots.iter().filter_map(Weak::upgrade).for_each(|snapshot| snapshot.lock().save_before(changes));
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
        feed.is_replacing_rows = true;
        feed.backup.fail("a snapshot from another node replaced the shard during the backup: try again");
        let snapshots = std::mem::take(&mut feed.snapshots);
        drop(feed);
        for snapshot in snapshots.iter().filter_map(Weak::upgrade) {
            snapshot.lock().fail("a snapshot from another node has replaced the rows".to_owned());
        }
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

    /// Registers a snapshot, for which later checkpoints save the rows that they change. Returns its state, and its
    /// changes that may not be in the tables yet. Returns `None` while the rows are being replaced.
    pub(crate) fn register_snapshot(&self, rows: &Arc<Mutex<SnapshotRows>>) -> Option<(AppliedState, FrozenRows)> {
        let mut feed = self.0.lock();
        feed.snapshots.push(Arc::downgrade(rows));
        let unwritten = feed.changes_being_written.clone().unwrap_or_default();
        (!feed.is_replacing_rows).then(|| (feed.applied_state.clone(), unwritten))
    }
}
