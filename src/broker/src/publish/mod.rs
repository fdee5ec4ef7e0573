//! Delivers a message to all recipients.
//!
//! Each recipient gets it once: *live* (QoS 0, and transient sessions: straight into their outboxes) or *queued* (one
//! `Enqueue` operation per shard, naming all its matched sessions). A retained message is also stored (one `Retain`
//! operation). The caller submits the operations, together with others that must become durable with them.

pub(crate) mod admission;
pub(crate) mod internal;
pub(crate) mod queued;

use crate::Broker;
use crate::access::MayPublish;
use crate::limits::reached::LimitReached;
use crate::message::MessageView;
use crate::outbound::bridge_queue::BridgeQueuePolicy;
use crate::outbound::client::ClientHandle;
use crate::outbound::send_state::{AckReason, DeliveryOptions};
use crate::outbound::subscriber::Subscriber;
use crate::publish::admission::Admitted;
use crate::publish::queued::QueuedDeliveries;
use crate::routes::route::Route;
use crate::sys_topics::is_reserved_topic;
use nightjar_base::{Position, SessionId, ShardId, Wall};
use nightjar_mqtt::{QoS, ReasonCode};
use nightjar_policy::Policy;
use nightjar_proposals::Publication;
use nightjar_router::{Recipient, Recipients};
use nightjar_shard::{Op, QueueKey, QueueOwner};
use nightjar_store::Store;
use std::sync::Arc;

/// The result of routing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It is on its way to at least one subscriber.
    Matched,
    /// There are no subscribers.
    NoSubscribers,
    /// A limit leaves no room for it, and its publisher must be told.
    Refused(LimitReached),
}

impl Outcome {
    /// The reason of PUBACK and PUBREC.
    pub(crate) fn reason(self) -> AckReason {
        match self {
            Self::Matched => ReasonCode::Success.into(),
            Self::NoSubscribers => ReasonCode::NoMatchingSubscribers.into(),
            Self::Refused(limit) => limit.into(),
        }
    }
}

impl Broker {
    /// The route of `topic` for messages of `publisher` (a subscriber's id, or 0).
    pub(crate) fn route(&self, topic: &str, publisher: u64) -> Route {
        // Before the plan is drawn: it may be newer than that, never older.
        let version = self.routes.version();
        let mut plan = self.routes.router().plan(topic, publisher);
        if !matches!(self.access.load().policy, Policy::Open) || self.dynsec.directory.is_on() {
            remove_unauthorized(&mut plan, topic);
        }
        self.loops.reverse_bridges.keep_one_way(&mut plan, topic, publisher);
        let limits = self.limits.load();
        let has_bridge_receiver = plan.receivers.iter().any(|receiver| receiver.handle.is_bridge_connection());
        let has_queues = self.cluster.has_group_queues();
        let group_queues = plan.groups.iter().map(|group| self.group_queue(&group.share)).collect();
        Route {
            version,
            publisher,
            topic: topic.into(),
            source: crate::topics::Publisher::default(),
            plan,
            is_reserved_topic: is_reserved_topic(topic),
            may_publish: MayPublish::ALL,
            group_queues,
            queue_qos0: limits.queue_qos0,
            may_reserve: has_queues,
            has_digests: self.cluster.knows_identifiers(),
            may_refuse: has_queues && limits.may_refuse(),
            has_bridge_receiver,
            remote_routes: self.cluster.remote_routes(topic),
        }
    }

    /// Routes one message: delivers live copies, and appends the operations for queues to `ops`.
    pub(crate) fn deliver(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) -> Outcome {
        match self.admit(source, route) {
            Ok(admitted) => self.deliver_admitted(source, route, admitted, ops, now),
            Err(limit) => Outcome::Refused(limit),
        }
    }

