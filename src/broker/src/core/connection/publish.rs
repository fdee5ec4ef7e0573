//! Handles a client's PUBLISH, in the steps of `docs/dev/architecture.md`.

use crate::access::rules::DeniedPublish;
use crate::bridging::loops;
use crate::bridging::loops::{LoopVerdict, SendingConnection};
use crate::core::connection::Connection;
use crate::core::connection::packets::queue_acknowledgement;
use crate::core::connection::results::ReadResults;
use crate::core::delays::{Delay, DelayError};
use crate::core::disconnect::DisconnectCause;
use crate::core::message::MessageView;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::send_state::AckReason;
use crate::core::publish::{Origin, RoutingOutcome, delayed};
use crate::core::routes::route::Route;
use crate::core::{publish, stats};
use crate::observe::events::event::RequestedAction;
use crate::observe::topics::MessageSample;
use crate::observe::{notices, trace};
use crate::operator::admin_data::consoles::{ConsolePublish, report_console_publish};
use nightjar_base::Wall;
use nightjar_flow::Arrival;
use nightjar_mqtt::{Frame, PacketType, PublishRef, QoS, ReasonCode, Version, decode_publish, disallowed};
use nightjar_policy::{Name, Request};
use nightjar_shard::{Op, Publisher, Reason};
use std::sync::Arc;

/// What the connection knows about the packet identifier of a QoS 2 message.
#[derive(Clone, Copy)]
struct Exchange {
    arrival: Arrival,
    digest: u64,
    /// Whether an earlier message with this packet identifier still awaits its PUBREL.
    is_reused: bool,
}

impl Connection {
    #[inline]
    pub(super) fn handle_publish(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
    ) -> Result<(), DisconnectCause> {
        // Read.
        self.count_publish(publish, results.now);
        self.check_publish(publish).inspect_err(|end| self.report_violation(publish.topic, end))?;
        // Route.
        let route = self.resolve_route(publish).inspect_err(|end| self.report_violation(publish.topic, end))?;
        let Some(exchange) = self.begin_exchange(results, publish, &route)? else {
            // This PUBREC for a retransmission is queued after the original, which may still be waiting for the store.
            return queue_acknowledgement(results, PacketType::PubRec, publish.packet_id, ReasonCode::Success, false);
        };
        self.check_quorum(publish.qos)?;
        // Admit and deliver.
        let (earlier_ops, mut verdict) = (results.ops.len(), LoopVerdict::Unchanged);
        let reason = self.dispatch(results, publish, exchange.arrival, &route, &mut verdict)?;
        self.report_outcome(publish, &route, reason, results.now)?;
        // Submit, at the end of the read. A duplicate is acknowledged only once the original is durable.
        let waits_for_store =
            results.ops.len() > earlier_ops || self.waits_for_earlier_ops || matches!(verdict, LoopVerdict::Duplicate);
        self.acknowledge(results, publish, exchange, reason, waits_for_store)
    }

    #[inline(always)]
    fn count_publish(&mut self, publish: &PublishRef<'_>, now: Wall) {
        self.client.activity.record_publish(now);
        stats::add(|s| &s.publish_received, 1);
        stats::add(|s| &s.publish_bytes_received, publish.payload.len() as u64);
        if let Some(throttle) = &mut self.publish_throttle {
            throttle.record_message(publish.payload.len());
        }
    }

    /// Records the packet identifier of a QoS 2 message. Returns `None` if the message was accepted before.
    #[inline(always)]
    fn begin_exchange(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        route: &Route,
    ) -> Result<Option<Exchange>, DisconnectCause> {
        if publish.qos != QoS::ExactlyOnce {
            return Ok(Some(Exchange { arrival: Arrival::New, digest: 0, is_reused: false }));
        }
        // The digest omits the retain flag, because some bridges change it when they retransmit a message.
        let properties = publish.properties.forwarded(&mut results.property_buffer);
        let digest = nightjar_flow::digest(&[route.topic_as_sent.as_bytes(), properties, publish.payload]);
        let is_reused = self.inbound.holds(publish.packet_id);
        let arrival = self.inbound.exactly_once(publish.packet_id, digest);
        self.check_receive_maximum(results, 0)?;
        let is_unconfirmed = self.take_unconfirmed_packet_id(publish.packet_id);
        Ok((arrival != Arrival::Repeat || is_unconfirmed).then_some(Exchange { arrival, digest, is_reused }))
    }

