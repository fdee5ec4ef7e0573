//! Handles the packets of a client.

use crate::access::DeniedPublish;
use crate::admin_data::consoles::{ConsolePublish, report_console_publish};
use crate::connection::Connection;
use crate::connection::results::ReadResults;
use crate::delays::{Delay, DelayError};
use crate::disconnect::DisconnectCause;
use crate::events::event::RequestedAction;
use crate::loops::{LoopVerdict, SendingConnection};
use crate::message::MessageView;
use crate::outbound::client::CloseReason;
use crate::outbound::send_state::{AckReason, PendingAck, SendState};
use crate::publish::{RoutingOutcome, admission, delayed};
use crate::routes::route::Route;
use crate::topics::MessageSample;
use crate::{groups, loops, notices, publish, stats, trace};
use nightjar_base::Wall;
use nightjar_flow::{Acked, Arrival, SharedMessage};
use nightjar_mqtt::{
    Disconnect, Frame, Packet, PacketType, PublishRef, QoS, ReasonCode, Version, decode, decode_publish,
    decode_with_any_failure_code, disallowed,
};
use nightjar_policy::{Name, Request};
use nightjar_shard::{Op, Publisher, Reason};
use std::sync::Arc;

impl Connection {
    /// Handles one packet. The resulting operations and responses are collected in `results`, and submitted at the end
    /// of the read.
    pub(super) fn handle(&mut self, results: &mut ReadResults, frame: &Frame<'_>) -> Result<(), DisconnectCause> {
        if trace::is_enabled() {
            trace::record_received_packet(results.now, self.client.trace_info(), frame);
        }
        if frame.kind == PacketType::Publish {
            let publish = decode_publish(frame, self.client.version)?;
            return self.handle_publish(results, &publish);
        }
        // Fast path for the usual form of PUBACK, which is every second packet at QoS 1.
        if let (PacketType::PubAck, 0, &[high, low]) = (frame.kind, frame.flags, frame.body)
            && let packet_id @ 1.. = u16::from_be_bytes([high, low])
        {
            return self.handle_ack(results, |state| state.outbound.puback(packet_id));
        }
        if frame.kind == PacketType::PingReq && frame.body.is_empty() {
            return self.send_pingresp();
        }
        // These packet types are protocol errors even if they are well-formed, so they are not decoded.
        match frame.kind {
            PacketType::Connect => return Err(protocol_error("a second CONNECT [MQTT-3.1.0-2]")),
            PacketType::ConnAck | PacketType::SubAck | PacketType::UnsubAck | PacketType::PingResp => {
                return Err(protocol_error("the client sent a packet type that only servers may send"));
            }
            _ => {}
        }
        match decode(frame, self.client.version).or_else(|error| self.decode_unlisted_failure(frame).ok_or(error))? {
            Packet::PubAck(ack) if ack.reason.is_error() => {
                self.handle_negative_ack(results, |state| state.outbound.puback(ack.packet_id))
            }
            Packet::PubAck(ack) => self.handle_ack(results, |state| state.outbound.puback(ack.packet_id)),
            Packet::PubRec(ack) => self.handle_pubrec(results, ack.packet_id, ack.reason),
            Packet::PubRel(ack) => self.handle_pubrel(results, ack.packet_id),
            Packet::PubComp(ack) => self.handle_ack(results, |state| state.outbound.pubcomp(ack.packet_id)),
            Packet::Subscribe(subscribe) => self.subscribe(results, &subscribe),
            Packet::Unsubscribe(unsubscribe) => self.unsubscribe(results, &unsubscribe),
            Packet::Disconnect(disconnect) => Err(self.handle_disconnect(&disconnect)),
            Packet::Auth(auth) => self.handle_auth(&auth),
            // The remaining types were handled above, or are rejected by the decoder, like a PINGREQ with a body.
            _ => Err(protocol_error("unexpected packet")),
        }
    }

    /// Sends PINGRESP without waiting for pending acknowledgements.
    fn send_pingresp(&self) -> Result<(), DisconnectCause> {
        let mut state = self.client.lock();
        state.append_packet(&[0xd0, 0]);
        self.client.schedule_flush(&mut state);
        Ok(())
    }

