//! Settings of the store.

use nightjar_platform::clock::Clock;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The point at which the store acknowledges a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After the message is synced to disk. A power failure loses no acknowledged message.
    Sync,
    /// After the message is written. The disk is synced at this interval, which bounds the loss in a power failure.
    Interval(Duration),
    /// The message is acknowledged immediately. Nothing is written to disk.
    Memory,
}

/// Called with the reason when the store has failed permanently. The callback must end the process or stop the store.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// The settings of a store. `StoreConfig::new(directory)` gives the defaults.
#[derive(Clone)]
pub struct StoreConfig {
    /// The data directory, created if it does not exist.
    pub folder: PathBuf,
    /// The point at which the store acknowledges a message.
    pub durability: Durability,
    /// The number of shards for a *new* directory (1 to 1024). An existing directory keeps its shard count.
    pub shards: u16,
    /// The node ID for a *new* directory. `None` selects a random ID.
    pub node: Option<u64>,
    /// The maximum length of a journal segment. Segments start shorter and grow with the journal.
    pub segment_bytes: u64,
    /// Publishers are slowed down when the journal holds more than this many bytes that no checkpoint has freed. The
    /// store raises the value to at least four segments.
    pub journal_budget: u64,
    /// A checkpoint starts when the shards' changes since their last checkpoint use this many bytes of memory.
    pub checkpoint_overlay_bytes: usize,
    /// The maximum time between checkpoints. A growing journal triggers one earlier.
    pub checkpoint_interval: Duration,
    /// Size of sled's cache.
    pub sled_cache_bytes: u64,
    /// Publishers are slowed down above this many bytes of pending submissions.
    pub pending_bytes: usize,
    /// Below this much free disk space, a checkpoint starts only after its space has been preallocated.
    pub free_space_floor: u64,
    /// Size of a reserve file that is deleted when the disk is full, so that acknowledgements and deletions still work.
    pub reserve_bytes: u64,
    /// The clock that the store uses to measure intervals.
    pub clock: Clock,
    /// Called after a failed write or sync, or a panic. The default logs the reason and exits with code 70.
    pub fatal: Fatal,
}

impl StoreConfig {
    /// The defaults for `directory`.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            folder: directory.into(),
            durability: Durability::Sync,
            shards: 3,
            node: None,
            segment_bytes: 64 << 20,
            journal_budget: 512 << 20,
            checkpoint_overlay_bytes: 64 << 20,
            checkpoint_interval: Duration::from_secs(3600),
            sled_cache_bytes: 64 << 20,
            pending_bytes: 16 << 20,
            free_space_floor: 256 << 20,
            reserve_bytes: 4 << 20,
            clock: Clock::machine(),
            fatal: Arc::new(|reason| {
                tracing::error!(
                    reason,
                    "the store has failed: the broker is stopping and acknowledges no more messages"
                );
                std::process::exit(70);
            }),
        }
    }
}

impl std::fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreConfig")
            .field("folder", &self.folder)
            .field("durability", &self.durability)
            .field("shards", &self.shards)
            .finish_non_exhaustive()
    }
}
