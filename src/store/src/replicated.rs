//! The store's interface for Raft groups: their logs in the journal, and their state machines, which apply only
//! committed entries.
//!
//! ```text
//! submit ─► SubmissionQueue ─► (the groups) ─► GroupLog::append ─► journal, synced ─► (committed) ─► Applier
//!
//! Applier ─┬─► state, EffectHandler
//!          └─► SubmissionQueue::complete
//! ```

use crate::core::{Core, DurableCallback, LogJob, LogWrite, Submission};
use crate::group_log::{EntryId, FoundEntry, LogEntry, LogState, read_payloads};
use crate::internal::EffectHandler;
use crate::snapshot;
use crate::snapshot::SnapshotFile;
use crate::snapshot_copy::{SnapshotCopy, SnapshotReader};
use crate::state_machine::StateMachine;
use crate::stats::Counters;
use crate::table_engine::{AppliedState, MemoryEngine};
use crate::{Store, Waiter};
use bytes::Bytes;
use nightjar_base::{Position, ShardId, Tables};
use nightjar_platform::thread;
use nightjar_proposals::Batch;
use nightjar_proposals::internal::decode_batches;
use nightjar_shard::internal::{Effect, Op};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The minimum journal size kept for lagging followers, even if the budget is smaller, as long as disk space allows.
const MIN_KEPT_BYTES: u64 = 64 << 20;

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

    fn log(&self) -> parking_lot::MutexGuard<'_, crate::group_log::Log> {
        let replicated = self.core.replicated.get().expect("only a replicated store has group logs");
        replicated.logs[usize::from(self.group.0)].lock()
    }

    fn push_job(&self, change: LogWrite, done: Option<DurableCallback>) -> io::Result<()> {
        let job = LogJob { group: self.group, write: change, done };
        if self.core.push_job(job) { Ok(()) } else { Err(io::Error::other("the store has stopped")) }
    }

    /// The first and last entry, and the last vote.
    #[must_use]
    pub fn state(&self) -> LogState {
        self.log().state()
    }

    /// Appends entries, the first of which must follow the last one of the log.
    ///
    /// # Errors
    /// When an index is not consecutive, or the store has stopped.
    pub fn append(&self, entries: Vec<LogEntry>, done: DurableCallback) -> io::Result<()> {
        // The log stays locked until the job is queued, so that jobs have the order of the log.
        let mut log = self.log();
        for entry in &entries {
            if !log.push(entry, None) {
                let (at, last) = (entry.point.index, log.last().index);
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
        let mut log = self.log();
        log.truncate(index);
        self.push_job(LogWrite::Truncate(index), Some(done))
    }

    /// Stores the vote.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn save_vote(&self, vote: Bytes, done: DurableCallback) -> io::Result<()> {
        let mut log = self.log();
        log.set_vote(vote.clone());
        self.push_job(LogWrite::Vote(vote), Some(done))
    }

    /// Removes the entries up to `point`, which no follower needs any more.
    ///
    /// # Errors
    /// When the store has stopped.
    pub fn purge(&self, point: EntryId) -> io::Result<()> {
        let on_durable = on_purge_durable(&self.core, self.group, point);
        let mut log = self.log();
        log.purge(point);
        self.push_job(LogWrite::Purge(point), Some(on_durable))
    }

    /// Reads the entries in `from..to`, up to `max_bytes` but at least one.
    ///
    /// # Errors
    /// When an entry is missing or cannot be read.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        let found = self.log().find(from, to, max_bytes)?;
        self.read_found(&found).or_else(|error| {
            // If the entries were purged meanwhile, their segment may have been recycled. Report the purge instead.
            self.log().find(from, to, max_bytes).and(Err(error))
        })
    }

    /// Like [`Self::read`], but reads no file: `None` if one of the entries is only on disk.
    ///
    /// # Errors
    /// When an entry is missing.
    pub fn read_cached(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Option<Vec<LogEntry>>> {
        let found = self.log().find(from, to, max_bytes)?;
        if found.iter().all(FoundEntry::is_cached) { self.read_found(&found).map(Some) } else { Ok(None) }
    }

    fn read_found(&self, found: &[FoundEntry]) -> io::Result<Vec<LogEntry>> {
        read_payloads(&*self.core.files, found)
    }

    /// The term of the entry at `index`, if it is known.
    #[must_use]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.log().term_at(index)
    }

    /// The index up to which entries must be purged even if followers still need them, because the journal exceeds both
    /// its budget and twice the size of a snapshot. On a nearly full disk, much less is kept for followers.
    #[must_use]
    pub fn too_long_up_to(&self) -> u64 {
        let core = &self.core;
        let (budget, free) = (core.journal_budget(), core.files.free_space().unwrap_or(u64::MAX));
        let max_bytes = if core.counters.checkpoint_held.load(Ordering::Relaxed) {
            budget / 4
        } else {
            budget.max(MIN_KEPT_BYTES).max(core.engine.size().0.saturating_mul(2)).min(free / 2)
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
        self.core.checkpointed[usize::from(self.group.0)].load(Ordering::Acquire)
    }
}

