//! Online backup of a shard. The shard is not locked while rows are read or sent, so its operations are not blocked.
//!
//! ```text
//! rows in key order ───────────────────────────────────────┬─► out
//! changes of each checkpoint, once they are in the tables ─┘
//! ```
//! A later row replaces an earlier row with the same key. A checkpoint's changes are sent before more rows are read, so
//! those rows are at least as new. After the changes of the last checkpoint, the output therefore equals the state at
//! that checkpoint.

use crate::Store;
use crate::core::Core;
use crate::record::encode_change;
use crate::snapshot::{RowChunk, SNAPSHOT_CHUNK_BYTES, read_chunk};
use nightjar_base::{FrozenRows, ShardId};
use nightjar_platform::thread;
use nightjar_shard::{Shard, is_housekeeping_record};
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum size of the checkpoint changes that are buffered for a running backup. Above it, the backup fails,
/// because it is downloaded more slowly than the data changes.
const MAX_BUFFERED_BYTES: usize = 256 << 20;
/// How often a backup checks whether the checkpoint that it requested has finished.
const CHECKPOINT_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of polls after which a waiting backup requests another checkpoint.
const POLLS_PER_CHECKPOINT_REQUEST: u32 = 200;

/// A callback that receives encoded rows, one chunk per call.
pub(crate) type RowSink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// Counts and sizes of a shard's contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTotals {
    /// The number of sessions.
    pub sessions: u64,
    /// The number of queued messages, delayed messages and dead letters.
    pub queued: u64,
    /// The total size of the queued messages.
    pub queued_bytes: u64,
    /// The number of retained messages.
    pub retained: u64,
    /// The total size of the retained messages.
    pub retained_bytes: u64,
    /// The number of users, groups and roles, plus the admin API's accounts, keys and webhooks.
    pub users: u64,
}

impl ShardTotals {
    pub(crate) fn from_shard(shard: &Shard) -> Self {
        let (users, groups, roles) = shard.directory().read().counts();
        let records =
            shard.records("").filter(|(key, record)| record.expires.is_none() && !is_housekeeping_record(key)).count();
        Self {
            users: (users + groups + roles + records) as u64,
            sessions: shard.session_count() as u64,
            queued: shard.queued_messages() + shard.delayed_count() as u64 + shard.dead_letter_count(),
            queued_bytes: shard.queued_bytes(),
            retained: shard.retained_count() as u64,
            retained_bytes: shard.retained_bytes(),
        }
    }

    /// Adds the totals of another shard.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            sessions: self.sessions + other.sessions,
            queued: self.queued + other.queued,
            queued_bytes: self.queued_bytes + other.queued_bytes,
            retained: self.retained + other.retained,
            retained_bytes: self.retained_bytes + other.retained_bytes,
            users: self.users + other.users,
        }
    }
}

/// The last checkpoint changes that a backup must send, with the log index and totals of the state that they produce.
pub(crate) struct CopiedState {
    pub(crate) changes: Vec<FrozenRows>,
    pub(crate) log_index: u64,
    pub(crate) totals: ShardTotals,
}

/// Buffers the checkpoint changes that a running backup has not sent yet.
#[derive(Default)]
pub(crate) struct BackupFeed {
    /// The number of backups started so far, which is also the ID of the latest backup.
    latest_backup_id: u64,
    /// The changes that checkpoints have written to the tables and the backup has not sent yet. `None` unless a backup
    /// is running.
    unsent_changes: Option<Vec<FrozenRows>>,
    buffered_bytes: usize,
    /// Why the backup cannot continue.
    failure_reason: Option<&'static str>,
}

impl BackupFeed {
    /// Starts a backup and returns its ID. Any earlier backup that is still running will fail.
    pub(crate) fn begin(&mut self) -> u64 {
        let latest_id = self.latest_backup_id + 1;
        *self = Self { latest_backup_id: latest_id, unsent_changes: Some(Vec::new()), ..Self::default() };
        latest_id
    }

