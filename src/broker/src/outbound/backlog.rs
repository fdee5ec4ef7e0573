//! Reads queues and retained messages for connections that are behind.
//!
//! Queues in memory are read on the connection's own thread. The rest is left to the *backlog reader*, so that no event loop
//! ever waits for a disk. That has a thread for each [`Lane`], so that what is in memory waits for no disk either. Only one of
//! them all reads for a connection at a time: `reading_backlog` is set under its lock meanwhile, and entries that are applied
//! in between only mark the connection as lagging.

use crate::Broker;
use crate::outbound::client::ClientHandle;
use crate::outbound::flush;
use crate::outbound::local_group::LocalGroup;
use crate::outbound::retained_replay::Step;
use crate::outbound::send_state::{LeftMessage, OfferResult, SendState};
use crate::outbound::waiting::WaitingMemory;
use nightjar_base::{SessionId, ShardId};
use nightjar_platform::task;
use nightjar_shard::{Entry, Op, Shard, Tables, TablesError};
use nightjar_store::Store;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Entries and bytes read at a time.
const PAGE_ENTRIES: usize = 256;
const PAGE_BYTES: usize = 256 * 1024;
/// How long a step is held back while the store is behind, at a time and in all: the client may be the one to make room on a
/// full disk, by reading its queue.
const CONGESTION_PAUSE: Duration = Duration::from_millis(5);
const CONGESTION_PAUSES: u32 = 1000;

/// What a step may wait for. Each begins in the first lane, and moves on when it would have to wait there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// For nothing.
    Memory,
    /// For reads of the disk.
    Disk,
    /// Also for the store while that is behind, as a publisher does: the step adds much to it.
    Store,
}

impl Lane {
    /// Reads a shard. `None` if that needs the disk, and this lane must not wait for it.
    pub(crate) fn read<T>(
        self,
        store: &Store,
        shard: ShardId,
        read: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Option<Result<T, TablesError>> {
        if self == Self::Memory { store.read_from_memory(shard, read) } else { Some(store.read(shard, read)) }
    }
}

/// A client or a group that waits for the backlog reader; each is queued at most once.
enum Waiting {
    Client(Arc<ClientHandle>),
    Group(Arc<LocalGroup>),
    /// Messages came back to the group.
    Returned(Arc<LocalGroup>),
    /// The memory of what waits for all clients has to be counted.
    Count,
}

/// What waits in one lane, and whether the broker stops.
#[derive(Default)]
struct LaneQueue {
    queue: Mutex<(VecDeque<Waiting>, bool)>,
    wake: Condvar,
}

/// The queues of the backlog reader.
#[derive(Default)]
pub(crate) struct BacklogReader {
    /// By [`Lane`].
    lanes: [LaneQueue; 3],
    waiting_memory: WaitingMemory,
}

impl BacklogReader {
    fn push(&self, lane: Lane, waiting: Waiting) {
        let LaneQueue { queue, wake } = &self.lanes[lane as usize];
        match waiting {
            // Memory may run out meanwhile.
            Waiting::Count => queue.lock().0.push_front(waiting),
            _ => queue.lock().0.push_back(waiting),
        }
        wake.notify_one();
    }

    /// Notes that `bytes` more of memory wait for a client that is behind.
    pub(crate) fn note_waiting(&self, bytes: usize) {
        if self.waiting_memory.add(bytes) {
            self.push(Lane::Memory, Waiting::Count);
        }
    }

    /// Has the memory counted that waits for all clients, since less of it may wait than before.
    pub(crate) fn count_waiting(&self) {
        if self.waiting_memory.ask_for_count() {
            self.push(Lane::Memory, Waiting::Count);
        }
    }

    /// The next client or group; `None` when the broker stops.
    fn next(&self, lane: Lane, store: &Store) -> Option<Waiting> {
        let LaneQueue { queue, wake } = &self.lanes[lane as usize];
        let (mut queue, mut pauses) = (queue.lock(), 0);
        while !queue.1 {
            if queue.0.is_empty() {
                wake.wait(&mut queue);
            } else if lane == Lane::Store && pauses < CONGESTION_PAUSES && store.congested() {
                pauses += u32::from(wake.wait_for(&mut queue, CONGESTION_PAUSE).timed_out());
            } else {
                return queue.0.pop_front();
            }
        }
        None
    }

