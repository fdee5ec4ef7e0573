//! Live messages that another node has forwarded. They are delivered as if they had been published here.

use crate::Broker;
use crate::core::cluster::forward_targets::ALREADY_QUEUED_FLAG;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver::forward;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::drop_reason::DropReason;
use crate::core::groups::affinity;
use crate::core::groups::direct::{GroupOffer, MessageOrigin, forwarding_target};
use crate::core::message::MessageView;
use crate::core::outbound::local_group::Member;
use crate::core::outbound::share_label;
use crate::core::routes::route::Route;
use crate::core::{deliver, groups, publish};
use crate::observe::reporting::report_group_drop;
use nightjar_base::{IncarnationId, ShardId, Wall};
use nightjar_mqtt::QoS;
use nightjar_proposals::Forwarded;
use nightjar_shard::{GroupTarget, Op, QueueLimits};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The minimum hop limit for a message of a shared subscription. It applies even with few nodes, because members join
/// and leave.
const MIN_HOP_LIMIT: usize = 3;

/// Delivers a message that another node has forwarded to this node's connections.
pub(crate) fn deliver_forwarded_message(broker: &Broker, forwarded: &Forwarded, now: Wall) {
    let Forwarded { message, plain, groups, hops, publication } = forwarded;
    // Check for duplicates only on the first hop. On later hops, an earlier node has already checked the message.
    if message.is_expired(broker.trusted_time.now_for_expiry(message.expires, now))
        || (*hops == 0 && !broker.cluster.recent_publications.record_unless_duplicate(*publication))
    {
        return;
    }
    let mut source = MessageView::from_message(message, now);
    let route = publish::find_route(broker, message.topic(), 0);
    source.is_retained_by_policy = route.options.forces_retain(message.retain, message.payload());
    let plan = route.recipients();
    if *plain {
        for receiver in &plan.receivers {
            let live = receiver.handle.session.is_none() || source.qos.min(receiver.qos) == QoS::AtMostOnce;
            if live && receiver.handle.client().is_some() {
                deliver::to_subscriber(broker, &source, receiver, None, true, &mut QueuedDeliveries::new(now));
            }
        }
    }
    let mut ops = Vec::new();
    groups.iter().for_each(|share| deliver_to_local_group(broker, &source, &route, share, (*hops, now), &mut ops));
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
}

/// Delivers a forwarded message to a local member, or to the group's queue. If no local member is authorized and has
/// room, forwards the message to the next node, until every node has been tried.
fn deliver_to_local_group(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    label: &Arc<str>,
    (hops, now): (u8, Wall),
    ops: &mut Vec<(ShardId, Op)>,
) {
    let origin = if hops & ALREADY_QUEUED_FLAG == 0 { MessageOrigin::Forwarded } else { MessageOrigin::HandedOver };
    let keyed_share = share_label::parse(label).map(|(share, _)| share);
    let share = keyed_share.unwrap_or(label);
    let local_group =
        route.recipients().groups.iter().zip(&route.group_queue_limits).find(|(group, _)| *group.share == *share);
    let remote_members = RemoteMembers::for_share(route.remote_routes.as_deref(), share);
    let next_node = || {
        let members = local_group.iter().flat_map(|(group, _)| group.members.iter());
        let persistent = members.filter_map(|member| forwarding_target(member, source.qos));
        let preferred =
            persistent.chain(remote_members.responsive_nodes().iter().copied()).map(|node| node.0).collect();
        let suspected = remote_members.suspected_nodes().iter().map(|node| node.0).collect();
        next_in_ring(&preferred, &suspected, broker.cluster.incarnation(), hops & !ALREADY_QUEUED_FLAG)
            .map(IncarnationId)
    };
    let mut queued = QueuedDeliveries::new(now);
    let is_delivered = keyed_share.is_some()
        && local_group.is_some_and(|(group, _)| {
            let mut deliver_without = |is_excluded: &dyn Fn(&&Member) -> bool| {
                let excluded = group.members.iter().filter(is_excluded).map(|member| member.id).collect();
                affinity::deliver_to_best_scoring(
                    broker,
                    source,
                    label,
                    (&group.members, RemoteMembers::NONE),
                    excluded,
                    &mut queued,
                )
            };
            // The sending node selected this node for its connected members. Other sessions get the message only if
            // those have disconnected. Only `next_node` forwards the message, which bounds the number of hops.
            deliver_without(&|member| member.handle.client().is_none())
                || deliver_without(&|member| forwarding_target(member, source.qos).is_some())
        });
    match local_group.filter(|_| keyed_share.is_none()) {
        _ if is_delivered => {}
        Some((_, Some(limits))) if source.qos > QoS::AtMostOnce => {
            let limits = if origin == MessageOrigin::HandedOver { QueueLimits::UNLIMITED } else { *limits };
            let qos = source.qos;
            let incarnation = broker.cluster.incarnation();
            let target = GroupTarget { share: Arc::clone(label), qos, limits, holder: None, incarnation };
            queued.add_group_queue(broker.store.shard_of(share), target);
        }
        Some((group, _)) => {
            let start = group.next_member.fetch_add(1, Ordering::Relaxed);
            groups::deliver_to_member(
                broker,
                source,
                group,
                GroupOffer { origin, start, shares_payload_by_reference: true },
                next_node,
                &mut queued,
            );
        }
        None => match next_node() {
            Some(incarnation) => queued.forward_targets.add(incarnation, Some(label)),
            // The last member has left.
            None if remote_members.is_empty()
                && (local_group.is_some() || broker.routes.members_of(share).is_none()) => {}
            None => report_group_drop(broker, share, DropReason::Denied, source.publish_parts().topic),
        },
    }
    forward::forward_to_other_nodes(
        broker,
        source,
        std::mem::take(&mut queued.forward_targets),
        hops.saturating_add(1),
    );
    queued.into_ops(source, now, ops);
}

