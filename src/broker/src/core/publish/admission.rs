//! Admission: checks that every queue has room for a message before the message is delivered.
//!
//! A refused message therefore changes nothing. An admitted message keeps its reservations, however many messages
//! arrive concurrently ([`nightjar_shard::Shard::reserve`]).

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver::{QUEUE_ENTRY_MEMORY_BYTES, size_in_queue, stays_in_memory};
use crate::core::groups;
use crate::core::groups::dispatch;
use crate::core::limits::overload;
use crate::core::limits::overload::AllocationKind;
use crate::core::limits::reached::LimitReached;
use crate::core::message::MessageView;
use crate::core::outbound::bridge_queue::effective_total_limits;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::drops::RecentDrops;
use crate::core::outbound::local_group::GroupMembers;
use crate::core::routes::route::Route;
use crate::observe::reporting::{ClientEvent, report, report_group_drops};
use crate::observe::sys_topics::is_presence_topic;
use nightjar_base::ShardId;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{GroupTarget, Overflow, QueueKey, QueueLimits, QueueOwner};
use nightjar_store::{Durability, Full};
use std::sync::Arc;

/// The queue space and send-window slots that are reserved for a message that has passed the limits.
#[derive(Default)]
pub(crate) struct AdmissionReservations {
    /// The shared subscriptions that have a stored queue, each with the member that has room for the message, if any.
    pub(crate) group_targets: Vec<(ShardId, GroupTarget)>,
    /// The chosen members that are connected to this node, each with the packet identifier reserved for the message.
    members_and_packet_ids: Vec<(Arc<ClientHandle>, u16)>,
    queue_reservations: Vec<(ShardId, QueueKey, u64)>,
}

impl AdmissionReservations {
    /// Whether queue space was reserved.
    pub(crate) fn has_queue_reservations(&self) -> bool {
        !self.queue_reservations.is_empty()
    }
}

/// Reserves space for a QoS 1 or 2 message in every queue that must store it.
///
/// # Errors
/// When a limit leaves no room. Nothing is reserved then, and the caller must refuse the message.
#[inline(always)]
pub(super) fn admit(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
) -> Result<AdmissionReservations, LimitReached> {
    // Most messages need neither a reservation nor a group member.
    let needs_no_admission = || {
        route.group_queue_limits.iter().all(Option::is_none)
            && source.pending_group_queues.is_empty()
            && !route.may_refuse_messages
            && !broker.resource_pressure.is_disk_low()
            && !stays_in_memory(broker, source)
    };
    if source.qos == QoS::AtMostOnce || needs_no_admission() {
        return Ok(AdmissionReservations::default());
    }
    try_admit(broker, source, route).inspect_err(|limit| limit.count_refused_message())
}

/// Whether the message is a QoS 2 retransmission that a shard has already accepted. Limits must not refuse such a
/// message. A refusal ends the exchange, so if the client missed the refusal, its next retransmission would be
/// delivered as a new message.
pub(super) fn is_accepted_retransmission(broker: &Broker, source: &MessageView<'_>) -> bool {
    source.publication.filter(|publication| publication.again).is_some_and(|publication| {
        (0..broker.store.shard_count()).any(|shard| broker.store.lock(ShardId(shard)).has_publication(publication.id))
    })
}

fn try_admit(broker: &Broker, source: &MessageView<'_>, route: &Route) -> Result<AdmissionReservations, LimitReached> {
    if is_accepted_retransmission(broker, source) {
        return Ok(find_members_with_room(broker, source, route));
    }
    if broker.resource_pressure.is_disk_low()
        && source.qos > QoS::AtMostOnce
        && route.has_stored_queues()
        && !source.skip_full_queues
    {
        return Err(LimitReached::Disk);
    }
    let is_queued = || source.qos > QoS::AtMostOnce && !source.skip_full_queues && route.has_stored_queues();
    if stays_in_memory(broker, source) && is_queued() {
        let bytes = source.publish_parts().payload.len() + route.receiver_count() * QUEUE_ENTRY_MEMORY_BYTES;
        if !overload::has_memory_for(broker, AllocationKind::Subscription, bytes) {
            return Err(LimitReached::Memory);
        }
    }
    let mut admitted = find_members_with_room(broker, source, route);
    if route.may_refuse_messages
        && source.qos > QoS::AtMostOnce
        && !source.skip_full_queues
        && let Err(limit) = reserve_in_all_queues(broker, source, route, &mut admitted)
    {
        release_reservations(broker, admitted);
        return Err(limit);
    }
    Ok(admitted)
}

/// Finds a member with room in each shared subscription, for a QoS 1 or 2 message that cannot be refused.
pub(super) fn find_members_with_room(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
) -> AdmissionReservations {
    let mut admitted = AdmissionReservations::default();
    if source.qos == QoS::AtMostOnce {
        return admitted;
    }
    for (group, limits) in groups_with_limits(broker, source, route) {
        if let Some(limits) = limits {
            let remote_members = RemoteMembers::for_share(route.remote_routes.as_deref(), &group.share);
            let (target, member) = groups::assign_to_queue_target(broker, source, group, remote_members, limits);
            admitted.members_and_packet_ids.extend(member);
            admitted.group_targets.push((broker.store.shard_of(&group.share), target));
        }
    }
    admitted
}

