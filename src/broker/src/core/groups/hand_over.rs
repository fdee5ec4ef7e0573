//! Moves a group's in-memory queue to the store or to another node, all at once and in order. The messages were already
//! accepted, so no limit applies.

use crate::Broker;
use crate::core::cluster::forward_targets::{ALREADY_QUEUED_FLAG, ForwardTargets};
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::deliver::{forward, held};
use crate::core::drop_reason::DropReason;
use crate::core::groups::redistribute::redistribute_message;
use crate::core::groups::stored_queue::queue_limits_with;
use crate::core::message::MessageView;
use crate::core::outbound::local_group::progress::QueueStallDetector;
use crate::core::outbound::local_group::transits::Transit;
use crate::core::outbound::local_group::{BacklogLocation, LocalGroup};
use crate::core::outbound::send_state::SharedInFlight;
use crate::core::outbound::transient_queue::{TransientMessage, TransientQueue};
use crate::core::outbound::{lanes, share_label};
use crate::observe::reporting::report_group_drop;
use nightjar_base::Wall;
use nightjar_shard::{GroupTarget, QueueLimits};
use std::sync::Arc;

/// How many milliseconds a message may wait for this node's members of a shared subscription before it is offered to
/// the members on other nodes.
const MAX_STALL_MS: u64 = 1_000;

fn message_view_of(entry: &TransientMessage, now: Wall) -> MessageView<'_> {
    let mut source = MessageView::from_message(&entry.message, now);
    source.qos = entry.qos;
    source
}

/// Returns the messages of an ended connection to their shared subscriptions. Many connections may end together, so
/// dispatch is deferred and batched. Shared subscriptions with a hash strategy reassign their messages at once.
pub(crate) fn return_to_groups(broker: &Broker, mut messages: Vec<SharedInFlight>) {
    let now = broker.clock.now();
    let mut ops = Vec::new();
    for keyed in messages.extract_if(.., |message| share_label::parse(&message.share).is_some()) {
        redistribute_message(broker, &keyed, None, None, &mut ops, now);
    }
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
    messages.sort_by(|one, other| one.share.cmp(&other.share));
    for group_messages in messages.chunk_by(|one, next| one.share == next.share) {
        let share = &group_messages[0].share;
        let group = broker.groups.get_or_create(share, broker.store.shard_of(share));
        group.requeue_returned_messages(group_messages);
        lanes::request_dispatch(&broker.backlog_reader, &group);
    }
}

/// Removes and returns all messages of a shared subscription's in-memory queue. Expired messages are dropped.
fn take_all_unexpired(
    broker: &Broker,
    group: &LocalGroup,
    queue: &mut TransientQueue,
    now: Wall,
) -> Vec<TransientMessage> {
    let is_unexpired = |TransientMessage { message, .. }: &TransientMessage| {
        let is_expired = message.is_expired(broker.trusted_time.now_for_expiry(message.expires, now));
        if is_expired {
            report_group_drop(broker, &group.share, DropReason::Expired, message.topic_bytes());
        }
        !is_expired
    };
    std::mem::take(queue).into_messages().filter(is_unexpired).collect()
}

/// Moves a shared subscription's in-memory messages to its stored queue. On return, the messages are submitted to the
/// store, either by this thread or by another one.
pub(super) fn move_to_store(broker: &Broker, group: &Arc<LocalGroup>) {
    if !group.has_backlog_in(BacklogLocation::Memory) {
        return;
    }
    let mut queue = group.memory_queue.lock();
    let now = broker.clock.now();
    let mut ops = Vec::new();
    for entry in take_all_unexpired(broker, group, &mut queue, now) {
        // These messages were already accepted, so they are stored without limits. The stored queue does not stay
        // unlimited, because each new message sets the queue's limits again.
        let share = Arc::clone(&group.share);
        let limits = QueueLimits::UNLIMITED;
        let mut queued = QueuedDeliveries::new(now);
        queued
            .add_group_queue(group.shard, GroupTarget { share, qos: entry.qos, limits, holder: None, incarnation: 0 });
        queued.into_ops(&message_view_of(&entry, now), now, &mut ops);
    }
    let mut round = group.dispatch_round.lock();
    round.stall_detector = QueueStallDetector::default();
    if !ops.is_empty() {
        held::submit_and_track_move(broker, group, &mut round, ops, Transit::default());
    }
    group.clear_backlog(BacklogLocation::Memory);
}

/// Passes the in-memory messages to other members after the last local member has left.
pub(super) fn hand_over_memory_queue(broker: &Broker, group: &Arc<LocalGroup>) {
    if !group.has_backlog_in(BacklogLocation::Memory) {
        return;
    }
    let members = broker.routes.members_of(&group.share);
    // Messages that are being moved to the store will create a stored queue. The remaining messages must follow them
    // there, because forwarding would interleave the two sets.
    if group.has_backlog_in(BacklogLocation::Transit)
        || queue_limits_with(broker, &group.share, members.as_ref()).is_some()
    {
        return move_to_store(broker, group);
    }
    if members.is_some() {
        // A transient member is about to join.
        return;
    }
    let mut queue = group.memory_queue.lock();
    let now = broker.clock.now();
    if broker.routes.members_of(&group.share).is_some() {
        // A member has joined meanwhile, and messages may have been accepted for it.
        return;
    }
    let messages = take_all_unexpired(broker, group, &mut queue, now);
    group.dispatch_round.lock().stall_detector = QueueStallDetector::default();
    group.clear_backlog(BacklogLocation::Memory);
    // Forward under the lock, so that the messages arrive in order.
    messages.iter().for_each(|entry| forward_to_remote_member(broker, group, &message_view_of(entry, now)));
}

fn forward_to_remote_member(broker: &Broker, group: &LocalGroup, source: &MessageView<'_>) {
    let routes = broker.cluster.remote_routes(source.message().topic());
    let Some(incarnation) = RemoteMembers::for_share(routes.as_deref(), &group.share).candidate_nodes().first() else {
        return;
    };
    let mut targets = ForwardTargets::default();
    targets.add(*incarnation, Some(&group.share));
    forward::forward_to_other_nodes(broker, source, targets, ALREADY_QUEUED_FLAG);
}

/// Moves a stalled in-memory queue to the store, where the members of all nodes can consume it.
pub(super) fn move_if_stalled(broker: &Broker, group: &Arc<LocalGroup>) {
    if broker.cluster.is_standalone() || broker.resource_pressure.is_disk_low() {
        return;
    }
    let Some(oldest) = group.oldest_in_memory() else { return };
    let stalled_for = group.dispatch_round.lock().stall_detector.update_stall_ms(&oldest, broker.clock.tick());
    let has_others = || {
        let routes = broker.cluster.remote_routes(oldest.topic());
        !RemoteMembers::for_share(routes.as_deref(), &group.share).responsive_nodes().is_empty()
    };
    if stalled_for >= MAX_STALL_MS && has_others() {
        move_to_store(broker, group);
    }
}
