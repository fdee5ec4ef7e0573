//! Handles members that join or leave a shared subscription. Also handles the store's results for the subscription's
//! queue.

use crate::Broker;
use crate::core::deliver::held;
use crate::core::deliver::held::return_to_queue;
use crate::core::groups::hand_over::hand_over_memory_queue;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::{BacklogLocation, LocalGroup};
use crate::core::outbound::send_state::HeldMessage;
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_shard::{GroupEntry, Op, Session, TakeResult};
use std::sync::Arc;

/// Adds a locally connected client to the group `share`.
pub(crate) fn join_group(broker: &Broker, share: &Arc<str>, client: &Arc<ClientHandle>) {
    let group = broker.groups.join(share, broker.store.shard_of(share), client);
    if let Some(subscriber) = client.subscriber.upgrade() {
        group.dispatch_round.lock().roster.join(client.id, subscriber.id);
    }
    let mut state = client.lock();
    if !state.groups().iter().any(|joined| Arc::ptr_eq(joined, &group)) {
        state.groups_mut().push(group);
    }
}

/// Makes the client's shared subscriptions offer it messages again, after an acknowledgement has made room in its full
/// send window.
pub(crate) fn mark_available_in_groups(client: &ClientHandle) {
    let groups = client.lock().groups().to_vec();
    groups.iter().for_each(|group| group.dispatch_round.lock().roster.mark_available(client.id));
}

/// Removes a client from a shared subscription after it has unsubscribed. The client's session keeps the messages that
/// are assigned to it.
pub(crate) fn leave_group(broker: &Broker, share: &str, client: &Arc<ClientHandle>, ops: &mut Vec<(ShardId, Op)>) {
    let shard = broker.store.shard_of(share);
    let queue = broker.store.lock(shard).group(share).map(Session::id);
    let left = {
        let state = client.lock();
        let held = state.held_shared_messages();
        let holds_messages = |queue: &SessionId| held.iter().any(|message| message.queue == (shard, *queue));
        queue.filter(holds_messages).zip(state.session)
    };
    ops.extend(left.map(|(queue, session)| (shard, Op::Leave { queue, session })));
    let left = {
        let mut state = client.lock();
        let groups = state.groups_mut();
        groups.iter().position(|group| *group.share == *share).map(|at| groups.swap_remove(at))
    };
    if let Some(group) = left {
        leave_roster(broker, &group, client);
    }
}

/// Removes a client from all its shared subscriptions when its connection ends. If `session_continues` is set, the
/// session keeps the messages that were already sent.
pub(crate) fn leave_all_groups(
    broker: &Broker,
    client: &Arc<ClientHandle>,
    session_continues: bool,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (groups, held) = {
        let mut state = client.lock();
        if !state.has_been_group_member() {
            return;
        }
        (std::mem::take(state.groups_mut()), state.held_shared_messages())
    };
    let holder = (broker.cluster.incarnation(), client.id);
    let held = held.into_iter().filter(|_| !session_continues);
    held.for_each(|message| return_to_queue(message.queue, holder, message.sequence, true, ops));
    broker.groups.forget_member(client.id);
    groups.iter().for_each(|group| leave_roster(broker, group, client));
}

/// Returns the messages that an ended session held to their queues. Only the leader of a queue's shard does this. QoS 2
/// messages are skipped, because the connection may still report them as never sent.
/// [`sweep_group_queues`](crate::core::groups::cleanup::sweep_group_queues) handles the remaining ones.
pub(crate) fn on_session_ended<'a>(
    broker: &Broker,
    session: (ShardId, SessionId),
    shares: impl Iterator<Item = &'a Arc<str>>,
    ops: &mut Vec<(ShardId, Op)>,
) {
    for share in shares {
        let shard = broker.store.shard_of(share);
        if !broker.cluster.leads_shard(shard) {
            continue;
        }
        if let Some(queue) = broker.store.lock(shard).group(share) {
            let lost = queue.held_by(session).filter(|(_, holder)| holder.qos != QoS::ExactlyOnce);
            for (sequence, holder) in lost {
                let from = (holder.incarnation, holder.connection);
                return_to_queue((shard, queue.id()), from, sequence, true, ops);
            }
        }
    }
}

