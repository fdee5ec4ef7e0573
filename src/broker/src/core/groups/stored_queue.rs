//! Dispatches a new QoS 1 or 2 message to a group whose queue is in the store.
//!
//! A group has such a queue if it has persistent members. Every message enters the queue. If a member has room, the entry
//! names it as the holder. Otherwise, the entry waits for [`hand_out_backlog`](super::hand_out_backlog).

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::groups::dispatch::{self, MAX_MEMBERS_TRIED, RoundRobinTurn};
use crate::core::groups::hand_over::move_to_store;
use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::{GroupMembers, Member, persistent_member_count};
use crate::core::outbound::send_state::{MemberReadiness, SendState};
use nightjar_base::IncarnationId;
use nightjar_shard::{GroupTarget, Holder, Overflow, QueueLimits};
use std::sync::Arc;

/// The receiver of a new entry in a shared subscription's stored queue.
enum EntryAssignment {
    /// A local member, whose window has a reserved packet identifier for the message.
    Member(Holder, Arc<ClientHandle>),
    /// A node, which gets a [turn](crate::core::outbound::local_group::turns) and selects one of its own members.
    Node(IncarnationId),
    Unassigned,
}

/// Assigns a message to a local member with room, to another node, or to nobody yet. Returns the target for the queue, and
/// the member's reserved packet identifier.
pub(crate) fn assign_to_queue_target(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    remote_members: &RemoteMembers,
    limits: QueueLimits,
) -> (GroupTarget, Option<(Arc<ClientHandle>, u16)>) {
    let target = GroupTarget { share: Arc::clone(&group.share), qos: source.qos, limits, holder: None, incarnation: 0 };
    let incarnation = match choose_assignment(broker, source, group, remote_members) {
        EntryAssignment::Member(holder, client) => {
            return (GroupTarget { holder: Some(holder), ..target }, Some((client, holder.packet_id)));
        }
        EntryAssignment::Node(incarnation) => incarnation.0,
        EntryAssignment::Unassigned => 0,
    };
    // Older messages may have entered the in-memory queue since the route was computed.
    broker.groups.get(&group.share).iter().for_each(|local| move_to_store(broker, local));
    (GroupTarget { incarnation, ..target }, None)
}

fn choose_assignment(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    remote_members: &RemoteMembers,
) -> EntryAssignment {
    let turn = match dispatch::advance_round_robin(group, remote_members) {
        RoundRobinTurn::Local(turn) => turn,
        RoundRobinTurn::Remote(node) => return EntryAssignment::Node(node),
    };
    // This message must not overtake the publisher's earlier messages that are submitted but not assigned to a member.
    let must_wait = source.pending_group_queue(&group.share).is_some_and(|job| job.has_unassigned_messages);
    let is_standalone = broker.cluster.is_standalone();
    if must_wait && is_standalone {
        return EntryAssignment::Unassigned;
    }
    let hold = |group_number, member: &Member, client: &Arc<ClientHandle>, state: &mut SendState| {
        let holder = dispatch::reserve_packet_id(broker, group_number, member, client.id, state, source.qos);
        state.add_assigned_bytes(source.publish_parts().payload.len());
        EntryAssignment::Member(holder, Arc::clone(client))
    };
    let (mut waiting, mut has_passed_local_member) = (EntryAssignment::Unassigned, false);
    for (skipped, member) in dispatch::members_in_turn_order(group, turn).take(MAX_MEMBERS_TRIED).enumerate() {
        let current = member.handle.client();
        let Some(client) = &*current else {
            if let Some(node) = member.handle.remote_incarnation().filter(|_| !has_passed_local_member) {
                dispatch::skip_round_robin_turns(group, skipped);
                return EntryAssignment::Node(node);
            }
            continue;
        };
        has_passed_local_member = true;
        let mut state = client.lock();
        let group_number = state.group_number_if_no_backlog(&group.share).filter(|_| !must_wait);
        if (group_number.is_some() || !is_standalone)
            && dispatch::member_readiness(&state, member, source) == MemberReadiness::Ready
        {
            dispatch::skip_round_robin_turns(group, skipped);
            if let Some(group_number) = group_number {
                return hold(group_number, member, client, &mut state);
            }
            // Only the order keeps this member from taking the message, so its node keeps the turn.
            waiting = EntryAssignment::Node(IncarnationId(broker.cluster.incarnation()));
            break;
        }
        if must_wait {
            break;
        }
    }
    let Some(local) = broker.groups.get(&group.share).filter(|_| !must_wait) else { return waiting };
    let hold = |member, client: &_, state: &mut _| hold(local.local_id, member, client, state);
    dispatch::find_caught_up_member(broker, source, &local, group, true, hold).unwrap_or(waiting)
}

/// The limits of a group's stored queue, or `None` if it has none. Each persistent member adds the capacity of one
/// session queue. After the last one has left, the queue remains until it is empty, with the limits of an in-memory
/// queue.
///
/// The limits are the same for all messages, regardless of which members may receive them.
///
/// The caller is about to add messages, so this first moves the in-memory queue to the store.
pub(crate) fn queue_limits(broker: &Broker, share: &str) -> Option<QueueLimits> {
    let limits = queue_limits_with(broker, share, broker.routes.members_of(share).as_ref())?;
    broker.groups.get(share).iter().for_each(|group| move_to_store(broker, group));
    Some(limits)
}

/// Like [`queue_limits`] for known members, but does not move the in-memory queue.
pub(super) fn queue_limits_with(broker: &Broker, share: &str, members: Option<&GroupMembers>) -> Option<QueueLimits> {
    let has_persistent = members.is_some_and(|members| persistent_member_count(members) > 0);
    let has_queue = || broker.store.lock(broker.store.shard_of(share)).group(share).is_some();
    (has_persistent || has_queue()).then(|| stored_queue_limits(broker, members))
}

/// The limits that a stored queue has, or would have, for a group with these members.
pub(crate) fn stored_queue_limits(broker: &Broker, members: Option<&GroupMembers>) -> QueueLimits {
    let persistent = members.map_or(0, persistent_member_count);
    let limits = broker.limits.load();
    let QueueLimits { messages, bytes, policy } = if persistent > 0 { limits.queue } else { limits.transient_queue };
    // The limits shrink with the number of members, which must not drop the accepted backlog. `ReplaceOldest` drops old
    // messages only while the queue is within its limits, and otherwise drops the new message.
    let policy = if policy == Overflow::DropOldest { Overflow::ReplaceOldest } else { policy };
    let members = persistent.max(1);
    QueueLimits { messages: messages.saturating_mul(members), bytes: bytes.saturating_mul(members), policy }
}