/// The shared subscriptions of a route, each with its queue limits if the message goes through the store. A message
/// must also use the store while earlier messages of its publisher are pending there, because they may have used
/// another route.
fn groups_with_limits<'a>(
    broker: &'a Broker,
    source: &'a MessageView<'_>,
    route: &'a Route,
) -> impl Iterator<Item = (&'a GroupMembers, Option<QueueLimits>)> {
    let groups = route.recipients().groups.iter().zip(&route.group_queue_limits);
    let room = |share| groups::stored_queue_limits(broker, broker.routes.members_of(share).as_ref());
    let limits_if_pending =
        move |group: &'a GroupMembers| source.pending_group_queue(&group.share).map(|_| room(&group.share));
    groups.map(move |(group, limits)| (group, limits.or_else(|| limits_if_pending(group))))
}

fn reserve_in_all_queues(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    admitted: &mut AdmissionReservations,
) -> Result<(), LimitReached> {
    let limits = broker.limits.load();
    let total_limits = effective_total_limits(broker);
    if limits.transient_queue.policy == Overflow::Refuse {
        let in_memory = groups_with_limits(broker, source, route).filter(|(_, queue)| queue.is_none());
        for (group, members) in in_memory.filter_map(|(members, _)| Some((broker.groups.get(&members.share)?, members)))
        {
            let now = broker.clock.now();
            let mut drops = RecentDrops::default();
            let room = group.check_memory_queue_room(source, &limits.transient_queue, now, &mut drops);
            report_group_drops(broker, &group.share, drops);
            if let Err(quantity) = room
                && dispatch::find_caught_up_member(broker, source, &group, members, false, |_, _, _| ()).is_none()
            {
                report(broker, ClientEvent::QueueRefusedPublisher { queue: &group.share });
                return Err(LimitReached::for_transient_queue(quantity));
            }
        }
    }
    for receiver in route.recipients().receivers.iter().filter(|receiver| receiver.qos > QoS::AtMostOnce) {
        let Some((shard, session)) = receiver.handle.session else { continue };
        let bytes = size_in_queue(source, receiver.identifiers.as_slice().len());
        let queue_key = QueueKey::Session(session);
        if let Err(full) =
            broker.store.reserve(shard, &queue_key, receiver.handle.as_queue_owner(), bytes, &total_limits)
        {
            return Err(report_full_queue(broker, &receiver.handle.client_id, full));
        }
        admitted.queue_reservations.push((shard, queue_key, bytes));
    }
    for (shard, group) in admitted.group_targets.iter().filter(|(_, group)| group.holder.is_none()) {
        let queue_key = QueueKey::Group(Arc::clone(&group.share));
        let bytes = size_in_queue(source, 0);
        let reserved = broker.store.reserve(*shard, &queue_key, QueueOwner::Group(group.limits), bytes, &total_limits);
        reserved.map_err(|full| report_full_queue(broker, &group.share, full))?;
        admitted.queue_reservations.push((*shard, queue_key, bytes));
    }
    Ok(())
}

/// Returns the limit that a full queue has reached. If it is a per-queue limit, also reports the client or shared
/// subscription `name`.
#[cold]
fn report_full_queue(broker: &Broker, name: &str, full: Full) -> LimitReached {
    let limit = LimitReached::from(full);
    if limit.is_per_queue() {
        report(broker, ClientEvent::QueueRefusedPublisher { queue: name });
    }
    limit
}

/// Releases the reservations of a message that will not be published.
pub(super) fn release_reservations(broker: &Broker, admitted: AdmissionReservations) {
    for (shard, queue_key, bytes) in admitted.queue_reservations {
        broker.store.cancel(shard, &queue_key, bytes);
    }
    for (member, packet_id) in admitted.members_and_packet_ids {
        member.cancel_shared_reservation(packet_id);
    }
}

/// Reserves room for a retained message. On success, the caller must submit the message.
///
/// # Errors
/// When a limit is reached. Deleting a retained message always succeeds.
pub(super) fn admit_retained_message(broker: &Broker, source: &MessageView<'_>) -> Result<(), LimitReached> {
    if is_accepted_retransmission(broker, source) {
        return Ok(());
    }
    try_admit_retained(broker, source.message()).inspect_err(|limit| limit.count_refused_message())
}

fn try_admit_retained(broker: &Broker, message: &Message) -> Result<(), LimitReached> {
    let total_limits = broker.limits.load().total_storage_limits();
    let lacks_memory = !overload::has_memory_for(broker, AllocationKind::RetainedTopic, message.size());
    let lacks_disk = broker.resource_pressure.is_disk_low();
    if (lacks_memory || lacks_disk) && !message.payload().is_empty() {
        let shard = broker.store.lock(broker.store.shard_of(message.topic()));
        // With memory durability, the table rows use memory too.
        let is_in_memory = broker.store.durability() == Durability::Memory;
        if lacks_memory && (shard.grows_retained(message) || (is_in_memory && shard.enlarges_retained(message))) {
            return Err(LimitReached::Memory);
        }
        if lacks_disk && !shard.has_retained(message.topic()) {
            return Err(LimitReached::Disk);
        }
    }
    let is_limited = total_limits.retained != u64::MAX || total_limits.retained_bytes != u64::MAX;
    if is_limited
        && broker.store.reserve_retained(message, &total_limits).is_err()
        && !is_presence_topic(message.topic())
    {
        // The limits apply to the messages of clients, so presence topics do not count.
        broker.store.reserve_retained(message, &broker.presence_topics.raise_retained_limits(total_limits))?;
    }
    Ok(())
}