    /// Closes the connection if this node cannot acknowledge. Any acknowledgement would make the client discard the
    /// message, although another node could store it.
    #[inline(always)]
    fn check_quorum(&self, qos: QoS) -> Result<(), DisconnectCause> {
        let cluster = &self.broker.cluster;
        if qos > QoS::AtMostOnce && (cluster.has_lost_quorum() || (self.is_closing && cluster.is_lease_suspended())) {
            return Err(DisconnectCause::ClosedByBroker(CloseReason::NoQuorum));
        }
        Ok(())
    }

    /// Refuses, executes, delays or routes the message, as its topic and the client's permissions require.
    #[inline(always)]
    fn dispatch(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        route: &Arc<Route>,
        verdict: &mut LoopVerdict,
    ) -> Result<AckReason, DisconnectCause> {
        if let Some(prefix) = &route.foreign_prefix {
            notices::record_prefix_use(&self.broker, &self.client, **prefix, &route.topic_as_sent, None);
        }
        if let Some(Err(error)) = route.delay {
            Ok(error.into())
        } else if route.delay.is_none() && self.broker.dynsec.is_reserved_control_topic(&route.topic) {
            self.handle_control_request(publish, &route.topic)
        } else if route.is_reserved_topic || !route.publish_rights.allows(publish.qos, publish.retain) {
            if self.keeps_denied_message(publish, route) {
                self.keep_denied_message(results, publish, route);
            }
            // An error skips `report_outcome`.
            self.deny_publish().map(AckReason::from).inspect_err(|_| {
                self.report_refusal(RequestedAction::Publish, &route.topic, ReasonCode::NotAuthorized.into());
            })
        } else if let Some(Ok(delay)) = route.delay {
            self.accept_delayed_message(results, publish, arrival, route, delay)
        } else {
            self.route_unless_looped(results, publish, arrival, route, verdict)
        }
    }

    /// Traces, audits and counts the outcome. Fails if a refusal closes the connection.
    #[inline(always)]
    fn report_outcome(
        &mut self,
        publish: &PublishRef<'_>,
        route: &Arc<Route>,
        reason: AckReason,
        now: Wall,
    ) -> Result<(), DisconnectCause> {
        if trace::is_enabled() {
            let (client, receivers) = (self.client.trace_info(), route.receiver_count());
            trace::record_routed_message(now, client, &route.topic, publish, reason.code, receivers);
        }
        if self.client.kind == ClientKind::Console {
            self.audit_console_publish(route, publish, reason.code);
        }
        if reason.code.is_error() {
            return self.on_publish_refused(publish, route, reason);
        }
        if route.delay.is_none() {
            self.record_topic_activity(route, publish, now);
            if self.client.kind.is_bridge() && publish.qos > QoS::AtMostOnce {
                self.slow_bridge_if_needed(route, publish, now);
            }
        }
        Ok(())
    }

    /// Queues the PUBACK or PUBREC.
    #[inline(always)]
    fn acknowledge(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        exchange: Exchange,
        reason: AckReason,
        waits_for_store: bool,
    ) -> Result<(), DisconnectCause> {
        match publish.qos {
            QoS::AtMostOnce => Ok(()),
            QoS::AtLeastOnce => {
                queue_acknowledgement(results, PacketType::PubAck, publish.packet_id, reason, waits_for_store)?;
                self.check_receive_maximum(results, 1)
            }
            QoS::ExactlyOnce => {
                if exchange.is_reused && reason.code.is_error() {
                    // The refusal also ends the exchange of the earlier message with this packet identifier.
                    self.end_inbound_qos2_exchange(results, publish.packet_id, true);
                }
                self.acknowledge_qos2(results, (publish.packet_id, exchange.digest), reason, waits_for_store)
            }
        }
    }

    /// Checks a PUBLISH against the settings.
    fn check_publish(&self, publish: &PublishRef<'_>) -> Result<(), DisconnectCause> {
        let limits = &self.limits;
        if publish.qos > limits.max_qos {
            return Err(DisconnectCause::Violation(
                ReasonCode::QoSNotSupported,
                "the QoS exceeds mqtt.max_qos [MQTT-3.2.2-11]",
            ));
        }
        if publish.retain && !limits.retain_available {
            return Err(DisconnectCause::Violation(
                ReasonCode::RetainNotSupported,
                "retained messages are disabled by mqtt.retain_available [MQTT-3.2.2-14]",
            ));
        }
        // The loop-detection stamp that a bridge adds does not count against the limit on user properties.
        if publish.properties.user_properties
            > limits.max_user_properties.saturating_add(self.client.kind.is_bridge().into())
        {
            return Err(DisconnectCause::Violation(
                ReasonCode::ImplementationSpecificError,
                "too many user properties",
            ));
        }
        Ok(())
    }