/// Returns a callback that marks a purge as durable. Only then may the segments with the purged entries be deleted.
fn on_purge_durable(core: &Arc<Core>, group: ShardId, point: EntryId) -> DurableCallback {
    let core = Arc::downgrade(core);
    Box::new(move || {
        let Some(core) = core.upgrade() else { return };
        if let Some(replicated) = core.replicated.get() {
            replicated.logs[usize::from(group.0)].lock().record_durable_purge(point);
        }
    })
}

/// Whether a batch was applied.
pub use nightjar_shard::BatchOutcome;

/// Applies committed entries. The thread that runs the Raft groups owns the only instance.
pub struct Applier {
    core: Arc<Core>,
    handler: Box<dyn EffectHandler>,
    effects: Vec<Effect>,
    partial: BTreeMap<ShardId, PartialEntry>,
    /// The number of effects since [`Self::should_yield`] last returned true.
    work: usize,
}

/// The number of effects between two yields, which takes a few milliseconds.
const EFFECTS_PER_TURN: usize = 2048;

/// The remaining work of a partially applied log entry.
#[derive(Default)]
struct PartialEntry {
    /// The rest of the current batch.
    ops: std::vec::IntoIter<Op>,
    batches: std::vec::IntoIter<(Batch, Vec<Op>)>,
    outcomes: Vec<(Batch, BatchOutcome)>,
}

impl Applier {
    pub(crate) fn new(core: Arc<Core>, handler: Box<dyn EffectHandler>) -> Self {
        Self { core, handler, effects: Vec::new(), partial: BTreeMap::new(), work: 0 }
    }

    /// Applies an entry of a shard's group, then calls `each` with the outcome of each batch. No lock is held during
    /// these calls, because learning that this process is fenced ends its work in every shard.
    ///
    /// # Errors
    /// When the entry was not encoded by [`encode_batch`](nightjar_proposals::internal::encode_batch). Nothing is
    /// applied in that case.
    pub fn apply_batches(
        &mut self,
        shard: ShardId,
        entry: &LogEntry,
        mut each: impl FnMut(Batch, BatchOutcome),
    ) -> io::Result<()> {
        loop {
            self.apply_slice(shard, entry, &mut each)?;
            if !self.is_within_entry(shard) {
                return Ok(());
            }
        }
    }

