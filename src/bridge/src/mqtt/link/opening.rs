//! The start of the relay phase: the bridge publishes its state at the remote and subscribes to the incoming rules.
//!
//! Queued messages wait until the remote has responded. If the remote closes the connection because of these packets,
//! no queued message is blamed for that.

use super::leave::ConnectionRole;
use super::relay::Relay;
use super::{DriverAction, EndReason, Link, LinkContext, LinkIo, RemoteSubscriptions, StateRecord};
use crate::mqtt::capabilities::{ConnectionStage, Feature};
use crate::mqtt::overlap::OverlappingFilters;
use crate::mqtt::{DROP_COUNTER_TOPIC, FiltersWithOptions};
use crate::status::BridgeState;
use nightjar_base::{Tick, millis};
use nightjar_broker::bridge_state_topic;
use nightjar_config::{Mode, Preset};
use nightjar_flow::packet_id;
use nightjar_mqtt::{
    Delivery, Packet, PublishParts, QoS, SubAck, Subscribe, SubscriptionOptions, Unsubscribe, Version, encode,
    encode_publish, topic,
};
use nightjar_policy::{Direction, overlaps};
use nightjar_telemetry::escape;
use std::collections::{BTreeSet, VecDeque};

/// How long queued messages wait for the remote to respond to the bridge's initial packets.
const MAX_OPENING_WAIT_MS: u64 = 1_000;
/// With a backlog of this many messages, the bridge watches the remote's drops even without a catch-up rate.
const LARGE_BACKLOG_MESSAGES: u64 = 1_000;
/// The overhead in bytes that is assumed for a SUBSCRIBE or UNSUBSCRIBE packet.
const PACKET_OVERHEAD_BYTES: usize = 64;
/// The overhead in bytes of each filter in a SUBSCRIBE or UNSUBSCRIBE packet.
const FILTER_OVERHEAD_BYTES: usize = 3;
/// The distance between the packet identifiers of in-flight messages and those of the bridge's own SUBSCRIBE and
/// UNSUBSCRIBE packets. Half of all identifiers is the largest possible distance.
const PACKET_ID_OFFSET: u64 = 32_767;

/// The topic at the remote on which the bridge publishes whether it is connected.
#[derive(Debug)]
pub(super) struct RemoteStateTopic {
    pub(super) topic: String,
    pub(super) retain: bool,
}

impl RemoteStateTopic {
    /// Appends a PUBLISH with the bridge's state to `out`. It has QoS 0, because packet identifiers belong to the
    /// forwarded messages. If it is lost, so is the connection, and the remote publishes the will.
    pub(super) fn publish(&self, is_connected: bool, version: Version, out: &mut Vec<u8>) {
        let payload: &[u8] = if is_connected { b"1" } else { b"0" };
        let parts = PublishParts { topic: self.topic.as_bytes(), properties: &[], payload, expiry: None };
        let retain = self.retain;
        let delivery =
            Delivery { qos: QoS::AtMostOnce, retain, dup: false, packet_id: 0, identifiers: &[], alias: None };
        encode_publish(version, &parts, &delivery, out);
    }
}

/// The progress of the *opening*: the packets after CONNACK that publish the bridge's state and subscribe at the
/// remote.
#[derive(Debug, Default)]
pub(super) struct Opening {
    /// The subscriptions of the incoming rules, without those that the remote rejects.
    pub(super) filters: FiltersWithOptions,
    /// Whether the remote has rejected at least one filter.
    pub(super) has_refused_filter: bool,
    /// The features (state topic and filters) whose packets were sent.
    pub(super) sent_features: Vec<Feature>,
    /// The connection only tests the opening without a suspected feature, so it ends as soon as the remote has
    /// responded.
    pub(super) is_probe: bool,
    /// Whether each opening packet waits for the response to the previous one, to identify the packet that causes a
    /// failure.
    sends_one_by_one: bool,
    detects_reverse_bridge: bool,
    unsent_features: VecDeque<Feature>,
    /// How many of the last `sent_features` have no response yet.
    unanswered_feature_count: usize,
    /// The packet identifier of an UNSUBSCRIBE that follows the message on the state topic. Its UNSUBACK shows that the
    /// remote still processes packets after that message.
    state_check_packet_id: Option<u16>,
    /// The time until which queued messages wait for the remote's response to the opening packets.
    hold_messages_until: Option<Tick>,
    /// When the connection times out. Some remotes stop at a packet that they reject, and leave the connection open.
    /// `None` once the remote has responded to everything.
    deadline: Option<Tick>,
    /// Filters of earlier rules that overlap the current filters. They stay subscribed until the current filters are in
    /// place, so no message is lost.
    replaced_filters: Vec<String>,
}

