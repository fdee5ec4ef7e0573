//! Collects the store operations and responses that result from one socket read. At the end of the read, the operations
//! are submitted together, and the responses are queued after them.

use crate::Broker;
use crate::core::connection::subscribe::wait_for_barrier;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::retained_replay::RetainedReplay;
use crate::core::outbound::send_state;
use crate::core::outbound::send_state::PendingAck;
use crate::core::session::SessionBinding;
use nightjar_base::{Position, SessionId, ShardId, Wall};
use nightjar_mqtt::PacketType;
use nightjar_platform::task;
use nightjar_shard::Op;
use nightjar_store::Waiter;
use std::cell::Cell;
use std::sync::Arc;

/// An acknowledgement, and whether it must wait for this read's operations to be durable.
struct CollectedResponse {
    waits_for_durability: bool,
    response: PendingAck,
}

/// The store operations and responses that result from the packets of one socket read.
#[derive(Default)]
pub(super) struct ReadResults {
    /// The time of this read.
    pub(super) now: Wall,
    pub(super) ops: Vec<(ShardId, Op)>,
    acks: Vec<CollectedResponse>,
    /// The replays of retained messages that this read's SUBSCRIBE packets have requested.
    pub(super) new_retained_replays: Vec<RetainedReplay>,
    /// Whether this read contained a SUBSCRIBE, whose SUBACK must wait until all nodes route to the new subscription.
    pub(super) needs_subscription_barrier: bool,
    /// Whether the in-flight window may have room for more messages.
    pub(super) send_window_opened: bool,
    /// A reusable buffer for the properties of one message.
    pub(super) property_buffer: Vec<u8>,
}

thread_local! {
    /// All connections of a thread share one set of buffers, so that idle connections hold none.
    static REUSABLE_READ_RESULTS: Cell<Option<Box<ReadResults>>> = const { Cell::new(None) };
}

impl ReadResults {
    /// Calls `read` with this thread's empty, reusable `ReadResults`. The closure must submit them. If it panics, the
    /// results are dropped instead of reused.
    #[inline]
    pub(super) fn with_reused_buffers<T>(now: Wall, read: impl FnOnce(&mut Self) -> T) -> T {
        let mut results = REUSABLE_READ_RESULTS.take().unwrap_or_default();
        results.now = now;
        let result = read(&mut results);
        debug_assert!(results.is_empty(), "a read submits its results");
        // Reset these flags here, because a read without operations or responses skips `submit`.
        results.needs_subscription_barrier = false;
        results.new_retained_replays.clear();
        REUSABLE_READ_RESULTS.set(Some(results));
        result
    }

