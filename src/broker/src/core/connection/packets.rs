//! Handles the packets of a client.

use crate::core::connection::Connection;
use crate::core::connection::results::ReadResults;
use crate::core::disconnect::DisconnectCause;
use crate::core::groups;
use crate::core::outbound::send_state::{AckReason, PendingAck, SendState};
use crate::observe::trace;
use nightjar_flow::{Acked, SharedMessage};
use nightjar_mqtt::{
    Disconnect, Frame, Packet, PacketType, ReasonCode, decode, decode_publish, decode_with_any_failure_code,
};
use nightjar_shard::{Op, Reason};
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
    pub(super) fn end_inbound_qos2_exchange(&mut self, results: &mut ReadResults, packet_id: u16, known: bool) -> bool {
        self.forget_qos2_publication(results, packet_id, known);
        let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue && known) else {
            return false;
        };
        results.ops.push((binding.shard, Op::InboundReleased { session: binding.session, packet_id }));
        true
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

pub(super) fn queue_acknowledgement(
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