impl Opening {
    /// The features whose packets the remote has not answered. `None` once the opening is complete.
    pub(super) fn unanswered_features(&self) -> Option<&[Feature]> {
        self.deadline.map(|_| &self.sent_features[self.sent_features.len() - self.unanswered_feature_count..])
    }

    /// Whether queued messages still have to wait for the remote's response to the opening packets.
    pub(super) fn is_pending(&self) -> bool {
        self.hold_messages_until.is_some()
    }

    /// When queued messages stop waiting for a slow response.
    pub(super) fn hold_messages_until(&self) -> Option<Tick> {
        self.hold_messages_until.filter(|_| self.unsent_features.is_empty() && !self.is_probe)
    }
}

impl Link {
    /// Publishes the bridge's state, subscribes to the incoming rules, and unsubscribes from obsolete filters.
    pub(super) fn start_opening(&mut self, relay: &mut Relay) {
        let is_draining = self.cx.config.bridge.mode == Mode::Draining || relay.role == ConnectionRole::DrainOld;
        let subscribes = !is_draining && relay.role != ConnectionRole::ReceiveBacklog;
        let mut wanted = if subscribes { self.cx.config.subscriptions(Direction::In) } else { Vec::new() };
        if relay.role.sends_queued_messages() {
            self.remove_obsolete_filters(relay, &wanted, is_draining);
        }
        wanted.retain(|(filter, _)| self.check_filter_usable(filter, relay));
        relay.opening.filters.clone_from(&wanted);
        if relay.remote.version() != Version::V5 {
            // Before MQTT 5, each SUBSCRIBE also requests all retained messages, which must come later, so granted
            // filters are skipped. If a filter replaces another, all are sent, because a granted filter may still have
            // the lower QoS of its earlier rule.
            if relay.role != ConnectionRole::Subscribe && relay.opening.replaced_filters.is_empty() {
                wanted.retain(|(filter, _)| self.cx.subscriptions.get(filter) != Some(&true));
            }
            relay.splice.reconciler.unmarked_replays.expect_replay_of(wanted.iter().map(|(filter, _)| filter));
        }
        if relay.remote.supports_subscription_ids() {
            relay.splice.overlaps = OverlappingFilters::extract_overlapping(&mut wanted);
            // The remote's queued messages will carry the subscription identifiers of this filter list, so the list is
            // saved before the bridge subscribes.
            if self.memory.record_filter_list(relay.splice.overlaps.filter_list()) {
                self.save_remote_session();
            }
            relay.splice.overlaps.remember_earlier_lists(self.memory.filter_lists.iter().cloned());
        }
        let watches_drops = self.should_watch_drops(relay);
        let (capabilities, opening, now) = (self.capabilities(), &mut relay.opening, self.cx.now.tick);
        opening.detects_reverse_bridge = relay.role == ConnectionRole::Forward
            && subscribes
            && relay.remote.nightjar_broker_id.is_none()
            && capabilities.should_use(&Feature::StateTopic)
            && self.may_have_reverse_bridge();
        let uses_state = relay.state_topic.is_some() || opening.detects_reverse_bridge;
        opening.unsent_features.extend(uses_state.then_some(Feature::StateTopic));
        opening.unsent_features.extend(wanted.into_iter().map(|(filter, _)| Feature::Filter(filter)));
        opening.unsent_features.extend(watches_drops.then_some(Feature::DropCounter));
        opening.is_probe = capabilities.is_omitting_suspect(ConnectionStage::Opening);
        let mut features = opening.filters.iter().map(|(filter, _)| Feature::Filter(filter.clone()));
        opening.sends_one_by_one = capabilities.failure_streak(ConnectionStage::Opening).1 > 0
            || capabilities.is_unconfirmed(&Feature::StateTopic)
            || (watches_drops && capabilities.is_unconfirmed(&Feature::DropCounter))
            || features.any(|feature| capabilities.is_unconfirmed(&feature));
        opening.hold_messages_until = Some(now.plus_millis(MAX_OPENING_WAIT_MS));
        opening.deadline = Some(now.plus_millis(millis(self.cx.config.bridge.connect_timeout)));
        relay.send_opening_packets(&self.cx, &mut self.io);
    }

