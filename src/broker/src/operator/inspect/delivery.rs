//! Checks whether a client would receive a message on a topic.

use crate::access::rules::Access;
use crate::core::outbound::bridge_queue::effective_total_limits;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::publish::deleted_bridges::has_spare_room;
use crate::history::edits::readers::parse_subscription;
use crate::operator::OperatorHandle;
use crate::operator::inspect::SubscriptionOfClient;
use crate::operator::inspect::queues::describe_stored_queue;
use nightjar_diagnostics::{Check, Delivery, Presence, Queue, WhenFull};
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::{Name, Request};
use std::borrow::Cow;
use std::sync::Arc;

impl OperatorHandle {
    /// Converts a filter as sent by a client without a mount point to the filter to which the access rules apply.
    #[must_use]
    pub fn routed_filter<'f>(&self, sent: &'f str) -> Cow<'f, str> {
        self.broker
            .limits
            .load()
            .topic_resolver(None)
            .filter(sent)
            .map_or(sent.into(), |name| name.stored().to_owned().into())
    }

    /// Whether an access rule has an `address` condition.
    #[must_use]
    pub(crate) fn has_address_rules(&self) -> bool {
        self.broker.access.load().policy.names_addresses()
    }

    /// Checks each step of delivering the topic `name` to a client. Returns `None` if the client has neither a
    /// connection nor a session.
    #[must_use]
    pub fn delivery(&self, client_id: &str, name: &str) -> Option<Delivery> {
        Some(self.check_delivery_to(&self.subscriber_of(client_id)?, name))
    }

    pub(super) fn check_delivery_to(&self, subscriber: &Arc<Subscriber>, name: &str) -> Delivery {
        let client = subscriber.client().clone();
        let node = if client.is_none() { self.node_of(&subscriber.client_id) } else { None };
        let mut delivery = Delivery::default();
        let checks = &mut delivery.checks;
        checks.push(Check::Client(match (&client, &node) {
            (Some(_), _) => Presence::Here,
            (None, Some(node)) => Presence::Node(node.to_string()),
            (None, None) => Presence::Offline,
        }));
        let highest_qos = self.check_subscriptions(subscriber, name, checks);
        checks.push(check_access(&self.broker.access.load(), subscriber, name));
        let is_reader =
            |subscription: &SubscriptionOfClient| self.reads_from_stream(subscriber, &subscription.filter, name);
        match (highest_qos, &client, node) {
            (None, ..) => {}
            (Some(qos), Some(client), _) => {
                check_connection(client, self.describe_client_queue(subscriber), qos, checks)
            }
            (Some(_), None, Some(node)) => checks.push(Check::RemoteConnection(node.to_string())),
            // A stream keeps the messages for its offline readers, at any QoS.
            (Some(_), None, None) if self.subscriptions_of(subscriber).iter().any(is_reader) => {}
            (Some(qos), None, None) => self.check_offline_queue(subscriber, qos, checks),
        }
        delivery
    }

    /// Whether the subscription `filter` reads the topic `name` from a stream.
    fn reads_from_stream(&self, subscriber: &Subscriber, filter: &str, name: &str) -> bool {
        parse_subscription(filter).is_some_and(|(stream, topics)| {
            topic::matches(&topics, name)
                && self.broker.stream_catalog.all().get(&stream).is_some_and(|stream| stream.records_topic(name))
                && subscriber.rights().may_read_stream(&stream)
        })
    }

    /// Returns the highest QoS of the matching subscriptions.
    fn check_subscriptions(&self, subscriber: &Arc<Subscriber>, name: &str, checks: &mut Vec<Check>) -> Option<QoS> {
        let all = self.subscriptions_of(subscriber);
        let reads_from_stream = |filter: &str| self.reads_from_stream(subscriber, filter, name);
        let matches = |filter: &str| {
            reads_from_stream(filter)
                || topic::parse_filter(filter).is_ok_and(|parsed| topic::matches(parsed.filter, name))
        };
        let is_suspended = |filter: &str| !reads_from_stream(filter) && subscriber.is_subscription_suspended(filter);
        let matching: Vec<_> = all.iter().filter(|subscription| matches(&subscription.filter)).collect();
        let Some(first) = matching.first() else {
            checks.push(Check::NoSubscription(all.len()));
            return None;
        };
        if matching.iter().all(|subscription| is_suspended(&subscription.filter)) {
            let verdict =
                subscriber.rights().verdict(Request::Subscribe(QoS::AtMostOnce), &Name::subscribed(&first.filter));
            checks.push(Check::Suspended(
                matching.iter().map(|subscription| subscription.filter.clone()).collect(),
                verdict,
            ));
            return None;
        }
        checks.push(Check::Subscribed(
            matching.iter().map(|subscription| (subscription.filter.clone(), subscription.qos)).collect(),
        ));
        if matching.iter().all(|subscription| subscription.share.is_some()) {
            checks.push(Check::OnlyShared);
        }
        let shared = matching.iter().filter(|subscription| subscription.share.is_some());
        let queues = shared.filter_map(|subscription| self.queue_of_share(&subscription.filter));
        checks.extend(queues.filter(|queue| queue.is_full).map(Check::SharedQueueFull));
        if matching.iter().all(|subscription| subscription.no_local) {
            checks.push(Check::NoLocal);
        }
        matching.iter().map(|subscription| subscription.qos).max().and_then(QoS::from_bits)
    }

    fn check_offline_queue(&self, subscriber: &Subscriber, qos: QoS, checks: &mut Vec<Check>) {
        let limits = self.broker.limits.load();
        if !limits.queues_offline_qos0 && !subscriber.bridge_queue_policy().is_some_and(|policy| policy.keeps_qos0()) {
            if qos == QoS::AtMostOnce {
                return checks.push(Check::Qos0Subscription);
            }
            checks.push(Check::Qos0NotQueued);
        }
        let Some((shard, id)) = subscriber.session else { return };
        let store = self.broker.store.lock(shard);
        let Some(session) = store.session(id) else { return };
        let (mut queue, messages, bytes) = (describe_stored_queue(session), session.queued(), session.queued_bytes());
        drop(store);
        if self.broker.expected_bridges.deleted.load().contains(&subscriber.client_id) {
            queue.is_full = !has_spare_room(&self.broker, (shard, id), bytes / messages.max(1));
            queue.when_full = WhenFull::DropNewest;
            return checks.push(Check::OfflineQueue { queue, messages, bytes });
        }
        checks.push(Check::OfflineQueue { queue, messages, bytes });
        let stored = self.broker.store.stored();
        let limit = effective_total_limits(&self.broker);
        if stored.queued >= limit.queued
            || stored.queued_bytes >= limit.queued_bytes
            || self.broker.resource_pressure.is_disk_low()
        {
            checks.push(Check::StorageLimit);
        }
    }
}

