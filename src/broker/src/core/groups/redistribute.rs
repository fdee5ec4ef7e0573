//! Returns messages to their group when the member that was to receive them leaves.

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::commit::{Committer, submit_housekeeping};
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::deliver::{forward, remove_unauthorized_recipients};
use crate::core::drop_reason::DropReason;
use crate::core::groups::affinity;
use crate::core::groups::direct::deliver_to_group;
use crate::core::groups::stored_queue::{assign_to_queue_target, queue_limits};
use crate::core::message::MessageView;
use crate::core::outbound::send_state::SharedInFlight;
use crate::core::outbound::share_label;
use crate::observe::reporting::report_group_drop;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::QoS;
use nightjar_proposals::Publication;
use nightjar_shard::{Entry, GroupTarget, Op, QueueLimits, Session};
use std::sync::Arc;

/// The number of entries that are read at a time from the queue of an ending session.
const MAX_PAGE_ENTRIES: usize = 256;

const MAX_PAGE_BYTES: usize = 1 << 20;

/// The bit that marks a publication number as a redistribution to another group member.
const REDISTRIBUTION_MARKER_BIT: u64 = 1 << 62;

/// Offers a message of a shared subscription to its members again, except to `leaving_member`.
pub(super) fn redistribute_message(
    broker: &Broker,
    shared: &SharedInFlight,
    leaving_member: Option<u64>,
    publication: Option<Publication>,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> bool {
    let SharedInFlight { message, qos, share } = shared;
    let keyed_share = share_label::parse(share).map(|(share, _)| share);
    if message.is_expired(broker.trusted_time.now_for_expiry(message.expires, now)) {
        report_group_drop(broker, keyed_share.unwrap_or(share), DropReason::Expired, message.topic_bytes());
        return true;
    }
    let mut source = MessageView::from_message(message, now);
    (source.qos, source.publication) = (*qos, publication);
    let mut queued = QueuedDeliveries::new(now);
    let taken = match keyed_share {
        None => offer_to_other_members(broker, &source, share, leaving_member, &mut queued),
        Some(_) if affinity::reassign_by_hash_key(broker, &source, share, leaving_member, &mut queued) => true,
        // The last member's session may be replaced by a new one, which then finds the messages in the group's queue.
        Some(share) if leaving_member.is_some() => {
            let limits = QueueLimits::UNLIMITED;
            let shard = broker.store.shard_of(share);
            queued.add_group_queue(
                shard,
                GroupTarget { share: share.into(), qos: *qos, limits, holder: None, incarnation: 0 },
            );
            true
        }
        Some(_) => false,
    };
    forward::forward_to_other_nodes(broker, &source, std::mem::take(&mut queued.forward_targets), 0);
    queued.into_ops(&source, now, ops);
    taken
}

/// Offers a message to the members other than `leaving_member`, in turn.
fn offer_to_other_members(
    broker: &Broker,
    source: &MessageView<'_>,
    share: &Arc<str>,
    leaving_member: Option<u64>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let message = source.message();
    let mut plan = broker.routes.router().plan(message.topic(), 0);
    remove_unauthorized_recipients(broker, &mut plan, message.topic());
    let remote_routes = broker.cluster.remote_routes(message.topic());
    let remote_members = RemoteMembers::for_share(remote_routes.as_deref(), share);
    let group = plan.groups.iter().find(|group| group.share == *share).and_then(|group| {
        // The route of the leaving member is usually already removed.
        let is_still_member = leaving_member.is_some_and(|leaving_member| {
            group.members.binary_search_by_key(&leaving_member, |member| member.id).is_ok()
        });
        let others =
            if is_still_member { group.only(|member| Some(member.id) != leaving_member) } else { group.clone() };
        Some(others).filter(|others| !others.members.is_empty())
    });
    match (group, remote_members.candidate_nodes().first()) {
        (Some(group), _) => {
            if source.qos > QoS::AtMostOnce && queue_limits(broker, share).is_some() {
                // The message was already accepted, so no queue limit applies.
                let (target, _) =
                    assign_to_queue_target(broker, source, &group, remote_members, QueueLimits::UNLIMITED);
                queued.add_group_queue(broker.store.shard_of(share), target);
                true
            } else {
                deliver_to_group(broker, source, &group, remote_members, true, queued)
            }
        }
        // All other members are on other nodes.
        (None, Some(incarnation)) => {
            queued.forward_targets.add(*incarnation, Some(share));
            true
        }
        (None, None) => false,
    }
}

fn member_and_first_unsent(broker: &Broker, shard: ShardId, session: SessionId) -> (u64, u64) {
    // Consult the store too, because the member may have been connected to another node.
    let stored = broker.store.lock(shard).session(session).map_or(0, Session::first_unsent);
    let subscriber = broker.routes.subscriber(shard, session);
    subscriber.map_or((0, stored), |subscriber| (subscriber.id, subscriber.first_unsent_sequence().max(stored)))
}

/// Whether an entry may go to another member. A QoS 2 message that was sent must stay with its client [MQTT-4.8.2-5].
fn may_change_member(entry: &Entry, first_unsent: u64) -> bool {
    !entry.pubrec_received && (entry.qos != QoS::ExactlyOnce || entry.sequence >= first_unsent)
}

/// Redistributes a message that reached an ending session after [`redistribute_queue`] had read the session's queue.
/// Every node sees such a message, so only the leader of the shard acts.
pub(crate) fn redistribute_late_message(
    broker: &Broker,
    (shard, session): (ShardId, SessionId),
    entry: Entry,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (leaving_member, sent) = member_and_first_unsent(broker, shard, session);
    if broker.cluster.leads_shard(shard)
        && may_change_member(&entry, sent)
        && let Entry { message, qos, share: Some(share), .. } = entry
    {
        redistribute_message(
            broker,
            &SharedInFlight { message, qos, share },
            Some(leaving_member),
            None,
            ops,
            broker.clock.now(),
        );
    }
}

/// Moves shared-subscription messages from a session's queue to the queues of their groups, a page at a time. A message
/// leaves one queue and enters the other in one submission.
///
/// A session has such messages if a hash strategy has chosen it, or if the groups had no queues when the messages were
/// published. `ends` means that the session is no longer a member. If `ends` is false, the session keeps the messages
/// that a hash strategy has assigned to it.
pub(crate) async fn redistribute_queue(broker: &Broker, shard: ShardId, session: SessionId, ends: bool) {
    if !broker.store.lock(shard).session(session).is_some_and(Session::may_have_shared) {
        return;
    }
    let (leaving_member, sent) = member_and_first_unsent(broker, shard, session);
    let mut from = 0;
    loop {
        let Ok(committer) = Committer::with_lease(broker).await else { continue };
        let read = broker.store.read_in_task(shard, move |store, tables| {
            let mut page = Vec::new();
            let end = store.read_queue(tables, session, from, MAX_PAGE_ENTRIES, MAX_PAGE_BYTES, &mut page)?;
            Ok((page, end, store.session(session).map_or(0, Session::next_sequence)))
        });
        let (page, end, next) = match read.await {
            Ok(read) => read,
            Err(error) => {
                return tracing::error!(%error, "cannot read a session's queue to redistribute shared messages");
            }
        };
        let now = broker.clock.now();
        let mut ops = Vec::new();
        let mut moved = Vec::new();
        let mut is_finished = end >= next || end <= from;
        for entry in page.iter().filter(|entry| may_change_member(entry, sent)) {
            let Some(share) = entry.share.as_ref().filter(|label| !share_label::is_topic_prefix(label)) else {
                continue;
            };
            if !ends && share_label::parse(share).is_some() {
                // A hash strategy assigned this entry, so it and all later entries were queued after shared
                // subscriptions got their own queues.
                is_finished = true;
                break;
            }
            let publication = (!broker.cluster.is_standalone()).then(|| {
                let number = REDISTRIBUTION_MARKER_BIT | entry.sequence;
                Publication::new((shard, session), number, &entry.message, true)
            });
            let message = Arc::clone(&entry.message);
            let share = Arc::clone(share);
            let shared = SharedInFlight { message, qos: entry.qos, share };
            if redistribute_message(broker, &shared, ends.then_some(leaving_member), publication, &mut ops, now) {
                moved.push(entry.sequence);
            }
        }
        if !broker.cluster.is_standalone() && !ops.is_empty() {
            // The target shards must have the messages before this shard removes them. A repetition is safe, because
            // shards ignore duplicates.
            if committer.commit(std::mem::take(&mut ops)).await.is_err() {
                continue;
            }
        }
        if !moved.is_empty() {
            ops.push((shard, Op::RemoveEntries { session, sequences: moved }));
            submit_housekeeping(broker, ops).await;
        }
        if is_finished {
            return;
        }
        from = end;
    }
}