    /// Whether to subscribe to the remote's count of dropped messages. The services of the other presets have none.
    fn should_watch_drops(&self, relay: &Relay) -> bool {
        let (bridge, rules) = (&self.cx.config.bridge, &self.cx.config.rules);
        relay.role == ConnectionRole::Forward
            && relay.remote.nightjar_broker_id.is_none()
            && (bridge.preset == Preset::Mosquitto || (bridge.preset == Preset::None && self.publishes_remote_state()))
            && (bridge.catch_up_rate > 0 || self.cx.broker.queue().messages >= LARGE_BACKLOG_MESSAGES)
            && rules.rules().iter().any(|rule| rule.carries(Direction::Out))
            // The subscription of an incoming rule may already deliver the count.
            && rules.map(Direction::In, DROP_COUNTER_TOPIC).is_none()
            && self.capabilities().should_use(&Feature::DropCounter)
    }

    /// Whether to subscribe to `filter`. Reports a filter that the remote does not support.
    fn check_filter_usable(&self, filter: &str, relay: &mut Relay) -> bool {
        let feature = Feature::Filter(filter.to_owned());
        if relay.remote.connack.properties.wildcard_available == Some(false) && topic::has_wildcard(filter) {
            relay.report_refused_filter(filter, "the remote does not support wildcard subscriptions", &self.cx);
            return false;
        }
        if self.capabilities().is_missing(&feature) {
            relay.report_refused_filter(filter, "the remote closed the connection or did not respond", &self.cx);
        }
        self.capabilities().should_use(&feature)
    }

    /// Unsubscribes from the filters that the bridge has requested before and that are no longer `wanted`.
    fn remove_obsolete_filters(&mut self, relay: &mut Relay, wanted: &FiltersWithOptions, is_draining: bool) {
        let mut requested = if relay.remote.connack.session_present {
            self.cx.subscriptions.clone()
        } else {
            RemoteSubscriptions::new()
        };
        let is_wanted = |filter: &String| wanted.iter().any(|(wanted, _)| wanted == filter);
        let mut obsolete: BTreeSet<String> = requested.keys().filter(|filter| !is_wanted(filter)).cloned().collect();
        if is_draining {
            obsolete.extend(self.cx.config.subscriptions(Direction::In).into_iter().map(|(filter, _)| filter));
        }
        for filter in wanted.iter().map(|(filter, _)| filter) {
            requested.entry(filter.clone()).or_insert(false);
        }
        requested.extend(obsolete.iter().map(|filter| (filter.clone(), false)));
        // The filters are saved before subscribing, so that a crash leaves no unknown subscription at the remote.
        self.cx.save_subscriptions(requested, &mut self.io);
        if !obsolete.is_empty() {
            let (bridge, filters) = (&self.cx.config.bridge.name, Vec::from_iter(obsolete.iter().cloned()).join(", "));
            tracing::info!(bridge, filters = %escape(&filters), "unsubscribing at the remote");
        }
        let is_replaced = |filter: &String| wanted.iter().any(|(wanted, _)| overlaps(wanted, filter));
        let (replaced, others) = obsolete.into_iter().partition(is_replaced);
        relay.opening.replaced_filters = replaced;
        relay.unsubscribe(others, &self.cx, &mut self.io);
    }

