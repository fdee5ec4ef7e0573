//! Reads queues and retained messages for lagging connections.
//!
//! A connection's own thread reads queues that are in memory ([`backlog`](crate::core::deliver::backlog)). The *backlog
//! reader* does all other reads, so that no event loop waits for the disk. It has one thread per [`BacklogReaderLane`], so reads
//! from memory never wait behind disk reads. At most one thread reads for a connection at a time: it sets [`BacklogReadState`]
//! under the connection's lock, and entries that are applied during the read only mark the connection as lagging.

mod pin_pieces;
pub(crate) mod pins;
pub(crate) mod replay;
pub(crate) mod waiting_memory;

use crate::Broker;
use crate::core::backlog_reader::replay::ReplayStepResult;
use crate::core::deliver::backlog::{begin_page_read, read_and_send_page, resend_shared_subscription_message};
use crate::core::groups;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::flush;
use crate::core::outbound::lanes::{BacklogReaderLane, BacklogTask, request_backlog_read};
use crate::core::outbound::send_state::BacklogReadState;
use nightjar_platform::task;
use std::sync::Arc;

/// Runs the backlog reader: serves [`BacklogReaderLane::Memory`] on the calling thread, and starts a thread for each other lane.
pub(crate) fn run(broker: &Broker) {
    let run_lane = |lane| {
        crate::core::stats::set_thread_counters(broker.counters.register_thread());
        while let Some(backlog_task) = broker.backlog_reader.wait_for_task(lane, &broker.store) {
            run_task(broker, &backlog_task, lane);
        }
    };
    std::thread::scope(|scope| {
        for (name, lane) in [("feeder-disk", BacklogReaderLane::Disk), ("feeder-store", BacklogReaderLane::Store)] {
            if let Err(error) = task::scoped_thread(scope, name, move || run_lane(lane)) {
                broker.store.fail(&format!("cannot start the thread {name}: {error}"));
            }
        }
        run_lane(BacklogReaderLane::Memory);
    });
}

/// Runs the backlog reader's pending tasks once, without threads. Returns whether tasks remain.
#[cfg(feature = "simulation")]
pub fn run_once(broker: &Broker) -> bool {
    for lane in [BacklogReaderLane::Memory, BacklogReaderLane::Disk, BacklogReaderLane::Store] {
        let tasks = broker.backlog_reader.take_all_tasks(lane);
        tasks.iter().for_each(|backlog_task| run_task(broker, backlog_task, lane));
    }
    !broker.backlog_reader.is_empty()
}

fn run_task(broker: &Broker, backlog_task: &BacklogTask, lane: BacklogReaderLane) {
    match backlog_task {
        BacklogTask::Client(client) => send_client_backlog(broker, client, lane),
        BacklogTask::Group(group) => groups::hand_out_from_disk(broker, group),
        BacklogTask::Returned(group) => {
            group.set_dispatch_requested(false);
            groups::hand_out_returned(broker, group);
        }
        BacklogTask::MeasureMemory => {
            waiting_memory::enforce_backlog_memory_limit(broker, &broker.backlog_reader.backlog_memory)
        }
    }
}

fn send_client_backlog(broker: &Broker, client: &Arc<ClientHandle>, lane: BacklogReaderLane) {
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

/// Sends one page of a connection's queue or retained messages. If another backlog reader thread must do the work,
/// returns that thread's lane and leaves the connection [`BacklogReadState::Busy`].
fn send_next_page(broker: &Broker, client: &Arc<ClientHandle>, lane: BacklogReaderLane) -> Option<BacklogReaderLane> {
    let mut state = client.lock();
    if state.is_closed() {
        state.backlog_read_state = BacklogReadState::Idle;
        state.retained_replays.clear();
        return None;
    }
    if state.has_transient_backlog() && state.send_from_transient_queue(&broker.trusted_time) {
        client.schedule_flush(&mut state);
    }
    if let Some(resend) = state.next_resend() {
        drop(state);
        return (!resend_shared_subscription_message(broker, client, &resend, lane)).then_some(BacklogReaderLane::Disk);
    }
    if let Some(session) = state.session.filter(|_| state.has_unoffered_entries && state.may_read_queue()) {
        let (from, limit) = begin_page_read(&mut state);
        drop(state);
        return (!read_and_send_page(broker, client, lane, session, from, limit)).then_some(BacklogReaderLane::Disk);
    }
    let next = state.next_ready_replay_position(Some(broker.store.applied()));
    let Some(mut replay) = next.and_then(|next| state.retained_replays.remove(next)) else {
        state.backlog_read_state = BacklogReadState::Idle;
        return None;
    };
    state.active_replay_filter = Some(Arc::clone(replay.filter()));
    drop(state);
    let step = replay.send_next_page(broker, client, lane);
    let mut state = client.lock();
    let next_lane = if let ReplayStepResult::SwitchLane(lane) = step { Some(lane) } else { None };
    state.backlog_read_state = if next_lane.is_some() { BacklogReadState::Busy } else { BacklogReadState::Idle };
    let replaced = state.active_replay_filter.take().is_none();
    match step {
        _ if state.is_closed() || replaced => {}
        ReplayStepResult::Finished => {}
        ReplayStepResult::More | ReplayStepResult::SwitchLane(_) => state.retained_replays.push_front(replay),
        // Requeue this replay of retained messages last, so that the client's other replays continue while it waits.
        ReplayStepResult::Wait => state.retained_replays.push_back(replay),
    }
    state.free_finished_replay_state();
    next_lane
}
