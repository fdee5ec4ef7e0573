//! Opens a data directory in two steps: recover its state, then start the threads.

use super::checkpoint::scheduler::Scheduler;
use super::config::{Durability, StoreConfig};
use super::core::{CheckpointSignal, Core, JournalQueue, ReplicationState};
use super::files::{DirectoryLock, DiskFiles, Files, is_disk_full};
use super::journal::{AppendError, Journal, SegmentList};
use super::quarantine::finish_pending_moves;
use super::record::{EntryKind, RecordBuilder};
use super::recovery::{RecoveredState, recover, tables_error};
use super::restore::{postpone_session_expiry, recover_interrupted_restore, resume_session_expiry};
use super::sled::{OpenError, SledEngine, delete_database};
use super::state_machine::StateMachine;
use super::stats::{Counters, HealthCell};
use super::writer::{JournalThread, STANDALONE_RAFT_TERM};
use super::{DiscardEffects, EffectHandler, Store, StoreError, log_writer};
use crate::account::UsageTotals;
use crate::allowance::AllowanceState;
use crate::backup::ShardTotals;
use crate::checkpoint::feed::CheckpointFeed;
use crate::compaction::reserve::CompactionReserve;
use crate::group_log::{EntryId, Log};
use crate::progress::{Progress, ProgressState, finish_discard};
use crate::replicated::{Applier, SubmissionQueue};
use crate::segment_pool::{SegmentPool, free_space_for_start};
use crate::table_engine::{AppliedState, MemoryEngine, StoreIdentity, TableEngine, split_into_write_chunks};
use crate::unlocked_reads::MAX_READER_THREADS;
use bytes::Bytes;
use nightjar_base::ShardId;
use nightjar_platform::entropy;
use nightjar_platform::thread::{self, Condvar, Thread};
use nightjar_shard::{BASE_PROTOCOL, Shard};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

/// If opening fails with less free space than this, it is retried after deleting the preallocated files.
const MIN_STARTUP_FREE_BYTES: u64 = 16 << 20;
const MAX_OPEN_ATTEMPTS: u32 = 10;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A store that is recovered but not running. The caller reads its state, builds the effect handler, and then starts
/// it.
pub struct RecoveredStore {
    pub(crate) store: Store,
    journal: Option<Journal>,
    /// The log of each Raft group, if the directory belongs to a cluster node.
    pub(crate) logs: Option<Vec<Log>>,
}

impl std::fmt::Debug for RecoveredStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Opened").field(&self.store).finish()
    }
}

impl RecoveredStore {
    pub(crate) fn open(config: StoreConfig, initial_protocol: u16) -> Result<Self, StoreError> {
        check_config(&config)?;
        if config.durability == Durability::Memory {
            return Self::in_memory(config, initial_protocol);
        }
        let files = Arc::new(DiskFiles::new(&config.folder)?);
        let has_no_space = || files.free_space().is_ok_and(|free| free < MIN_STARTUP_FREE_BYTES);
        let mut opened = Self::open_directory(&config, &files, initial_protocol);
        // Opening writes to disk: sled writes when it opens, and recovery completes an interrupted checkpoint. Only I/O
        // and table errors can result from a full disk.
        let needs_space = match &opened {
            Err(StoreError::Io { source, .. }) => is_disk_full(source) || has_no_space(),
            Err(StoreError::Tables { .. }) => has_no_space(),
            _ => false,
        };
        if !needs_space {
            return opened;
        }
        if free_space_for_start(&*files) {
            for _ in 0..MAX_OPEN_ATTEMPTS {
                opened = Self::open_directory(&config, &files, initial_protocol);
                if opened.is_ok() {
                    return opened;
                }
                // sled's threads may hold its lock for a moment after it was closed.
                thread::sleep(OPEN_RETRY_DELAY);
            }
        }
        if !has_no_space() {
            return opened;
        }
        tracing::error!(error = opened.err().map(|error| error.to_string()), "the data directory cannot be opened");
        Err(StoreError::DiskFull { folder: config.folder })
    }

