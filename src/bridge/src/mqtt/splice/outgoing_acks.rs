//! The acknowledgements of messages that were sent to the remote.

use super::refusals::Acknowledgement;
use super::rejections::HeldMessage;
use super::{DeadLetterReason, PerBrokerBuffers, SentMessage, Splice, SpliceError, SpliceEvent};
use nightjar_mqtt::{PacketType, QoS, ReasonCode, Version, encode_ack};

impl Splice {
    /// Handles a PUBREL from this broker.
    pub(super) fn forward_pubrel(&mut self, packet_id: u16, out: &mut PerBrokerBuffers) {
        self.awaited_pubrel_count = self.awaited_pubrel_count.saturating_sub(1);
        if self.remote_limits.supports_pubrel() {
            self.expect_pubcomp(packet_id);
            self.awaited_pubcomp_count += 1;
            encode_ack(PacketType::PubRel, self.remote_limits.version, packet_id, ReasonCode::Success, &mut out.remote);
        } else {
            // The remote received the message with QoS 1 and has acknowledged it.
            encode_ack(PacketType::PubComp, Version::V5, packet_id, ReasonCode::Success, &mut out.local);
        }
    }

    fn expect_pubcomp(&mut self, packet_id: u16) {
        if let Some(session_drain) = &mut self.session_drain {
            session_drain.awaiting_pubcomp.insert(packet_id);
        }
    }

    /// Handles a PUBACK or PUBREC from the remote.
    pub(super) fn handle_remote_ack(
        &mut self,
        kind: PacketType,
        packet_id: u16,
        reason: ReasonCode,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        if let Some((_, sequence)) = self.rejections.control_in_flight.take_if(|(control, _)| *control == packet_id) {
            self.finish_control_message(packet_id, sequence, reason);
            return Ok(());
        }
        if !reason.is_error() || is_permanent_refusal(reason) {
            self.forward_remote_ack((kind, packet_id, reason), out);
            return Ok(());
        }
        // The refusal is not forwarded, so this broker keeps the message.
        let busy = SpliceError::RemoteBusy { reason, packet_id };
        // Only a new connection resolves a disagreement about a packet identifier.
        let may_retry = reason != ReasonCode::PacketIdentifierInUse && self.suspect_trial.is_none();
        let Some(sent) = self.take_sent_message(packet_id).filter(|_| may_retry) else { return Err(busy) };
        self.downgraded_packet_ids.remove(&packet_id);
        self.round_trip_sample.take_if(|(timed, _)| *timed == packet_id);
        if !self.pacer.schedule_retry(sent.message, self.unacked_messages.iter().map(|other| other.message), self.now) {
            return Err(busy);
        }
        self.events.push(SpliceEvent::Throttled { packet_id, reason });
        Ok(())
    }

    /// Removes and returns the in-flight message that the remote has answered.
    fn take_sent_message(&mut self, packet_id: u16) -> Option<SentMessage> {
        let index = self.unacked_messages.iter().position(|sent| sent.message.packet_id == packet_id)?;
        self.is_oldest_overtaken = index > 0;
        self.unacked_messages.remove(index)
    }