    /// Like [`Self::apply_batches`], but stops within a large fan-out. While [`Self::is_within_entry`] holds, the
    /// caller must call it again with the same entry.
    ///
    /// # Errors
    /// As for [`Self::apply_batches`].
    #[doc(hidden)]
    pub fn apply_slice(
        &mut self,
        shard: ShardId,
        entry: &LogEntry,
        mut each: impl FnMut(Batch, BatchOutcome),
    ) -> io::Result<()> {
        let invalid = |error: bincode::Error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut rest = match self.partial.remove(&shard) {
            Some(rest) => rest,
            None => PartialEntry {
                batches: decode_batches(&entry.payload).map_err(invalid)?.into_iter(),
                ..PartialEntry::default()
            },
        };
        if self.advance(shard, entry.point, &mut rest) {
            rest.outcomes.into_iter().for_each(|(batch, outcome)| each(batch, outcome));
            Counters::add(&self.core.counters.batches, 1);
        } else {
            self.partial.insert(shard, rest);
        }
        self.work += self.effects.len();
        self.handler.effects(shard, &mut self.effects);
        self.effects.clear();
        Ok(())
    }

    /// Applies the next slice of an entry. Returns whether the entry is complete.
    fn advance(&mut self, shard: ShardId, point: EntryId, rest: &mut PartialEntry) -> bool {
        let at = usize::from(shard.0);
        let mut state = self.core.shards[at].lock();
        // An entry without batches counts as applied too.
        state.note_index(point.index);
        state.continue_op(&mut self.effects);
        while !state.is_within_op() {
            if let Some(op) = rest.ops.next() {
                state.begin_op(point.index, op, &mut self.effects);
            } else if let Some((batch, ops)) = rest.batches.next() {
                Counters::add(&self.core.counters.ops, ops.len() as u64);
                // Without operations, this only records the batch.
                let outcome = state.apply_ops(point.index, batch.incarnation, batch.sequence, [], &mut self.effects);
                rest.outcomes.push((batch, outcome));
                if outcome == BatchOutcome::Applied {
                    rest.ops = ops.into_iter();
                }
            } else {
                self.core.applied_states[at].lock().point = point;
                self.core.update_state_totals(at, &*state);
                return true;
            }
        }
        false
    }

    /// Whether [`Self::apply_slice`] has applied only part of the group's current entry.
    #[doc(hidden)]
    #[must_use]
    pub fn is_within_entry(&self, group: ShardId) -> bool {
        self.partial.contains_key(&group)
    }

    /// Whether enough work was done that the caller should yield to other tasks on its thread.
    #[doc(hidden)]
    pub fn should_yield(&mut self) -> bool {
        let is_due = self.work >= EFFECTS_PER_TURN;
        self.work %= EFFECTS_PER_TURN;
        is_due
    }

    /// Marks an entry as applied without changing the state. `members`, if given, replaces the group's membership.
    pub fn skip_entry(&mut self, group: ShardId, point: EntryId, members: Option<Bytes>) {
        self.core.with_state(usize::from(group.0), |state, applied_state| {
            state.note_index(point.index);
            applied_state.point = point;
            if let Some(members) = members {
                applied_state.members = members;
            }
        });
    }

    /// Calls `work` to apply the entry at `point` to the state of the control group. Both change under one lock, so a
    /// checkpoint sees either both or neither.
    pub fn apply_control<C: StateMachine>(&mut self, control: &Mutex<C>, point: EntryId, work: impl FnOnce(&mut C)) {
        let at = self.core.shards.len();
        let mut state = control.lock();
        work(&mut state);
        self.core.applied_states[at].lock().point = point;
        self.core.update_state_totals(at, &*state);
    }

    /// Reports everything applied to `group` so far as visible. Called once after several entries.
    pub fn publish_applied(&mut self, group: ShardId) {
        let at = usize::from(group.0);
        let index = self.core.applied_states[at].lock().point.index;
        self.core.visible_indexes[at].store(index, Ordering::Release);
        self.handler.applied(Position(self.core.applied.load(Ordering::Acquire)));
        if self.core.needs_checkpoint() {
            self.core.request_checkpoint();
        }
    }
}

/// A snapshot that is being received.
pub struct SnapshotWriter {
    core: Arc<Core>,
    group: ShardId,
    file: SnapshotFile,
    point: EntryId,
}

