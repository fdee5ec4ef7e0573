//! The store: makes submitted operations durable, then applies them.
//!
//! Any thread can submit operations. The journal thread batches them, writes and syncs each batch as one record, and
//! applies it to the shards. Only then are the changes visible. A checkpoint moves older changes into the tables
//! (sled).
//!
//! ```text
//! submit ─► queue ─► journal thread: one write, one sync ─► Shard::apply ─► EffectHandler, waiters
//!                                ▲ checkpoint records             │ changes in memory
//!                                └──────── checkpoint thread ◄────┘ ─► tables, chunk by chunk
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `record`, `segment`, `journal`, `segment_pool` | the journal's format, files and preallocated segments |
//! | `submit`, `writer` | submissions, and their group commit |
//! | `open`, `shutdown` | starts and stops the threads |
//! | `checkpoint`, `table_engine`, `sled` | the tables, and the checkpoints that write them |
//! | `compaction` | returns the dead space of the tables to the file system |
//! | `allowance`, `space` | limits what publishers write; decides when the disk is short, and reports what uses it |
//! | `state_machine` | the store's interface to a shard or the control group |
//! | `unlocked_reads` | reads the tables without holding a shard lock |
//! | `protocol` | the active protocol version, which decides what is written |
//! | `recovery` | replays the journal at startup |
//! | `backup`, `restore` | online backup, and restore into a new directory |
//! | `contents`, `export` | offline reads of a possibly damaged directory, as state or as raw rows |
//! | `quarantine` | moves damaged or unused data aside |
//! | `group_log`, `log_writer`, `replicated` | the same journal and state for Raft groups |
//! | `progress` | reveals that a cluster node has lost records, and discards a copy that cannot catch up |
//! | `snapshot`, `snapshot_copy`, `snapshot_install` | Raft snapshots for followers that are too far behind |
//! | `status`, `stats`, `latency`, `files` | congestion, health and statistics, and the file system interface |

mod account;
mod allowance;
mod backup;
mod checkpoint;
mod compaction;
mod config;
mod contents;
mod core;
mod effect_handler;
mod error;
mod export;
mod files;
mod group_log;
mod journal;
mod latency;
mod log_writer;
mod open;
mod progress;
mod protocol;
mod quantity;
mod quarantine;
mod record;
mod recovery;
mod replicated;
mod restore;
mod segment;
mod segment_pool;
mod shutdown;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated_disk;
mod sled;
mod snapshot;
mod snapshot_copy;
mod snapshot_install;
mod space;
mod state_machine;
mod stats;
mod status;
mod submit;
mod table_engine;
#[cfg(test)]
mod tests;
mod unlocked_reads;
mod writer;

pub use crate::effect_handler::EffectHandler;
pub use crate::group_log::{Content, EntryId, LogEntry, LogState};
pub use crate::quarantine::set_unused_store_aside;
pub use crate::replicated::{Applier, BatchOutcome, GroupLog, SnapshotWriter, SubmissionQueue};
pub use crate::restore::{is_auxiliary_file, track_bridge_sessions};
pub use crate::sled::install_recovery_guard;
pub use crate::snapshot_copy::{SnapshotCopy, SnapshotReader};
pub use crate::space::{SPACE_PER_STORED_BYTE, SpaceUsage, TemporarySpace, short_disk_threshold};
pub use account::Full;
pub use allowance::{Allowance, WriteLimit};
pub use backup::ShardTotals;
pub use compaction::DiskUsage;
pub use config::{Durability, Fatal, StoreConfig};
pub use contents::{Contents, Damage};
pub use effect_handler::DiscardEffects;
pub use error::StoreError;
pub use export::export;
pub use latency::{BUCKET_BOUNDS_MICROS, Latency};
pub use nightjar_proposals::Batch;
pub use open::{InitialGroupState, RecoveredStore, Replication};
pub use progress::ProgressMark;
pub use quantity::quantity;
pub use quarantine::{CLUSTER_NOTE, find_aside, set_aside, set_aside_within};
pub use restore::{Restoration, RestoredShard};
pub use stats::{Health, Stats};
pub use submit::{DEFERRAL, Waiter};
pub use table_engine::AppliedState;

