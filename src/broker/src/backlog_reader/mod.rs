//! Reads queues and retained messages for lagging connections.
//!
//! A connection's own thread reads queues that are in memory ([`backlog`](crate::deliver::backlog)). The *backlog
//! reader* does all other reads, so that no event loop waits for the disk. It has one thread per [`Lane`], so reads
//! from memory never wait behind disk reads. At most one thread reads for a connection at a time: it sets [`Reading`]
//! under the connection's lock, and entries that are applied during the read only mark the connection as lagging.

mod pin_pieces;
pub(crate) mod pins;
pub(crate) mod replay;
pub(crate) mod waiting_memory;

use crate::backlog_reader::replay::Step;
use crate::deliver::backlog::{begin_page, read_page, resend_shared};
use crate::outbound::client::ClientHandle;
use crate::outbound::flush;
use crate::outbound::lanes::{BacklogTask, Lane, request_backlog_read};
use crate::outbound::send_state::Reading;
use crate::{Broker, groups};
use nightjar_platform::task;
use std::sync::Arc;

/// Runs the backlog reader: serves [`Lane::Memory`] on the calling thread, and starts a thread for each other lane.
pub(crate) fn run(broker: &Broker) {
    let run_lane = |lane| {
        crate::stats::set_thread_counters(broker.counters.register_thread());
        while let Some(backlog_task) = broker.backlog_reader.wait_for_task(lane, &broker.store) {
            run_task(broker, &backlog_task, lane);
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

/// Runs the backlog reader's pending tasks once, without threads. Returns whether tasks remain.
#[cfg(feature = "simulation")]
pub fn run_once(broker: &Broker) -> bool {
    for lane in [Lane::Memory, Lane::Disk, Lane::Store] {
        let tasks = broker.backlog_reader.take_all(lane);
        tasks.iter().for_each(|backlog_task| run_task(broker, backlog_task, lane));
    }
    !broker.backlog_reader.is_empty()
}

fn run_task(broker: &Broker, backlog_task: &BacklogTask, lane: Lane) {
    match backlog_task {
        BacklogTask::Client(client) => send_client_backlog(broker, client, lane),
        BacklogTask::Group(group) => groups::hand_out_from_disk(broker, group),
        BacklogTask::Returned(group) => {
            group.set_dispatch_requested(false);
            groups::hand_out_returned(broker, group);
        }
        BacklogTask::MeasureMemory => waiting_memory::enforce_limit(broker, &broker.backlog_reader.waiting_memory),
    }
}

fn send_client_backlog(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) {
    let next_lane = send_next_page(broker, client, lane);
    flush::flush();
    if let Some(lane) = next_lane {
        return broker.backlog_reader.push(lane, BacklogTask::Client(Arc::clone(client)));
    }
    let mut state = client.lock();
    if state.has_backlog(Some(broker.store.applied())) {
        request_backlog_read(client, &mut state);
    }
}

/// Sends one page of a connection's queue or retained messages. If another lane must do the work, returns that lane and
/// leaves the connection [`Reading::Busy`].
fn send_next_page(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) -> Option<Lane> {
    let mut state = client.lock();
    if state.is_closed() {
        state.reading = Reading::Idle;
        state.replays.clear();
        return None;
    }
    if state.has_transient_backlog() && state.send_queued(&broker.time) {
        client.schedule(&mut state);
    }
    if let Some(resend) = state.next_resend() {
        drop(state);
        return (!resend_shared(broker, client, &resend, lane)).then_some(Lane::Disk);
    }
    if let Some(session) = state.session.filter(|_| state.lagging && state.may_read_queue()) {
        let (from, limit) = begin_page(&mut state);
        drop(state);
        return (!read_page(broker, client, lane, session, from, limit)).then_some(Lane::Disk);
    }
    let next = state.next_replay(Some(broker.store.applied()));
    let Some(mut replay) = next.and_then(|next| state.replays.remove(next)) else {
        state.reading = Reading::Idle;
        return None;
    };
    state.active_replay = Some(Arc::clone(replay.filter()));
    drop(state);
    let step = replay.step(broker, client, lane);
    let mut state = client.lock();
    let next_lane = if let Step::SwitchLane(lane) = step { Some(lane) } else { None };
    state.reading = if next_lane.is_some() { Reading::Busy } else { Reading::Idle };
    let replaced = state.active_replay.take().is_none();
    match step {
        _ if state.is_closed() || replaced => {}
        Step::Finished => {}
        Step::More | Step::SwitchLane(_) => state.replays.push_front(replay),
        // Requeue this replay of retained messages last, so that the client's other replays continue while it waits.
        Step::Wait => state.replays.push_back(replay),
    }
    state.end_replays();
    next_lane
}