    /// Whether there are no operations and no responses.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.acks.is_empty()
    }

    /// Appends a response. If `durable`, it is sent once this read's operations are durable.
    #[inline]
    pub(super) fn queue_response(&mut self, pending: PendingAck, durable: bool) {
        self.acks.push(CollectedResponse { waits_for_durability: durable, response: pending });
    }

    /// The number of responses collected in this read.
    #[inline]
    pub(super) fn response_count(&self) -> usize {
        self.acks.len()
    }

    /// The number of PUBACKs that wait for the store.
    pub(super) fn pubacks_waiting_for_store(&self) -> usize {
        let is_durable_puback = |ack: &&CollectedResponse| {
            ack.waits_for_durability && matches!(ack.response, PendingAck::Ack { kind: PacketType::PubAck, .. })
        };
        self.acks.iter().filter(is_durable_puback).count()
    }

    /// Appends the operation for the client's acknowledgement of the queue entry `sequence`. Consecutive
    /// acknowledgements of the same kind share one operation.
    #[inline]
    pub(super) fn record_acknowledged_sequence(
        &mut self,
        (shard, session): (ShardId, SessionId),
        sequence: u64,
        received: bool,
    ) {
        match self.ops.last_mut() {
            Some((op_shard, Op::RemoveEntries { sequences, session: op_session }))
                if !received && (*op_shard, *op_session) == (shard, session) =>
            {
                sequences.push(sequence);
            }
            Some((op_shard, Op::PubrecReceived { sequences, session: op_session }))
                if received && (*op_shard, *op_session) == (shard, session) =>
            {
                sequences.push(sequence);
            }
            _ => {
                let sequences = vec![sequence];
                let op = if received {
                    Op::PubrecReceived { session, sequences }
                } else {
                    Op::RemoveEntries { session, sequences }
                };
                self.ops.push((shard, op));
            }
        }
    }

    /// Submits the operations together, and queues the responses after them. Returns the position to wait for, if any.
    pub(super) fn submit(
        &mut self,
        broker: &Arc<Broker>,
        client: &Arc<ClientHandle>,
        binding: Option<&SessionBinding>,
    ) -> Option<Position> {
        let store = &broker.store;
        let needs_barrier = std::mem::take(&mut self.needs_subscription_barrier);
        let waits = needs_barrier
            || self.acks.iter().any(|ack| ack.waits_for_durability)
            || !self.new_retained_replays.is_empty();
        let waiter = waits.then(|| Arc::clone(client) as Arc<dyn Waiter>);
        // Keep the client locked while submitting, so that the operations cannot become durable before their
        // acknowledgements are queued.
        let mut state = client.lock();
        let position = match waiter {
            // These operations need no immediate sync, because no response depends on them. If a power cut loses them,
            // the client gets its messages again, and a stream lacks the last QoS 0 messages. A client with a backlog
            // needs the sync, because it must not run far ahead of the stored in-flight window.
            None if !state.has_unoffered_entries && may_defer_sync(&self.ops) => {
                Some(if broker.limits.load().may_refuse_messages() {
                    // Apply the operations soon, because the acknowledged messages take up queue space until then, and a
                    // full queue refuses publishers.
                    store.submit_unsynced(&mut self.ops)
                } else {
                    store.submit_deferred(&mut self.ops)
                })
            }
            waiter if !self.ops.is_empty() => Some(store.submit(&mut self.ops, waiter)),
            Some(waiter) => Some(store.barrier(waiter)),
            None => None,
        };
        for ack in self.acks.drain(..) {
            let awaits_barrier = needs_barrier && matches!(ack.response, PendingAck::Packet(_));
            let position = position.filter(|_| ack.waits_for_durability || awaits_barrier);
            state.queue_ack(
                position
                    .map(|position| if awaits_barrier { send_state::blocked_by_barrier(position) } else { position }),
                ack.response,
            );
        }
        if let (true, Some(position)) = (needs_barrier, position) {
            let replays = std::mem::take(&mut self.new_retained_replays);
            let session = binding.filter(|binding| binding.has_stored_queue).map(|binding| binding.shard);
            state.replays_at_barrier += 1;
            task::spawn_isolated(wait_for_barrier(Arc::clone(broker), Arc::clone(client), session, position, replays));
        }
        for mut replay in self.new_retained_replays.drain(..) {
            replay.set_start_position(position.unwrap_or_default());
            state.retained_replays.push_back(replay);
            self.send_window_opened = true;
        }
        if std::mem::take(&mut state.is_subscribe_adding_replays) {
            state.free_finished_replay_state();
        }
        if !state.outbox.is_empty() {
            client.schedule_flush(&mut state);
        }
        position
    }
}

/// Whether the disk sync for `ops` may be deferred. That requires every operation to remove acknowledged messages or to
/// record a QoS 0 message. Returns false if `ops` is empty.
fn may_defer_sync(ops: &[(ShardId, Op)]) -> bool {
    !ops.is_empty()
        && ops.iter().all(|(_, op)| matches!(op, Op::RemoveEntries { .. } | Op::RecordUnacknowledged { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_acknowledgements_share_an_operation() {
        let mut results = ReadResults::default();
        let shard = ShardId(0);
        let session = SessionId(1);
        let other = SessionId(2);
        for (op_session, sequence, received) in
            [(session, 1, false), (session, 2, false), (session, 3, true), (other, 1, true)]
        {
            results.record_acknowledged_sequence((shard, op_session), sequence, received);
        }
        let expected = [
            Op::RemoveEntries { session, sequences: vec![1, 2] },
            Op::PubrecReceived { session, sequences: vec![3] },
            Op::PubrecReceived { session: other, sequences: vec![1] },
        ];
        assert_eq!(results.ops, expected.map(|op| (shard, op)));
    }
}
