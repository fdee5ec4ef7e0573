//! Dispatches a new message that does not go through a group's queue in the store.
//!
//! This applies to groups of transient sessions, and to QoS 0. A member with room gets the message at once. Otherwise, a
//! QoS 1 or 2 message waits in the group's in-memory queue.

use crate::Broker;
use crate::bridging::slow_subscribers::WatchedQueue;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::groups::dispatch::{
    self, MAX_MEMBERS_TRIED, RoundRobinTurn, candidate_member_and_connection, delivery_options_for,
};
use crate::core::groups::hand_out::hand_out_backlog;
use crate::core::groups::stored_queue::queue_limits;
use crate::core::message::MessageView;
use crate::core::outbound::drops::RecentDrops;
use crate::core::outbound::local_group::{BacklogLocation, GroupMembers, Member, persistent_member_count};
use crate::core::outbound::send_state::{DeliveryOptions, MemberReadiness};
use crate::observe::reporting::report_group_drops;
use nightjar_base::IncarnationId;
use nightjar_mqtt::QoS;
use nightjar_shard::{GroupTarget, QueueKey, QueueLimits, QueueOwner, Session};
use std::sync::Arc;

/// How a message reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageOrigin {
    Published,
    /// Another node has forwarded the message, after selecting this node for the shared subscription.
    Forwarded,
    /// The message was already queued on another node, so no limit applies.
    HandedOver,
}

/// How a message is offered to the members of a group.
#[derive(Clone, Copy)]
pub(crate) struct GroupOffer {
    pub(crate) origin: MessageOrigin,
    /// The position in the member rotation at which the search for a member starts.
    pub(crate) start: usize,
    pub(crate) shares_payload_by_reference: bool,
}

/// The process of another node to which a message for this member would be forwarded.
pub(crate) fn forwarding_target(member: &Member, qos: QoS) -> Option<IncarnationId> {
    member.handle.remote_incarnation().filter(|_| qos.min(member.qos) == QoS::AtMostOnce)
}

/// Delivers a message to one member of a shared subscription that has no stored queue [MQTT-4.8.2-4]. A connected
/// member with room is preferred. Otherwise the message waits in the group's queue, or goes to the first member that
/// can take it. Each occurrence of a responsive node in `remote_members` counts as one connected member.
pub(crate) fn deliver_to_group(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    remote_members: &RemoteMembers,
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) -> bool {
    let start = match dispatch::advance_round_robin(group, remote_members) {
        RoundRobinTurn::Local(turn) => turn,
        RoundRobinTurn::Remote(node) => {
            queued.forward_targets.add(node, Some(&group.share));
            return true;
        }
    };
    let offer = GroupOffer { origin: MessageOrigin::Published, start, shares_payload_by_reference: by_reference };
    deliver_to_member(broker, source, group, offer, || remote_members.candidate_nodes().first().copied(), queued)
}

