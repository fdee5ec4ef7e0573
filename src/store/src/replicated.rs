//! The store's interface for Raft groups: their logs in the journal, and their state machines, which apply only
//! committed entries.
//!
//! ```text
//! submit ─► SubmissionQueue ─► (the groups) ─► GroupLog::append ─► journal, synced ─► (committed) ─► Applier
//!
//! Applier ─┬─► state, EffectHandler
//!          └─► SubmissionQueue::complete
//! ```

mod applier;
mod raft_log;
mod snapshot_writer;
mod submission_queue;

pub use applier::Applier;
/// Whether a batch was applied.
pub use nightjar_shard::BatchOutcome;
pub use raft_log::GroupLog;
pub(crate) use snapshot_writer::CHECKPOINT_POLL_INTERVAL;
pub use snapshot_writer::SnapshotWriter;
pub use submission_queue::SubmissionQueue;

use crate::Store;
use crate::group_log::EntryId;
use crate::snapshot::SnapshotFile;
use crate::snapshot_copy::SnapshotCopy;
use crate::table_engine::AppliedState;
use nightjar_base::ShardId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Store {
    /// The log of `group`. The control group's number follows that of the last shard.
    #[must_use]
    pub fn group_log(&self, group: ShardId) -> GroupLog {
        GroupLog::new(Arc::clone(&self.core), group)
    }

    /// The applied state of the group's latest checkpoint. Any new snapshot is at least this recent.
    #[must_use]
    pub fn checkpointed_state(&self, group: ShardId) -> AppliedState {
        self.core.checkpoint_feeds[usize::from(group.0)].checkpointed_state()
    }

    /// Captures the state of `group` for followers that are too far behind. Blocks on file I/O. Checkpoints are slower
    /// while the result exists, because they save the rows that they change.
    ///
    /// # Errors
    /// When there is no disk space for the changes of the running checkpoint, or a snapshot is replacing the group.
    pub fn copy_snapshot(&self, group: ShardId) -> io::Result<SnapshotCopy> {
        SnapshotCopy::create(&self.core, group)
    }

    /// Starts receiving the state of `group` as of `point`.
    ///
    /// # Errors
    /// When the snapshot file cannot be created.
    pub fn receive_snapshot(&self, group: ShardId, point: EntryId) -> io::Result<SnapshotWriter> {
        let core = Arc::clone(&self.core);
        Ok(SnapshotWriter {
            core,
            group,
            file: SnapshotFile::create(&*self.core.files, group)?,
            last_included_entry: point,
            space: self.core.temporary_space(),
        })
    }

    /// The last applied entry of `group`, and its members at that time.
    #[must_use]
    pub fn applied_state(&self, group: ShardId) -> AppliedState {
        self.core.applied_states[usize::from(group.0)].lock().clone()
    }

    /// The index up to which entries of `group` are applied and their effects are handled, such as closing a connection
    /// whose session has moved to another node. Lags slightly behind [`Self::applied_state`].
    #[must_use]
    pub fn visible_index(&self, group: ShardId) -> u64 {
        self.core.visible_indexes[usize::from(group.0)].load(Ordering::Acquire)
    }

    /// How many batches of `incarnation` were applied to the shard of this group; 0 for the control group.
    #[must_use]
    pub fn proposed(&self, group: ShardId, incarnation: u64) -> u64 {
        self.core.shards.get(usize::from(group.0)).map_or(0, |shard| shard.lock().proposed(incarnation))
    }
}
