//! Sends the backlog of a persistent session, a page at a time.
//!
//! Entries in memory are read on the caller's thread. The [backlog reader](crate::backlog_reader) reads the rest.

use crate::Broker;
use crate::deliver::held;
use crate::outbound::client::ClientHandle;
use crate::outbound::lanes::{BacklogTask, Lane, request_backlog_read, request_dispatch};
use crate::outbound::send_state::{OfferResult, PendingResend, Readiness, Reading, SendState, queue_entries};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_shard::Entry;
use nightjar_shard::internal::Op;
use std::sync::Arc;

/// The maximum entries and bytes in one page.
const PAGE_ENTRIES: usize = 256;
const PAGE_BYTES: usize = 256 * 1024;

/// Sends queued entries in memory to `client`, as far as its window allows. Leaves the rest to the backlog reader.
pub(crate) fn read_next_page(broker: &Broker, client: &Arc<ClientHandle>) {
    loop {
        let mut state = client.lock();
        if state.is_closed() || state.reading != Reading::Idle {
            return;
        }
        if let Some(resend) = state.next_resend() {
            state.reading = Reading::Busy;
            drop(state);
            if !resend_shared(broker, client, &resend, Lane::Memory) {
                return client.backlog_reader.push(Lane::Disk, BacklogTask::Client(Arc::clone(client)));
            }
            continue;
        }
        let Some((shard, session)) = state.session.filter(|_| state.lagging && state.may_read_queue()) else {
            if state.needs_backlog_reader() {
                request_backlog_read(client, &mut state);
            }
            return;
        };
        let (from, limit) = begin_page(&mut state);
        drop(state);
        let mut page = Vec::new();
        let read = {
            let shard = broker.store.lock(shard);
            let end = shard.read_queue_from_memory(session, from, limit, PAGE_BYTES, &mut page);
            end.map(|end| (end, shard.session(session).map_or(end, nightjar_shard::Session::next_sequence)))
        };
        let Some((end, next)) = read else {
            let mut state = client.lock();
            (state.lagging, state.reading) = (true, Reading::Idle);
            request_backlog_read(client, &mut state);
            return;
        };
        send_page(broker, client, (shard, session), &page, end, next);
    }
}

/// Starts reading a page of the session's queue. Until the page is sent, other threads send no newer entries, and only
/// set `lagging`. Returns the first sequence number and the number of entries to read.
pub(crate) fn begin_page(state: &mut SendState) -> (u64, usize) {
    (state.lagging, state.reading) = (false, Reading::Page);
    (state.outbound.next(), state.entries_wanted(PAGE_ENTRIES))
}

/// Ends a read of the session's queue. Resumes dispatch for the client's shared subscriptions, which may have skipped
/// it meanwhile.
fn end_reading(broker: &Broker, state: &mut SendState) {
    state.reading = Reading::Idle;
    if state.is_member() && state.readiness_for(QoS::AtLeastOnce) == Readiness::Ready {
        let waiting = state.groups().iter().filter(|group| group.has_backlog());
        waiting.for_each(|group| request_dispatch(&broker.backlog_reader, group));
    }
}

/// Sends a page of the queue. `end` is the sequence number after the page, and `next` the one after the whole queue.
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
        match state.offer_entry(entry, broker.time.now_for_expiry(entry.message.expires, now)) {
            OfferResult::Sent => {}
            OfferResult::Done => done.push(entry.sequence),
            OfferResult::Undeliverable(reason) => {
                broker.undelivered.add((shard, session), entry.sequence, reason);
            }
            OfferResult::Later => {
                is_page_sent = false;
                break;
            }
            OfferResult::PacketIdInUse => {
                is_page_sent = false;
                queue_entries::reassign_packet_id(broker, client, &mut state);
                break;
            }
        }
    }
    if is_page_sent {
        state.outbound.skip_to(end);
    }
    state.lagging |= !is_page_sent || end < next;
    end_reading(broker, &mut state);
    if !state.outbox.is_empty() {
        client.schedule(&mut state);
    }
    drop(state);
    if !done.is_empty() {
        broker.store.submit_ops(&mut vec![(shard, Op::RemoveEntries { session, sequences: done })], None);
    }
}

/// Resends a shared-subscription message that was sent to an earlier connection. Returns false, and leaves the client
/// [`Reading::Busy`], if that needs a disk read that `lane` must not wait for.
pub(crate) fn resend_shared(broker: &Broker, client: &Arc<ClientHandle>, resend: &PendingResend, lane: Lane) -> bool {
    if !held::resend(broker, resend, lane != Lane::Memory) {
        return false;
    }
    let mut state = client.lock();
    state.pop_resend();
    end_reading(broker, &mut state);
    true
}

/// Reads and sends a page of the queue. Returns false under the same condition as [`resend_shared`].
pub(crate) fn read_page(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    lane: Lane,
    (shard, session): (ShardId, SessionId),
    from: u64,
    limit: usize,
) -> bool {
    let mut page = Vec::new();
    let read = lane.read(&broker.store, shard, |shard, tables| {
        page.clear();
        let end = shard.read_queue(tables, session, from, limit, PAGE_BYTES, &mut page)?;
        Ok((end, shard.session(session).map_or(0, nightjar_shard::Session::next_sequence)))
    });
    match read {
        None => {
            let mut state = client.lock();
            (state.lagging, state.reading) = (true, Reading::Busy);
            return false;
        }
        Some(Ok((end, next))) => send_page(broker, client, (shard, session), &page, end, next),
        Some(Err(error)) => {
            // Never skip an unreadable entry. Keep the session and disconnect the client. The state stays marked as
            // reading, so that nothing newer is sent.
            tracing::error!(
                %error, client = %nightjar_telemetry::escape(&client.client_id),
                "cannot read queued messages"
            );
            client.close(crate::outbound::client::CloseReason::StoreFailed);
        }
    }
    true
}
