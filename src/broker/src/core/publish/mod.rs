//! Delivers a message to all recipients.
//!
//! Each recipient gets the message once: *live* (QoS 0, and transient sessions: straight into their outboxes) or
//! *queued* (one `Enqueue` operation per shard, naming all its matched sessions). A retained message is also stored
//! (one `Retain` operation). The caller submits the operations, together with any others that must become durable with
//! them.

pub(crate) mod admission;
pub(crate) mod delayed;
pub(crate) mod deleted_bridges;
pub(crate) mod forwarded;
pub(crate) mod internal;
pub(crate) mod record;

use crate::Broker;
use crate::access::rights::may_receive_on_other_node;
use crate::access::rules::TopicPublishRights;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::deliver::{forward, remove_unauthorized_recipients};
use crate::core::groups::affinity;
use crate::core::limits::reached::LimitReached;
use crate::core::message::MessageView;
use crate::core::outbound::send_state::AckReason;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::publish::admission::AdmissionReservations;
use crate::core::routes::route::Route;
use crate::core::topic_policies::TopicOptions;
use crate::core::{deliver, groups};
use crate::history::stream_catalog;
use crate::observe::sys_topics::is_reserved_topic;
use nightjar_base::{ShardId, Wall};
use nightjar_mqtt::{QoS, ReasonCode};
use nightjar_policy::{Policy, is_bridge};
use nightjar_proposals::Publication;
use nightjar_shard::{Op, Overflow, QueueKey, QueueOwner};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The result of routing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoutingOutcome {
    /// The message has at least one recipient.
    Matched,
    /// There are no subscribers.
    NoSubscribers,
    /// A limit was reached, so the publisher gets a refusal.
    Refused(LimitReached),
}

impl RoutingOutcome {
    /// The reason for the PUBACK or PUBREC.
    pub(crate) fn ack_reason(self) -> AckReason {
        match self {
            Self::Matched => ReasonCode::Success.into(),
            Self::NoSubscribers => ReasonCode::NoMatchingSubscribers.into(),
            Self::Refused(limit) => limit.into(),
        }
    }
}

/// Computes the route for new messages on `topic`. `publisher` is the publisher's subscriber ID, or 0 if it has none.
/// `publisher_key` is the hash of its client ID.
pub(crate) fn route_with_hashed_members(
    broker: &Broker,
    topic: &str,
    publisher: u64,
    publisher_key: Option<u64>,
) -> Route {
    let mut route = find_route(broker, topic, publisher);
    route.publisher_client_id_hash = publisher_key;
    affinity::assign_hashed_members(broker, &broker.limits.load(), &mut route);
    route
}

/// Like [`route_with_hashed_members`], but does not yet assign members to shared subscriptions with a hash strategy.
pub(crate) fn find_route(broker: &Broker, topic: &str, publisher: u64) -> Route {
    // Read the routes' version first: the list of recipients may be newer than the version, but never older.
    let version = broker.routes.version();
    let mut plan = broker.routes.router().plan(topic, publisher);
    if !matches!(broker.access.load().policy, Policy::Open)
        || broker.dynsec.directory.is_on()
        || broker.routes.has_restricted_clients.load(Ordering::SeqCst)
    {
        remove_unauthorized_recipients(broker, &mut plan, topic);
    }
    broker
        .edits
        .watches
        .observe_route(broker, topic, |subscriber| may_receive_on_other_node(broker, subscriber, topic));
    broker.loop_detection.reverse_bridges.remove_redundant_bridge(&mut plan, topic, publisher);
    let limits = broker.limits.load();
    let has_bridge_receiver = plan.receivers.iter().any(|receiver| receiver.handle.kind.get().is_bridge());
    let is_forwarded = plan.receivers.iter().any(|receiver| receiver.handle.kind.get().can_loop());
    let group_queues = plan.groups.iter().map(|group| groups::queue_limits(broker, &group.share)).collect();
    let deleted = broker.expected_bridges.deleted.load();
    let deleted_bridges: Box<[_]> =
        plan.receivers.extract_if(.., |receiver| deleted.contains(&receiver.handle.client_id)).collect();
    // An operation releases a reservation in each of its queues, so all must reserve if a deleted bridge does.
    let may_refuse = limits.may_refuse_messages()
        || !deleted_bridges.is_empty()
        || plan.receivers.iter().any(|receiver| is_refusing_bridge(broker, &receiver.handle));
    let name: Arc<str> = topic.into();
    Route {
        routes_version: version,
        publisher_subscriber_id: publisher,
        publisher_client_id_hash: None,
        topic_as_sent: Arc::clone(&name),
        topic: name,
        delay: None,
        options: TopicOptions::for_topic(&limits, topic),
        has_control_characters: false,
        foreign_prefix: None,
        hashed_member_labels: Vec::new(),
        publisher_hashes: crate::observe::topics::TopicPublisherHashes::default(),
        recipients: plan,
        deleted_bridges,
        recording_streams: stream_catalog::streams_recording_topic(broker, topic),
        // Clients must not publish below the prefix of a stream, because stream subscriptions have ordinary routes and
        // would receive the message.
        is_reserved_topic: is_reserved_topic(topic) || broker.stream_catalog.has_stream_prefix(topic),
        is_sparkplug_birth: crate::observe::births::is_sparkplug_birth_topic(topic),
        publish_rights: TopicPublishRights::ALL,
        group_queue_limits: group_queues,
        queues_offline_qos0: limits.queues_offline_qos0,
        may_refuse_messages: may_refuse,
        has_bridge_receiver,
        may_be_bridged: is_forwarded,
        remote_routes: broker.cluster.remote_routes(topic),
    }
}