    /// Ends the backlog reader's threads.
    pub(crate) fn stop(&self) {
        for LaneQueue { queue, wake } in &self.lanes {
            queue.lock().1 = true;
            wake.notify_all();
        }
    }
}

/// Queues `client` for the backlog reader, unless its backlog is being read already.
pub(crate) fn request(client: &Arc<ClientHandle>, state: &mut SendState) {
    if !state.reading_backlog {
        state.reading_backlog = true;
        client.backlog_reader.push(Lane::Memory, Waiting::Client(Arc::clone(client)));
    }
}

/// Queues a group, so that the backlog reader hands out its messages on disk.
pub(crate) fn request_group(backlog_reader: &BacklogReader, group: &Arc<LocalGroup>) {
    backlog_reader.push(Lane::Disk, Waiting::Group(Arc::clone(group)));
}

/// Queues a group, so that messages that came back are handed out: once for all that come back at a time.
pub(crate) fn request_returned(backlog_reader: &BacklogReader, group: &Arc<LocalGroup>) {
    if group.set_requested(true) {
        backlog_reader.push(Lane::Memory, Waiting::Returned(Arc::clone(group)));
    }
}

/// Sends queued entries in memory to `client`, as far as its window allows. Leaves the rest to the backlog reader.
pub(crate) fn read_next_page(broker: &Broker, client: &Arc<ClientHandle>) {
    loop {
        let mut state = client.lock();
        if state.is_over() || state.reading_backlog {
            return;
        }
        if let Some(left) = state.next_left() {
            state.reading_backlog = true;
            drop(state);
            if !send_left(broker, client, left, Lane::Memory) {
                return client.backlog_reader.push(Lane::Disk, Waiting::Client(Arc::clone(client)));
            }
            continue;
        }
        let Some((shard, session)) = state.session.filter(|_| state.lagging && state.may_read_queue()) else {
            if state.needs_backlog() {
                request(client, &mut state);
            }
            return;
        };
        let (from, most) = begin(&mut state);
        drop(state);
        let mut page = Vec::new();
        let read = {
            let shard = broker.store.lock(shard);
            let end = shard.read_queue_from_memory(session, from, most, PAGE_BYTES, &mut page);
            end.map(|end| (end, shard.session(session).map_or(end, nightjar_shard::Session::next_sequence)))
        };
        let Some((end, next)) = read else {
            let mut state = client.lock();
            state.lagging = true;
            state.reading_backlog = false;
            request(client, &mut state);
            return;
        };
        send_page(broker, client, (shard, session), &page, end, next);
    }
}

/// From here on others only mark the connection as lagging. Returns the sequence to go on from, and for how many
/// entries there is room.
fn begin(state: &mut SendState) -> (u64, usize) {
    state.lagging = false;
    state.reading_backlog = true;
    (state.out.next(), state.entries_wanted(PAGE_ENTRIES))
}

/// Sends a page of the queue. `end` is the sequence behind the page, `next` the one behind the queue.
fn send_page(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    (shard, session): (ShardId, SessionId),
    page: &[Entry],
    end: u64,
    next: u64,
) {
    let now = broker.clock.now();
    let mut done = Vec::new();
    let mut state = client.lock();
    let mut whole = true;
    for entry in page {
        match state.offer_entry(entry, broker.time.now_for(entry.message.expires, now)) {
            OfferResult::Sent => {}
            OfferResult::Done => done.push(entry.sequence),
            OfferResult::Later => {
                whole = false;
                break;
            }
            OfferResult::Taken => {
                whole = false;
                broker.rename_next(client, &mut state);
                break;
            }
        }
    }
    if whole {
        state.out.skip_to(end);
    }
    state.lagging |= !whole || end < next;
    state.reading_backlog = false;
    if !state.outbox.is_empty() {
        client.schedule(&mut state);
    }
    drop(state);
    if !done.is_empty() {
        broker.store.submit(&mut vec![(shard, Op::RemoveEntries { session, sequences: done })], None);
    }
}

/// The backlog reader's first thread, which starts the others.
pub(crate) fn run(broker: &Broker) {
    let run_lane = |lane| {
        crate::stats::set_thread_counters(broker.counters.register_thread());
        while let Some(waiting) = broker.backlog_reader.next(lane, &broker.store) {
            serve(broker, &waiting, lane);
        }
    };
    std::thread::scope(|scope| {
        for (name, lane) in [("feeder-disk", Lane::Disk), ("feeder-store", Lane::Store)] {
            if let Err(error) = task::scoped_thread(scope, name, move || run_lane(lane)) {
                broker.store.fail(&format!("cannot start the thread {name}: {error}"));
            }
        }
        run_lane(Lane::Memory);
    });
}

/// Does the backlog reader's work once, where it has no threads.
#[cfg(feature = "simulation")]
pub fn run_once(broker: &Broker) {
    for lane in [Lane::Memory, Lane::Disk, Lane::Store] {
        let waiting = std::mem::take(&mut broker.backlog_reader.lanes[lane as usize].queue.lock().0);
        waiting.iter().for_each(|waiting| serve(broker, waiting, lane));
    }
}

fn serve(broker: &Broker, waiting: &Waiting, lane: Lane) {
    match waiting {
        Waiting::Client(client) => serve_client(broker, client, lane),
        Waiting::Group(group) => broker.hand_out_from_disk(group),
        Waiting::Returned(group) => {
            group.set_requested(false);
            broker.hand_out_returned(group);
        }
        Waiting::Count => broker.limit_waiting_memory(&broker.backlog_reader.waiting_memory),
    }
}

fn serve_client(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) {
    let moves_to = step(broker, client, lane);
    flush::flush();
    if let Some(lane) = moves_to {
        return broker.backlog_reader.push(lane, Waiting::Client(Arc::clone(client)));
    }
    let mut state = client.lock();
    if state.has_backlog(Some(broker.store.applied())) {
        request(client, &mut state);
    }
}

/// One step for one connection: a page of its queue, or of its retained messages. Returns the lane that has to take it instead,
/// for which `reading_backlog` stays set.
fn step(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) -> Option<Lane> {
    let mut state = client.lock();
    if state.is_over() {
        state.reading_backlog = false;
        state.replays.clear();
        return None;
    }
    if state.has_waiting() && state.send_queued(broker) {
        client.schedule(&mut state);
    }
    if let Some(left) = state.next_left() {
        drop(state);
        return (!send_left(broker, client, left, lane)).then_some(Lane::Disk);
    }
    if let Some(session) = state.session.filter(|_| state.lagging && state.may_read_queue()) {
        let (from, most) = begin(&mut state);
        drop(state);
        return (!read_page(broker, client, lane, session, from, most)).then_some(Lane::Disk);
    }
    let next = state.next_replay(Some(broker.store.applied()));
    let Some(mut replay) = next.and_then(|next| state.replays.remove(next)) else {
        state.reading_backlog = false;
        return None;
    };
    state.active_replay = Some(Arc::clone(replay.filter()));
    drop(state);
    let step = replay.step(broker, client, lane);
    let mut state = client.lock();
    let moves_to = if let Step::Move(lane) = step { Some(lane) } else { None };
    state.reading_backlog = moves_to.is_some();
    let replaced = state.active_replay.take().is_none();
    match step {
        _ if state.is_over() || replaced => {}
        Step::Finished => {}
        Step::More | Step::Move(_) => state.replays.push_front(replay),
        // Other replays of the client continue while this one waits.
        Step::Wait => state.replays.push_back(replay),
    }
    state.end_replays();
    moves_to
}

/// Sends a message of a shared subscription again that an earlier connection was sent. Returns false, with `reading_backlog`
/// still set, if it is on a disk that `lane` must not wait for.
fn send_left(broker: &Broker, client: &Arc<ClientHandle>, left: LeftMessage, lane: Lane) -> bool {
    let sent = broker.send_left(&left, lane != Lane::Memory);
    let mut state = client.lock();
    if sent {
        state.reading_backlog = false;
    } else {
        state.return_left(left);
    }
    sent
}

/// The same for a page of the queue.
fn read_page(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    lane: Lane,
    (shard, session): (ShardId, SessionId),
    from: u64,
    most: usize,
) -> bool {
    let mut page = Vec::new();
    let read = lane.read(&broker.store, shard, |shard, tables| {
        page.clear();
        let end = shard.read_queue(tables, session, from, most, PAGE_BYTES, &mut page)?;
        Ok((end, shard.session(session).map_or(0, nightjar_shard::Session::next_sequence)))
    });
    match read {
        None => {
            client.lock().lagging = true;
            return false;
        }
        Some(Ok((end, next))) => send_page(broker, client, (shard, session), &page, end, next),
        Some(Err(error)) => {
            // Never skip an entry that cannot be read. The session stays as it is, and the client is told to reconnect.
            tracing::error!(%error, client = %nightjar_telemetry::escape(&client.client_id), "a queue cannot be read");
            client.lock().reading_backlog = false;
            client.close(crate::outbound::client::CloseReason::StoreFailed);
        }
    }
    true
}