impl SnapshotWriter {
    /// Writes the next chunk.
    ///
    /// # Errors
    /// When the chunk cannot be written.
    pub fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write(chunk)
    }

    /// Replaces the group's state with the complete snapshot, and purges the log up to it. This call blocks, but locks
    /// the applier only briefly. Nothing may be applied to the group until it returns.
    ///
    /// # Errors
    /// When the snapshot is damaged or the store cannot be written, which is also reported as fatal.
    pub fn install(self, applier: &Mutex<Applier>) -> io::Result<AppliedState> {
        let Self { core, group, file: incoming, point } = self;
        let at = usize::from(group.0);
        let is_shard = at < core.shards.len();
        let install = incoming.finish(&*core.files, point)?;
        write_install(&core, group, install.clone())?;
        while !core.begin_writing(at) {
            thread::sleep(CHECKPOINT_POLL_INTERVAL);
        }
        core.checkpoint_feeds[at].begin_replacing();
        if is_shard {
            applier.lock().handler.replacing(group);
            // Install an empty state, so that no reader uses the old state with the new tables. The control group is
            // exempt: it does not read the tables, and its routes are needed until the new ones are loaded.
            replace_state(&core, at, &MemoryEngine::default(), |_, _| {})?;
        }
        let finished = snapshot::install_rows(&*core.files, &*core.engine, group, &install).map_err(io::Error::other);
        let applied_state = finished.and_then(|()| load_state(&core, group)).inspect_err(|error| {
            // The journal contains the installation, so the next start completes it or reports the error.
            core.fail(&format!("cannot install a snapshot of group {group}: {error}"));
        })?;
        core.end_writing(at);
        // The next snapshot would overwrite the file anyway.
        let _ = core.files.remove(install.file());
        if is_shard {
            applier.lock().handler.replaced(group);
        }
        Ok(applied_state)
    }
}

/// How often a checkpoint polls for the end of a partial entry, and a snapshot installation for the end of a
/// checkpoint.
pub(crate) const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(1);

fn write_install(core: &Arc<Core>, group: ShardId, install: snapshot::SnapshotInstall) -> io::Result<()> {
    let replicated = core.replicated.get().expect("snapshots are received only for a store that is replicated");
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    let on_durable = on_purge_durable(core, group, install.point());
    let done: DurableCallback = Box::new(move || {
        on_durable();
        let _ = sender.send(());
    });
    {
        let mut log = replicated.logs[usize::from(group.0)].lock();
        // Entries after the snapshot stay: the cluster has already truncated those that conflict, and may have appended
        // more.
        log.purge(install.point());
        core.push_job(LogJob { group, write: LogWrite::Install(install), done: Some(done) });
    }
    thread::recv(&receiver).map_err(|_| io::Error::other("the store has stopped"))
}

/// Replaces a group's state with the one stored in `tables`, and calls `then` before unlocking it. The new state is
/// loaded first, so that the lock is held only for the swap.
fn replace_state(
    core: &Core,
    at: usize,
    tables: &dyn Tables,
    then: impl FnOnce(&dyn StateMachine, &mut AppliedState),
) -> io::Result<()> {
    let load = core.with_state(at, |state, _| state.loader());
    let mut loaded = load.map(|load| load(tables)).transpose().map_err(io::Error::other)?;
    core.with_state(at, |state, applied_state| {
        match &mut loaded {
            Some(loaded) => state.swap(loaded),
            None => state.reload(tables).map_err(io::Error::other)?,
        }
        then(state, applied_state);
        Ok(())
    })
}

/// Loads a group's state from the tables and makes it current.
fn load_state(core: &Core, group: ShardId) -> io::Result<AppliedState> {
    let (at, engine) = (usize::from(group.0), &*core.engine);
    let applied_state = AppliedState::read(engine, group).map_err(io::Error::other)?;
    replace_state(core, at, engine, |state, current| {
        *current = applied_state.clone();
        core.update_state_totals(at, state);
    })?;
    core.checkpoint_feeds[at].replaced(&applied_state);
    core.checkpointed[at].store(applied_state.point.index, Ordering::Release);
    Ok(applied_state)
}

