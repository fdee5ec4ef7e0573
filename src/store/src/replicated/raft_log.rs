//! A Raft group's handle to its log in the journal.

use crate::core::{Core, DurableCallback, LogJob, LogWrite};
use crate::group_log::{EntryId, FoundEntry, LogEntry, LogState, read_payloads};
use bytes::Bytes;
use nightjar_base::ShardId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The minimum journal size kept for lagging followers, even if the budget is smaller, as long as disk space allows.
const MIN_FOLLOWER_LOG_BYTES: u64 = 64 << 20;

/// The Raft log of one group. A change takes effect immediately, and the journal thread calls `done` when it is
/// durable. If the journal fails, the process ends.
#[derive(Clone)]
pub struct GroupLog {
    core: Arc<Core>,
    group: ShardId,
}

impl GroupLog {
    pub(crate) fn new(core: Arc<Core>, group: ShardId) -> Self {
        Self { core, group }
    }

    fn lock_log(&self) -> parking_lot::MutexGuard<'_, crate::group_log::Log> {
        let replicated = self.core.replicated.get().expect("only a replicated store has group logs");
        replicated.logs[usize::from(self.group.0)].lock()
    }

    fn push_job(&self, change: LogWrite, done: Option<DurableCallback>) -> io::Result<()> {
        let job = LogJob { group: self.group, write: change, on_durable: done };
        if self.core.push_log_job(job) { Ok(()) } else { Err(io::Error::other("the store has stopped")) }
    }

    /// Returns the log's first and last entry, and the last saved Raft vote.
    #[must_use]
    pub fn state(&self) -> LogState {
        self.lock_log().state()
    }

    /// Appends entries, the first of which must follow the last one of the log.
    ///
    /// # Errors
    /// When an index is not consecutive, or the store has stopped.
    pub fn append(&self, entries: Vec<LogEntry>, done: DurableCallback) -> io::Result<()> {
        // Keep the log locked until the job is queued, so that the journal thread writes the jobs in log order.
        let mut log = self.lock_log();
        for entry in &entries {
            if !log.push(entry, None) {
                let (at, last) = (entry.point.index, log.last_entry_id().index);
                return Err(io::Error::other(format!("group {}: entry {at} does not follow {last}", self.group)));
            }
        }
        self.push_job(LogWrite::Append(entries), Some(done))
    }

    /// Removes the entries after `index`.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn truncate(&self, index: u64, done: DurableCallback) -> io::Result<()> {
        let mut log = self.lock_log();
        log.truncate(index);
        self.push_job(LogWrite::Truncate(index), Some(done))
    }

    /// Stores the vote.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn save_vote(&self, vote: Bytes, done: DurableCallback) -> io::Result<()> {
        let mut log = self.lock_log();
        log.set_vote(vote.clone());
        self.push_job(LogWrite::Vote(vote), Some(done))
    }

    /// Removes the entries up to `point`, which no follower needs any more.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn purge(&self, point: EntryId) -> io::Result<()> {
        let on_durable = on_purge_durable(&self.core, self.group, point);
        let mut log = self.lock_log();
        log.purge(point);
        self.push_job(LogWrite::Purge(point), Some(on_durable))
    }

    /// Reads the entries in `from..to`, up to `max_bytes` but at least one.
    ///
    /// # Errors
    /// When an entry is missing or cannot be read.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        let found = self.lock_log().find_entries(from, to, max_bytes)?;
        self.read_found_entries(&found).or_else(|error| {
            // If the entries were purged meanwhile, their segment may have been recycled. Report the purge instead.
            self.lock_log().find_entries(from, to, max_bytes).and(Err(error))
        })
    }

    /// Like [`Self::read`], but reads no file: `None` if one of the entries is only on disk.
    ///
    /// # Errors
    /// When an entry is missing.
    pub fn read_cached(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Option<Vec<LogEntry>>> {
        let found = self.lock_log().find_entries(from, to, max_bytes)?;
        if found.iter().all(FoundEntry::is_cached) { self.read_found_entries(&found).map(Some) } else { Ok(None) }
    }

    /// The entries in `from..to` that the log has, without reading a file. A payload that is only on disk is left empty.
    ///
    /// # Errors
    /// When an entry is neither in memory nor on disk.
    pub fn outline(&self, from: u64, to: u64) -> io::Result<impl Iterator<Item = LogEntry> + use<>> {
        let log = self.lock_log();
        let LogState { first, last, .. } = log.state();
        let found = log.find_entries(from.max(first), to.min(last.index + 1), usize::MAX)?;
        Ok(found.into_iter().map(FoundEntry::into_outline))
    }

    fn read_found_entries(&self, found: &[FoundEntry]) -> io::Result<Vec<LogEntry>> {
        read_payloads(&*self.core.files, found)
    }

    /// The term of the entry at `index`, if it is known.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        self.lock_log().term_at(index)
    }

    /// The index up to which entries must be purged even if followers still need them, because the journal exceeds both
    /// its budget and twice the size of a snapshot. On a nearly full disk, much less is kept for followers.
    #[must_use]
    pub fn too_long_up_to(&self) -> u64 {
        let core = &self.core;
        let budget = core.journal_budget();
        let max_bytes = if core.is_out_of_space() {
            budget / 4
        } else {
            let while_running = budget.max(MIN_FOLLOWER_LOG_BYTES).max(core.engine.size().0.saturating_mul(2));
            let headroom = u64::try_from(core.disk_headroom()).unwrap_or(0);
            // A node that has just returned still needs the entries that were kept for it.
            while_running.min(headroom / 2).max(core.log_bytes_for_offline_nodes())
        };
        core.segments.newest_of_group_before_recent(max_bytes, usize::from(self.group.0))
    }

    /// Requests a checkpoint of all groups.
    pub fn request_checkpoint(&self) {
        self.core.request_checkpoint();
    }

    /// The index of the last checkpoint, up to which the log can be purged.
    #[must_use]
    pub fn checkpointed(&self) -> u64 {
        self.core.checkpointed_indexes[usize::from(self.group.0)].load(Ordering::Acquire)
    }
}

/// Returns a callback that marks a purge as durable. Only then may the segments with the purged entries be deleted.
pub(super) fn on_purge_durable(core: &Arc<Core>, group: ShardId, point: EntryId) -> DurableCallback {
    let core = Arc::downgrade(core);
    Box::new(move || {
        let Some(core) = core.upgrade() else { return };
        if let Some(replicated) = core.replicated.get() {
            replicated.logs[usize::from(group.0)].lock().record_durable_purge(point);
        }
        // Only a round of checkpoints deletes the purged segments.
        if core.is_out_of_space() {
            core.request_checkpoint();
        }
    })
}