    fn handle_publish(&mut self, results: &mut ReadResults, publish: &PublishRef<'_>) -> Result<(), DisconnectCause> {
        self.client.activity.record_publish(results.now);
        stats::add(|s| &s.publish_received, 1);
        stats::add(|s| &s.publish_bytes_received, publish.payload.len() as u64);
        if let Some(throttle) = &mut self.publish_throttle {
            throttle.record_message(publish.payload.len());
        }
        self.check_publish(publish).inspect_err(|end| self.report_violation(publish.topic, end))?;
        let route = self.resolve_route(publish).inspect_err(|end| self.report_violation(publish.topic, end))?;
        let mut digest = 0;
        let mut is_reused = false;
        let mut arrival = Arrival::New;
        if publish.qos == QoS::ExactlyOnce {
            // The digest omits the retain flag, because some bridges change it when they retransmit a message.
            let properties = publish.properties.forwarded(&mut results.property_buffer);
            digest = nightjar_flow::digest(&[route.topic_as_sent.as_bytes(), properties, publish.payload]);
            is_reused = self.inbound.holds(publish.packet_id);
            arrival = self.inbound.exactly_once(publish.packet_id, digest);
            self.check_receive_maximum(results, 0)?;
            let is_unconfirmed = self.take_unconfirmed_packet_id(publish.packet_id);
            if arrival == Arrival::Repeat && !is_unconfirmed {
                // This PUBREC for a retransmission is queued after the original PUBREC, which may still be waiting for
                // the store.
                return queue_acknowledgement(
                    results,
                    PacketType::PubRec,
                    publish.packet_id,
                    ReasonCode::Success,
                    false,
                );
            }
        }
        let before = results.ops.len();
        let mut verdict = LoopVerdict::Unchanged;
        let lacks_quorum = publish.qos > QoS::AtMostOnce
            && (self.broker.cluster.has_lost_quorum() || (self.is_closing && self.broker.cluster.is_lease_suspended()));
        if lacks_quorum {
            // Any acknowledgement would make the client discard the message, although another node could store it.
            return Err(DisconnectCause::ClosedByBroker(CloseReason::NoQuorum));
        }
        if let Some(prefix) = &route.foreign_prefix {
            notices::record_prefix_use(&self.broker, &self.client, **prefix, &route.topic_as_sent, None);
        }
        let reason: AckReason = if let Some(Err(error)) = route.delay {
            error.into()
        } else if route.delay.is_none() && self.broker.dynsec.is_reserved_control_topic(&route.topic) {
            self.handle_control_request(publish, &route.topic)?
        } else if route.is_reserved_topic || !route.publish_rights.allows(publish.qos, publish.retain) {
            let denied = self.deny_publish();
            if denied.is_err() {
                // Report the refusal here, because this early return skips the `report_refusal` call below.
                self.report_refusal(RequestedAction::Publish, &route.topic, ReasonCode::NotAuthorized.into());
            }
            denied?.into()
        } else if let Some(Ok(delay)) = route.delay {
            self.accept_delayed_message(results, publish, arrival, &route, delay)?
        } else {
            self.route_unless_looped(results, publish, arrival, &route, &mut verdict)?
        };
        if trace::is_enabled() {
            trace::record_routed_message(
                results.now,
                self.client.trace_info(),
                &route.topic,
                publish,
                reason.code,
                route.receiver_count(),
            );
        }
        if self.client.is_console() {
            self.audit_console_publish(&route, publish, reason.code);
        }
        if reason.code.is_error() {
            self.on_publish_refused(publish, &route, reason)?;
        } else if route.delay.is_none() {
            self.record_topic_activity(&route, publish, results.now);
            if self.is_bridge_connection && publish.qos > QoS::AtMostOnce {
                self.slow_bridge_if_needed(&route, publish, results.now);
            }
        }
        if let Some(limit) = reason.limit
            && (self.client.version != Version::V5 || (self.may_discard_refused_messages && limit.is_per_queue()))
        {
            // Before MQTT 5, the only way to refuse a message is to disconnect. The sender then keeps the
            // unacknowledged message.
            return Err(DisconnectCause::LimitReached(limit));
        }
        // A duplicate is acknowledged only once the original is durable.
        let durable =
            results.ops.len() > before || self.waits_for_earlier_ops || matches!(verdict, LoopVerdict::Duplicate);
        match publish.qos {
            QoS::AtMostOnce => Ok(()),
            QoS::AtLeastOnce => {
                queue_acknowledgement(results, PacketType::PubAck, publish.packet_id, reason, durable)?;
                self.check_receive_maximum(results, 1)
            }
            QoS::ExactlyOnce => {
                if is_reused && reason.code.is_error() {
                    // The refusal also ends the exchange of the earlier message with this packet identifier.
                    self.end_inbound_qos2_exchange(results, publish.packet_id, true);
                }
                self.acknowledge_qos2(results, (publish.packet_id, digest), reason, durable)
            }
        }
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
        if self.is_bridge_connection || route.has_bridge_receiver {
            let from = SendingConnection {
                subscriber: &self.subscriber,
                is_bridge_connection: self.is_bridge_connection,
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
        if self.is_bridge_connection && reason.limit.is_some() {
            loops::forget_refused_message(&self.broker, publish, &route.topic);
        }
        self.close_if_other_node_has_room(reason)?;
        if let Some(error) = reason.delay_error
            && self.client.version != Version::V5
            && publish.qos > QoS::AtMostOnce
        {
            return Err(DisconnectCause::Violation(error.code(), error.text()));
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

    /// Counts an unauthorized PUBLISH. Returns its reason code, or an error if the client must be disconnected.
    pub(crate) fn deny_publish(&self) -> Result<ReasonCode, DisconnectCause> {
        stats::add(|s| &s.denied_publish, 1);
        let disconnects = self.broker.access.load().denied_publish == DeniedPublish::Disconnect;
        if self.client.version != Version::V5 && disconnects {
            return Err(DisconnectCause::Violation(ReasonCode::NotAuthorized, "not authorized to publish"));
        }
        Ok(ReasonCode::NotAuthorized)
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
            > limits.max_user_properties.saturating_add(self.is_bridge_connection.into())
        {
            return Err(DisconnectCause::Violation(
                ReasonCode::ImplementationSpecificError,
                "too many user properties",
            ));
        }
        Ok(())
    }

    /// Whether the packet is a message that would add to the store.
    pub(super) fn adds_to_store(&mut self, frame: &Frame<'_>) -> bool {
        if frame.kind != PacketType::Publish {
            return false;
        }
        // A malformed packet is reported when it is handled.
        let Ok(publish) = decode_publish(frame, self.client.version) else { return false };
        // An empty retained message is a deletion, which frees space. Below the disk watermark, QoS 1 and 2 messages
        // for queues are refused instead of stored.
        let is_retained = publish.retain && !publish.payload.is_empty();
        let is_refused = publish.qos > QoS::AtMostOnce && self.broker.resource_pressure.is_disk_low();
        let broker = Arc::clone(&self.broker);
        let is_stored = |route: Arc<Route>| {
            let is_queued = (publish.qos > QoS::AtMostOnce || route.queues_offline_qos0 || route.upgrades_qos0())
                && (route.has_stored_queues() || route.group_queue_limits.iter().any(Option::is_some));
            let is_recorded = !route.recording_streams.is_empty() && publish::record::has_space_for_qos0(&broker, 0);
            route.options.forces_retain(false, publish.payload)
                || (!is_refused && (is_queued || is_recorded || route.delay.is_some()))
        };
        is_retained || self.resolve_route(&publish).is_ok_and(is_stored)
    }

    /// Returns the reason for refusing a payload that is marked as UTF-8 but is not.
    #[inline]
    fn check_utf8_payload(&self, publish: &PublishRef<'_>) -> Result<Option<AckReason>, DisconnectCause> {
        if !publish.properties.payload_is_utf8 || std::str::from_utf8(publish.payload).is_ok() {
            return Ok(None);
        }
        // A bridge must not be disconnected for an invalid message that a client of the remote broker has published.
        if publish.qos == QoS::AtMostOnce && !self.is_bridge_connection {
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

    /// The login data that is needed to authorize a message again after this connection has ended.
    pub(super) fn publisher_to_store(&self, request: Request, name: &Name<'_>) -> Box<Publisher> {
        let is_granted = self.subscriber.rights().credentials_allow(request, name);
        self.broker.access.load().publisher_to_store(&self.client.info.ingress, &self.client.info.identity, is_granted)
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
            source.skip_full_queues = self.is_bridge_connection;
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
            match admission::admit(broker, &source, route) {
                Err(limit) => RoutingOutcome::Refused(limit),
                Ok(admitted) if source.updates_retained() => match admission::admit_retained_message(broker, &source) {
                    Ok(()) => {
                        let outcome =
                            publish::retain_and_deliver(broker, &source, route, admitted, &mut results.ops, now);
                        (self.waits_for_earlier_ops, self.pauses_on_store_congestion) = (true, true);
                        outcome
                    }
                    // Only a topic policy asked to retain the message, so deliver it without retaining it.
                    Err(_) if is_retained_by_policy => {
                        source.is_retained_by_policy = false;
                        publish::deliver_admitted(broker, &source, route, admitted, &mut results.ops, now)
                    }
                    Err(limit) => {
                        admission::release_reservations(broker, admitted);
                        RoutingOutcome::Refused(limit)
                    }
                },
                Ok(admitted) => publish::deliver_admitted(broker, &source, route, admitted, &mut results.ops, now),
            }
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
            return queue_acknowledgement(results, PacketType::PubRec, packet_id, reason, false);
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

    fn handle_pubrel(&mut self, results: &mut ReadResults, packet_id: u16) -> Result<(), DisconnectCause> {
        let known = self.inbound.release(packet_id);
        // An unknown identifier means that the PUBCOMP was lost. Answer with success, because clients would treat the
        // message as undelivered after 0x92 (Packet Identifier not found).
        let reason = ReasonCode::Success;
        if self.end_inbound_qos2_exchange(results, packet_id, known) {
            return queue_acknowledgement(results, PacketType::PubComp, packet_id, reason, true);
        }
        let durable = !results.ops.is_empty() && !self.broker.cluster.is_standalone();
        queue_acknowledgement(results, PacketType::PubComp, packet_id, reason, durable)
    }

    /// Ends an incoming QoS 2 exchange. If the packet identifier is `known` and the session is persistent, appends the
    /// operation that releases the identifier, and returns true.
    fn end_inbound_qos2_exchange(&mut self, results: &mut ReadResults, packet_id: u16, known: bool) -> bool {
        self.forget_qos2_publication(results, packet_id, known);
        let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue && known) else {
            return false;
        };
        results.ops.push((binding.shard, Op::InboundReleased { session: binding.session, packet_id }));
        true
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

    /// Handles PUBACK or PUBCOMP.
    fn handle_ack(
        &mut self,
        results: &mut ReadResults,
        ack: impl FnOnce(&mut SendState) -> Acked,
    ) -> Result<(), DisconnectCause> {
        let acked = self.complete_outbound_exchange(ack);
        self.record_ack(results, acked)
    }

    /// Decodes the answer to an in-flight message whose failure code MQTT does not list [MQTT-3.4.2-1]. After a
    /// disconnect, the client would get the same message again, and never the later ones.
    #[cold]
    fn decode_unlisted_failure(&self, frame: &Frame<'_>) -> Option<Packet> {
        let packet = decode_with_any_failure_code(frame, self.client.version).ok()?;
        let (Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack)) = &packet else { return None };
        self.client.lock().outbound.is_packet_id_in_use(ack.packet_id).then_some(packet)
    }

    /// Handles a PUBACK or PUBREC with an error code. Before this broker's own bridges send such a packet, they store
    /// the refused message as a dead letter themselves.
    #[cold]
    fn handle_negative_ack(
        &mut self,
        results: &mut ReadResults,
        ack: impl FnOnce(&mut SendState) -> Acked,
    ) -> Result<(), DisconnectCause> {
        let session = self
            .session_binding
            .filter(|binding| binding.has_stored_queue && !nightjar_policy::is_bridge(&self.client.client_id));
        let (queue, sequence) = match (self.complete_outbound_exchange(ack), session) {
            (Acked::Complete(sequence), Some(binding)) => ((binding.shard, binding.session), sequence),
            (Acked::CompleteShared(SharedMessage { queue, sequence }), _) => (queue, sequence),
            (acked, _) => return self.record_ack(results, acked),
        };
        self.broker.undeliverable_entries.add(queue, sequence, Reason::Rejected);
        results.send_window_opened = true;
        Ok(())
    }

    /// Frees a message's slot in the in-flight window.
    #[inline]
    fn complete_outbound_exchange(&self, ack: impl FnOnce(&mut SendState) -> Acked) -> Acked {
        let (acked, was_full) = {
            let mut state = self.client.lock();
            let acked = ack(&mut state);
            if let Acked::Complete(sequence) = acked {
                state.record_shared_received(sequence);
            }
            (acked, state.take_full_mark())
        };
        if matches!(acked, Acked::Complete(_) | Acked::CompleteShared(_)) {
            self.subscriber.lag.record_acknowledged();
        }
        if was_full {
            groups::mark_available_in_groups(&self.client);
        }
        acked
    }

    fn handle_pubrec(
        &mut self,
        results: &mut ReadResults,
        packet_id: u16,
        reason: ReasonCode,
    ) -> Result<(), DisconnectCause> {
        if reason.is_error() {
            return self.handle_negative_ack(results, |state| state.outbound.pubrec_refused(packet_id));
        }
        let mut state = self.client.lock();
        let acked = state.outbound.pubrec(packet_id);
        let durable = state.session.is_some();
        match acked {
            Acked::Received(sequence) if !durable => {
                state.record_shared_received(sequence);
                if let Some(packet_id) = state.outbound.released(sequence) {
                    state.append_ack(PacketType::PubRel, packet_id, ReasonCode::Success);
                }
            }
            Acked::Again(_) => state.append_ack(PacketType::PubRel, packet_id, ReasonCode::Success),
            Acked::Unknown => {
                // [MQTT-4.3.3-4] requires a PUBREL. A v5 client also learns that the identifier is unknown.
                let reason = ReasonCode::PacketIdentifierNotFound;
                state.append_ack(PacketType::PubRel, packet_id, reason);
            }
            _ => {}
        }
        self.client.schedule_flush(&mut state);
        let window = state.outbound.window_beside(packet_id).filter(|_| matches!(acked, Acked::Received(_)));
        drop(state);
        if let (Some(window), Some(binding)) = (window, self.session_binding) {
            // Enlarge the stored send window. Otherwise the store would count the next message sent as still waiting,
            // and a full queue could drop it.
            let client_id = Arc::clone(&self.client.client_id);
            let epoch = binding.connection_epoch;
            results.ops.push((binding.shard, Op::SetWindow { client_id, epoch, window }));
        }
        self.record_ack(results, acked)
    }

    /// Appends the operation for a client's acknowledgement, and records whether the window has opened.
    fn record_ack(&mut self, results: &mut ReadResults, acked: Acked) -> Result<(), DisconnectCause> {
        match (acked, self.session_binding.filter(|binding| binding.has_stored_queue)) {
            (Acked::Complete(sequence), Some(binding)) => {
                results.record_acknowledged_sequence((binding.shard, binding.session), sequence, false);
                results.send_window_opened = true;
            }
            (Acked::CompleteShared(SharedMessage { queue, sequence }), _) => {
                results.record_acknowledged_sequence(queue, sequence, false);
                results.send_window_opened = true;
            }
            (Acked::ReceivedShared(SharedMessage { queue, sequence }), _) => {
                results.record_acknowledged_sequence(queue, sequence, true);
            }
            (Acked::Complete(_), None) => results.send_window_opened = true,
            (Acked::Received(sequence), Some(binding)) => {
                results.record_acknowledged_sequence((binding.shard, binding.session), sequence, true);
            }
            (Acked::Misplaced, _) => {
                return Err(protocol_error("the acknowledgement does not match the message's QoS"));
            }
            _ => {}
        }
        Ok(())
    }

    fn handle_disconnect(&mut self, disconnect: &Disconnect) -> DisconnectCause {
        if let Some(expiry) = disconnect.properties.session_expiry {
            // A client that connected with a session expiry interval of 0 must not set another one in DISCONNECT
            // [MQTT-3.14.2-2].
            if self.requested_expiry_seconds == 0 && expiry > 0 {
                return protocol_error("DISCONNECT sets a session expiry interval, but CONNECT had none");
            }
            self.session_expiry_seconds = expiry.min(self.limits.max_session_expiry);
        }
        if disconnect.reason == ReasonCode::DisconnectWithWill {
            DisconnectCause::WithWill
        } else {
            disconnect_cause(disconnect)
        }
    }
}

fn queue_acknowledgement(
    results: &mut ReadResults,
    kind: PacketType,
    packet_id: u16,
    reason: impl Into<AckReason>,
    durable: bool,
) -> Result<(), DisconnectCause> {
    results.queue_response(PendingAck::Ack { kind, packet_id, reason: reason.into() }, durable);
    Ok(())
}

/// The cause of a disconnect that the client has requested. Any reason code other than 0x00 keeps the will
/// [MQTT-3.1.2-10].
fn disconnect_cause(disconnect: &Disconnect) -> DisconnectCause {
    if disconnect.reason == ReasonCode::Success { DisconnectCause::Disconnected } else { DisconnectCause::WithWill }
}

fn protocol_error(message: &'static str) -> DisconnectCause {
    DisconnectCause::Violation(ReasonCode::ProtocolError, message)
}