    fn open_directory(config: &StoreConfig, files: &Arc<DiskFiles>, initial_protocol: u16) -> Result<Self, StoreError> {
        let lock = DirectoryLock::acquire(&config.folder)?;
        finish_pending_moves(files)?;
        recover_interrupted_restore(files)?;
        finish_discard(&**files, || delete_database(&config.folder.join("sled")))
            .map_err(|source| StoreError::io("cannot discard the data in", &config.folder, source))?;
        Self::open_locked(config.clone(), files, Some(lock), initial_protocol)
    }

    /// Opens a locked directory. If `lock` is `None`, the caller holds the lock.
    pub(crate) fn open_locked(
        config: StoreConfig,
        files: &Arc<DiskFiles>,
        lock: Option<DirectoryLock>,
        initial_protocol: u16,
    ) -> Result<Self, StoreError> {
        let directory = config.folder.join("sled");
        let engine = SledEngine::open(&directory, config.sled_cache_bytes).map_err(|error| match error {
            OpenError::Full(source) => StoreError::io("cannot open the database in", directory, source),
            OpenError::Tables(error) => tables_error(&**files, error),
        })?;
        postpone_session_expiry(&**files, &engine, config.clock.now())?;
        Self::open_with(config, Arc::clone(files) as _, Arc::new(engine), lock, initial_protocol)
    }

    /// Like `open`, but with the given file system and table engine.
    pub(crate) fn open_with(
        config: StoreConfig,
        files: Arc<dyn Files>,
        engine: Arc<dyn TableEngine>,
        lock: Option<DirectoryLock>,
        initial_protocol: u16,
    ) -> Result<Self, StoreError> {
        let failed = |source| StoreError::io("cannot prepare the journal in", config.folder.clone(), source);
        let segments = Arc::new(SegmentList::default());
        let progress = ProgressState::read(&*files);
        let new_identity = progress.as_ref().and_then(ProgressState::identity_to_keep).unwrap_or_else(|| {
            StoreIdentity { node_id: config.node.unwrap_or_else(entropy::u64), shard_count: config.shards }
        });
        let RecoveredState { identity, shards, applied_states, logs, journal_end } =
            recover(&*files, &*engine, &segments, new_identity)?;
        let progress = Progress::new(Arc::clone(&files), progress, identity, journal_end.next_record_number - 1)
            .map_err(failed)?;
        let segment_pool = SegmentPool::open(
            Arc::clone(&files),
            config.segment_bytes,
            config.reserve_bytes,
            config.free_space_floor,
            segments.size().allocated_bytes,
        )
        .map_err(failed)?;
        let indexes = match &logs {
            Some(logs) => logs.iter().map(|log| log.last_entry_id().index).collect(),
            None => shards.iter().map(Shard::applied).collect(),
        };
        let node = (identity.node_id, logs.is_some());
        let mut journal = Journal::new(
            Arc::clone(&files),
            Arc::clone(&segment_pool),
            Arc::clone(&segments),
            node,
            indexes,
            &journal_end,
        )
        .map_err(failed)?;
        let protocol = if journal_end.last_segment.is_some() { journal_end.protocol } else { initial_protocol };
        let protocol = shards.iter().map(Shard::protocol).fold(protocol, u16::max);
        journal.raise_protocol(protocol);
        if journal_end.next_record_number == 1 {
            write_initial_membership(&mut journal, identity).map_err(failed)?;
        }
        if StoreIdentity::read(&*engine).map_err(|error| tables_error(&*files, error))?.is_none() {
            engine.write(&[identity.to_row()]).map_err(|error| tables_error(&*files, error.into()))?;
        }
        let journal_parts = (segment_pool, segments, progress);
        let core = new_core(config, identity.node_id, files, engine, journal_parts, (shards, applied_states), lock);
        core.raise_protocol(protocol);
        Ok(Self { store: Store { core: Arc::new(core) }, journal: Some(journal), logs })
    }

