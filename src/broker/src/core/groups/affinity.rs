//! The hash strategies, which give all messages with the same key to one member of a group.
//!
//! The member is chosen when the route is computed, and is then an ordinary receiver with its own queue. Rendezvous
//! hashing lets every node choose the same member without coordination. All nodes know the persistent members, which
//! are scored by client ID. Other nodes know only approximately how many transient members a node has. Each node is
//! therefore scored on behalf of its transient members, and a node that wins chooses one of them.

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::deliver::remove_unauthorized_recipients;
use crate::core::limits::Limits;
use crate::core::message::MessageView;
use crate::core::outbound::local_group::{GroupMembers, Member, persistent_member_count};
use crate::core::outbound::share_label;
use crate::core::routes::route::Route;
use nightjar_base::{IncarnationId, fnv1a};
use nightjar_config::SharedStrategy;
use nightjar_mqtt::{QoS, topic};
use std::sync::Arc;

/// The member or node that gets all messages with one hash key.
enum HashKeyOwner<'a> {
    Member(&'a Member),
    /// Another node, which chooses one of its transient members.
    Node(IncarnationId),
}

/// Mixes the bits of a hash with the finalizer of SplitMix64. The FNV hash alone would give similar names similar
/// scores.
fn splitmix64_finalize(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The rendezvous-hashing score of a candidate for a message key. All nodes and releases must compute the same value.
fn rendezvous_score(key: u64, candidate: u64) -> u64 {
    splitmix64_finalize(key ^ splitmix64_finalize(candidate))
}

/// The rendezvous-hashing score of a node that represents `weight` members. It is the best of `weight` scores.
fn node_rendezvous_score(key: u64, node: u64, weight: u64) -> u64 {
    (0..weight).map(|slot| rendezvous_score(key, node.wrapping_add(slot))).max().unwrap_or(0)
}

/// Chooses the member or remote node that gets the messages with a hash key. Members in `excluded` are skipped. Each
/// occurrence of a node in `remote` counts as one member.
fn choose_hash_key_owner<'a>(
    broker: &Broker,
    (share, key): (&str, u64),
    members: &'a [Member],
    remote: &RemoteMembers,
    excluded: &[u64],
) -> Option<HashKeyOwner<'a>> {
    let best = |is_persistent: bool| {
        let candidates = members
            .iter()
            .filter(|member| member.handle.session.is_some() == is_persistent && !excluded.contains(&member.id));
        candidates
            .map(|member| (rendezvous_score(key, fnv1a(member.handle.client_id.as_bytes())), member))
            .max_by_key(|(score, _)| *score)
    };
    let persistent = best(true).map(|(score, member)| (score, HashKeyOwner::Member(member)));
    let transient = best(false).map(|(score, member)| {
        if broker.cluster.is_standalone() {
            return (score, HashKeyOwner::Member(member));
        }
        (
            node_rendezvous_score(key, broker.cluster.incarnation(), own_node_weight(broker, share, excluded)),
            HashKeyOwner::Member(member),
        )
    });
    let remote = if transient.is_some() { remote.responsive_nodes() } else { remote.candidate_nodes() };
    let nodes = remote.iter().map(|node| {
        let weight = remote.iter().filter(|other| *other == node).count() as u64;
        (node_rendezvous_score(key, node.0, weight), HashKeyOwner::Node(*node))
    });
    persistent.into_iter().chain(transient).chain(nodes).max_by_key(|(score, _)| *score).map(|(_, owner)| owner)
}

/// The weight that other nodes give this node: its number of transient members, rounded down to a power of two.
fn own_node_weight(broker: &Broker, share: &str, excluded: &[u64]) -> u64 {
    let count = |all: GroupMembers| {
        let is_excluded = |member: &&Member| member.handle.session.is_none() && excluded.contains(&member.id);
        (all.members.len() - all.members.iter().filter(is_excluded).count()) as u64 - persistent_member_count(&all)
    };
    1 << broker.routes.members_of(share).map_or(0, count).max(1).ilog2()
}

/// The strategy of the shared subscription `$share/GROUP/FILTER`.
pub(crate) fn strategy_of(limits: &Limits, share: &str) -> SharedStrategy {
    let group = topic::parse_filter(share).ok().and_then(|parsed| parsed.share);
    let own = limits.group_strategies.iter().find(|(name, _)| Some(&**name) == group);
    own.map_or(limits.shared_strategy, |(_, strategy)| *strategy)
}

/// The hash key that selects the member for a route's messages. `None` if the shared subscription has no hash strategy.
fn hash_key_for(limits: &Limits, share: &str, route: &Route) -> Option<u64> {
    let topic_key = || fnv1a(route.topic.as_bytes());
    match strategy_of(limits, share) {
        SharedStrategy::HashTopic => Some(topic_key()),
        SharedStrategy::HashClientId => Some(route.publisher_client_id_hash.unwrap_or_else(topic_key)),
        _ => None,
    }
}