    /// The same for an admitted message.
    pub(crate) fn deliver_admitted(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        admitted: Admitted,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) -> Outcome {
        if route.is_empty() {
            return Outcome::NoSubscribers;
        }
        let mut queued = QueuedDeliveries::at(now);
        (queued.queue_qos0, queued.skip_live) = (route.queue_qos0, !self.is_live_only(source));
        let reserves_one_by_one = (route.may_refuse && source.skip_full_queues)
            || (route.may_reserve && route.queue_qos0 && source.qos == QoS::AtMostOnce);
        if admitted.is_reserved() || reserves_one_by_one {
            queued.reservation_token = self.store.reservation_token();
        }
        let by_reference = route.plan.receivers.len() + route.plan.groups.len() > 1;
        for receiver in &route.plan.receivers {
            self.deliver_to(source, receiver, None, by_reference, &mut queued);
        }
        let mut taken = !route.plan.receivers.is_empty() || !admitted.groups.is_empty();
        for group in &route.plan.groups {
            if admitted.groups.iter().any(|(_, target)| target.share == group.share) {
                continue;
            }
            let remote_members = route.remote_routes.as_ref().map_or(&[][..], |routes| routes.group(&group.share));
            taken |= self.deliver_to_group(source, group, remote_members, by_reference, &mut queued);
        }
        for (shard, target) in admitted.groups {
            let place = || QueueKey::Group(Arc::clone(&target.share));
            let has_room = !(reserves_one_by_one && target.holder.is_none())
                || self.reserve_one(source, shard, &place(), QueueOwner::Group(target.limits), 0);
            if has_room {
                queued.add_group(shard, target);
            }
        }
        if let Some(remote_routes) = &route.remote_routes {
            taken |= self.add_cluster_targets(remote_routes, &route.plan.groups, &mut queued.forward_targets);
        }
        self.forward(source, std::mem::take(&mut queued.forward_targets), 0);
        queued.into_ops(source, now, ops);
        if taken { Outcome::Matched } else { Outcome::NoSubscribers }
    }

    /// Delivers to one subscriber. Returns false if the subscriber is absent and has no queue for it.
    pub(crate) fn deliver_to(
        &self,
        source: &MessageView<'_>,
        receiver: &Recipient<Arc<Subscriber>>,
        share: Option<&Arc<str>>,
        by_reference: bool,
        queued: &mut QueuedDeliveries,
    ) -> bool {
        let subscriber = &receiver.handle;
        let qos = subscriber.copy_qos(source.qos.min(receiver.qos), source.retain);
        let identifiers = receiver.identifiers.as_slice();
        let retain = source.retain && receiver.retain_as_published;
        if qos > QoS::AtMostOnce
            && let Some(session) = subscriber.session
        {
            if source.retain
                && !source.is_outdated
                && let Some(client) = &*subscriber.client()
            {
                let mut state = client.lock();
                state.record_live_retained(source.message(), &self.store);
                if state.close.is_some() {
                    drop(state);
                    client.close_now();
                }
            }
            self.queue_for(source, subscriber, session, DeliveryOptions { qos, retain, identifiers, share }, queued);
            return true;
        }
        if queued.queue_qos0 && queued.reservation_token != 0 && self.waits_for_older(subscriber) {
            if let Some(session) = subscriber.session {
                let options = DeliveryOptions { qos, retain, identifiers, share };
                self.queue_for(source, subscriber, session, options, queued);
            }
            return true;
        }
        let current = subscriber.client();
        let Some(client) = &*current else {
            // `deliver_to` looks at the connection again.
            drop(current);
            if let Some(incarnation) = subscriber.remote_incarnation() {
                queued.forward_targets.add(incarnation, share);
                return true;
            }
            // [MQTT-3.1.2-5]: queueing QoS 0 for an absent session is the server's choice. A bridge that wants the retain
            // flag wants to know of each change.
            let keeps = queued.queue_qos0
                || (retain && subscriber.is_bridge_connection())
                || subscriber.bridge_queue_policy().is_some_and(BridgeQueuePolicy::keeps_qos0);
            if let (Some(session), true) = (subscriber.session, keeps) {
                let options = DeliveryOptions { qos, retain, identifiers, share };
                self.queue_for(source, subscriber, session, options, queued);
                return true;
            }
            return false;
        };
        queued.skip_live
            || deliver_live(
                client,
                source,
                &DeliveryOptions { qos, retain, identifiers, share },
                by_reference,
                &self.store,
            )
    }