    fn in_memory(config: StoreConfig, protocol: u16) -> Result<Self, StoreError> {
        let files: Arc<dyn Files> = Arc::new(super::files::NoFiles);
        let failed = |source| StoreError::io("cannot prepare", config.folder.clone(), source);
        let segment_pool = SegmentPool::open(Arc::clone(&files), 0, 0, 0, 0).map_err(failed)?;
        let identity = StoreIdentity { node_id: entropy::u64(), shard_count: config.shards };
        let progress = Progress::new(Arc::clone(&files), None, identity, 0).map_err(failed)?;
        let shards: Vec<Shard> = (0..config.shards).map(|number| Shard::new(ShardId(number))).collect();
        let engine = Arc::new(MemoryEngine::default());
        let (journal_parts, state) = ((segment_pool, Arc::new(SegmentList::default()), progress), (shards, Vec::new()));
        let core = new_core(config, identity.node_id, files, engine, journal_parts, state, None);
        core.raise_protocol(protocol);
        Ok(Self { store: Store { core: Arc::new(core) }, journal: None, logs: None })
    }

    /// The recovered store, for reading. Submissions wait until it is started.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Starts the threads for a standalone node.
    ///
    /// # Errors
    /// When the directory belongs to a cluster node, or a thread cannot be started.
    pub fn start_standalone(self, handler: Box<dyn EffectHandler>) -> Result<Store, StoreError> {
        if self.logs.is_some() {
            return Err(StoreError::Setting(
                "the data directory belongs to a cluster node: a standalone node cannot use it",
            ));
        }
        let core = &self.store.core;
        let failed = |source| StoreError::io("cannot start a thread for", core.config.folder.clone(), source);
        let has_journal = self.journal.is_some();
        if has_journal {
            resume_session_expiry(&core.config.folder)?;
        }
        core.measure_allowance();
        let segment_pool = Arc::clone(&core.segment_pool);
        let writer = JournalThread::new(Arc::clone(core), handler, self.journal);
        let checkpointer = Scheduler::new(Arc::clone(core));
        let prepare = move || {
            if has_journal {
                segment_pool.run()
            }
        };
        let mut threads = core.threads.lock();
        threads.push(Thread::spawn("spares", prepare).map_err(failed)?);
        threads.push(Thread::spawn("journal", || writer.run()).map_err(failed)?);
        threads.push(Thread::spawn("checkpoint", || checkpointer.run()).map_err(failed)?);
        drop(threads);
        Ok(self.store)
    }
}

/// Initial state of the groups when a standalone node with data founds a cluster: it is the only voter of each group.
#[derive(Clone, Debug)]
pub struct InitialGroupState {
    /// The encoded vote for each group, in the standalone node's only term.
    pub vote: Bytes,
    /// The encoded membership for each group.
    pub members: Bytes,
}

/// The parameters with which a cluster starts a replicated store.
pub struct Replication {
    /// The state of the control group, as loaded from the tables.
    pub control: Arc<Mutex<dyn StateMachine>>,
    /// Called when a submission arrives after the submission queue was emptied.
    pub submitted: Box<dyn Fn() + Send + Sync>,
    /// The maximum total size of the log entries that all Raft groups cache in memory.
    pub most_held: usize,
    /// The initial state of the Raft groups, if a standalone node with data founds the cluster.
    pub founding: Option<InitialGroupState>,
}

