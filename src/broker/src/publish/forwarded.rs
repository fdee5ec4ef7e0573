//! Live messages that another node has forwarded. They are delivered as if they had been published here.

use crate::cluster::forward_targets::HANDED_OVER;
use crate::deliver::forward;
use crate::deliver::queued::QueuedDeliveries;
use crate::drop_reason::DropReason;
use crate::groups::affinity;
use crate::groups::choose_member::{GroupOffer, Origin, forwarded_to};
use crate::message::MessageView;
use crate::outbound::local_group::Member;
use crate::outbound::share_label;
use crate::routes::route::Route;
use crate::{Broker, deliver, groups, publish};
use nightjar_base::{IncarnationId, ShardId, Wall};
use nightjar_mqtt::QoS;
use nightjar_proposals::Forwarded;
use nightjar_shard::internal::Op;
use nightjar_shard::{GroupTarget, QueueLimits};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How often a message of a shared subscription may be passed on however few nodes have members: those come and go.
const MIN_HOPS: usize = 3;

/// Delivers a message that another node has forwarded to the connections of this one.
pub(crate) fn deliver(broker: &Broker, forwarded: &Forwarded, now: Wall) {
    let Forwarded { message, plain, groups, hops, publication } = forwarded;
    // The node that has passed a message on has decided that it is no repetition.
    if message.is_expired(broker.time.now_for(message.expires, now))
        || (*hops == 0 && !broker.cluster.recent_publications.admit(*publication))
    {
        return;
    }
    let mut source = MessageView::of_message(message, now);
    let route = publish::find_route(broker, message.topic(), 0);
    source.is_kept = route.options.keeps(message.retain, message.payload());
    let plan = route.plan();
    if *plain {
        for receiver in &plan.receivers {
            let live = receiver.handle.session.is_none() || source.qos.min(receiver.qos) == QoS::AtMostOnce;
            if live && receiver.handle.client().is_some() {
                deliver::to_subscriber(broker, &source, receiver, None, true, &mut QueuedDeliveries::at(now));
            }
        }
    }
    let mut ops = Vec::new();
    groups.iter().for_each(|share| deliver_to_group_here(broker, &source, &route, share, (*hops, now), &mut ops));
    if !ops.is_empty() {
        broker.store.submit_ops(&mut ops, None);
    }
}

/// Gives a forwarded message to a member here, or to the group's queue. If no member here may have it and can take it, it
/// goes on to the next node, until all have had it.
fn deliver_to_group_here(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    label: &Arc<str>,
    (hops, now): (u8, Wall),
    ops: &mut Vec<(ShardId, Op)>,
) {
    let origin = if hops & HANDED_OVER == 0 { Origin::Forwarded } else { Origin::HandedOver };
    let keyed_share = share_label::parse(label).map(|(share, _)| share);
    let share = keyed_share.unwrap_or(label);
    let own = route.plan().groups.iter().zip(&route.group_queues).find(|(group, _)| *group.share == *share);
    let remote_members = route.remote_routes.as_ref().map_or(&[][..], |routes| routes.group(share));
    let next_node = || {
        let members = own.iter().flat_map(|(group, _)| group.members.iter());
        let nodes = members.filter_map(|member| forwarded_to(member, source.qos)).chain(remote_members.iter().copied());
        next_in_ring(&nodes.map(|node| node.0).collect(), broker.cluster.incarnation(), hops & !HANDED_OVER)
            .map(IncarnationId)
    };
    let mut queued = QueuedDeliveries::at(now);
    let is_delivered = keyed_share.is_some()
        && own.is_some_and(|(group, _)| {
            let mut deliver_without = |is_excluded: &dyn Fn(&&Member) -> bool| {
                let excluded = group.members.iter().filter(is_excluded).map(|member| member.id).collect();
                affinity::deliver_to_first(broker, source, label, (&group.members, &[]), excluded, &mut queued)
            };
            // The sender has chosen a connection of this node. Other sessions get the message only if that is gone.
            // Only `next_node` passes the message on, so that it comes to an end.
            deliver_without(&|member| member.handle.client().is_none())
                || deliver_without(&|member| forwarded_to(member, source.qos).is_some())
        });
    match own.filter(|_| keyed_share.is_none()) {
        _ if is_delivered => {}
        Some((_, Some(limits))) if source.qos > QoS::AtMostOnce => {
            let limits = if origin == Origin::HandedOver { QueueLimits::UNLIMITED } else { *limits };
            let (qos, incarnation) = (source.qos, broker.cluster.incarnation());
            let target = GroupTarget { share: Arc::clone(label), qos, limits, holder: None, incarnation };
            queued.add_group(broker.store.shard_of(share), target);
        }
        Some((group, _)) => {
            let start = group.next_member.fetch_add(1, Ordering::Relaxed);
            groups::deliver_to_member(
                broker,
                source,
                group,
                GroupOffer { origin, start, by_reference: true },
                next_node,
                &mut queued,
            );
        }
        None => match next_node() {
            Some(incarnation) => queued.forward_targets.add(incarnation, Some(label)),
            // The last member has left.
            None if remote_members.is_empty() && (own.is_some() || broker.routes.members_of(share).is_none()) => {}
            None => broker.incidents.dropped_for_share(share, DropReason::Denied, source.parts().topic),
        },
    }
    forward::to_other_nodes(broker, source, std::mem::take(&mut queued.forward_targets), hops.saturating_add(1));
    queued.into_ops(source, now, ops);
}

/// The process that is asked after `own`, of the `others` with members. All stand in one ring, so a message that has been passed
/// on as often as there are others has been everywhere.
fn next_in_ring(others: &BTreeSet<u64>, own: u64, hops: u8) -> Option<u64> {
    let has_hops = usize::from(hops) < others.len().clamp(MIN_HOPS, usize::from(HANDED_OVER) - 1);
    others.range(own..).chain(others).next().copied().filter(|_| has_hops)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_nobody_takes_comes_to_each_node_and_to_an_end() {
        let all: BTreeSet<u64> = [30, 10, 60, 20, 50, 40].into();
        for first in &all {
            let next = |&(own, hops): &(u64, u8)| {
                let others = all.iter().copied().filter(|other| *other != own).collect();
                next_in_ring(&others, own, hops).map(|next| (next, hops + 1))
            };
            let mut way: Vec<u64> = std::iter::successors(Some((*first, 0)), next).map(|(node, _)| node).collect();
            way.sort_unstable();
            assert!(way.iter().eq(&all), "{way:?}");
        }
    }
}