    pub(crate) fn record_written(&mut self, changes: FrozenRows) {
        let Some(written) = &mut self.unsent_changes else { return };
        self.buffered_bytes +=
            changes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len)).sum::<usize>();
        written.push(changes);
        if self.buffered_bytes > MAX_BUFFERED_BYTES && written.len() > 1 {
            self.fail("the data changes faster than the backup is downloaded");
        }
    }

    pub(crate) fn fail(&mut self, why: &'static str) {
        if self.unsent_changes.take().is_some() {
            self.failure_reason = Some(why);
        }
    }

    pub(crate) fn take_unsent_changes(&mut self, backup_id: u64) -> io::Result<Vec<FrozenRows>> {
        if backup_id != self.latest_backup_id {
            return Err(io::Error::other("another backup was started"));
        }
        self.buffered_bytes = 0;
        let failure = self.failure_reason.unwrap_or("the backup has already ended");
        self.unsent_changes.as_mut().map(std::mem::take).ok_or_else(|| io::Error::other(failure))
    }

    pub(crate) fn end(&mut self, backup_id: u64) {
        if backup_id == self.latest_backup_id {
            self.unsent_changes = None;
        }
    }
}

impl Store {
    /// Streams the state of `shard` to `out` in chunks of rows, which [`Restoration`](crate::Restoration) accepts. The
    /// copy includes everything that was applied before the call. Blocks until `out` has received all rows, and returns
    /// the totals of the copied state.
    ///
    /// # Errors
    /// When the tables cannot be read, a checkpoint lacks disk space, a snapshot replaces the shard during the copy, or
    /// `out` fails or is too slow.
    pub fn copy_shard(&self, shard: ShardId, out: RowSink<'_>) -> io::Result<ShardTotals> {
        let feed = &self.core.checkpoint_feeds[usize::from(shard.0)];
        let backup_id = feed.begin_backup();
        let copied = copy_shard(&self.core, shard, backup_id, out);
        feed.end_backup(backup_id);
        copied
    }
}

fn copy_shard(core: &Core, shard: ShardId, backup_id: u64, out: RowSink<'_>) -> io::Result<ShardTotals> {
    let feed = &core.checkpoint_feeds[usize::from(shard.0)];
    let (applied, initial_totals) = {
        let state = core.shards[usize::from(shard.0)].lock();
        (state.applied(), ShardTotals::from_shard(&state))
    };
    if feed.checkpointed_state().point.index < applied {
        core.request_checkpoint();
    }
    let mut last_key = Vec::new();
    loop {
        check_store_running(core)?;
        feed.take_backup_changes(backup_id)?.iter().try_for_each(|changes| write_changes(changes, out))?;
        let RowChunk { encoded_rows: rows, last_key: last } =
            read_chunk(&*core.engine, shard, &last_key).map_err(io::Error::other)?;
        if rows.is_empty() {
            break;
        }
        out(&rows)?;
        last_key = last;
    }
    let mut polls: u32 = 0;
    loop {
        if let Some(CopiedState { changes, log_index: index, totals }) = feed.finish_backup(backup_id, applied)? {
            changes.iter().try_for_each(|changes| write_changes(changes, out))?;
            return Ok(if index == applied { initial_totals } else { totals });
        }
        if core.counters.are_checkpoints_paused.load(Ordering::Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is nearly full: checkpoints are paused until space is freed",
            ));
        }
        check_store_running(core)?;
        thread::sleep(CHECKPOINT_WAIT_POLL_INTERVAL);
        polls = polls.wrapping_add(1);
        if polls.is_multiple_of(POLLS_PER_CHECKPOINT_REQUEST) {
            core.request_checkpoint();
        }
        feed.take_backup_changes(backup_id)?.iter().try_for_each(|changes| write_changes(changes, out))?;
    }
}

fn check_store_running(core: &Core) -> io::Result<()> {
    if core.is_stopping() { Err(io::Error::other("the broker is shutting down")) } else { Ok(()) }
}

fn write_changes(changes: &FrozenRows, out: RowSink<'_>) -> io::Result<()> {
    let mut rows = Vec::new();
    for row in changes.iter() {
        encode_change(&mut rows, row);
        if rows.len() > SNAPSHOT_CHUNK_BYTES {
            out(&rows)?;
            rows.clear();
        }
    }
    if rows.is_empty() { Ok(()) } else { out(&rows) }
}