impl RecoveredStore {
    /// Whether this is the directory of a cluster node.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.logs.is_some()
    }

    /// For each group of a cluster node, the last log entry and the last checkpointed entry. The control group comes
    /// last. The checkpointed entry is known to be committed; later entries may not be.
    #[must_use]
    pub fn reach(&self) -> Vec<(EntryId, EntryId)> {
        let applied_states = self.store.core.applied_states.iter().map(|applied_state| applied_state.lock().point);
        self.logs.iter().flatten().map(Log::last_entry_id).zip(applied_states).collect()
    }

    /// The totals of all shards.
    #[must_use]
    pub fn totals(&self) -> ShardTotals {
        let shard_totals = self.store.core.shards.iter().map(|shard| ShardTotals::from_shard(&shard.lock()));
        shard_totals.fold(ShardTotals::default(), ShardTotals::plus)
    }

    /// Whether the store has no sessions, messages, users, accounts, streams or dynamic security settings. It may still
    /// have counters, an audit log and dashboard logins.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        let has_other_data = |shard: &Shard| shard.streams().next().is_some() || shard.directory().has_been_on();
        self.totals() == ShardTotals::default()
            && !self.store.core.shards.iter().any(|shard| has_other_data(&shard.lock()))
    }

    /// Whether a standalone node has written to the directory.
    #[must_use]
    pub fn has_state(&self) -> bool {
        self.logs.is_none() && self.applied_indexes().any(|applied| applied > 0)
    }

    fn applied_indexes(&self) -> impl Iterator<Item = u64> {
        self.store.core.shards.iter().map(|shard| shard.lock().applied())
    }

    /// Starts the threads for a cluster, which runs the groups with the returned applier and queue.
    ///
    /// # Errors
    /// When a standalone node has left data that is only in the journal (start and stop it once), there is no journal,
    /// or an I/O operation fails.
    pub fn start_replica(
        mut self,
        handler: Box<dyn EffectHandler>,
        replication: Replication,
    ) -> Result<(Store, Applier, SubmissionQueue), StoreError> {
        let Some(journal) = &mut self.journal else {
            return Err(StoreError::Setting("a cluster needs a journal, so store.durability cannot be \"memory\""));
        };
        let Replication { control, submitted, most_held, founding } = replication;
        let core = Arc::clone(&self.store.core);
        let logs = match self.logs.take() {
            Some(logs) => logs,
            None => create_group_logs(&core, journal, founding.as_ref())?,
        };
        core.raise_protocol(control.lock().protocol());
        core.shards.iter().for_each(|shard| shard.lock().set_replicated(true));
        let applier = Applier::new(Arc::clone(&core), handler);
        let proposals = SubmissionQueue::new(Arc::clone(&core));
        let logs = logs.into_iter().map(Mutex::new).collect();
        let replicated =
            ReplicationState { control_state: control, logs, on_submit: submitted, max_cached_bytes: most_held };
        if core.replicated.set(replicated).is_err() {
            return Err(StoreError::Setting("the store has already been started"));
        }
        self.start_standalone(Box::new(DiscardEffects)).map(|store| (store, applier, proposals))
    }
}

/// Creates the logs of all groups in the directory of a standalone node.
fn create_group_logs(
    core: &Core,
    journal: &mut Journal,
    founding: Option<&InitialGroupState>,
) -> Result<Vec<Log>, StoreError> {
    let (mut logs, mut rows) = (Vec::new(), Vec::new());
    for (number, shard) in core.shards.iter().enumerate() {
        let index = shard.lock().applied();
        if index != core.checkpointed_indexes[number].load(Ordering::Acquire) {
            return Err(StoreError::Setting(
                "start and stop the standalone node once more: the cluster needs a checkpoint of its journal",
            ));
        }
        let point = EntryId { term: STANDALONE_RAFT_TERM, index };
        match founding.filter(|_| index > 0) {
            Some(InitialGroupState { vote, members }) => {
                let state = AppliedState { point, members: members.clone() };
                rows.push(state.to_row(ShardId(u16::try_from(number).expect("there are at most 1024 shards"))));
                core.checkpoint_feeds[number].finish_replacing_rows(&state);
                *core.applied_states[number].lock() = state;
                core.visible_indexes[number].store(index, Ordering::Release);
                logs.push(Log::starting_after(point, Some(vote.clone())));
            }
            None if index > 0 => {
                return Err(StoreError::Setting("this directory contains the data of a standalone node"));
            }
            None => logs.push(Log::default()),
        }
    }
    logs.push(Log::default());
    let written = split_into_write_chunks(&rows).try_for_each(|chunk| core.engine.write(chunk));
    written.map_err(|error| tables_error(&*core.files, error.into()))?;
    let failed = |source| StoreError::io("cannot prepare the journal in", core.config.folder.clone(), source);
    // Segments of a standalone node have no index for the control group.
    journal.switch_to_replicated().map_err(failed)?;
    let mut builder = RecordBuilder::default();
    builder.reset();
    log_writer::write_segment_preamble(&logs, &mut builder);
    let written = journal.append(&mut builder, &[], false, 0).and_then(|_| journal.sync());
    written.map_err(|error| match error {
        AppendError::Full(error) | AppendError::Broken(error) => failed(error),
    })?;
    Ok(logs)
}