    /// Forwards a final acknowledgement from the remote to this broker.
    fn forward_remote_ack(&mut self, (kind, packet_id, reason): Acknowledgement, out: &mut PerBrokerBuffers) {
        let sent = self.take_sent_message(packet_id);
        if let Some(sent) = sent {
            self.pacer.record_finished(sent.message);
        }
        if kind == PacketType::PubAck && sent.is_some_and(|sent| sent.qos == QoS::ExactlyOnce) {
            // The remote has treated a QoS 2 message as QoS 1, as RabbitMQ 3 does.
            self.downgrade_to_qos1();
            self.downgraded_packet_ids.insert(packet_id);
        }
        if let Some((_, sent)) = self.round_trip_sample.take_if(|(timed, _)| *timed == packet_id) {
            self.round_trip_ms = Some(self.now.since(sent));
        }
        if kind == PacketType::PubRec && !reason.is_error() {
            self.proven_features.qos2 = true;
            self.expect_pubcomp(packet_id);
        }
        let kind = if self.downgraded_packet_ids.remove(&packet_id) { PacketType::PubRec } else { kind };
        let qos = if kind == PacketType::PubRec { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
        if let Some(SentMessage { message, .. }) = sent {
            let held = HeldMessage { message, qos, reason: Some(reason) };
            match reason.is_error() {
                false => self.rejections.record_accepted(message),
                // A connection that tests a message or empties a session cannot end while a message is held, so the
                // rejection is final.
                true if self.suspect_trial.is_some() || self.session_drain.is_some() => {
                    self.rejections.dead_letters.push(held)
                }
                true => self.rejections.record_rejected(held, self.now),
            }
            self.emit_dead_letters();
        }
        if reason.is_error() {
            return;
        }
        self.counts.acknowledged.add(1);
        self.has_remote_acknowledged = true;
        if let Some(value) = sent.and_then(|sent| sent.retained_hashes) {
            self.reconciler.tracker.remote_hashes.record_delivered(value);
            self.proven_features.retain = true;
        }
        if let Some(trial) = &mut self.suspect_trial {
            trial.record_acknowledged(packet_id);
        }
        self.awaited_pubrel_count += usize::from(kind == PacketType::PubRec);
        encode_ack(kind, Version::V5, packet_id, ReasonCode::Success, &mut out.local);
    }

    /// Downgrades further QoS 2 messages to QoS 1. The bridge then answers this broker's PUBREL itself.
    fn downgrade_to_qos1(&mut self) {
        if self.remote_limits.max_qos == QoS::ExactlyOnce {
            (self.remote_limits.max_qos, self.remote_lacks_qos2) = (QoS::AtLeastOnce, true);
            self.events.push(SpliceEvent::Qos2Unsupported);
        }
    }

    fn finish_control_message(&mut self, packet_id: u16, sequence: u64, reason: ReasonCode) {
        let Some(sent) = self.take_sent_message(packet_id) else { return };
        self.pacer.record_finished(sent.message);
        self.round_trip_sample.take_if(|(timed, _)| *timed == packet_id);
        if !reason.is_error() {
            self.counts.acknowledged.add(1);
            sent.retained_hashes
                .into_iter()
                .for_each(|value| self.reconciler.tracker.remote_hashes.record_delivered(value));
            self.rejections.record_accepted(sent.message);
            self.events.push(SpliceEvent::ControlAccepted { sequence });
        }
    }

    /// Emits a dead letter event for each message whose rejection is final.
    pub(crate) fn emit_dead_letters(&mut self) {
        for HeldMessage { message, qos, reason } in self.rejections.dead_letters.drain(..) {
            let is_too_large = reason == Some(ReasonCode::PacketTooLarge);
            let count = if is_too_large { &self.counts.too_large } else { &self.counts.refused };
            count.add(1);
            let why = DeadLetterReason::Refused(reason.unwrap_or(ReasonCode::UnspecifiedError));
            self.events.push(SpliceEvent::DeadLetter { packet_id: message.packet_id, qos, why, message: None });
        }
    }
}

/// Whether the remote would refuse the message again.
fn is_permanent_refusal(reason: ReasonCode) -> bool {
    !matches!(
        reason,
        ReasonCode::UnspecifiedError
            | ReasonCode::ImplementationSpecificError
            | ReasonCode::QuotaExceeded
            | ReasonCode::ServerUnavailable
            | ReasonCode::ServerBusy
            | ReasonCode::ServerShuttingDown
            | ReasonCode::ReceiveMaximumExceeded
            | ReasonCode::MessageRateTooHigh
            | ReasonCode::PacketIdentifierInUse
    )
}
