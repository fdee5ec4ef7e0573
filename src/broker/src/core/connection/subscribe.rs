//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! The order is: add the route, make the subscription durable, send SUBACK, send the retained messages. So everything
//! that is published after the SUBACK is delivered, and a crash in between leaves at worst an unused route.

use crate::bridging::bridge_sessions::RETAINED_WITHIN_PROPERTY;
use crate::core::connection::Connection;
use crate::core::connection::results::ReadResults;
use crate::core::deliver::backlog;
use crate::core::disconnect::DisconnectCause;
use crate::core::limits::overload;
use crate::core::limits::overload::AllocationKind;
use crate::core::limits::reached::LimitReached;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::retained_replay::RetainedReplay;
use crate::core::outbound::send_state::{AckReason, PendingAck};
use crate::core::{groups, retained, routes, stats};
use crate::observe::events::event::RequestedAction;
use crate::observe::notices;
use crate::observe::notices::prefixes::{self, TopicUsage};
use crate::observe::reporting::{ClientEvent, report};
use crate::{Broker, SubscriptionScope};
use nightjar_base::{Position, ShardId, Wall};
use nightjar_mqtt::property::AckProperties;
use nightjar_mqtt::{
    Packet, ReasonCode, RetainHandling, SubAck, Subscribe, SubscriptionOptions, UnsubAck, Unsubscribe, encode, topic,
};
use nightjar_policy::{Name, Prefix, Request};
use nightjar_shard::{Op, Subscription};
use std::collections::HashSet;
use std::sync::Arc;

/// The approximate memory of a subscription, excluding its filter.
const SUBSCRIPTION_MEMORY_BYTES: usize = 512;

/// Waits until all nodes route to the subscriptions at `position`, then sends SUBACK and the retained messages.
/// `session` is the shard that stores the subscriptions, if any.
pub(super) async fn wait_for_barrier(
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    session: Option<ShardId>,
    position: Position,
    mut replays: Vec<RetainedReplay>,
) {
    #[expect(clippy::disallowed_methods, reason = "fencing closes the connection")]
    broker.store.wait(position).await;
    let retained = replays.iter().flat_map(|replay| replay.shards_to_scan(&broker)).collect();
    broker.cluster.subscription_barrier_for(SubscriptionScope { session, retained }).await;
    // This node now has every message that was retained before all nodes knew the subscription. Newer retained messages
    // reach the client as live messages.
    let ceilings = RetainedReplay::applied_log_indexes(&broker);
    if let Some(subscriber) = client.subscriber.upgrade() {
        let filters = subscriber.filters();
        replays.retain(|replay| filters.contains_key(replay.filter()));
    }
    {
        let mut state = client.lock();
        if state.is_closed() {
            return;
        }
        state.pass_subscription_barrier(position);
        for mut replay in replays {
            replay.set_last_log_indexes(&ceilings);
            replay.set_start_position(position);
            state.retained_replays.push_back(replay);
        }
        state.replays_at_barrier -= 1;
        state.free_finished_replay_state();
        if state.release_acks(broker.store.applied()) {
            client.schedule_flush(&mut state);
        }
    }
    backlog::read_next_page(&broker, &client);
}

/// One filter of a SUBSCRIBE that was granted.
struct GrantedSubscription {
    filter: Arc<str>,
    options: SubscriptionOptions,
    sends_retained: bool,
    /// Whether the session already had this subscription. If so, an earlier replay of its retained messages may still
    /// be running.
    already_existed: bool,
}

