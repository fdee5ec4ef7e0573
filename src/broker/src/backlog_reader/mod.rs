//! Reads queues and retained messages for connections that are behind.
//!
//! Queues in memory are read on the connection's own thread ([`backlog`](crate::deliver::backlog)). The rest is left to the
//! *backlog reader*, so that no event loop ever waits for a disk. That has a thread for each [`Lane`], so that what is in
//! memory waits for no disk either. Only one of them all reads for a connection at a time: [`Reading`] is set under its
//! lock meanwhile, and entries that are applied in between only mark the connection as lagging.

mod pin_pieces;
pub(crate) mod pins;
pub(crate) mod replay;
pub(crate) mod waiting_memory;

use crate::backlog_reader::replay::Step;
use crate::deliver::backlog::{begin_page, read_page, resend_shared};
use crate::outbound::client::ClientHandle;
use crate::outbound::flush;
use crate::outbound::lanes::{BacklogTask, Lane, request};
use crate::outbound::send_state::Reading;
use crate::{Broker, groups};
use nightjar_platform::task;
use std::sync::Arc;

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

/// Does the backlog reader's work once, where it has no threads. Returns whether more is waiting.
#[cfg(feature = "simulation")]
pub fn run_once(broker: &Broker) -> bool {
    for lane in [Lane::Memory, Lane::Disk, Lane::Store] {
        let waiting = broker.backlog_reader.take_all(lane);
        waiting.iter().for_each(|waiting| serve(broker, waiting, lane));
    }
    !broker.backlog_reader.is_empty()
}

fn serve(broker: &Broker, waiting: &BacklogTask, lane: Lane) {
    match waiting {
        BacklogTask::Client(client) => serve_client(broker, client, lane),
        BacklogTask::Group(group) => groups::hand_out_from_disk(broker, group),
        BacklogTask::Returned(group) => {
            group.set_requested(false);
            groups::hand_out_returned(broker, group);
        }
        BacklogTask::MeasureMemory => waiting_memory::limit(broker, &broker.backlog_reader.waiting_memory),
    }
}

fn serve_client(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) {
    let moves_to = step(broker, client, lane);
    flush::flush();
    if let Some(lane) = moves_to {
        return broker.backlog_reader.push(lane, BacklogTask::Client(Arc::clone(client)));
    }
    let mut state = client.lock();
    if state.has_backlog(Some(broker.store.applied())) {
        request(client, &mut state);
    }
}

/// One step for one connection: a page of its queue, or of its retained messages. Returns the lane that has to take it instead,
/// for which it stays [`Reading::Busy`].
fn step(broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) -> Option<Lane> {
    let mut state = client.lock();
    if state.is_closed() {
        state.reading = Reading::Idle;
        state.replays.clear();
        return None;
    }
    if state.has_transient_backlog() && state.send_queued(&broker.time) {
        client.schedule(&mut state);
    }
    if let Some(left) = state.next_resend() {
        drop(state);
        return (!resend_shared(broker, client, &left, lane)).then_some(Lane::Disk);
    }
    if let Some(session) = state.session.filter(|_| state.lagging && state.may_read_queue()) {
        let (from, most) = begin_page(&mut state);
        drop(state);
        return (!read_page(broker, client, lane, session, from, most)).then_some(Lane::Disk);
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
    let moves_to = if let Step::Move(lane) = step { Some(lane) } else { None };
    state.reading = if moves_to.is_some() { Reading::Busy } else { Reading::Idle };
    let replaced = state.active_replay.take().is_none();
    match step {
        _ if state.is_closed() || replaced => {}
        Step::Finished => {}
        Step::More | Step::Move(_) => state.replays.push_front(replay),
        // Other replays of the client continue while this one waits.
        Step::Wait => state.replays.push_back(replay),
    }
    state.end_replays();
    moves_to
}