/// Submissions that have to be committed. There is one queue, owned by the replicator.
pub struct SubmissionQueue {
    core: Arc<Core>,
    waiters: VecDeque<(usize, Option<Arc<dyn Waiter>>)>,
}

impl SubmissionQueue {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core, waiters: VecDeque::new() }
    }

    /// Takes all new submissions: their ops into `ops`, and the number of ops of each into `counts`. Returns the
    /// position of the last one.
    #[doc(hidden)]
    pub fn take_ops(&mut self, counts: &mut Vec<usize>, ops: &mut VecDeque<(ShardId, Op)>) -> Position {
        let mut queue = self.core.queue.lock();
        (queue.notify_submission, queue.is_urgent) = (true, false);
        ops.append(&mut queue.ops);
        for Submission { ops, bytes, waiter, .. } in queue.submissions.drain(..) {
            counts.push(ops);
            self.waiters.push_back((bytes, waiter));
        }
        Position(queue.submitted)
    }

    /// Whether deferred submissions may arrive without a notification. If so, the caller must call [`take`](Self::take)
    /// again within [`DEFERRAL`](crate::DEFERRAL).
    #[must_use]
    pub fn defers(&self) -> bool {
        self.core.queue.lock().is_polling
    }

    /// Reports that [`DEFERRAL`](crate::DEFERRAL) has elapsed.
    pub fn end_deferral(&self) {
        self.core.queue.lock().end_deferral();
    }

    /// Calls the waiters of all submissions up to `position`, which are applied on this node.
    pub fn complete(&mut self, position: Position) {
        let before = self.core.applied.load(Ordering::Acquire);
        self.core.applied.store(position.0, Ordering::Release);
        self.core.durable.store(position.0, Ordering::Release);
        for number in before + 1..=position.0 {
            let Some((bytes, waiter)) = self.waiters.pop_front() else { return };
            self.core.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
            if let Some(waiter) = waiter {
                waiter.durable(Position(number));
            }
        }
    }

    /// Releases all queue reservations. Call this when submissions that were taken will never be applied.
    pub fn forget_reservations(&self) {
        self.core.reset_reservations();
    }
}

impl Store {
    /// The log of `group`. The control group's number follows that of the last shard.
    #[must_use]
    pub fn group_log(&self, group: ShardId) -> GroupLog {
        GroupLog::new(Arc::clone(&self.core), group)
    }

    /// The applied state of the group's latest checkpoint. Any new snapshot is at least this recent.
    #[must_use]
    pub fn checkpointed_state(&self, group: ShardId) -> AppliedState {
        self.core.checkpoint_feeds[usize::from(group.0)].state()
    }

    /// Copies the state of `group` for followers that are too far behind. Blocks while it reads the tables. Only one
    /// copy per group can be in progress.
    ///
    /// # Errors
    /// When the tables cannot be read, or there is no disk space for the copy.
    pub fn copy_snapshot(&self, group: ShardId) -> io::Result<SnapshotCopy> {
        SnapshotCopy::create(&self.core, group)
    }

    /// Copies the state of `group`, and starts reading it. `None` if that fails, which is logged.
    #[must_use]
    pub fn send_snapshot(&self, group: ShardId) -> Option<SnapshotReader> {
        let copy = self.copy_snapshot(group);
        let copy =
            copy.inspect_err(|error| tracing::error!(%error, group = group.0, "cannot create a snapshot to send"));
        Some(SnapshotReader::new(Arc::new(copy.ok()?)))
    }

    /// Starts receiving the state of `group` as of `point`.
    ///
    /// # Errors
    /// When the snapshot file cannot be created.
    pub fn receive_snapshot(&self, group: ShardId, point: EntryId) -> io::Result<SnapshotWriter> {
        let core = Arc::clone(&self.core);
        Ok(SnapshotWriter { core, group, file: SnapshotFile::create(&*self.core.files, group)?, point })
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