/// Whether the subscriber is a bridge whose full queue refuses publishers. The policy comes from the session, because
/// this node's configuration may lack the bridge.
fn is_refusing_bridge(broker: &Broker, subscriber: &Subscriber) -> bool {
    subscriber.session.filter(|_| is_bridge(&subscriber.client_id)).is_some_and(|(shard, id)| {
        broker.store.lock(shard).session(id).is_some_and(|session| session.limits().policy == Overflow::Refuse)
    })
}

/// Where a message comes from, which decides what a limit does to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client, a bridge or an operator. A limit refuses the message.
    #[default]
    Publisher,
    /// The broker, as for a will or an event. Nobody could be refused, so full queues are skipped.
    Broker,
    /// A publisher that already has its acknowledgement, as for a delayed message. No limit applies.
    Acknowledged,
    /// The `$SYS` topics, whose current values are kept in memory instead of being retained.
    Statistics,
}

/// Accepts a message from any origin: admits it, retains it, delivers its live copies, and appends the operations for
/// its queues to `ops`. It is always inlined, because a call would cost 3 % more instructions per message.
#[inline(always)]
pub(crate) fn accept(
    broker: &Broker,
    source: &mut MessageView<'_>,
    route: &Route,
    origin: Origin,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> RoutingOutcome {
    source.skip_full_queues = origin == Origin::Broker;
    let admitted = match origin {
        Origin::Acknowledged => admission::find_members_with_room(broker, source, route),
        _ => match admission::admit(broker, source, route) {
            Ok(admitted) => admitted,
            Err(limit) => return RoutingOutcome::Refused(limit),
        },
    };
    if source.updates_retained() && origin != Origin::Statistics {
        match admission::admit_retained_message(broker, source) {
            Ok(()) => return retain_and_deliver(broker, source, route, admitted, ops, now),
            Err(limit) if origin == Origin::Publisher && !source.is_retained_by_policy => {
                admission::release_reservations(broker, admitted);
                return RoutingOutcome::Refused(limit);
            }
            // The message is delivered without being retained.
            Err(_) => source.is_retained_by_policy = false,
        }
    }
    deliver_admitted(broker, source, route, admitted, ops, now)
}

/// Delivers live copies of an admitted message, and appends the operations for queues to `ops`.
fn deliver_admitted(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    admitted: AdmissionReservations,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> RoutingOutcome {
    if route.is_empty() {
        return RoutingOutcome::NoSubscribers;
    }
    let mut queued = QueuedDeliveries::new(now);
    (queued.queues_offline_qos0, queued.skips_live_subscribers) =
        (route.queues_offline_qos0, !should_deliver_live(broker, source));
    if route.may_be_bridged && !queued.skips_live_subscribers {
        broker.loop_detection.reverse_bridges.track_routed_message(route, source, &broker.clock);
    }
    queued.was_admitted = route.may_refuse_messages && source.qos > QoS::AtMostOnce && !source.skip_full_queues;
    // A QoS 0 copy is never refused. If the copy is queued, it still needs a reservation, and later messages must not
    // overtake it.
    let may_queue_qos0 = (route.queues_offline_qos0 || route.may_refuse_messages)
        && (source.qos == QoS::AtMostOnce || route.has_session_at_qos0());
    let reserves_one_by_one = (route.may_refuse_messages && source.skip_full_queues) || may_queue_qos0;
    if admitted.has_queue_reservations() || reserves_one_by_one || !route.deleted_bridges.is_empty() {
        queued.reservation_token = broker.store.reservation_token();
    }
    let by_reference = route.recipients.receivers.len() + route.recipients.groups.len() > 1;
    let (receivers, members) =
        route.recipients.receivers.split_at(route.recipients.receivers.len() - route.hashed_member_labels.len());
    for receiver in receivers {
        deliver::to_subscriber(broker, source, receiver, None, by_reference, &mut queued);
    }
    for member in members.iter().zip(&route.hashed_member_labels) {
        affinity::deliver_to_hashed_member(broker, source, member, by_reference, &mut queued);
    }
    for bridge in &route.deleted_bridges {
        deleted_bridges::queue_or_count(broker, source, bridge, &mut queued);
    }
    let mut has_recipients = !route.recipients.receivers.is_empty()
        || !route.deleted_bridges.is_empty()
        || !admitted.group_targets.is_empty();
    // `admitted.group_targets` has the same order as `route.recipients.groups`.
    let mut admitted_groups = admitted.group_targets.iter().peekable();
    for group in &route.recipients.groups {
        if admitted_groups.next_if(|(_, target)| target.share == group.share).is_some() {
            continue;
        }
        let remote_members = RemoteMembers::for_share(route.remote_routes.as_deref(), &group.share);
        has_recipients |= groups::deliver_to_group(broker, source, group, remote_members, by_reference, &mut queued);
    }
    for (shard, target) in admitted.group_targets {
        let queue_key = || QueueKey::Group(Arc::clone(&target.share));
        let has_room = !(reserves_one_by_one && !queued.was_admitted && target.holder.is_none())
            || deliver::reserve_queue_space(broker, source, shard, &queue_key(), QueueOwner::Group(target.limits), 0);
        if has_room {
            queued.add_group_queue(shard, target);
        }
    }
    if let Some(remote_routes) = &route.remote_routes {
        has_recipients |=
            forward::add_forward_targets(broker, remote_routes, &route.recipients.groups, &mut queued.forward_targets);
    }
    if !queued.forward_targets.is_empty() {
        forward::forward_to_other_nodes(broker, source, std::mem::take(&mut queued.forward_targets), 0);
    }
    if !route.recording_streams.is_empty() {
        record::record_in_streams(broker, source, &route.recording_streams, &mut queued, ops);
        has_recipients = true;
    }
    if !queued.is_empty() {
        queued.into_ops(source, now, ops);
    }
    if has_recipients { RoutingOutcome::Matched } else { RoutingOutcome::NoSubscribers }
}

/// Appends the operation that sets or deletes the topic's retained message [MQTT-3.3.1-5], [MQTT-3.3.1-6].
fn append_retain_op(broker: &Broker, source: &MessageView<'_>, ops: &mut Vec<(ShardId, Op)>, now: Wall) {
    let message = Arc::clone(source.message());
    let shard = broker.store.shard_of(message.topic());
    let op = match source.publication {
        Some(Publication { id, digest, .. }) => Op::RetainOnce { id, digest, message, now },
        None => Op::Retain { message, now },
    };
    ops.push((shard, op));
}

/// Retains a message and delivers it. The message is submitted to the store first, and `route` is then computed again
/// if the subscriptions have changed. A client that subscribes meanwhile gets the message either live or as retained.
fn retain_and_deliver(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    admitted: AdmissionReservations,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> RoutingOutcome {
    let _delivering = broker.routes.retained_delivery_lock.read();
    let mut retained = Vec::with_capacity(1);
    append_retain_op(broker, source, &mut retained, now);
    // Defer the write, so that the messages of one read share a sync. A caller that waits for durability causes that
    // sync.
    broker.store.submit_deferred(&mut retained);
    if route.routes_version == broker.routes.version() {
        return deliver_admitted(broker, source, route, admitted, ops, now);
    }
    admission::release_reservations(broker, admitted);
    let route =
        route_with_hashed_members(broker, &route.topic, route.publisher_subscriber_id, route.publisher_client_id_hash);
    // The message is already accepted, even if a queue has filled up since.
    let admitted = admission::admit(broker, source, &route)
        .unwrap_or_else(|_| admission::find_members_with_room(broker, source, &route));
    deliver_admitted(broker, source, &route, admitted, ops, now)
}

/// Whether this node's live subscribers should get the message. Returns false for a recent duplicate.
#[inline]
fn should_deliver_live(broker: &Broker, source: &MessageView<'_>) -> bool {
    source.publication.is_none() || broker.cluster.recent_publications.record_unless_duplicate(source.publication)
}