/// Delivers a message to a member of the shared subscription, after this node was selected for it. If every local
/// member is offline or cannot accept the message's size, the message is forwarded to `next_node`.
pub(crate) fn deliver_to_member(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    GroupOffer { origin, start, shares_payload_by_reference: by_reference }: GroupOffer,
    next_node: impl FnOnce() -> Option<IncarnationId>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let keeps_qos0 = source.qos == QoS::AtMostOnce && queued.queues_offline_qos0 && persistent_member_count(group) > 0;
    if keeps_qos0
        && has_older_qos0(broker, &group.share)
        && let Some(limits) = queue_limits(broker, &group.share)
    {
        return queue_qos0_for_group(broker, source, group, limits, queued);
    }
    // A message that was forwarded to this node may be forwarded again only to `next_node`, so that forwarding
    // terminates.
    let in_turn = dispatch::members_in_turn_order(group, start)
        .filter(|member| origin == MessageOrigin::Published || forwarding_target(member, source.qos).is_none());
    let mut busy = Vec::new();
    let mut offline = Vec::new();
    let mut too_large = Vec::new();
    for (skipped, member) in in_turn.enumerate() {
        match offer_to_member(broker, source, member, &group.share, by_reference, BacklogOrder::Keep, queued) {
            MemberReadiness::Ready => {
                dispatch::skip_round_robin_turns(group, skipped);
                return true;
            }
            MemberReadiness::Offline => offline.push(member),
            MemberReadiness::Busy => busy.push(member),
            MemberReadiness::TooLarge => too_large.push(member),
        }
        if skipped >= MAX_MEMBERS_TRIED && !busy.is_empty() {
            break;
        }
        if skipped == MAX_MEMBERS_TRIED {
            match offer_to_connected(broker, source, group, by_reference, queued) {
                MemberReadiness::Ready => return true,
                MemberReadiness::Offline if are_offline_members_equivalent(broker, source) => break,
                _ => {}
            }
        }
    }
    if busy.is_empty()
        && let Some(incarnation) = next_node()
    {
        queued.forward_targets.add(incarnation, Some(&group.share));
        return true;
    }
    if keeps_qos0
        && busy.is_empty()
        && let Some(limits) = queue_limits(broker, &group.share)
    {
        return queue_qos0_for_group(broker, source, group, limits, queued);
    }
    if source.qos > QoS::AtMostOnce
        && let Some(member) = busy.first()
        && member.handle.session.is_none()
        && let Some(local) = broker.groups.get(&group.share)
    {
        let limits = if origin == MessageOrigin::HandedOver {
            QueueLimits::UNLIMITED
        } else {
            broker.limits.load().transient_queue
        };
        if let Some(member) =
            dispatch::find_caught_up_member(broker, source, &local, group, true, |member, _, _| member)
            && offer_to_member(broker, source, member, &group.share, by_reference, BacklogOrder::MayOvertake, queued)
                == MemberReadiness::Ready
        {
            return true;
        }
        let mut drops = RecentDrops::default();
        let kept = queued.skips_live_subscribers || local.enqueue(source, &limits, queued.now(), &mut drops);
        report_group_drops(broker, &group.share, drops);
        // A member may have gained room meanwhile.
        hand_out_backlog(broker, &local);
        WatchedQueue::Group(local).check(broker);
        return kept;
    }
    busy.into_iter()
        .chain(offline)
        .chain(too_large)
        .any(|member| deliver::to_subscriber(broker, source, member, Some(&group.share), by_reference, queued))
}

/// Delivers to the next ready local member, without scanning the offline members, of which there may be thousands.
fn offer_to_connected(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) -> MemberReadiness {
    let Some(local) = broker.groups.get(&group.share) else { return MemberReadiness::Offline };
    let connected = local.dispatch_round.lock().roster.len();
    let in_turn = std::iter::from_fn(|| local.dispatch_round.lock().roster.next_in_turn());
    for candidate in in_turn.take(connected.min(MAX_MEMBERS_TRIED)) {
        if let Some((member, _)) = candidate_member_and_connection(group, &candidate)
            && offer_to_member(broker, source, member, &group.share, by_reference, BacklogOrder::Keep, queued)
                == MemberReadiness::Ready
        {
            return MemberReadiness::Ready;
        }
    }
    if connected == 0 { MemberReadiness::Offline } else { MemberReadiness::Busy }
}

/// Whether all members without a local connection would treat the message in the same way. In a cluster, some may be
/// connected to other nodes, and bridges queue more than other sessions: see [`deliver::to_subscriber`].
fn are_offline_members_equivalent(broker: &Broker, source: &MessageView<'_>) -> bool {
    broker.cluster.is_standalone() && !source.retain && !broker.expected_bridges.any_keeps_qos0()
}