/// Replaces each of the route's shared subscriptions that uses a hash strategy with the one member or remote node that
/// gets the route's messages.
pub(crate) fn assign_hashed_members(broker: &Broker, limits: &Limits, route: &mut Route) {
    let is_used = limits.shared_strategy != SharedStrategy::RoundRobin || !limits.group_strategies.is_empty();
    if !is_used {
        return;
    }
    let remote_shares = route.remote_routes.iter().flat_map(|routes| &routes.members_by_share).map(|(share, _)| share);
    let mut shares: Vec<_> =
        route.recipients.groups.iter().map(|group| &group.share).chain(remote_shares).cloned().collect();
    shares.sort_unstable();
    shares.dedup();
    for share in shares {
        let Some(key) = hash_key_for(limits, &share, route) else { continue };
        let local = route.recipients.groups.iter().position(|group| group.share == share).map(|at| {
            route.group_queue_limits.remove(at);
            route.recipients.groups.remove(at)
        });
        let mut remote_groups = route.remote_routes.as_mut().map(|routes| &mut routes.members_by_share);
        let remote = remote_groups.as_mut().and_then(|groups| groups.extract_if(.., |(name, _)| *name == share).next());
        let members = local.as_ref().map_or(&[][..], |group| &group.members);
        let label = share_label::label_with_hash_key(&share, key);
        match choose_hash_key_owner(
            broker,
            (&share, key),
            members,
            &remote.map(|(_, nodes)| nodes).unwrap_or_default(),
            &[],
        ) {
            Some(HashKeyOwner::Member(member)) => {
                route.recipients.receivers.push(member.clone());
                route.hashed_member_labels.push(label);
            }
            Some(HashKeyOwner::Node(node)) => remote_groups
                .into_iter()
                .for_each(|groups| groups.push((Arc::clone(&label), RemoteMembers::new(vec![node], &[])))),
            None => {}
        }
    }
    route.remote_routes.take_if(|routes| routes.is_empty());
}

/// Delivers a message to the member that [`assign_hashed_members`] has chosen. If that member cannot take the message,
/// the member with the next best score gets it.
pub(crate) fn deliver_to_hashed_member(
    broker: &Broker,
    source: &MessageView<'_>,
    (member, label): (&Member, &Arc<str>),
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) {
    if !deliver::to_subscriber(broker, source, member, Some(label), by_reference, queued) {
        // Admission has reserved queue space only for the chosen member, not for the next one.
        let was_admitted = std::mem::replace(&mut queued.was_admitted, false);
        reassign_by_hash_key(broker, source, label, Some(member.id), queued);
        queued.was_admitted = was_admitted;
    }
}

/// Reassigns a message from the leaving member `leaver` to another member, using the hash key in the message's `label`.
/// Returns false if no member can take the message.
pub(crate) fn reassign_by_hash_key(
    broker: &Broker,
    source: &MessageView<'_>,
    label: &Arc<str>,
    leaver: Option<u64>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let Some((share, _)) = share_label::parse(label) else { return false };
    let name = source.message().topic();
    let mut plan = broker.routes.router().plan(name, 0);
    remove_unauthorized_recipients(broker, &mut plan, name);
    let group = plan.groups.iter().find(|group| *group.share == *share);
    let remote_routes = broker.cluster.remote_routes(name);
    let remote = RemoteMembers::for_share(remote_routes.as_deref(), share);
    let members = group.map_or(&[][..], |group| &group.members);
    deliver_to_best_scoring(broker, source, label, (members, remote), leaver.into_iter().collect(), queued)
}

/// Offers a message to the members and nodes in the order of their hash scores. Returns false if none takes the
/// message.
pub(crate) fn deliver_to_best_scoring(
    broker: &Broker,
    source: &MessageView<'_>,
    label: &Arc<str>,
    (members, remote): (&[Member], &RemoteMembers),
    mut excluded: Vec<u64>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let Some(keyed) = share_label::parse(label) else { return false };
    // There may be thousands of offline sessions. Filter out those that would not take the message, instead of offering
    // it to each one.
    let may_take = |member: &&Member| {
        let is_queued = queued.queues_offline_qos0 || source.qos.min(member.qos) > QoS::AtMostOnce;
        let subscriber = &member.handle;
        subscriber.session.is_none()
            || is_queued
            || subscriber.client().is_some()
            || subscriber.remote_incarnation().is_some()
    };
    let members: Vec<Member> = members.iter().filter(may_take).cloned().collect();
    loop {
        match choose_hash_key_owner(broker, keyed, &members, remote, &excluded) {
            Some(HashKeyOwner::Member(member))
                if deliver::to_subscriber(broker, source, member, Some(label), true, queued) =>
            {
                return true;
            }
            Some(HashKeyOwner::Member(member)) => excluded.push(member.id),
            Some(HashKeyOwner::Node(node)) => {
                queued.forward_targets.add(node, Some(label));
                return true;
            }
            None => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_share_similar_keys_evenly() {
        let mut counts = [0; 4];
        for device in 0..4_000 {
            let key = fnv1a(format!("up/device-{device}").as_bytes());
            let best = (0..4).max_by_key(|worker| rendezvous_score(key, fnv1a(format!("worker-{worker}").as_bytes())));
            counts[best.unwrap_or_default()] += 1;
        }
        assert!(counts.iter().all(|count| (900..1_100).contains(count)), "{counts:?}");
    }
}
