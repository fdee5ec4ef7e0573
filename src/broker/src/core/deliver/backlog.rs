//! Sends the backlog of a persistent session, a page at a time.
//!
//! Entries in memory are read on the caller's thread. The [backlog reader](crate::core::backlog_reader) reads the rest.

use crate::Broker;
use crate::core::deliver::held;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::lanes::{BacklogReaderLane, BacklogTask, request_backlog_read, request_dispatch};
use crate::core::outbound::send_state::{
    BacklogReadState, EntryOfferResult, MemberReadiness, PendingResend, SendState, queue_entries,
};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_shard::{Entry, Op};
use std::sync::Arc;

/// The maximum number of entries in one page of a session's queue.
const MAX_PAGE_ENTRIES: usize = 256;
const MAX_PAGE_BYTES: usize = 256 * 1024;

/// Sends the queue entries that are in memory to `client`, as far as its send window allows. The backlog reader sends
/// the entries that are on disk.
pub(crate) fn read_next_page(broker: &Broker, client: &Arc<ClientHandle>) {
    loop {
        let mut state = client.lock();
        if state.is_closed() || state.backlog_read_state != BacklogReadState::Idle {
            return;
        }
        if let Some(resend) = state.next_resend() {
            state.backlog_read_state = BacklogReadState::Busy;
            drop(state);
            if !resend_shared_subscription_message(broker, client, &resend, BacklogReaderLane::Memory) {
                return client.backlog_reader.push(BacklogReaderLane::Disk, BacklogTask::Client(Arc::clone(client)));
            }
            continue;
        }
        let Some((shard, session)) = state.session.filter(|_| state.has_unoffered_entries && state.may_read_queue())
        else {
            if state.needs_backlog_reader() {
                request_backlog_read(client, &mut state);
            }
            return;
        };
        let (from, limit) = begin_page_read(&mut state);
        drop(state);
        let mut page = Vec::new();
        let read = {
            let shard = broker.store.lock(shard);
            let end = shard.read_queue_from_memory(session, from, limit, MAX_PAGE_BYTES, &mut page);
            end.map(|end| (end, shard.session(session).map_or(end, nightjar_shard::Session::next_sequence)))
        };
        let Some((end, next)) = read else {
            let mut state = client.lock();
            (state.has_unoffered_entries, state.backlog_read_state) = (true, BacklogReadState::Idle);
            request_backlog_read(client, &mut state);
            return;
        };
        send_page(broker, client, (shard, session), &page, end, next);
    }
}

/// Starts reading a page of the session's queue. Until the page is sent, other threads send no newer entries, and only
/// set `has_unoffered_entries`. Returns the first sequence number and the number of entries to read.
pub(crate) fn begin_page_read(state: &mut SendState) -> (u64, usize) {
    (state.has_unoffered_entries, state.backlog_read_state) = (false, BacklogReadState::Page);
    (state.outbound.next(), state.entry_count_to_read(MAX_PAGE_ENTRIES))
}

/// Ends a read of the session's queue. Resumes dispatch for the client's shared subscriptions, which may have skipped
/// the client during the read.
fn end_queue_read(broker: &Broker, state: &mut SendState) {
    state.backlog_read_state = BacklogReadState::Idle;
    if state.has_been_group_member() && state.readiness_for(QoS::AtLeastOnce) == MemberReadiness::Ready {
        let waiting = state.groups().iter().filter(|group| group.has_backlog());
        waiting.for_each(|group| request_dispatch(&broker.backlog_reader, group));
    }
}

/// Sends a page of the session's queue. `end` is the sequence number after the page, and `next` is the sequence number
/// after the whole queue.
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
    let mut is_page_sent = true;
    for entry in page {
        match state.offer_queue_entry(entry, broker.trusted_time.now_for_expiry(entry.message.expires, now)) {
            EntryOfferResult::Sent => {}
            EntryOfferResult::Done => done.push(entry.sequence),
            EntryOfferResult::Undeliverable(reason) => {
                broker.undeliverable_entries.add((shard, session), entry.sequence, reason);
            }
            EntryOfferResult::Later => {
                is_page_sent = false;
                break;
            }
            EntryOfferResult::PacketIdInUse => {
                is_page_sent = false;
                queue_entries::reassign_packet_id(broker, client, &mut state);
                break;
            }
        }
    }
    if is_page_sent {
        state.outbound.skip_to(end);
    }
    state.has_unoffered_entries |= !is_page_sent || end < next;
    end_queue_read(broker, &mut state);
    if !state.outbox.is_empty() {
        client.schedule_flush(&mut state);
    }
    drop(state);
    if !done.is_empty() {
        broker.store.submit(&mut vec![(shard, Op::RemoveEntries { session, sequences: done })], None);
    }
}

/// Resends a shared-subscription message that was sent to an earlier connection. Returns false if the message is on
/// disk and `lane` must not wait for the disk. The client then stays [`BacklogReadState::Busy`].
pub(crate) fn resend_shared_subscription_message(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    resend: &PendingResend,
    lane: BacklogReaderLane,
) -> bool {
    if !held::resend_to_holder(broker, resend, lane != BacklogReaderLane::Memory) {
        return false;
    }
    let mut state = client.lock();
    state.pop_resend();
    end_queue_read(broker, &mut state);
    true
}

/// Reads and sends a page of the session's queue. Returns false if the page is on disk and `lane` must not wait for the
/// disk.
pub(crate) fn read_and_send_page(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    lane: BacklogReaderLane,
    (shard, session): (ShardId, SessionId),
    from: u64,
    limit: usize,
) -> bool {
    let mut page = Vec::new();
    let read = lane.try_read_shard(&broker.store, shard, |shard, tables| {
        page.clear();
        let end = shard.read_queue(tables, session, from, limit, MAX_PAGE_BYTES, &mut page)?;
        Ok((end, shard.session(session).map_or(0, nightjar_shard::Session::next_sequence)))
    });
    match read {
        None => {
            let mut state = client.lock();
            (state.has_unoffered_entries, state.backlog_read_state) = (true, BacklogReadState::Busy);
            return false;
        }
        Some(Ok((end, next))) => send_page(broker, client, (shard, session), &page, end, next),
        Some(Err(error)) => {
            // Never skip an unreadable entry. Keep the session and disconnect the client. `backlog_read_state` is not
            // reset, so that nothing newer is sent.
            tracing::error!(
                %error, client = %nightjar_telemetry::escape(&client.client_id),
                "cannot read queued messages"
            );
            client.close(crate::core::outbound::client::CloseReason::StoreFailed);
        }
    }
    true
}