    /// Whether a bridge of the remote to this broker would give messages a second path.
    fn may_have_reverse_bridge(&self) -> bool {
        let rules = self.cx.config.rules.rules();
        let rules_for = |direction| rules.iter().filter(move |rule| rule.carries(direction));
        let is_two_way = rules_for(Direction::Out)
            .any(|out| rules_for(Direction::In).any(|back| overlaps(out.local_filter(), back.local_filter())));
        let keeps_topics = rules.iter().all(|rule| rule.local_filter() == rule.remote_filter());
        is_two_way && keeps_topics && self.cx.config.bridge.loop_window.is_some() && self.publishes_remote_state()
    }
}

impl LinkContext {
    fn save_subscriptions(&mut self, subscriptions: RemoteSubscriptions, io: &mut LinkIo) {
        if subscriptions != self.subscriptions {
            let text =
                if subscriptions.is_empty() { String::new() } else { serde_json::json!(subscriptions).to_string() };
            io.actions.push_back(DriverAction::Save(StateRecord::Subscriptions, text.into_bytes()));
            self.subscriptions = subscriptions;
        }
    }
}

impl Relay {
    /// Sends the next opening packets (the bridge's state and its subscriptions), followed by PINGREQ.
    fn send_opening_packets(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        let opening = &mut self.opening;
        let count =
            if opening.sends_one_by_one { opening.unsent_features.len().min(1) } else { opening.unsent_features.len() };
        let mut features: Vec<Feature> = opening.unsent_features.drain(..count).collect();
        let is_included = |filter: &String| features.contains(&Feature::Filter(filter.clone()));
        let plain: FiltersWithOptions =
            opening.filters.iter().filter(|(filter, _)| is_included(filter)).cloned().collect();
        let has_state = features.contains(&Feature::StateTopic);
        // Overlapping filters are requested one at a time, because the subscription identifier of each depends on which
        // earlier filters the remote has granted.
        let overlapping = self.splice.overlaps.next_filter().filter(|_| !opening.sends_one_by_one || count == 0);
        let is_last = opening.unsent_features.is_empty()
            && if overlapping.is_some() {
                !self.splice.overlaps.has_more_filters()
            } else {
                self.splice.overlaps.next_filter().is_none()
            };
        if let Some((filter, identifier)) = overlapping {
            features.push(Feature::Filter(filter.0.clone()));
            self.subscribe_and_track(vec![filter], Some(identifier), Vec::new(), cx, io);
        }
        if has_state {
            self.send_bridge_state(cx, io);
        }
        for filters in self.split_into_packets(plain, |(filter, _)| filter, cx) {
            self.subscribe_and_track(filters, self.splice.overlaps.non_overlapping_identifier(), Vec::new(), cx, io);
        }
        if features.contains(&Feature::DropCounter) {
            self.subscribe_optionally(DROP_COUNTER_TOPIC.to_owned(), cx, io);
        }
        if is_last {
            let replaced = std::mem::take(&mut self.opening.replaced_filters);
            self.unsubscribe(replaced, cx, io);
        }
        self.opening.unanswered_feature_count = features.len();
        if !features.is_empty() || self.opening.is_probe {
            self.send_ping(cx, io);
        }
        self.opening.sent_features.append(&mut features);
    }

    fn send_bridge_state(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        if let Some(state) = &self.state_topic {
            state.publish(true, self.splice.version(), &mut io.output.remote);
            self.opening.state_check_packet_id = self.unsubscribe(vec![state.topic.clone()], cx, io);
        }
        if self.opening.detects_reverse_bridge {
            self.subscribe_optionally(bridge_state_topic("+"), cx, io);
        }
    }