fn check_access(access: &Access, subscriber: &Subscriber, name: &str) -> Check {
    let mut verdict = subscriber.rights().verdict(Request::Receive, &Name::routed(name));
    let has_database = || subscriber.user().is_some_and(|user| access.auth.asks_database(&user, None));
    if verdict.allowed && !subscriber.has_login_rights() && has_database() {
        verdict.why.push_str(", unless the client's permissions in its database deny it on delivery");
    }
    if !verdict.allowed && subscriber.should_route_topic(name) {
        Check::DependsOnCredentials(verdict)
    } else if subscriber.may_receive(name) {
        Check::Authorized(verdict)
    } else {
        Check::Denied(verdict)
    }
}

fn check_connection(client: &ClientHandle, queue: Option<Queue>, qos: QoS, checks: &mut Vec<Check>) {
    let (stats, is_slow, is_lagging) = {
        let state = client.lock();
        (state.send_stats(), state.is_slow_reader(), state.has_stored_backlog())
    };
    checks.push(Check::Outbox { bytes: stats.outbox_bytes, is_slow });
    if qos > QoS::AtMostOnce {
        checks.push(Check::Window { in_flight: stats.in_flight_messages, size: stats.send_window_size });
        if let Some(queue) = queue.filter(|queue| queue.is_full) {
            checks.push(Check::QueueFull(queue));
        } else if is_lagging {
            checks.push(Check::Backlog(None));
        } else if stats.waiting_messages > 0 {
            checks.push(Check::Backlog(Some(stats.waiting_messages)));
        }
    }
    checks.extend(stats.max_packet_bytes.map(Check::PacketSize));
}