impl Connection {
    /// Handles SUBSCRIBE. Each filter gets its own reason code, in order [MQTT-3.9.3-1].
    pub(super) fn subscribe(
        &mut self,
        results: &mut ReadResults,
        subscribe: &Subscribe,
    ) -> Result<(), DisconnectCause> {
        // Check all filters before adding any route, so that an error leaves no partial state.
        let mut checked = Vec::with_capacity(subscribe.filters.len());
        for (sent, options) in &subscribe.filters {
            checked.push(match self.broker.stream_catalog.resolver_for(sent, self.topic_resolver()).filter(sent) {
                Ok(name) => (self.check_filter(&name, *options)?, name),
                Err(_) => (Err(ReasonCode::TopicFilterInvalid), Name::routed(sent)),
            });
        }
        let mut codes = Vec::with_capacity(checked.len());
        let mut granted = Vec::with_capacity(checked.len());
        let (mut refusals, mut starts) = (Vec::new(), Vec::new());
        let broker = Arc::clone(&self.broker);
        // While this lock is held, no message is retained but not yet delivered. Each retained message therefore
        // reaches the client once, either live or in the replay.
        let between_deliveries = broker.routes.retained_delivery_lock.write();
        self.client.lock().is_subscribe_adding_replays = true;
        let retained_until = RetainedReplay::applied_log_indexes(&broker);
        for (result, name) in checked {
            let filter = name.stored();
            let grant = result.map_err(AckReason::from).and_then(|options| {
                let start = self.stream_start_position(&name, subscribe)?;
                Ok((self.grant_subscription(results, filter, options)?, start))
            });
            match grant {
                Ok((mut grant, start)) => {
                    grant.sends_retained &= name.prefix() != Prefix::Stream;
                    if let Some(start) = start {
                        self.add_stream_reader(&grant.filter, start);
                        starts.push((Arc::clone(&grant.filter), start));
                    }
                    codes.push(ReasonCode::granted(grant.options.qos));
                    report(&broker, ClientEvent::Subscribed { client: &self.client, filter, options: grant.options });
                    self.report_foreign_prefix(&name);
                    granted.push(grant);
                }
                Err(reason) => {
                    self.report_refusal(RequestedAction::Subscribe, filter, reason);
                    codes.push(reason.code);
                    refusals.push(reason);
                }
            }
        }
        drop(between_deliveries);
        self.record_subscriptions(results, granted, self.requested_retained_since(subscribe), &retained_until);
        self.store_stream_starts(results, starts);
        // Later messages in the same read must see the new subscriptions.
        self.refresh_routes();
        refusals.into_iter().try_for_each(|reason| self.close_if_other_node_has_room(reason))?;
        let packet = SubAck { packet_id: subscribe.packet_id, properties: AckProperties::default(), codes };
        self.queue_response(results, &Packet::SubAck(packet))
    }

    /// Reports a filter with a prefix that only other brokers interpret. Bridges are exempt, because they may merely be
    /// forwarding such topics.
    fn report_foreign_prefix(&self, name: &Name<'_>) {
        if !matches!(name.prefix(), Prefix::Queue | Prefix::Stream)
            && let Some(prefix) =
                prefixes::find_foreign_prefix(&self.broker, &self.limits, TopicUsage::Subscribe, name.sent())
            && !self.client.kind.is_bridge()
        {
            notices::record_prefix_use(&self.broker, &self.client, prefix, name.sent(), Some(name.stored()));
        }
    }

    /// Checks one filter. Returns the granted options, or the reason for refusing it.
    fn check_filter(
        &self,
        name: &Name<'_>,
        mut options: SubscriptionOptions,
    ) -> Result<Result<SubscriptionOptions, ReasonCode>, DisconnectCause> {
        if name.is_shared() && options.no_local {
            return Err(DisconnectCause::Violation(
                ReasonCode::ProtocolError,
                "No Local on a shared subscription [MQTT-3.8.3-4]",
            ));
        }
        if self.broker.cluster.has_lost_quorum() {
            return Err(DisconnectCause::ClosedByBroker(CloseReason::NoQuorum));
        }
        let limits = &self.limits;
        if !limits.accepts_filter(name) {
            return Ok(Err(ReasonCode::TopicFilterInvalid));
        }
        if self.has_bridge_flag && !name.is_shared() {
            // The bridge flag in CONNECT implies these options, because SUBSCRIBE cannot set them before v5.
            (options.no_local, options.retain_as_published) = (true, true);
        }
        options.qos = options.qos.min(limits.max_qos);
        // A stream has a permission of its own, and its reader authorizes each message.
        if name.prefix() == Prefix::Stream {
            return Ok(Ok(options));
        }
        match self.subscriber.rights().granted_qos(name, options.qos) {
            Some(qos) => options.qos = qos,
            None => {
                stats::add(|s| &s.denied_subscribe, 1);
                return Ok(Err(ReasonCode::NotAuthorized));
            }
        }
        Ok(Ok(options))
    }