    /// Subscribes to information that the bridge can do without, so the SUBACK is not checked.
    fn subscribe_optionally(&mut self, filter: String, cx: &LinkContext, io: &mut LinkIo) {
        let options = SubscriptionOptions { qos: QoS::AtMostOnce, ..SubscriptionOptions::default() };
        self.subscribe(vec![(filter, options)], None, Vec::new(), cx, io);
    }

    /// Sends the next opening packets if the remote has responded to all earlier ones, and checks the response
    /// timeouts.
    pub(super) fn poll_opening(&mut self, cx: &LinkContext, io: &mut LinkIo) -> Result<(), EndReason> {
        let (now, Some(deadline)) = (cx.now.tick, self.opening.deadline) else { return Ok(()) };
        let timeout = millis(cx.config.bridge.connect_timeout);
        if !self.ping.is_pending() && self.opening.state_check_packet_id.is_none() && self.pending_subscribes.is_empty()
        {
            if self.opening.unsent_features.is_empty() && self.splice.overlaps.next_filter().is_none() {
                (self.opening.hold_messages_until, self.opening.deadline) = (None, None);
                return if self.opening.is_probe { Err(EndReason::ProbePassed) } else { Ok(()) };
            }
            self.opening.deadline = Some(now.plus_millis(timeout));
            self.send_opening_packets(cx, io);
            return Ok(());
        }
        if self.opening.hold_messages_until().is_some_and(|until| now >= until) {
            self.opening.hold_messages_until = None;
        }
        if now < deadline {
            return Ok(());
        }
        // The response may be behind a backlog of messages.
        let extended = self.last_received_at.plus_millis(timeout);
        if now < extended && (self.splice.has_remote_acknowledged() || self.inflow.was_busy(now, timeout)) {
            self.opening.deadline = Some(extended);
            return Ok(());
        }
        Err(EndReason::Silent("the remote did not respond to the packets sent after CONNECT".to_owned()))
    }

    /// Sends a SUBSCRIBE for filters of the incoming rules, and records it so that its SUBACK is checked.
    pub(super) fn subscribe_and_track(
        &mut self,
        filters: FiltersWithOptions,
        identifier: Option<u32>,
        user_properties: Vec<(String, String)>,
        cx: &LinkContext,
        io: &mut LinkIo,
    ) {
        let names = filters.iter().map(|(filter, _)| filter.clone()).collect();
        let packet_id = self.subscribe(filters, identifier, user_properties, cx, io);
        self.pending_subscribes.push((packet_id, names));
    }

    /// Sends SUBSCRIBE and returns its packet identifier.
    pub(super) fn subscribe(
        &mut self,
        filters: FiltersWithOptions,
        identifier: Option<u32>,
        user_properties: Vec<(String, String)>,
        cx: &LinkContext,
        io: &mut LinkIo,
    ) -> u16 {
        let packet_id = self.allocate_own_packet_id(cx);
        let mut subscribe = Subscribe { packet_id, properties: Default::default(), filters };
        (subscribe.properties.identifier, subscribe.properties.user_properties) = (identifier, user_properties);
        encode(&Packet::Subscribe(subscribe), self.splice.version(), &mut io.output.remote);
        packet_id
    }

    /// Unsubscribes at the remote. Returns the identifier of the last packet.
    pub(super) fn unsubscribe(&mut self, filters: Vec<String>, cx: &LinkContext, io: &mut LinkIo) -> Option<u16> {
        let mut last = None;
        for filters in self.split_into_packets(filters, |filter| filter, cx) {
            let packet_id = *last.insert(self.allocate_own_packet_id(cx));
            let unsubscribe = Unsubscribe { packet_id, user_properties: Vec::new(), filters };
            encode(&Packet::Unsubscribe(unsubscribe), self.splice.version(), &mut io.output.remote);
        }
        last
    }

