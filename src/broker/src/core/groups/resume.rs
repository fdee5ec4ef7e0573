//! Resumes the delivery of shared-subscription messages that were sent to an earlier connection of a session.

use crate::Broker;
use crate::core::deliver::held;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::transits::Transit;
use crate::core::outbound::local_group::{DispatchRound, LocalGroup};
use crate::core::outbound::send_state::PendingResend;
use nightjar_base::{SessionId, ShardId};
use nightjar_flow::SharedMessage;
use nightjar_shard::{Holder, Op};
use std::sync::Arc;

/// Claims the messages that the session holds for its new connection. The client may acknowledge them at once. Once the
/// claim is durable ([`confirm_reclaimed_messages`]), they are resent with their original packet identifiers as the send window
/// allows ([`resend_to_holder`](crate::core::deliver::held::resend_to_holder)).
pub(crate) fn reclaim_held_messages(broker: &Broker, client: &Arc<ClientHandle>, session: (ShardId, SessionId)) {
    let mut groups = client.lock().groups().to_vec();
    for shard in broker.shard_ids() {
        let mut left_shares: Vec<Arc<str>> = broker.store.lock(shard).left_groups(session).cloned().collect();
        left_shares.retain(|share| groups.iter().all(|group| group.share != *share));
        for share in &left_shares {
            groups.push(broker.groups.join(share, shard, client));
            // Create the membership state, so that `leave_all_groups` cleans up when the connection ends.
            client.lock().groups_mut();
        }
    }
    groups.iter().for_each(|group| resume_held_in_group(broker, group, client, session));
}

fn resume_held_in_group(
    broker: &Broker,
    group: &Arc<LocalGroup>,
    client: &ClientHandle,
    session: (ShardId, SessionId),
) {
    let (incarnation, connection) = (broker.cluster.incarnation(), client.id);
    let mut round = group.dispatch_round.lock();
    let (queue, held) = {
        let shard = broker.store.lock(group.shard);
        let Some(queue) = shard.group(&group.share) else { return };
        let own =
            |(at, holder): (u64, &Holder)| (at, Holder { incarnation, connection, ..*holder }, queue.is_received(at));
        let held = queue.held_by(session).filter(|(at, _)| !round.transits.is_unsent(session, *at));
        (queue.id(), held.map(own).collect::<Vec<_>>())
    };
    let Some((_, holder, _)) = held.first() else { return };
    let share = Arc::clone(&group.share);
    let holder = Box::new(*holder);
    let entries = held.iter().map(|(sequence, holder, _)| (*sequence, holder.packet_id, holder.qos)).collect();
    let ops = vec![(group.shard, Op::Take { queue, share, holder, entries })];
    let mut resumed = Vec::new();
    let mut state = client.lock();
    for (sequence, holder, received) in held {
        let message = SharedMessage { queue: (group.shard, queue), sequence };
        state.resume_qos_exchange(message, &holder, received);
        resumed.extend((!received).then(|| PendingResend { group: Arc::clone(group), message, holder }));
    }
    drop(state);
    held::submit_and_track_move(
        broker,
        group,
        &mut round,
        ops,
        Transit { holding_session: Some(session), reclaimed_messages: resumed },
    );
}

/// Handles the applied operation by which a new connection claims its session's unacknowledged messages. The messages
/// that the connection now holds are queued for resending. Any other claimed messages were already being returned to
/// the group's queue. Returns the connection.
pub(super) fn confirm_reclaimed_messages(
    broker: &Broker,
    group: &Arc<LocalGroup>,
    round: &mut DispatchRound,
    resumed: Vec<PendingResend>,
) -> Option<Arc<ClientHandle>> {
    let client = broker.groups.member(resumed.first()?.holder.connection);
    for resend in resumed {
        let PendingResend { message, holder, .. } = resend;
        let is_own =
            |current: &Holder| (current.incarnation, current.connection) == (holder.incarnation, holder.connection);
        let is_held = {
            let shard = broker.store.lock(group.shard);
            shard.session(message.queue.1).and_then(|queue| queue.holder(message.sequence)).is_some_and(is_own)
        };
        let is_unsent = holder.session.is_some_and(|session| round.transits.is_unsent(session, message.sequence));
        if is_held && is_unsent {
            held::return_unsent_to_queue(broker, group, round, message, &holder);
        }
        match &client {
            Some(client) if is_held && !is_unsent => client.lock().queue_resend(resend),
            Some(client) => client.cancel_shared_reservation(holder.packet_id),
            None => {}
        }
    }
    client
}