    /// Routes an authorized message, and sets `verdict` to the result of loop detection.
    #[inline]
    fn route_unless_looped(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        route: &Arc<Route>,
        verdict: &mut LoopVerdict,
    ) -> Result<AckReason, DisconnectCause> {
        let mut checked;
        let mut publish = publish;
        if self.client.kind.is_bridge() || route.has_bridge_receiver {
            let from = SendingConnection {
                subscriber: &self.subscriber,
                kind: self.client.kind,
                connected_at: self.client.info.connected_at,
                now: results.now,
            };
            checked = *publish;
            *verdict = loops::check_for_loop(&self.broker, &from, &mut checked, route);
            publish = &checked;
        }
        let accepted = self.route_message(results, publish, arrival, route, verdict);
        if !self.may_have_forwarded && !self.broker.cluster.is_standalone() {
            // A retained message is routed again if subscriptions have changed. It may therefore be forwarded even
            // if `route` lists no other nodes.
            let is_retained = publish.retain || route.options.forces_retain(false, publish.payload);
            let was_rerouted = is_retained && route.routes_version != self.broker.routes.version();
            self.may_have_forwarded = was_rerouted || route.may_forward_live(publish.qos);
        }
        accepted
    }

    /// Routes an accepted message. It is always inlined, because a call would cost 3 % more instructions per message.
    #[inline(always)]
    fn route_message(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        route: &Arc<Route>,
        verdict: &LoopVerdict,
    ) -> Result<AckReason, DisconnectCause> {
        if matches!(verdict, LoopVerdict::Duplicate) {
            return Ok(ReasonCode::Success.into());
        }
        let broker = &*self.broker;
        if let Some(refusal) = self.check_utf8_payload(publish)? {
            return Ok(refusal);
        }
        let now = results.now;
        let before = results.ops.len();
        let is_outdated = matches!(verdict, LoopVerdict::Outdated(_));
        let is_retained_by_policy = route.options.forces_retain(publish.retain, publish.payload);
        let outcome = {
            let properties = match verdict {
                LoopVerdict::Stamped(properties) | LoopVerdict::Outdated(properties) => properties,
                _ => publish.properties.forwarded(&mut results.property_buffer),
            };
            let mut source = self.message_view(publish, route, properties, (now, now));
            (source.is_older_than_retained, source.is_retained_by_policy) = (is_outdated, is_retained_by_policy);
            // Assign the field only if there is a publication. Copying the bytes of `None` would stall the processor on
            // every message.
            if let Some(publication) = self.publication_for_deduplication(publish, arrival, &source) {
                source.publication = Some(publication);
            }
            source.pending_group_queues = self.pending_group_queues.all();
            let outcome = publish::accept(broker, &mut source, route, Origin::Publisher, &mut results.ops, now);
            if source.updates_retained() && !matches!(outcome, RoutingOutcome::Refused(_)) {
                (self.waits_for_earlier_ops, self.pauses_on_store_congestion) = (true, true);
            }
            outcome
        };
        if outcome == RoutingOutcome::NoSubscribers {
            stats::add(|s| &s.unmatched, 1);
        }
        for (_, op) in results.ops.get(before..).unwrap_or_default() {
            self.pending_group_queues.record_op(op);
        }
        self.pauses_on_store_congestion |= results.ops.len() > before || route.remote_routes.is_some();
        Ok(match outcome {
            RoutingOutcome::NoSubscribers if publish.retain || is_retained_by_policy => ReasonCode::Success.into(),
            _ => outcome.ack_reason(),
        })
    }

    /// Stores an authorized `$delayed/…` message until it is due.
    #[cold]
    fn accept_delayed_message(
        &mut self,
        results: &mut ReadResults,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        route: &Route,
        delay: Delay,
    ) -> Result<AckReason, DisconnectCause> {
        if let Some(refusal) = self.check_utf8_payload(publish)? {
            return Ok(refusal);
        }
        let store = |due: Wall| {
            let properties = publish.properties.forwarded(&mut results.property_buffer);
            let mut source = self.message_view(publish, route, properties, (results.now, due));
            source.publication = self.publication_for_deduplication(publish, arrival, &source);
            source.skip_full_queues = self.client.kind.is_bridge();
            let publisher = self.publisher_to_store(
                Request::Publish { qos: publish.qos, retain: publish.retain },
                &Name::routed(&route.topic),
            );
            let author = delayed::OriginalPublisher { client_id: &self.client.client_id, publisher: Some(&publisher) };
            delayed::accept_delayed_message(&self.broker, &source, route, due, Some(author), &mut results.ops)
        };
        let reason = delay.due_time(results.now).map_or_else(DelayError::into, store);
        self.pauses_on_store_congestion = true;
        Ok(reason)
    }