fn leave_roster(broker: &Broker, group: &Arc<LocalGroup>, client: &ClientHandle) {
    let was_last = {
        let mut round = group.dispatch_round.lock();
        round.roster.leave(client.id);
        round.roster.is_empty()
    };
    if was_last {
        hand_over_memory_queue(broker, group);
        broker.groups.remove_if_unused(group);
    }
}

/// Handles a new message in a shared subscription's stored queue. Sends the message to the member that holds it, and
/// appends follow-up operations to `ops`. Returns the group if it has messages to dispatch.
pub(crate) fn on_queued_for_group(
    broker: &Broker,
    shard: ShardId,
    queued: GroupEntry,
    ops: &mut Vec<(ShardId, Op)>,
) -> Option<Arc<LocalGroup>> {
    if queued.is_first() {
        // No subscription has changed, but publishers' cached routes must learn of the new stored queue.
        broker.routes.invalidate();
    }
    let GroupEntry { queue, share, entry, holder, incarnation } = queued;
    let own = broker.cluster.incarnation();
    let Some(holder) = holder else {
        let group = broker.groups.get(&share)?;
        group.mark_backlog(BacklogLocation::Store);
        let is_reserved = incarnation != 0 && group.dispatch_round.lock().turns.add(incarnation);
        return (!is_reserved || incarnation == own).then_some(group);
    };
    if holder.incarnation == own {
        held::send_to_holder(
            broker,
            (shard, queue),
            &share,
            HeldMessage { group_queue_id: queue, holder, entry, is_resend: false, maybe_sent_before_restore: false },
            ops,
        );
    }
    None
}

/// Handles the store's decision on which of the claimed messages a member gets.
pub(crate) fn on_take_result(
    broker: &Broker,
    shard: ShardId,
    taken: &TakeResult,
    ops: &mut Vec<(ShardId, Op)>,
) -> Option<Arc<LocalGroup>> {
    let TakeResult { queue, share, holder, entries } = taken;
    let group = broker.groups.get(share);
    // A claim without entries is a pass.
    let spent = if entries.is_empty() { u64::MAX } else { entries.iter().filter(|entry| entry.2).count() as u64 };
    group.iter().for_each(|group| group.dispatch_round.lock().turns.spend(holder.incarnation, spent));
    if holder.incarnation != broker.cluster.incarnation() {
        return group.filter(|_| entries.is_empty());
    }
    let mut returned = Vec::new();
    let mut belongs_to_round = false;
    for &(sequence, packet_id, is_taken) in entries {
        let take =
            |group: &Arc<LocalGroup>| group.dispatch_round.lock().remove_claim(holder.connection, sequence, packet_id);
        let claim = group.as_ref().and_then(take);
        belongs_to_round |= claim.is_some();
        match claim {
            Some(message) if is_taken => held::send_to_holder(broker, (shard, *queue), share, message, ops),
            // A persistent session keeps a message that it has claimed again after a reconnect: see `confirm_reclaimed_messages`.
            None if is_taken && holder.session.is_some() => {}
            None if is_taken => returned.push(sequence),
            _ => broker
                .groups
                .member(holder.connection)
                .iter()
                .for_each(|client| client.cancel_shared_reservation(packet_id)),
        }
    }
    if !returned.is_empty() {
        let holder = (holder.incarnation, holder.connection);
        ops.push((shard, Op::Return { queue: *queue, holder, sequences: returned, maybe_sent: false }));
    }
    let group = group?;
    {
        let mut round = group.dispatch_round.lock();
        round.pending_take_results = round.pending_take_results.saturating_sub(usize::from(belongs_to_round));
        if !belongs_to_round || round.pending_take_results > 0 {
            return None;
        }
        round.is_open = false;
    }
    Some(group).filter(|group| group.has_backlog())
}
