//! Splits the input from this broker and from the remote into packets, and dispatches them.

use super::{ForwardingMode, PerBrokerBuffers, Splice, SpliceError, SpliceEvent};
use nightjar_broker::OtherWay;
use nightjar_mqtt::{
    Packet, PacketType, ReasonCode, Version, decode, decode_publish_from_server, decode_with_any_failure_code,
    encode_ack, frame,
};

/// How long an outgoing message waits before the next check of whether the remote's own bridge forwards it.
const REVERSE_BRIDGE_POLL_MS: u64 = 5;

impl Splice {
    /// Handles input from this broker. Returns how many bytes are consumed.
    pub(crate) fn handle_local_input(
        &mut self,
        input: &[u8],
        out: &mut PerBrokerBuffers,
    ) -> Result<usize, SpliceError> {
        let mut consumed = 0;
        (self.paused_until, self.is_local_input_blocked) = (None, false);
        while let Some(frame) =
            frame::peek(&input[consumed..], nightjar_mqtt::MAX_PACKET_SIZE, Version::V5).map_err(SpliceError::Local)?
        {
            if self.awaits_opening_response && matches!(frame.kind, PacketType::Publish | PacketType::PubRel) {
                self.is_local_input_blocked = true;
                return Ok(consumed);
            }
            if frame.kind == PacketType::Publish {
                self.paused_until = self.rate_limit.wait_until(self.now);
                if self.paused_until.is_some() {
                    return Ok(consumed);
                }
                let reverse_bridge_copy = self.reverse_bridge_copy(&frame)?;
                if reverse_bridge_copy == OtherWay::Unknown {
                    self.paused_until = Some(self.now.plus_millis(REVERSE_BRIDGE_POLL_MS));
                    return Ok(consumed);
                }
                let bytes = &input[consumed..consumed + frame.size];
                consumed += frame.size;
                if reverse_bridge_copy == OtherWay::Same {
                    self.discard_outgoing(
                        &decode_publish_from_server(&frame, Version::V5).map_err(SpliceError::Local)?,
                        out,
                    );
                    continue;
                }
                if self.session_drain.as_mut().is_some_and(|session_drain| session_drain.must_hold_back(bytes[0]))
                    || ((self.is_connection_ending || self.forwarding != ForwardingMode::Both) && bytes[0] & 0b110 != 0)
                    || self.hold_back_for_trial(&frame, bytes)?
                {
                    continue;
                }
                let before = out.remote.len();
                self.handle_outgoing_publish(&frame, out)?;
                self.rate_limit.record_sent(out.remote.len() - before, self.now);
                continue;
            }
            consumed += frame.size;
            match decode(&frame, Version::V5).map_err(SpliceError::Local)? {
                // This QoS 2 exchange belongs to the remote session of another client ID.
                Packet::PubRel(_) if self.forwarding != ForwardingMode::Both => {}
                Packet::PubRel(ack) => self.forward_pubrel(ack.packet_id, out),
                Packet::PubAck(ack) => self.handle_local_ack(PacketType::PubAck, ack.packet_id, ack.reason, out)?,
                Packet::PubRec(ack) => self.handle_local_ack(PacketType::PubRec, ack.packet_id, ack.reason, out)?,
                Packet::PubComp(ack) if self.locally_released_ids.remove(&ack.packet_id) => {}
                Packet::PubComp(ack) => {
                    self.handle_local_ack(PacketType::PubComp, ack.packet_id, ReasonCode::Success, out)?;
                }
                Packet::SubAck(_) => self.events.push(SpliceEvent::ReplayStarted),
                Packet::Disconnect(disconnect) => return Err(SpliceError::LocalClosed(disconnect.reason)),
                _ => {}
            }
        }
        Ok(consumed)
    }

    /// Handles input from the remote. Returns how many bytes are consumed.
    pub(crate) fn handle_remote_input(
        &mut self,
        input: &[u8],
        out: &mut PerBrokerBuffers,
    ) -> Result<usize, SpliceError> {
        let mut consumed = self.bytes_to_skip.min(input.len());
        self.bytes_to_skip -= consumed;
        loop {
            let rest = &input[consumed..];
            if self.ack_order.is_full() {
                return Err(SpliceError::TooManyMessages);
            }
            if let Some(done) = self.skip_oversized_packet(rest, out)? {
                consumed += done;
                if done == 0 || self.bytes_to_skip > 0 {
                    return Ok(consumed);
                }
                continue;
            }
            let Some(frame) = frame::peek(rest, nightjar_mqtt::MAX_PACKET_SIZE, self.remote_limits.version)
                .map_err(SpliceError::Remote)?
            else {
                return Ok(consumed);
            };
            consumed += frame.size;
            if self.forwarding == ForwardingMode::Nothing
                && matches!(frame.kind, PacketType::Publish | PacketType::PubRel)
            {
                continue;
            }
            if frame.kind == PacketType::Publish {
                self.handle_incoming_publish(&frame, out)?;
                continue;
            }
            match decode_with_any_failure_code(&frame, self.remote_limits.version).map_err(SpliceError::Remote)? {
                Packet::PubAck(ack) => self.handle_remote_ack(PacketType::PubAck, ack.packet_id, ack.reason, out)?,
                Packet::PubRec(ack) => self.handle_remote_ack(PacketType::PubRec, ack.packet_id, ack.reason, out)?,
                Packet::PubComp(ack) if self.remotely_released_ids.remove(&ack.packet_id) => {
                    self.stale_packet_ids.record_release_confirmed()
                }
                Packet::PubComp(ack) => {
                    self.reconciler.tracker.record_pubcomp(ack.packet_id);
                    (self.awaited_pubcomp_count, self.proven_features.qos2) =
                        (self.awaited_pubcomp_count.saturating_sub(1), true);
                    if let Some(session_drain) = &mut self.session_drain {
                        session_drain.awaiting_pubcomp.remove(&ack.packet_id);
                        self.reconciler.backlog.record_activity(self.now);
                    }
                    encode_ack(PacketType::PubComp, Version::V5, ack.packet_id, ReasonCode::Success, &mut out.local);
                }
                Packet::PubRel(ack) => {
                    self.reconciler.backlog.record_exchange_open(ack.packet_id, self.now);
                    encode_ack(PacketType::PubRel, Version::V5, ack.packet_id, ReasonCode::Success, &mut out.local);
                }
                Packet::SubAck(answer) => self.events.push(SpliceEvent::Subscribed(answer)),
                Packet::PingResp => {
                    self.reconciler.backlog.record_ping_answered();
                    self.events.push(SpliceEvent::PingResponse);
                }
                Packet::UnsubAck(answer) => self.events.push(SpliceEvent::Unsubscribed(answer.packet_id)),
                Packet::Disconnect(disconnect) if self.remote_limits.version == Version::V5 => {
                    return Err(SpliceError::RemoteClosed(Box::new(disconnect)));
                }
                other => return Err(SpliceError::UnexpectedPacket(other.kind())),
            }
        }
    }
}
