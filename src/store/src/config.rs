//! Settings of the store.

use nightjar_platform::clock::Clock;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// When a message is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// When it is on disk: a power cut loses nothing that was acknowledged.
    Sync,
    /// When it is written. The disk is synced at this interval, so a power cut loses at most that much.
    Interval(Duration),
    /// At once. Nothing is written to disk.
    Memory,
}

/// Called with the reason when the store has failed permanently. It must end the process, or have the store stopped.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// The settings of a store. `StoreConfig::new(folder)` gives the defaults.
#[derive(Clone)]
pub struct StoreConfig {
    /// The data folder, created if it does not exist.
    pub folder: PathBuf,
    /// When a message is acknowledged.
    pub durability: Durability,
    /// The number of shards of a *new* folder (1 to 1024); an existing folder keeps its own.
    pub shards: u16,
    /// The id of a *new* folder's node; a random one if it is `None`.
    pub node: Option<u64>,
    /// The maximum length of a journal segment. The first ones are shorter, and they grow with the journal.
    pub segment_bytes: u64,
    /// Publishers are slowed down above this many bytes of journal without a checkpoint. At least four segments.
    pub journal_budget: u64,
    /// A checkpoint starts when the overlays of all shards use this much memory.
    pub checkpoint_overlay_bytes: usize,
    /// A checkpoint starts when the last one is this old, or earlier when the journal has grown.
    pub checkpoint_interval: Duration,
    /// Size of sled's cache.
    pub sled_cache_bytes: u64,
    /// Publishers are slowed down above this many bytes of pending submissions.
    pub pending_bytes: usize,
    /// Below this much free disk space a checkpoint begins only when the space for it is reserved.
    pub free_space_floor: u64,
    /// Size of a reserve file that is deleted when the disk is full, so that acknowledgements and deletions still work.
    pub reserve_bytes: u64,
    /// The clock for intervals.
    pub clock: Clock,
    /// Called after a failed write or sync, or a panic. The default logs the reason and exits with code 70.
    pub fatal: Fatal,
}

impl StoreConfig {
    /// The defaults for `folder`.
    #[must_use]
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self {
            folder: folder.into(),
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
