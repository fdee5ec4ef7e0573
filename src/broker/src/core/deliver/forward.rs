//! Forwards live messages to other nodes.
//!
//! Queued messages reach the clients of other nodes through the store there. A live message is forwarded once to each
//! process that has subscribers for it.

use crate::Broker;
use crate::core::cluster::forward_targets::ForwardTargets;
use crate::core::cluster::remote_routes::RemoteRoutes;
use crate::core::drop_reason::DropReason;
use crate::core::message::MessageView;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::stats;
use crate::observe::sys_topics::is_node_local;
use nightjar_proposals::Forwarded;
use nightjar_router::SharedRecipients;
use std::sync::Arc;

/// Counts a message that was dropped because another node is too slow.
pub fn count_dropped() {
    stats::count_dropped(DropReason::Slow);
}

/// Adds the other processes that must get the message: those with non-shared subscriptions, and one for each shared
/// subscription without a local member. Returns whether there are any targets.
pub(crate) fn add_forward_targets(
    broker: &Broker,
    routes: &RemoteRoutes,
    own: &[SharedRecipients<Arc<Subscriber>>],
    forward_targets: &mut ForwardTargets,
) -> bool {
    routes.non_shared_nodes.iter().for_each(|incarnation| forward_targets.add(*incarnation, None));
    let elsewhere = routes.members_by_share.iter().filter(|(share, _)| !own.iter().any(|group| group.share == *share));
    for (share, members) in elsewhere {
        if let Some(incarnation) = broker.cluster.pick_node_round_robin(members.candidate_nodes()) {
            forward_targets.add(incarnation, Some(share));
        }
    }
    !forward_targets.is_empty()
}

/// Forwards a message to the target processes.
pub(crate) fn forward_to_other_nodes(
    broker: &Broker,
    source: &MessageView<'_>,
    forward_targets: ForwardTargets,
    hops: u8,
) {
    // Return before allocating the message, because a standalone node usually needs no allocated copy.
    if broker.cluster.is_standalone() {
        return;
    }
    let topic = source.message().topic();
    if forward_targets.is_empty() || is_node_local(topic) {
        return;
    }
    let mut message = Arc::clone(source.message());
    if message.qos != source.qos {
        Arc::make_mut(&mut message).qos = source.qos;
    }
    for (incarnation, plain, groups) in forward_targets.into_targets() {
        let message = Arc::clone(&message);
        broker
            .cluster
            .forward(incarnation, Forwarded { message, plain, groups, hops, publication: source.publication });
    }
}
