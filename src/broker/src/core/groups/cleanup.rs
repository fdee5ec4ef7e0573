//! Cleans up the queues of shared subscriptions in cases that no event covers: the last member has left, a session that
//! holds messages has ended, or a snapshot has replaced a shard.

use crate::Broker;
use crate::core::deliver::held;
use crate::core::deliver::held::return_to_queue;
use crate::core::outbound::local_group::{BacklogLocation, persistent_member_count};
use nightjar_base::{SessionId, ShardId};
use nightjar_shard::{Holder, NEVER, Op, Session};
use std::sync::Arc;

/// The state of a shared subscription's stored queue at the time of a cleanup.
struct QueueSnapshot {
    shard: ShardId,
    share: Arc<str>,
    queue: SessionId,
    next_sequence: u64,
    /// The number of queued messages.
    message_count: u64,
    /// Whether members hold any messages, including messages for which they have sent PUBREC.
    has_held_messages: bool,
    /// The persistent sessions that hold messages of this queue.
    holding_sessions: Vec<(ShardId, SessionId)>,
}

/// Removes the unused and abandoned queues of shared subscriptions. Also returns the messages that ended sessions hold
/// to their queues. Only a shard's leader does this.
pub(crate) async fn sweep_group_queues(broker: &Broker) {
    broker.groups.remove_unused();
    broker
        .groups
        .abandoned_queues
        .lock()
        .retain(|(shard, queue), _| broker.store.lock(*shard).session(*queue).is_some());
    let has_groups = |shard| broker.store.lock(shard).groups().next().is_some();
    let led = broker.shard_ids().filter(|shard| has_groups(*shard) && leads_shard(broker, *shard));
    let led: Vec<ShardId> = led.collect();
    if led.is_empty() || !knows_all_sessions(broker).await {
        return;
    }
    for found in led.into_iter().flat_map(|shard| snapshot_group_queues(broker, shard)) {
        let members = broker.routes.members_of(&found.share);
        let mut ops = Vec::new();
        for session in &found.holding_sessions {
            if broker.store.lock(session.0).session(session.1).is_none() {
                let store = broker.store.lock(found.shard);
                let held = store.session(found.queue).into_iter().flat_map(|queue| queue.held_by(*session));
                for (sequence, holder) in held {
                    let from = (holder.incarnation, holder.connection);
                    return_to_queue((found.shard, found.queue), from, sequence, true, &mut ops);
                }
            }
        }
        if members.is_some() {
            broker.groups.abandoned_queues.lock().remove(&(found.shard, found.queue));
        }
        let is_abandoned = members.is_none() && is_queue_abandoned(broker, &found);
        let is_unused = found.message_count == 0
            && !found.has_held_messages
            && members.is_none_or(|members| persistent_member_count(&members) == 0);
        if is_unused || is_abandoned {
            let QueueSnapshot { shard, queue, next_sequence: next, .. } = found;
            ops.push((shard, Op::RetireGroup { queue, next, now: broker.clock.now() }));
        }
        if !ops.is_empty() {
            broker.store.submit(&mut ops, None);
        }
    }
}

/// Whether a queue without members has expired. The queue is kept as long as an MQTT 3 session would be, so that a new
/// member can get its backlog.
fn is_queue_abandoned(broker: &Broker, found: &QueueSnapshot) -> bool {
    let now = broker.clock.tick();
    let expiry = broker.limits.load().v3_session_expiry;
    let mut abandoned = broker.groups.abandoned_queues.lock();
    let (since, messages) = abandoned.entry((found.shard, found.queue)).or_insert((now, found.message_count));
    if *messages != found.message_count {
        // Members on other nodes are consuming the queue.
        (*since, *messages) = (now, found.message_count);
    }
    let is_expired = expiry != NEVER && now.since(*since) >= u64::from(expiry) * 1_000;
    if is_expired {
        abandoned.remove(&(found.shard, found.queue));
    }
    is_expired
}

fn leads_shard(broker: &Broker, shard: ShardId) -> bool {
    broker.cluster.may_acknowledge() && broker.cluster.leads_shard(shard)
}

/// Whether this node has applied everything that was acknowledged to any client. If so, a session that is missing from
/// the store has certainly ended.
async fn knows_all_sessions(broker: &Broker) -> bool {
    for shard in broker.shard_ids() {
        if !broker.cluster.read_barrier(shard).await {
            return false;
        }
    }
    true
}

fn snapshot_group_queues(broker: &Broker, shard: ShardId) -> Vec<QueueSnapshot> {
    let store = broker.store.lock(shard);
    let find = |(share, queue): (&Arc<str>, &Session)| {
        let share = Arc::clone(share);
        let next = queue.next_sequence();
        let messages = queue.queued();
        let is_held = queue.held().next().is_some();
        QueueSnapshot {
            shard,
            share,
            queue: queue.id(),
            next_sequence: next,
            message_count: messages,
            has_held_messages: is_held,
            holding_sessions: queue.holders().collect(),
        }
    };
    store.groups().map(find).collect()
}

/// Restores the state of shared subscriptions after a snapshot has replaced a shard, because installing a snapshot
/// produces no effects. Local members are sent the messages that they have claimed and now hold. If the store assigns a
/// message to a local member that does not know of it, the message is returned to its queue.
pub(crate) fn on_shard_replaced(broker: &Broker, shard: ShardId, ops: &mut Vec<(ShardId, Op)>) {
    let own = broker.cluster.incarnation();
    let held: Vec<(Arc<str>, SessionId, u64, Holder)> = {
        let store = broker.store.lock(shard);
        let held = |(share, queue): (&Arc<str>, &Session)| {
            let share = Arc::clone(share);
            let id = queue.id();
            let own = queue.held().filter(|(_, holder)| holder.incarnation == own);
            own.map(|(at, holder)| (Arc::clone(&share), id, at, *holder)).collect::<Vec<_>>()
        };
        store.groups().flat_map(held).collect()
    };
    for (share, queue, sequence, holder) in held {
        let group = broker.groups.get(&share);
        let claim = group
            .and_then(|group| group.dispatch_round.lock().remove_claim(holder.connection, sequence, holder.packet_id));
        if let Some(message) = claim {
            held::send_to_holder(broker, (shard, queue), &share, message, ops);
            continue;
        }
        let client = broker.groups.member(holder.connection);
        let is_this = |other_queue: (ShardId, SessionId), at| other_queue == (shard, queue) && at == sequence;
        let is_known = match &client {
            Some(client) => {
                client.lock().held_shared_messages().iter().any(|message| is_this(message.queue, message.sequence))
            }
            // The session keeps the message for its next connection.
            None => holder.session.is_some(),
        };
        if !is_known {
            return_to_queue((shard, queue), (own, holder.connection), sequence, false, ops);
            client.iter().for_each(|client| client.cancel_shared_reservation(holder.packet_id));
        }
    }
    for group in broker.groups.in_shard(shard) {
        let mut round = group.dispatch_round.lock();
        round.roster.reset_backlog_scans();
        // Each remaining claim is either still pending, or has lost to another member. Submit the claims again to find
        // out which.
        let takes = round
            .claims_by_connection
            .values()
            .filter_map(|messages| Some(group.build_claim_op(messages.front()?, messages.iter())));
        ops.extend(takes.map(|op| (shard, op)));
        round.pending_take_results = round.claims_by_connection.len();
        round.is_open = round.pending_take_results > 0;
        group.mark_backlog(BacklogLocation::Store);
    }
}
