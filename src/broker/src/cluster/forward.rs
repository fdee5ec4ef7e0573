//! Forwards live messages between nodes.
//!
//! Queued messages reach the clients of other nodes through the store there. A live message is forwarded once to each
//! process that has subscribers for it, and that process delivers it as if it had been published there.

use crate::cluster::api::ClusterRoutes;
use crate::cluster::forward_targets::{ForwardTargets, HANDED_OVER};
use crate::drop_reason::DropReason;
use crate::message::MessageView;
use crate::outbound::subscriber::Subscriber;
use crate::publish::queued::QueuedDeliveries;
use crate::routes::route::Route;
use crate::shared_subscription::choose_member::{GroupOffer, Origin, forwarded_to};
use crate::sys_topics::{is_presence, is_reserved_topic};
use crate::{Broker, stats};
use nightjar_base::{IncarnationId, ShardId, Wall};
use nightjar_mqtt::QoS;
use nightjar_proposals::Forwarded;
use nightjar_router::SharedRecipients;
use nightjar_shard::{GroupTarget, Op, QueueLimits};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How often a message of a shared subscription may be passed on however few nodes have members: those come and go.
const MIN_HOPS: usize = 3;

/// Counts a message that was dropped because another node is too slow.
pub fn count_dropped() {
    stats::dropped(DropReason::Slow);
}

impl Broker {
    /// Chooses the processes for all plain subscriptions, and for shared ones without a member here. Returns whether
    /// there are any.
    pub(crate) fn add_cluster_targets(
        &self,
        routes: &ClusterRoutes,
        own: &[SharedRecipients<Arc<Subscriber>>],
        forward_targets: &mut ForwardTargets,
    ) -> bool {
        routes.plain.iter().for_each(|incarnation| forward_targets.add(*incarnation, None));
        let elsewhere = routes.groups.iter().filter(|(share, _)| !own.iter().any(|group| group.share == *share));
        for (share, incarnations) in elsewhere {
            if let Some(incarnation) = self.cluster.in_turn(incarnations) {
                forward_targets.add(incarnation, Some(share));
            }
        }
        !forward_targets.is_empty()
    }

    /// Hands a message on to those of other nodes.
    pub(crate) fn forward(&self, source: &MessageView<'_>, forward_targets: ForwardTargets, hops: u8) {
        // Before the message is made, which a standalone node mostly does not need.
        if self.cluster.is_standalone() {
            return;
        }
        let topic = source.message().topic();
        if forward_targets.is_empty() || (is_reserved_topic(topic) && !is_presence(topic)) {
            // Each node has values of its own.
            return;
        }
        let mut message = Arc::clone(source.message());
        if message.qos != source.qos {
            Arc::make_mut(&mut message).qos = source.qos;
        }
        for (incarnation, plain, groups) in forward_targets.into_each() {
            let message = Arc::clone(&message);
            self.cluster
                .forward(incarnation, Forwarded { message, plain, groups, hops, publication: source.publication });
        }
    }

    /// Whether live subscribers of this node should get a message that may be a repetition.
    #[inline]
    pub(crate) fn is_live_only(&self, source: &MessageView<'_>) -> bool {
        source.publication.is_none() || self.cluster.recent_publications.admit(source.publication)
    }

    /// Delivers a message that another node has forwarded to the connections of this one.
    pub fn deliver_forwarded(&self, forwarded: &Forwarded, now: Wall) {
        let Forwarded { message, plain, groups, hops, publication } = forwarded;
        // The node that has passed a message on has decided that it is no repetition.
        if message.is_expired(self.time.now_for(message.expires, now))
            || (*hops == 0 && !self.cluster.recent_publications.admit(*publication))
        {
            return;
        }
        let source = MessageView::of_message(message, now);
        let route = self.route(message.topic(), 0);
        let plan = route.plan();
        if *plain {
            for receiver in &plan.receivers {
                let live = receiver.handle.session.is_none() || source.qos.min(receiver.qos) == QoS::AtMostOnce;
                if live && receiver.handle.client().is_some() {
                    self.deliver_to(&source, receiver, None, true, &mut QueuedDeliveries::at(now));
                }
            }
        }
        let mut ops = Vec::new();
        groups.iter().for_each(|share| self.deliver_forwarded_to_group(&source, &route, share, (*hops, now), &mut ops));
        if !ops.is_empty() {
            self.store.submit(&mut ops, None);
        }
    }

    /// Gives a forwarded message to a member here, or to the group's queue. If no member here may have it and can take it, it
    /// goes on to the next node, until all have had it.
    fn deliver_forwarded_to_group(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        share: &Arc<str>,
        (hops, now): (u8, Wall),
        ops: &mut Vec<(ShardId, Op)>,
    ) {
        let origin = if hops & HANDED_OVER == 0 { Origin::Forwarded } else { Origin::HandedOver };
        let own = route.plan().groups.iter().zip(&route.group_queues).find(|(group, _)| group.share == *share);
        let remote_members = route.remote_routes.as_ref().map_or(&[][..], |routes| routes.group(share));
        let next_node = || {
            let members = own.iter().flat_map(|(group, _)| group.members.iter());
            let nodes =
                members.filter_map(|member| forwarded_to(member, source.qos)).chain(remote_members.iter().copied());
            next_in_ring(&nodes.map(|node| node.0).collect(), self.cluster.incarnation(), hops & !HANDED_OVER)
                .map(IncarnationId)
        };
        let mut queued = QueuedDeliveries::at(now);
        match own {
            Some((_, Some(limits))) if source.qos > QoS::AtMostOnce => {
                let limits = if origin == Origin::HandedOver { QueueLimits::UNLIMITED } else { *limits };
                let (qos, incarnation) = (source.qos, self.cluster.incarnation());
                let target = GroupTarget { share: Arc::clone(share), qos, limits, holder: None, incarnation };
                queued.add_group(self.store.shard_of(share), target);
            }
            Some((group, _)) => {
                let start = group.next_member.fetch_add(1, Ordering::Relaxed);
                self.deliver_to_member(
                    source,
                    group,
                    GroupOffer { origin, start, by_reference: true },
                    next_node,
                    &mut queued,
                );
            }
            None => match next_node() {
                Some(incarnation) => queued.forward_targets.add(incarnation, Some(share)),
                // The last member has left.
                None if remote_members.is_empty() && self.routes.members_of(share).is_none() => {}
                None => self.incidents.dropped_for_share(share, DropReason::Denied, source.parts().topic),
            },
        }
        self.forward(source, std::mem::take(&mut queued.forward_targets), hops.saturating_add(1));
        queued.into_ops(source, now, ops);
    }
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
