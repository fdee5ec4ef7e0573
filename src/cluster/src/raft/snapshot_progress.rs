//! The progress of the snapshot that a group is receiving, for the cluster status.

use crate::raft::codec::ChunkId;
use crate::raft::types::Types;
use openraft::Instant as _;
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use std::time::Duration;

/// The chunk that precedes a transfer. It belongs to none, and contains the snapshot's estimated size.
pub(super) const PROBE_CHUNK: ChunkId = ChunkId { transfer_id: 0, number: 0 };
/// A transfer counts as abandoned after this long without a chunk.
const MAX_CHUNK_INTERVAL: Duration = Duration::from_secs(30);

/// How much of a snapshot has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotProgress {
    pub(crate) received_bytes: u64,
    /// The leader's estimate of the size. 0 if the leader runs an older release.
    pub(crate) expected_bytes: u64,
    pub(crate) is_installing: bool,
}

/// The progress, and the time of its last change while a transfer is running.
#[derive(Default)]
pub(super) struct ProgressTracker(Mutex<(SnapshotProgress, Option<InstantOf<Types>>)>);

impl ProgressTracker {
    /// Records the content of a [`PROBE_CHUNK`].
    pub(super) fn record_probe(&self, content: &[u8]) {
        self.0.lock().0.expected_bytes = content.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut SnapshotProgress)) {
        let (progress, changed_at) = &mut *self.0.lock();
        change(progress);
        *changed_at = Some(Types::now());
    }

    pub(super) fn finish(&self) {
        *self.0.lock() = Default::default();
    }

    pub(super) fn current(&self) -> Option<SnapshotProgress> {
        let (progress, changed_at) = *self.0.lock();
        (changed_at?.elapsed() < MAX_CHUNK_INTERVAL || progress.is_installing).then_some(progress)
    }
}