    /// Adds the route for one filter, unless a limit is reached.
    fn grant_subscription(
        &mut self,
        results: &mut ReadResults,
        filter: &str,
        options: SubscriptionOptions,
    ) -> Result<GrantedSubscription, AckReason> {
        let existing = self.subscriber.filters().get_key_value(filter).map(|(filter, _)| Arc::clone(filter));
        if existing.is_none()
            && let Some(limit) = self.subscription_limit_reached(filter)
        {
            stats::add(|s| &s.refused_subscriptions, 1);
            return Err(limit.into());
        }
        // A shared subscription never gets retained messages (v5 section 4.8.2).
        let replay = !topic::is_shared(filter)
            && match options.retain_handling {
                RetainHandling::Always => true,
                RetainHandling::IfNew => existing.is_none(),
                RetainHandling::Never => false,
            };
        let existed = existing.is_some();
        let filter: Arc<str> = existing.unwrap_or_else(|| filter.into());
        self.client.lock().stop_escaping_if_filter_has_controls(&filter);
        routes::add(&self.broker, &self.subscriber, &filter, options);
        results.needs_subscription_barrier |= !self.broker.cluster.is_standalone();
        self.subscriber.filters().insert(Arc::clone(&filter), options);
        if topic::is_shared(&filter) {
            groups::join_group(&self.broker, &filter, &self.client);
            // As a new member of the shared subscription, the client may be able to take messages from its queue.
            results.send_window_opened = true;
        }
        Ok(GrantedSubscription { filter, options, sends_retained: replay, already_existed: existed })
    }

    /// Returns the limit that forbids one more subscription, if any.
    fn subscription_limit_reached(&self, filter: &str) -> Option<LimitReached> {
        let node = self.broker.limits.load();
        let total = node.max_subscriptions_total;
        if self.subscriber.filters().len() >= self.limits.max_subscriptions {
            let is_node_limit = self.limits.max_subscriptions == node.max_subscriptions;
            return Some(if is_node_limit { LimitReached::Subscriptions } else { LimitReached::ListenerSubscriptions });
        }
        if total != usize::MAX && self.broker.routes.router().len() >= total {
            return Some(LimitReached::SubscriptionsTotal);
        }
        (!overload::has_memory_for(
            &self.broker,
            AllocationKind::Subscription,
            filter.len() + SUBSCRIPTION_MEMORY_BYTES,
        ))
        .then_some(LimitReached::Memory)
    }

    /// The time from which retained messages are sent for this SUBSCRIBE. A bridge can request only the recently
    /// retained messages, because it already has the older ones.
    fn requested_retained_since(&self, subscribe: &Subscribe) -> Wall {
        let properties = subscribe.properties.user_properties.iter().filter(|_| self.client.kind.is_bridge());
        let within =
            properties.filter(|(name, _)| name == RETAINED_WITHIN_PROPERTY).find_map(|(_, value)| value.parse().ok());
        within.map_or(Wall::default(), |within: u64| {
            Wall(self.broker.clock.now().0.saturating_sub(within.saturating_mul(1_000)))
        })
    }

    /// Records the granted subscriptions, and queues replays of the messages retained at or after `since`.
    /// `retained_until` has each shard's applied log index at the time the routes were added.
    fn record_subscriptions(
        &mut self,
        results: &mut ReadResults,
        mut granted: Vec<GrantedSubscription>,
        since: Wall,
        retained_until: &[u64],
    ) {
        let binding = self.session_binding.filter(|binding| binding.has_stored_queue);
        // In a cluster, other nodes may have acknowledged retained messages that this node has not applied yet.
        if self.broker.cluster.is_standalone() {
            for grant in granted.iter_mut().filter(|grant| grant.sends_retained) {
                grant.sends_retained = !retained::certainly_has_no_match(&self.broker, &grant.filter);
            }
        }
        // A new replay replaces any earlier one for the same filter, even one from this packet.
        let replays = || granted.iter().filter(|grant| grant.sends_retained);
        let resubscribed: HashSet<&str> =
            replays().filter(|grant| grant.already_existed).map(|grant| &*grant.filter).collect();
        self.cancel_retained_replays(results, &resubscribed);
        let first = results.new_retained_replays.len();
        let mut seen = HashSet::new();
        for grant in
            replays().rev().filter(|grant| !resubscribed.contains(&*grant.filter) || seen.insert(&*grant.filter))
        {
            let mut replay = RetainedReplay::new(Arc::clone(&grant.filter), grant.options, binding.is_some());
            replay.skip_retained_before(since);
            replay.set_request_indexes(retained_until);
            results.new_retained_replays.push(replay);
        }
        results.new_retained_replays[first..].reverse();
        let now = self.broker.clock.now();
        if let Some(binding) = binding.filter(|_| !granted.is_empty()) {
            let subscriptions = granted
                .into_iter()
                .map(|grant| Subscription {
                    filter: grant.filter,
                    options: grant.options,
                    replay: grant.sends_retained,
                })
                .collect();
            results.ops.push((binding.shard, Op::Subscribe { session: binding.session, subscriptions, now }));
        } else if !results.new_retained_replays.is_empty() && self.broker.store.is_writable() {
            // Wait for pending operations. The replay must include the messages that were retained before the route was
            // added, and those messages must not also arrive live after the SUBACK. The wait is skipped on a full disk,
            // where it might never end.
            self.waits_for_earlier_ops = self.broker.store.submitted() > self.broker.store.applied();
        }
    }

