//! Copies the state of a shard while it changes, and keeps nobody waiting: no lock is held while rows are read or passed on.
//!
//! ```text
//! rows, in the order of their keys ────────────────────────┬─► out
//! what each checkpoint has changed, once the tables have it ─┘
//! ```
//! A later row takes the place of an earlier one with the same key. What a checkpoint has changed is passed on before more rows
//! are read, which are as new or newer. So behind the changes of the last checkpoint all rows together are the state as of it.

use crate::Store;
use crate::core::Core;
use crate::record::encode_change;
use crate::snapshot::{CHUNK_BYTES, RowChunk, read_chunk};
use nightjar_base::{FrozenRows, ShardId};
use nightjar_platform::thread;
use nightjar_shard::Shard;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How much may have changed between two chunks. More means that whoever takes them is too slow for the changes.
const MAX_WAITING_BYTES: usize = 256 << 20;
/// How often to look whether a checkpoint is done, and after how many looks to ask for another one.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLLS_PER_REQUEST: u32 = 200;

/// Is called with rows, some at a time.
pub(crate) type RowTaker<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// What a shard holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTotals {
    /// Sessions.
    pub sessions: u64,
    /// Messages in queues, and delayed messages.
    pub queued: u64,
    /// The bytes in queues.
    pub queued_bytes: u64,
    /// Retained messages.
    pub retained: u64,
    /// Their bytes.
    pub retained_bytes: u64,
    /// Users, groups and roles, and the admin API's accounts, keys and webhooks.
    pub users: u64,
}

impl ShardTotals {
    pub(crate) fn of(shard: &Shard) -> Self {
        let (users, groups, roles) = shard.directory().read().counts();
        let records = shard.records("").filter(|(_, record)| record.expires.is_none()).count();
        Self {
            users: (users + groups + roles + records) as u64,
            sessions: shard.session_count() as u64,
            queued: shard.queued_messages() + shard.delayed_count() as u64 + shard.dead_letter_count(),
            queued_bytes: shard.queued_bytes(),
            retained: shard.retained_count() as u64,
            retained_bytes: shard.retained_bytes(),
        }
    }

    /// With what another shard holds.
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

/// The end of a copy: the last changes, and the state that they lead to.
pub(crate) struct CopiedState {
    pub(crate) changes: Vec<FrozenRows>,
    pub(crate) index: u64,
    pub(crate) totals: ShardTotals,
}

/// The changes that a backup has still to pass on.
#[derive(Default)]
pub(crate) struct BackupFeed {
    /// The number of backups that were begun.
    begun: u64,
    /// What is in the tables already, while a backup is being made, and its bytes.
    written: Option<Vec<FrozenRows>>,
    bytes: usize,
    /// Why the backup cannot go on.
    failure: Option<&'static str>,
}

impl BackupFeed {
    /// Begins a backup. One that is still being made fails.
    pub(crate) fn begin(&mut self) -> u64 {
        let begun = self.begun + 1;
        *self = Self { begun, written: Some(Vec::new()), ..Self::default() };
        begun
    }

    pub(crate) fn note_written(&mut self, changes: FrozenRows) {
        let Some(written) = &mut self.written else { return };
        self.bytes += changes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len)).sum::<usize>();
        written.push(changes);
        if self.bytes > MAX_WAITING_BYTES && written.len() > 1 {
            self.fail("the data changes faster than the backup is downloaded");
        }
    }

    pub(crate) fn fail(&mut self, why: &'static str) {
        if self.written.take().is_some() {
            self.failure = Some(why);
        }
    }

    pub(crate) fn take(&mut self, number: u64) -> io::Result<Vec<FrozenRows>> {
        if number != self.begun {
            return Err(io::Error::other("another backup was started"));
        }
        self.bytes = 0;
        let failure = self.failure.unwrap_or("the backup has already ended");
        self.written.as_mut().map(std::mem::take).ok_or_else(|| io::Error::other(failure))
    }

    pub(crate) fn end(&mut self, number: u64) {
        if number == self.begun {
            self.written = None;
        }
    }
}

impl Store {
    /// Passes the state of `shard` to `out`, some rows at a time: [`Restoration`](crate::Restoration) takes them. It has
    /// everything that was applied before the call. Blocks, for as long as `out` takes. Returns what it holds.
    ///
    /// # Errors
    /// When the tables cannot be read, a checkpoint has no disk space, the shard is replaced meanwhile, `out` fails, or is too
    /// slow.
    pub fn copy_shard(&self, shard: ShardId, out: RowTaker<'_>) -> io::Result<ShardTotals> {
        let feed = &self.core.checkpoint_feeds[usize::from(shard.0)];
        let number = feed.begin_backup();
        let copied = copy_shard(&self.core, shard, number, out);
        feed.end_backup(number);
        copied
    }
}

fn copy_shard(core: &Core, shard: ShardId, number: u64, out: RowTaker<'_>) -> io::Result<ShardTotals> {
    let feed = &core.checkpoint_feeds[usize::from(shard.0)];
    let (applied, held) = {
        let state = core.shards[usize::from(shard.0)].lock();
        (state.applied(), ShardTotals::of(&state))
    };
    if feed.state().point.index < applied {
        core.request_checkpoint();
    }
    let mut last_key = Vec::new();
    loop {
        check_running(core)?;
        feed.take_written(number)?.iter().try_for_each(|changes| write_changes(changes, out))?;
        let RowChunk { rows, last_key: last } =
            read_chunk(&*core.engine, shard, &last_key).map_err(io::Error::other)?;
        if rows.is_empty() {
            break;
        }
        out(&rows)?;
        last_key = last;
    }
    let mut polls: u32 = 0;
    loop {
        if let Some(CopiedState { changes, index, totals }) = feed.finish_backup(number, applied)? {
            changes.iter().try_for_each(|changes| write_changes(changes, out))?;
            return Ok(if index == applied { held } else { totals });
        }
        if core.counters.checkpoint_held.load(Ordering::Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is nearly full: checkpoints are paused until space is freed",
            ));
        }
        check_running(core)?;
        thread::sleep(POLL_INTERVAL);
        polls = polls.wrapping_add(1);
        if polls.is_multiple_of(POLLS_PER_REQUEST) {
            core.request_checkpoint();
        }
        feed.take_written(number)?.iter().try_for_each(|changes| write_changes(changes, out))?;
    }
}

fn check_running(core: &Core) -> io::Result<()> {
    if core.is_stopping() { Err(io::Error::other("the broker is shutting down")) } else { Ok(()) }
}

fn write_changes(changes: &FrozenRows, out: RowTaker<'_>) -> io::Result<()> {
    let mut rows = Vec::new();
    for row in changes.iter() {
        encode_change(&mut rows, row);
        if rows.len() > CHUNK_BYTES {
            out(&rows)?;
            rows.clear();
        }
    }
    if rows.is_empty() { Ok(()) } else { out(&rows) }
}