fn check_config(config: &StoreConfig) -> Result<(), StoreError> {
    if !(1..=1024).contains(&config.shards) {
        return Err(StoreError::Setting("the number of shards must be from 1 to 1024"));
    }
    if config.segment_bytes < 64 << 10 {
        return Err(StoreError::Setting("a journal segment must have at least 64 KiB"));
    }
    Ok(())
}

/// Writes the journal's first record. Like the start of a Raft log, it declares this node the only voter of each
/// shard's group.
fn write_initial_membership(journal: &mut Journal, identity: StoreIdentity) -> std::io::Result<()> {
    let mut builder = RecordBuilder::default();
    builder.reset();
    for number in 0..identity.shard_count {
        builder.add_entry(ShardId(number), EntryKind::Membership, 0, STANDALONE_RAFT_TERM, |out| {
            out.extend_from_slice(&1_u32.to_le_bytes());
            out.extend_from_slice(&identity.node_id.to_le_bytes());
        });
    }
    let written = journal.append(&mut builder, &[], false, 0).and_then(|_| journal.sync());
    written.map_err(|error| match error {
        AppendError::Full(error) | AppendError::Broken(error) => error,
    })
}

fn new_core(
    config: StoreConfig,
    node: u64,
    files: Arc<dyn Files>,
    engine: Arc<dyn TableEngine>,
    (segment_pool, segments, progress): (Arc<SegmentPool>, Arc<SegmentList>, Progress),
    (shards, mut applied_states): (Vec<Shard>, Vec<AppliedState>),
    lock: Option<DirectoryLock>,
) -> Core {
    // Keep one state per shard, plus one for the control group of a cluster.
    applied_states.resize_with(shards.len() + 1, AppliedState::default);
    let core = Core {
        is_writing_rows: applied_states.iter().map(|_| AtomicBool::new(false)).collect(),
        checkpoint_feeds: applied_states.iter().cloned().map(CheckpointFeed::new).collect(),
        visible_indexes: applied_states.iter().map(|applied_state| AtomicU64::new(applied_state.point.index)).collect(),
        checkpointed_indexes: applied_states
            .iter()
            .map(|applied_state| AtomicU64::new(applied_state.point.index))
            .collect(),
        overlay_bytes_by_group: applied_states.iter().map(|_| Default::default()).collect(),
        unbounded_overlay_bytes: AtomicUsize::new(0),
        applied_states: applied_states.into_iter().map(Mutex::new).collect(),
        replicated: OnceLock::new(),
        overlay_bytes: AtomicUsize::new(0),
        usage: UsageTotals::new(shards.len()),
        // Derive the token from the clock, so that it differs from the tokens of earlier processes, whose operations
        // may still be applied.
        reservation_token: AtomicU64::new(config.clock.now().0 << 16),
        shards: shards.into_iter().map(Mutex::new).collect(),
        queue: Mutex::new(JournalQueue::default()),
        writer_wakeup: Condvar::default(),
        applied_position: AtomicU64::new(0),
        durable_position: AtomicU64::new(0),
        pending_submission_bytes: AtomicUsize::new(0),
        journal_bytes: AtomicU64::new(0),
        checkpoint_in_progress_bytes: AtomicUsize::new(0),
        finished_journal_bytes: AtomicU64::new(0),
        allowance: AllowanceState::unlimited(),
        progress,
        snapshot_refused_at: Mutex::default(),
        checkpoint_signal: Mutex::new(CheckpointSignal::default()),
        checkpoint_wakeup: Condvar::default(),
        compaction_status: Mutex::default(),
        compaction_reserve: CompactionReserve::new(files.directory(), config.durability != Durability::Memory),
        temporary_bytes: Arc::default(),
        low_watermark: AtomicU64::new(0),
        stopping: AtomicBool::new(false),
        health: HealthCell::default(),
        counters: Counters::default(),
        threads: Mutex::new(Vec::new()),
        reader_permits: Arc::new(Semaphore::new(MAX_READER_THREADS)),
        lock: Mutex::new(lock),
        config,
        node_id: node,
        active_protocol: AtomicU16::new(BASE_PROTOCOL),
        files,
        engine,
        segment_pool,
        segments,
    };
    for (number, shard) in core.shards.iter().enumerate() {
        core.update_state_totals(number, &*shard.lock());
    }
    core.update_journal_size();
    core.reset_reservations();
    core
}