    /// Cancels the replays of `filters` in one pass, because a packet may have ten thousand filters.
    fn cancel_retained_replays(&mut self, results: &mut ReadResults, filters: &HashSet<&str>) {
        if !filters.is_empty() {
            results.new_retained_replays.retain(|replay| !filters.contains(&**replay.filter()));
            self.client.lock().cancel_retained_replays(filters);
        }
    }

    /// Handles UNSUBSCRIBE. Removes the routes immediately, and sends UNSUBACK once the change is durable.
    pub(super) fn unsubscribe(
        &mut self,
        results: &mut ReadResults,
        unsubscribe: &Unsubscribe,
    ) -> Result<(), DisconnectCause> {
        let mut codes = Vec::with_capacity(unsubscribe.filters.len());
        let mut removed = Vec::new();
        let rights = self.subscriber.rights();
        for sent in &unsubscribe.filters {
            let resolved = self.resolve_subscribed_filter(sent);
            // A `$queue/` filter is stored literally if the session subscribed before `mqtt.queue_prefix` was set.
            let is_literal = self.client.info.mount_point.is_none() && {
                let filters = self.subscriber.filters();
                resolved.as_ref().is_none_or(|name| !filters.contains_key(name.stored()))
                    && filters.contains_key(&**sent)
            };
            let Some(name) = is_literal.then(|| Name::subscribed(sent)).or(resolved) else {
                codes.push(ReasonCode::TopicFilterInvalid);
                continue;
            };
            let filter = name.stored();
            if !rights.allows(Request::Unsubscribe, &name) {
                let code = ReasonCode::NotAuthorized;
                self.report_refusal(RequestedAction::Unsubscribe, filter, code.into());
                codes.push(code);
                continue;
            }
            let existing = self.subscriber.filters().remove_entry(filter);
            if let Some((filter, _)) = existing {
                routes::remove(&self.broker, &self.subscriber, &filter);
                self.stream_readers.iter().for_each(|readers| readers.remove(&filter));
                if topic::is_shared(&filter) {
                    groups::leave_group(&self.broker, &filter, &self.client, &mut results.ops);
                }
                codes.push(ReasonCode::Success);
                report(&self.broker, ClientEvent::Unsubscribed { client: &self.client, filter: &filter });
                removed.push(filter);
            } else {
                codes.push(ReasonCode::NoSubscriptionExisted);
            }
        }
        if !removed.is_empty() {
            self.refresh_routes();
            self.cancel_retained_replays(results, &removed.iter().map(|filter| &**filter).collect());
        }
        if let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue && !removed.is_empty()) {
            results.ops.push((binding.shard, Op::Unsubscribe { session: binding.session, filters: removed }));
        }
        let packet = UnsubAck { packet_id: unsubscribe.packet_id, properties: AckProperties::default(), codes };
        self.queue_response(results, &Packet::UnsubAck(packet))
    }

    /// Queues a response after the operations of this read.
    fn queue_response(&mut self, results: &mut ReadResults, packet: &Packet) -> Result<(), DisconnectCause> {
        // Hold the client back while the store is congested, so that its requests do not accumulate in memory. A
        // consumer must not wait for disk space, which only consumers can free.
        let store = &self.broker.store;
        self.pauses_on_store_congestion |= !results.ops.is_empty() && store.is_behind_with_writes();
        let mut bytes = Vec::new();
        encode(packet, self.client.version, &mut bytes);
        if !self.client.lock().accepts_packet_size(bytes.len()) {
            // The response must not be sent [MQTT-3.1.2-24], and the client cannot continue without it.
            return Err(DisconnectCause::Violation(
                ReasonCode::PacketTooLarge,
                "the response exceeds the client's Maximum Packet Size",
            ));
        }
        let durable = !results.ops.is_empty() || self.waits_for_earlier_ops;
        results.queue_response(PendingAck::Packet(bytes.into_boxed_slice()), durable);
        Ok(())
    }
}