use self::core::Core;
pub use self::state_machine::{Loader, StateMachine};
use nightjar_base::{ShardId, fnv1a};
use nightjar_shard::{NEWEST_PROTOCOL, Shard, Tables, TablesError};
use parking_lot::MutexGuard;
use std::sync::Arc;

/// A handle to the store; clones share it.
///
/// [`submit`](Self::submit) accepts operations from any thread and returns their position. Callers that need durability
/// wait for that position.
#[derive(Clone)]
pub struct Store {
    core: Arc<Core>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("folder", &self.core.config.folder).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens or creates the data directory and recovers its state. No submission is written before
    /// [`RecoveredStore::start`].
    ///
    /// # Errors
    /// When the directory is in use, is damaged or has a newer format, or an I/O operation fails.
    pub fn open(config: StoreConfig) -> Result<RecoveredStore, StoreError> {
        Self::open_or_create_at(config, NEWEST_PROTOCOL)
    }

    /// Like [`Self::open`], but a new directory starts with the protocol version `initial_protocol`.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_or_create_at(config: StoreConfig, initial_protocol: u16) -> Result<RecoveredStore, StoreError> {
        RecoveredStore::open(config, initial_protocol)
    }

    /// The shard of a client identifier or topic. The unseeded hash is part of the storage format and must never
    /// change.
    #[must_use]
    pub fn shard_of(&self, key: &str) -> ShardId {
        shard_of(key, self.shard_count())
    }

    /// The number of shards of this data directory.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        u16::try_from(self.core.shards.len()).unwrap_or(u16::MAX)
    }

    /// This node's ID: a random number, created with the directory.
    #[must_use]
    pub fn node(&self) -> u64 {
        self.core.node_id
    }

    /// Locks a shard for reading. This blocks the journal thread, so hold the lock briefly, and never two at a time.
    pub fn lock(&self, shard: ShardId) -> MutexGuard<'_, Shard> {
        self.core.shards[usize::from(shard.0)].lock()
    }

    /// The tables to pass to a shard's read methods.
    #[must_use]
    pub fn tables(&self) -> &dyn Tables {
        &*self.core.engine
    }

    /// Converts an error from [`Self::tables`] into a store error.
    #[must_use]
    pub fn store_error(&self, error: TablesError) -> StoreError {
        recovery::tables_error(&*self.core.files, error)
    }

    /// The data directory.
    #[must_use]
    pub fn folder(&self) -> &std::path::Path {
        &self.core.config.folder
    }

    /// The durability setting.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.core.config.durability
    }

    /// For each Raft group, the index up to which its log must be compacted to free old journal segments. `None` unless
    /// the journal holds more than a quarter of its budget.
    #[must_use]
    pub(crate) fn compaction_targets(&self) -> Option<Vec<u64>> {
        self.core.segments.newest_before_recent(self.core.journal_budget() / 4)
    }

    /// Like [`Self::compaction_targets`], for use while a node is offline. The journal may then grow to the size of the
    /// data, so that the node needs no snapshot when it returns.
    #[must_use]
    pub fn compaction_targets_for_outage(&self) -> Option<Vec<u64>> {
        self.compaction_targets()?;
        self.core.segments.newest_before_recent(self.core.log_bytes_for_offline_nodes())
    }

    /// Like [`Self::compaction_targets`], for use while all nodes are online. The journal is then trimmed to the size
    /// that the recent load needs.
    #[must_use]
    pub fn compaction_targets_for_load(&self) -> Option<Vec<u64>> {
        let kept = self.core.segment_pool.journal_bytes_for_load();
        self.compaction_targets().or_else(|| self.core.segments.newest_beyond_allocation(kept))
    }

    /// Requests a checkpoint now.
    pub fn checkpoint(&self) {
        self.core.request_checkpoint();
    }
}

/// Maps a client identifier or topic to its shard. The result must be the same on every machine.
fn shard_of(key: &str, shards: u16) -> ShardId {
    if shards <= 1 {
        return ShardId(0);
    }
    let hash = fnv1a(key.as_bytes());
    let folded = hash ^ (hash >> 32);
    ShardId(u16::try_from(folded % u64::from(shards)).expect("a remainder is below its divisor, a u16"))
}
