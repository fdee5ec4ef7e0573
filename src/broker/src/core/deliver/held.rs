//! Sends a shared-subscription message to the member that holds it, or returns it to the group's queue.
//!
//! A returned message is in [transit](crate::core::outbound::local_group::transits) until the operation is applied.

use crate::Broker;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::lanes;
use crate::core::outbound::lanes::BacklogReader;
use crate::core::outbound::local_group::transits::Transit;
use crate::core::outbound::local_group::{BacklogLocation, DispatchRound, LocalGroup};
use crate::core::outbound::send_state::{HeldMessage, HeldMessageOutcome, PendingResend};
use nightjar_base::{Position, SessionId, ShardId};
use nightjar_flow::SharedMessage;
use nightjar_mqtt::SubscriptionOptions;
use nightjar_shard::{Holder, Op, Reason};
use nightjar_store::Waiter;
use std::sync::Arc;

pub(crate) fn send_to_holder(
    broker: &Broker,
    queue: (ShardId, SessionId),
    share: &Arc<str>,
    message: HeldMessage,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (shard, session) = queue;
    let sequence = message.entry.sequence;
    let now = broker.trusted_time.now_for_expiry(message.entry.message.expires, broker.clock.now());
    let client = broker.groups.member(message.holder.connection);
    let options = client.as_ref().and_then(|client| client.subscriber.upgrade()?.filters().get(&**share).copied());
    // The exchange of a message that was already sent must be completed, even if the client has unsubscribed since.
    let options = options.or_else(|| message.is_resend.then(SubscriptionOptions::default));
    let outcome = match (client, options) {
        (Some(client), Some(options)) => {
            let mut state = client.lock();
            let outcome = state.send_held_message(SharedMessage { queue, sequence }, &message, options, now);
            client.schedule_flush(&mut state);
            outcome
        }
        (Some(client), None) => {
            client.cancel_shared_reservation(message.holder.packet_id);
            HeldMessageOutcome::Returned
        }
        (None, _) => HeldMessageOutcome::Returned,
    };
    match outcome {
        HeldMessageOutcome::Sent => {}
        // The message was sent to an earlier connection, so the session keeps it for the next one.
        HeldMessageOutcome::Returned if message.is_resend => {}
        HeldMessageOutcome::Expired => {
            broker.undeliverable_entries.add(queue, sequence, Reason::Expired);
        }
        HeldMessageOutcome::Done => ops.push((shard, Op::RemoveEntries { session, sequences: vec![sequence] })),
        HeldMessageOutcome::Returned if message.holder.session.is_some() => {
            let group = broker.groups.get_or_create(share, shard);
            return_unsent_to_queue(
                broker,
                &group,
                &mut group.dispatch_round.lock(),
                SharedMessage { queue, sequence },
                &message.holder,
            );
        }
        HeldMessageOutcome::Returned | HeldMessageOutcome::TooLarge => {
            let holder = (message.holder.incarnation, message.holder.connection);
            return_to_queue(queue, holder, sequence, message.is_resend, ops);
        }
    }
}

/// Resends a shared-subscription message that was sent to an earlier connection. Returns false if the message is on
/// disk and `may_read_disk` is false.
pub(super) fn resend_to_holder(broker: &Broker, pending: &PendingResend, may_read_disk: bool) -> bool {
    let PendingResend { group, message: SharedMessage { queue: (shard, queue), sequence }, holder } = pending;
    let mut found = Vec::new();
    if may_read_disk {
        let read = broker.store.read(*shard, |store, tables| {
            found.clear();
            store.read_queue(tables, *queue, *sequence, 1, 1, &mut found)
        });
        if let Err(error) = read {
            tracing::error!(%error, share = %nightjar_telemetry::escape(&group.share), "cannot read queued messages");
            // The session still holds the message for its next connection.
            broker.groups.member(holder.connection).iter().for_each(|client| client.close(CloseReason::StoreFailed));
            return true;
        }
    } else if broker.store.lock(*shard).read_queue_from_memory(*queue, *sequence, 1, 1, &mut found).is_none() {
        return false;
    }
    let mut ops = Vec::new();
    match found.pop().filter(|entry| entry.sequence == *sequence) {
        Some(entry) => {
            let message = HeldMessage {
                group_queue_id: *queue,
                holder: *holder,
                entry,
                is_resend: true,
                maybe_sent_before_restore: true,
            };
            send_to_holder(broker, (*shard, *queue), &group.share, message, &mut ops);
        }
        // The message was removed meanwhile.
        None => broker
            .groups
            .member(holder.connection)
            .iter()
            .for_each(|client| client.cancel_shared_reservation(holder.packet_id)),
    }
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
    true
}