    /// Returns the reason for refusing a payload that is marked as UTF-8 but is not.
    #[inline]
    fn check_utf8_payload(&self, publish: &PublishRef<'_>) -> Result<Option<AckReason>, DisconnectCause> {
        if !publish.properties.payload_is_utf8 || std::str::from_utf8(publish.payload).is_ok() {
            return Ok(None);
        }
        // A bridge must not be disconnected for an invalid message that a client of the remote broker has published.
        if publish.qos == QoS::AtMostOnce && !self.client.kind.is_bridge() {
            let why = "the payload is marked as UTF-8 but is not valid UTF-8";
            return Err(DisconnectCause::Violation(ReasonCode::PayloadFormatInvalid, why));
        }
        Ok(Some(ReasonCode::PayloadFormatInvalid.into()))
    }

    /// Builds the message of a PUBLISH. If a default expiry interval applies, it starts at the time `published`.
    #[inline(always)]
    fn message_view<'m>(
        &self,
        publish: &PublishRef<'m>,
        route: &'m Route,
        properties: &'m [u8],
        (now, published): (Wall, Wall),
    ) -> MessageView<'m> {
        let default =
            || Some((route.options.default_expiry_seconds.filter(|_| self.client.version != Version::V5)?, published));
        let expiry = publish.properties.message_expiry.map(|seconds| (seconds, now)).or_else(default);
        let mut source =
            MessageView::from_parts(&route.topic, properties, publish.payload, publish.qos, publish.retain, expiry);
        if route.has_control_characters || disallowed::in_properties(properties) {
            source.has_control_characters = true;
            self.report_control_character(&route.topic_as_sent);
        }
        source
    }

    #[cold]
    fn audit_console_publish(&self, route: &Route, publish: &PublishRef<'_>, code: ReasonCode) {
        let (topic, deletes_retained) = (&*route.topic_as_sent, publish.retain && publish.payload.is_empty());
        let publish = ConsolePublish { topic, is_will: false, deletes_retained, code };
        report_console_publish(&self.broker, &self.client, publish);
    }

    /// Reports a refused message. Fails if the refusal closes the connection.
    fn on_publish_refused(
        &mut self,
        publish: &PublishRef<'_>,
        route: &Arc<Route>,
        reason: AckReason,
    ) -> Result<(), DisconnectCause> {
        let topic = if reason.delay_error.is_some() { &route.topic_as_sent } else { &route.topic };
        self.report_refusal(RequestedAction::Publish, topic, reason);
        if self.client.kind.is_bridge() && reason.limit.is_some() {
            loops::forget_refused_message(&self.broker, publish, &route.topic);
        }
        self.close_if_other_node_has_room(reason)?;
        if let Some(error) = reason.delay_error
            && self.client.version != Version::V5
            && publish.qos > QoS::AtMostOnce
        {
            return Err(DisconnectCause::Violation(error.code(), error.text()));
        }
        if let Some(limit) = reason.limit
            && (self.client.version != Version::V5 || (self.may_discard_refused_messages && limit.is_per_queue()))
        {
            // Before MQTT 5, the only way to refuse a message is to disconnect. The sender then keeps the
            // unacknowledged message.
            return Err(DisconnectCause::LimitReached(limit));
        }
        Ok(())
    }

    /// Records the topic's last publisher, and samples the message while topic tracking is on.
    #[inline]
    fn record_topic_activity(&self, route: &Route, publish: &PublishRef<'_>, now: Wall) {
        let topics = &self.broker.topic_activity;
        topics.record_publisher(route.publisher_hashes, now);
        if route.is_sparkplug_birth {
            topics.sparkplug_births.record(&route.topic, publish.payload, now);
        }
        // A request to change users may hold a password.
        if topics.is_tracking_traffic() && !self.broker.dynsec.is_reserved_control_topic(&route.topic) {
            let (qos, retain, payload) = (publish.qos, publish.retain, publish.payload);
            let sample = MessageSample { qos, retain, payload };
            topics.record_traffic((&route.topic, &self.client.client_id), &sample, now);
        }
    }

    /// Whether an unauthorized message becomes a dead letter. An MQTT 3 bridge takes the acknowledgement for a success,
    /// and deletes what may be the only copy.
    fn keeps_denied_message(&self, publish: &PublishRef<'_>, route: &Route) -> bool {
        self.client.kind == ClientKind::RemoteBridge
            && self.client.version != Version::V5
            && publish.qos > QoS::AtMostOnce
            && !route.publish_rights.allows(publish.qos, publish.retain)
            // These topics carry commands and the bridge's own state, which must not be replayed.
            && !route.topic_as_sent.starts_with('$')
            && !route.is_reserved_topic
            && self.broker.access.load().denied_publish == DeniedPublish::Auto
            && self.broker.cluster.protocol() >= Reason::PublishDenied.min_protocol()
    }

    #[cold]
    fn keep_denied_message(&mut self, results: &mut ReadResults, publish: &PublishRef<'_>, route: &Route) {
        let (client_id, now) = (Arc::clone(&self.client.client_id), results.now);
        let message = Arc::clone(self.message_view(publish, route, &[], (now, now)).message());
        let (shard, user) = (self.broker.store.shard_of(&client_id), self.client.info.identity.user.clone());
        results.ops.push((shard, Op::KeepDenied { client_id, user, message, now }));
        self.pauses_on_store_congestion = true;
    }

    /// Counts an unauthorized PUBLISH. Returns its reason code, or an error if the client must be disconnected.
    pub(crate) fn deny_publish(&self) -> Result<ReasonCode, DisconnectCause> {
        stats::add(|s| &s.denied_publish, 1);
        let disconnects = self.broker.access.load().denied_publish == DeniedPublish::Disconnect;
        if self.client.version != Version::V5 && disconnects {
            return Err(DisconnectCause::Violation(ReasonCode::NotAuthorized, "not authorized to publish"));
        }
        Ok(ReasonCode::NotAuthorized)
    }

    /// Queues the PUBREC for a new QoS 2 message. If the message was accepted, the PUBREC waits until the message and
    /// its packet identifier are durable.
    fn acknowledge_qos2(
        &mut self,
        results: &mut ReadResults,
        (packet_id, digest): (u16, u64),
        reason: AckReason,
        mut durable: bool,
    ) -> Result<(), DisconnectCause> {
        if reason.code.is_error() {
            // A refusal ends the exchange [MQTT-4.3.3-9].
            self.inbound.release(packet_id);
            return queue_acknowledgement(results, PacketType::PubRec, packet_id, reason, durable);
        }
        if let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue) {
            self.record_qos2_publication(results, binding, packet_id);
            let session = binding.session;
            results.ops.push((
                binding.shard,
                match digest {
                    0 => Op::InboundReceived { session, packet_id },
                    digest => Op::InboundAccepted { session, packet_id, digest },
                },
            ));
            durable = true;
        }
        queue_acknowledgement(results, PacketType::PubRec, packet_id, reason, durable)
    }

    /// Ends the connection if the client exceeds the receive maximum. Unless `additional_count` is 0, the PUBACKs of
    /// this read that wait for the store are counted too.
    fn check_receive_maximum(&self, results: &ReadResults, additional_count: usize) -> Result<(), DisconnectCause> {
        if self.client.version != Version::V5 {
            return Ok(());
        }
        let in_this_read = results.response_count();
        if self.inbound.held() + in_this_read < usize::from(self.limits.receive_maximum) {
            // If this read stays below a large receive maximum, as most reads do, skip counting the messages of earlier
            // reads.
            if self.limits.receive_maximum > 256 {
                return Ok(());
            }
        }
        let pending = self.client.lock().pending_puback_count();
        let durable_in_read = if additional_count == 0 { 0 } else { results.pubacks_waiting_for_store() };
        Ok(self.inbound.check_quota(pending + durable_in_read, self.client.info.ingress.enforces_spec_strictly)?)
    }

    /// Whether the packet is a message that would add to the store.
    pub(super) fn adds_to_store(&mut self, frame: &Frame<'_>) -> bool {
        if frame.kind != PacketType::Publish {
            return false;
        }
        // A malformed packet is reported when it is handled.
        let Ok(publish) = decode_publish(frame, self.client.version) else { return false };
        // An empty retained message is a deletion, which frees space.
        (publish.retain && !publish.payload.is_empty())
            || self.resolve_route(&publish).is_ok_and(|route| {
                publish::record::is_stored(&self.broker, &route, publish.qos, publish.payload)
                    || self.keeps_denied_message(&publish, &route)
            })
    }

    /// The login data that is needed to authorize a message again after this connection has ended.
    pub(super) fn publisher_to_store(&self, request: Request, name: &Name<'_>) -> Box<Publisher> {
        let is_granted = self.subscriber.rights().credentials_allow(request, name);
        self.broker.access.load().publisher_to_store(&self.client.info.ingress, &self.client.info.identity, is_granted)
    }
}