/// Whether QoS 0 messages are waiting in a shared subscription's queue, or are on their way into or out of it. A new
/// QoS 0 message must not overtake them [MQTT-4.6.0-5], but may overtake messages that wait for a send window.
fn has_older_qos0(broker: &Broker, share: &Arc<str>) -> bool {
    // No member is connected to this node. On a standalone node, one may connect at any moment, so assume older
    // messages. In a cluster, the message may be for another node.
    let Some(group) = broker.groups.get(share) else { return broker.cluster.is_standalone() };
    let mut round = group.dispatch_round.lock();
    let shard = broker.store.lock(group.shard);
    round.may_have_pending_qos0 &= shard.is_reserved(&QueueKey::Group(Arc::clone(share)));
    let has_queued_qos0 = |queue: &Session| {
        // A message that is being returned to the queue still appears as held by its member in the store.
        let returning = queue
            .held()
            .next()
            .filter(|_| group.has_backlog_in(BacklogLocation::Transit))
            .map(|(sequence, _)| sequence);
        let has_qos0 = |from: Option<u64>| from.is_some_and(|from| queue.may_have_qos0_from(from));
        // Messages that only an offline member can take do not delay messages for the connected members.
        let is_for_local_members =
            || has_qos0(queue.unheld_from(if round.is_queue_in_store { round.roster.min_scan_position() } else { 0 }));
        has_qos0(returning) || (has_qos0(queue.oldest_waiting()) && is_for_local_members())
    };
    round.may_have_pending_qos0
        || (round.has_claimed_qos0 && round.pending_take_results > 0)
        || shard.group(share).is_some_and(has_queued_qos0)
}

/// Puts a message of QoS 0 into the queue of a group, if there is room.
fn queue_qos0_for_group(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    limits: QueueLimits,
    queued: &mut QueuedDeliveries,
) -> bool {
    let share = Arc::clone(&group.share);
    let shard = broker.store.shard_of(&share);
    let queue_key = QueueKey::Group(Arc::clone(&share));
    let has_room = queued.reservation_token == 0
        || deliver::reserve_queue_space(broker, source, shard, &queue_key, QueueOwner::Group(limits), 0);
    if has_room {
        broker.groups.get(&share).iter().for_each(|group| group.dispatch_round.lock().may_have_pending_qos0 = true);
        queued.add_group_queue(shard, GroupTarget { share, qos: source.qos, limits, holder: None, incarnation: 0 });
    }
    has_room
}

/// Whether a new QoS 1 or 2 message must wait behind the group's backlog.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BacklogOrder {
    Keep,
    /// The member can take none of the backlog, so the new message need not wait for it.
    MayOvertake,
}

/// Delivers a message to a member if it is ready, and returns the member's readiness.
#[inline]
fn offer_to_member(
    broker: &Broker,
    source: &MessageView<'_>,
    member: &Member,
    share: &Arc<str>,
    by_reference: bool,
    order: BacklogOrder,
    queued: &mut QueuedDeliveries,
) -> MemberReadiness {
    let current = member.handle.client();
    let Some(client) = &*current else {
        // Release the lock, because `to_subscriber` locks the connection again.
        drop(current);
        let elsewhere = member.handle.remote_incarnation().is_some();
        let taken = elsewhere && deliver::to_subscriber(broker, source, member, Some(share), by_reference, queued);
        return if taken { MemberReadiness::Ready } else { MemberReadiness::Offline };
    };
    let mut state = client.lock();
    let would_overtake = || {
        source.qos > QoS::AtMostOnce && order == BacklogOrder::Keep && state.group_number_if_no_backlog(share).is_none()
    };
    match dispatch::member_readiness(&state, member, source) {
        // A message must not wait for a member that will never take it.
        MemberReadiness::TooLarge => return MemberReadiness::TooLarge,
        _ if would_overtake() => return MemberReadiness::Busy,
        MemberReadiness::Ready => {}
        not_ready => return not_ready,
    }
    let options = DeliveryOptions { share: Some(share), ..delivery_options_for(member, source.qos, source.retain) };
    if let (Some(session), true) = (member.handle.session, options.qos > QoS::AtMostOnce) {
        queued.add_session_queue(&member.handle, session, options);
    } else if !queued.skips_live_subscribers && state.deliver_live_message(source, &options, by_reference) {
        client.schedule_flush(&mut state);
    }
    MemberReadiness::Ready
}