/// Returns a message to its shared subscription's queue if `holder` still holds the message. `sent` means that the
/// message may have been sent. Consecutive messages of one holder share an operation.
pub(crate) fn return_to_queue(
    (shard, queue): (ShardId, SessionId),
    holder: (u64, u64),
    sequence: u64,
    sent: bool,
    ops: &mut Vec<(ShardId, Op)>,
) {
    match ops.last_mut() {
        Some((at, Op::Return { queue: last_queue, holder: last, sequences, maybe_sent }))
            if (*at, *last_queue, *last, *maybe_sent) == (shard, queue, holder, sent) =>
        {
            sequences.push(sequence);
        }
        _ => ops.push((shard, Op::Return { queue, holder, sequences: vec![sequence], maybe_sent: sent })),
    }
}

/// Queues a shared subscription for the backlog reader when the operations that move its messages are applied.
struct TransitWaiter {
    group: Arc<LocalGroup>,
    backlog_reader: Arc<BacklogReader>,
}

impl Waiter for TransitWaiter {
    fn durable(self: Arc<Self>, _: Position) {
        lanes::request_dispatch(&self.backlog_reader, &self.group);
    }
}

/// Submits `ops`, which move messages of a shared subscription, and tracks them as `transit` until they are applied.
/// `round` must be the locked `group.dispatch_round`.
pub(crate) fn submit_and_track_move(
    broker: &Broker,
    group: &Arc<LocalGroup>,
    round: &mut DispatchRound,
    mut ops: Vec<(ShardId, Op)>,
    transit: Transit,
) {
    group.mark_backlog(BacklogLocation::Transit);
    if let Some(session) = transit.holding_session {
        round.transits.moves_by_session.entry(session).or_default().pending_move_count += 1;
    }
    let waiter = TransitWaiter { group: Arc::clone(group), backlog_reader: Arc::clone(&broker.backlog_reader) };
    round.transits.pending_moves.push_back((broker.store.submit(&mut ops, Some(Arc::new(waiter))), transit));
}

/// Returns a message to the shared subscription's queue, after it was assigned to a persistent session but never sent.
/// The messages that were assigned to that session later are returned too, because their reserved window slots are
/// cancelled.
pub(crate) fn return_unsent_to_queue(
    broker: &Broker,
    group: &Arc<LocalGroup>,
    round: &mut DispatchRound,
    SharedMessage { queue: (shard, queue), sequence }: SharedMessage,
    holder: &Holder,
) {
    let from = (holder.incarnation, holder.connection);
    let op = Op::Return { queue, holder: from, sequences: vec![sequence], maybe_sent: false };
    submit_and_track_move(
        broker,
        group,
        round,
        vec![(shard, op)],
        Transit { holding_session: holder.session, ..Transit::default() },
    );
    let Some(session) = holder.session else { return };
    round.transits.moves_by_session.entry(session).or_default().unsent_sequences.insert(sequence);
    round.transits.returned_message_count += 1;
    if let Some(client) =
        broker.routes.subscriber(session.0, session.1).and_then(|subscriber| subscriber.client().clone())
    {
        let mut state = client.lock();
        state.outbound.cancel_reserved(group.local_id);
        // Another message may have been waiting for a window slot.
        client.schedule_flush(&mut state);
    }
}