/// Returns the node after `current` in the ring of nodes with members, or `None` if every node has been offered the
/// message.
///
/// A message makes two passes. The first skips suspected nodes. The second skips none, so it reaches every node even if the
/// nodes disagree about which ones are suspected.
fn next_in_ring(preferred: &BTreeSet<u64>, suspected: &BTreeSet<u64>, current: u64, hops: u8) -> Option<u64> {
    let all = preferred | suspected;
    let hops = usize::from(hops);
    if hops >= (2 * all.len()).clamp(MIN_HOP_LIMIT, usize::from(ALREADY_QUEUED_FLAG) - 1) {
        return None;
    }
    let ring = if hops < all.len() && !preferred.is_empty() { preferred } else { &all };
    ring.range(current..).chain(ring).next().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes of `0..count` that a message visits if no member takes it.
    fn visited_nodes(count: u64, first: u64, suspects: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        let next = |&(current, hops): &(u64, u8)| {
            let others = (0..count).filter(|other| *other != current);
            let (suspected, preferred) = others.partition(|other| suspects(current, *other));
            next_in_ring(&preferred, &suspected, current, hops).map(|next| (next, hops + 1))
        };
        std::iter::successors(Some((first, 0)), next).map(|(node, _)| node).collect()
    }

    #[test]
    fn an_undeliverable_message_visits_every_node_and_stops() {
        for first in 0..6 {
            let expected: Vec<u64> = (first..=first + 10).map(|node| node % 6).collect();
            assert_eq!(visited_nodes(6, first, |_, _| false), expected);
        }
    }

    #[test]
    fn a_message_reaches_every_node_whichever_nodes_suspect_each_other() {
        for count in 2..=4 {
            for pairs in 0..1_u64 << (count * count) {
                let path = visited_nodes(count, 0, |own, other| (pairs >> (own * count + other)) & 1 == 1);
                assert!((0..count).all(|node| path.contains(&node)), "{pairs:b}: {path:?}");
            }
        }
    }

    #[test]
    fn a_suspected_node_is_tried_after_all_others() {
        for suspected in 1..5 {
            let path = visited_nodes(5, 0, |_, other| other == suspected);
            let before: BTreeSet<_> = path.iter().take_while(|node| **node != suspected).collect();
            assert_eq!(before.len(), 4, "{path:?}");
        }
    }
}
