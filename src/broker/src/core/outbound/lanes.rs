//! The work queues of the backlog reader, one for each [`BacklogReaderLane`]. Clients and groups with a backlog are queued here.

use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::LocalGroup;
use crate::core::outbound::send_state::{BacklogReadState, SendState};
use crate::core::outbound::waiting::BacklogMemory;
use nightjar_base::{Position, ShardId};
use nightjar_shard::{Shard, Tables, TablesError};
use nightjar_store::Store;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long the backlog reader pauses before a step while the store is congested.
const STORE_CONGESTION_PAUSE: Duration = Duration::from_millis(5);
/// The maximum number of pauses before one step. The backlog reader must not wait indefinitely, because reading a
/// client's queue may be the only way to free a full disk.
const MAX_CONGESTION_PAUSES: u32 = 1000;

/// One of the backlog reader's threads, defined by what it may block on. Each read for a client starts in `Memory`, and
/// moves to a later lane if it would block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BacklogReaderLane {
    /// The thread for work that never blocks.
    Memory,
    /// The thread for work that may block on disk reads.
    Disk,
    /// The thread for work that writes much data to the store. It may block on disk reads, and waits while the store is
    /// congested, as publishers do.
    Store,
}

impl BacklogReaderLane {
    /// Reads from a shard. Returns `None` if the data is on disk and this lane must not wait for the disk.
    pub(crate) fn try_read_shard<T>(
        self,
        store: &Store,
        shard: ShardId,
        read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Option<Result<T, TablesError>> {
        if self == Self::Memory { store.read_from_memory(shard, read) } else { Some(store.read(shard, read)) }
    }
}

/// A task for the backlog reader. Each client or group is queued at most once.
pub(crate) enum BacklogTask {
    Client(Arc<ClientHandle>),
    Group(Arc<LocalGroup>),
    /// A shared subscription whose backlog must be dispatched again, for example because messages were returned to it.
    Returned(Arc<LocalGroup>),
    /// Measures the memory of all clients' backlogs.
    MeasureMemory,
}

/// The pending tasks of one backlog reader thread, and a flag that is set when the broker stops.
#[derive(Default)]
struct LaneQueue {
    tasks_and_stop_flag: Mutex<(VecDeque<BacklogTask>, bool)>,
    task_available: Condvar,
}

/// The queues of the backlog reader.
#[derive(Default)]
pub(crate) struct BacklogReader {
    /// The task queue of each backlog reader thread, indexed by [`BacklogReaderLane`].
    lane_queues: [LaneQueue; 3],
    /// The store position of the last large page of retained messages. [`BacklogReaderLane::Store`] waits until it is applied.
    last_large_page_position: AtomicU64,
    pub(crate) backlog_memory: BacklogMemory,
}

impl BacklogReader {
    pub(crate) fn push(&self, lane: BacklogReaderLane, task: BacklogTask) {
        let LaneQueue { tasks_and_stop_flag: queue, task_available: wake } = &self.lane_queues[lane as usize];
        match task {
            // Measure the backlogs before any other task, because memory could run out in the meantime.
            BacklogTask::MeasureMemory => queue.lock().0.push_front(task),
            _ => queue.lock().0.push_back(task),
        }
        wake.notify_one();
    }

    /// Records that a lagging client's backlog has grown by `bytes`.
    pub(crate) fn record_backlog_growth(&self, bytes: usize) {
        if self.backlog_memory.record_growth(bytes) {
            self.push(BacklogReaderLane::Memory, BacklogTask::MeasureMemory);
        }
    }

    /// Requests a measurement of all backlogs, after their memory limit may have been lowered.
    pub(crate) fn request_memory_measurement(&self) {
        if self.backlog_memory.mark_measurement_due() {
            self.push(BacklogReaderLane::Memory, BacklogTask::MeasureMemory);
        }
    }

    /// Makes the thread of [`BacklogReaderLane::Store`] wait until `position` is applied, and then wait for the same duration again.
    /// That leaves time for publishers to use the store.
    pub(crate) fn delay_store_lane_until(&self, position: Position) {
        self.last_large_page_position.store(position.0, Ordering::Relaxed);
    }

    /// Waits for the next task of `lane`. Returns `None` when the broker stops.
    pub(crate) fn wait_for_task(&self, lane: BacklogReaderLane, store: &Store) -> Option<BacklogTask> {
        let LaneQueue { tasks_and_stop_flag: queue, task_available: wake } = &self.lane_queues[lane as usize];
        let mut queue = queue.lock();
        let mut pauses = 0;
        let mut paced_pauses = 0;
        while !queue.1 {
            if lane == BacklogReaderLane::Store
                && store.applied().0 < self.last_large_page_position.load(Ordering::Relaxed)
            {
                paced_pauses = 2 * (pauses + 1);
            }
            if queue.0.is_empty() {
                wake.wait(&mut queue);
            } else if lane == BacklogReaderLane::Store
                && pauses < MAX_CONGESTION_PAUSES
                && (pauses < paced_pauses || store.congested())
            {
                pauses += u32::from(wake.wait_for(&mut queue, STORE_CONGESTION_PAUSE).timed_out());
            } else {
                return queue.0.pop_front();
            }
        }
        None
    }

    /// Ends the backlog reader's threads.
    pub(crate) fn stop(&self) {
        for LaneQueue { tasks_and_stop_flag: queue, task_available: wake } in &self.lane_queues {
            queue.lock().1 = true;
            wake.notify_all();
        }
    }

    /// Whether all lanes are empty.
    #[cfg(feature = "simulation")]
    pub(crate) fn is_empty(&self) -> bool {
        self.lane_queues.iter().all(|lane| lane.tasks_and_stop_flag.lock().0.is_empty())
    }

    /// Removes all tasks from `lane`.
    #[cfg(feature = "simulation")]
    pub(crate) fn take_all_tasks(&self, lane: BacklogReaderLane) -> VecDeque<BacklogTask> {
        std::mem::take(&mut self.lane_queues[lane as usize].tasks_and_stop_flag.lock().0)
    }
}

/// Queues `client` for the backlog reader, unless its backlog is being read already.
pub(crate) fn request_backlog_read(client: &Arc<ClientHandle>, state: &mut SendState) {
    if state.backlog_read_state == BacklogReadState::Idle {
        state.backlog_read_state = BacklogReadState::Busy;
        client.backlog_reader.push(BacklogReaderLane::Memory, BacklogTask::Client(Arc::clone(client)));
    }
}

/// Queues a shared subscription for the backlog reader, which reads its waiting messages from disk and dispatches them.
pub(crate) fn request_dispatch_from_disk(backlog_reader: &BacklogReader, group: &Arc<LocalGroup>) {
    backlog_reader.push(BacklogReaderLane::Disk, BacklogTask::Group(Arc::clone(group)));
}

/// Queues a group for dispatch after messages were returned or a member has caught up. Repeated requests are merged.
pub(crate) fn request_dispatch(backlog_reader: &BacklogReader, group: &Arc<LocalGroup>) {
    if group.set_dispatch_requested(true) {
        backlog_reader.push(BacklogReaderLane::Memory, BacklogTask::Returned(Arc::clone(group)));
    }
}