    /// Puts a message into the queue of a session, if there is room. Where the publisher can be told, that was checked
    /// before.
    fn queue_for(
        &self,
        source: &MessageView<'_>,
        subscriber: &Subscriber,
        session: (ShardId, SessionId),
        options: DeliveryOptions<'_>,
        queued: &mut QueuedDeliveries,
    ) {
        let asked_before = source.qos > QoS::AtMostOnce && !source.skip_full_queues;
        if queued.reservation_token == 0 || asked_before || {
            let (place, identifiers) = (QueueKey::Session(session.1), options.identifiers.len());
            self.reserve_one(source, session.0, &place, subscriber.as_queue_owner(), identifiers)
        } {
            if options.qos == QoS::AtMostOnce {
                subscriber.note_queued_qos0();
            }
            queued.add(subscriber, session, options);
        }
    }

    /// Whether older messages of QoS 0 wait for a connected session, so that a new one must not overtake them [MQTT-4.6.0-5].
    fn waits_for_older(&self, subscriber: &Subscriber) -> bool {
        let Some((shard, session)) = subscriber.session else { return false };
        let Some(reached) = subscriber.client().as_ref().map(|client| client.lock().out.next()) else { return false };
        let shard = self.store.lock(shard);
        subscriber.expects_qos0(shard.reserved_for(session) > 0)
            || shard.session(session).is_some_and(|of| of.may_have_qos0_from(reached))
    }

    /// Appends the op that makes this the topic's retained message, or removes it [MQTT-3.3.1-5], [MQTT-3.3.1-6].
    pub(crate) fn retain(&self, source: &MessageView<'_>, ops: &mut Vec<(ShardId, Op)>, now: Wall) {
        let message = Arc::clone(source.message());
        let shard = self.store.shard_of(message.topic());
        let op = match source.publication {
            Some(Publication { id, digest, .. }) => Op::RetainOnce { id, digest, message, now },
            None => Op::Retain { message, now },
        };
        ops.push((shard, op));
    }

    /// Makes this the topic's retained message and delivers it. Submitted first and routed after, so that a subscriber
    /// that comes in between finds it among the retained messages.
    pub(crate) fn deliver_retained(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        admitted: Admitted,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) -> (Outcome, Position) {
        let _delivering = self.routes.retained_deliveries.read();
        let mut retained = Vec::with_capacity(1);
        self.retain(source, &mut retained, now);
        let position = self.store.submit(&mut retained, None);
        (self.deliver_on_newest_route(source, route, admitted, ops, now), position)
    }

    /// Delivers a retained message. A client that has subscribed since `route` was drawn gets it too.
    pub(super) fn deliver_on_newest_route(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        admitted: Admitted,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) -> Outcome {
        if route.version == self.routes.version() {
            return self.deliver_admitted(source, route, admitted, ops, now);
        }
        self.withdraw(admitted);
        let route = self.route(&route.topic, route.publisher);
        // It was accepted, even if a queue has become full since.
        let admitted = self.admit(source, &route).unwrap_or_else(|_| self.find_members(source, &route));
        self.deliver_admitted(source, &route, admitted, ops, now)
    }
}

/// Removes recipients without the right to receive messages on `topic`.
pub(crate) fn remove_unauthorized(plan: &mut Recipients<Arc<Subscriber>>, topic: &str) {
    let permitted = |receiver: &Recipient<Arc<Subscriber>>| receiver.handle.is_for(topic);
    plan.receivers.retain(permitted);
    for group in &mut plan.groups {
        if !group.members.iter().all(permitted) {
            group.members = group.members.iter().filter(|member| permitted(member)).cloned().collect();
        }
    }
    plan.groups.retain(|group| !group.members.is_empty());
}

/// Appends one copy to a connected client's outbox or queue.
pub(crate) fn deliver_live(
    client: &Arc<ClientHandle>,
    source: &MessageView<'_>,
    options: &DeliveryOptions<'_>,
    by_reference: bool,
    store: &Store,
) -> bool {
    let mut state = client.lock();
    if state.is_over() {
        return false;
    }
    let sent = state.deliver(source, options, by_reference);
    // A message that was neither sent nor queued is left for the replay to find.
    if source.retain && !source.is_outdated && (sent || options.qos > QoS::AtMostOnce) {
        state.record_live_retained(source.message(), store);
    }
    if sent {
        client.schedule(&mut state);
    }
    if state.close.is_some() {
        drop(state);
        client.close_now();
    }
    true
}