    /// Splits `filters` into as many packets as the remote's limits require.
    pub(super) fn split_into_packets<T>(
        &self,
        filters: Vec<T>,
        text: impl Fn(&T) -> &String,
        cx: &LinkContext,
    ) -> Vec<Vec<T>> {
        let (max_filters, max_packet) = (cx.config.bridge.max_filters, self.splice.max_packet_bytes());
        let (mut packets, mut bytes): (Vec<Vec<T>>, usize) = (Vec::new(), 0);
        for filter in filters {
            let size = text(&filter).len() + FILTER_OVERHEAD_BYTES;
            match packets.last_mut() {
                Some(last) if last.len() < max_filters && bytes + size <= max_packet => last.push(filter),
                _ => {
                    packets.push(vec![filter]);
                    bytes = PACKET_OVERHEAD_BYTES;
                }
            }
            bytes += size;
        }
        packets
    }

    /// Allocates a packet identifier for SUBSCRIBE or UNSUBSCRIBE, far from those of in-flight messages.
    fn allocate_own_packet_id(&mut self, cx: &LinkContext) -> u16 {
        self.own_packet_count = (self.own_packet_count + 1) % (PACKET_ID_OFFSET / 2);
        packet_id(cx.broker.queue().head + PACKET_ID_OFFSET + self.own_packet_count)
    }

    pub(super) fn on_unsuback(&mut self, packet_id: u16) {
        self.opening.state_check_packet_id.take_if(|awaited| *awaited == packet_id);
    }

    pub(super) fn on_suback(&mut self, response: &SubAck, cx: &LinkContext) {
        let Some(index) = self.pending_subscribes.iter().position(|(packet_id, _)| *packet_id == response.packet_id)
        else {
            return;
        };
        let (_, filters) = self.pending_subscribes.remove(index);
        for (filter, code) in filters.iter().zip(&response.codes) {
            if code.is_error() && self.opening.filters.iter().any(|(wanted, _)| wanted == filter) {
                self.report_refused_filter(filter, &code.to_string(), cx);
                self.opening.filters.retain(|(wanted, _)| wanted != filter);
            }
            self.splice.overlaps.on_suback(filter, !code.is_error());
        }
    }

    fn report_refused_filter(&mut self, filter: &str, reason: &str, cx: &LinkContext) {
        self.opening.has_refused_filter = true;
        let bridge = &cx.config.bridge.name;
        tracing::error!(bridge, filter = %escape(filter), reason, "the remote rejected a subscription");
        cx.status.update_activity(|status| status.refused_filters.push(filter.to_owned()));
    }

    /// Reports the bridge as connected once the remote has granted the subscriptions and this broker has started to
    /// replay its retained messages. "Connected" on the state topic thus applies to both directions.
    pub(super) fn announce_if_ready(&mut self, cx: &mut LinkContext, io: &mut LinkIo) {
        let is_subscribed = self.pending_subscribes.is_empty() && self.splice.overlaps.next_filter().is_none();
        if self.awaits_local_replay
            || !is_subscribed
            || self.opening.is_pending()
            || self.role != ConnectionRole::Forward
        {
            return;
        }
        self.has_announced_connected = true;
        let (bridge, parallel) = (&cx.config.bridge, &self.splice.parallel_view);
        let is_draining = bridge.mode == Mode::Draining;
        // A parallel bridge may leave messages to this bridge only if this bridge receives all of them.
        if !self.opening.has_refused_filter && !is_draining && !bridge.clean_start && cx.config.selector.is_none() {
            parallel.parallel_bridges.register_connected(
                &parallel.bridge_name,
                &parallel.remote,
                &cx.config.rules,
                self.splice.sends_retain(),
            );
        }
        cx.save_subscriptions(self.opening.filters.iter().map(|(filter, _)| (filter.clone(), true)).collect(), io);
        io.actions.push_back(DriverAction::Announce(if is_draining {
            BridgeState::Draining
        } else {
            BridgeState::Connected
        }));
    }
}
