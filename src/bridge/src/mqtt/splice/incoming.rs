//! Forwards messages from the remote to this broker.

use crate::edits::FILTER_CHANGED;
use crate::mqtt::DROP_COUNTER_TOPIC;
use crate::mqtt::memory::hash_topic;
use crate::mqtt::retained::ForwardingDecision;
use crate::mqtt::splice::outgoing::message_from_publish;
use crate::mqtt::splice::refusals::Acknowledgement;
use crate::mqtt::splice::{ForwardingMode, PerBrokerBuffers, Splice, SpliceError, SpliceEvent};
use nightjar_base::Wall;
use nightjar_broker::{STAMP_PROPERTY, bridge_of};
use nightjar_mqtt::{
    Delivery, Frame, Message, PacketType, PublishParts, PublishRef, QoS, ReasonCode, Version,
    decode_publish_from_server, encode_ack, encode_publish, frame, publish_size, topic, without_user,
};
use nightjar_policy::Direction;

impl Splice {
    /// Handles a PUBLISH from the remote.
    pub(super) fn handle_incoming_publish(
        &mut self,
        frame: &Frame<'_>,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        let publish = decode_publish_from_server(frame, self.remote_limits.version).map_err(SpliceError::Remote)?;
        let name = topic::validate_name(publish.topic).map_err(SpliceError::Remote)?;
        if publish.qos > QoS::AtMostOnce {
            self.reconciler.backlog.record_exchange_open(publish.packet_id, self.now);
        }
        if name == DROP_COUNTER_TOPIC {
            self.events.extend(String::from_utf8_lossy(publish.payload).parse().map(SpliceEvent::DropCounter));
        }
        if self.overlaps.has_preferred_copy(name, publish.properties.identifiers()) {
            self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
            return Ok(());
        }
        let Some((number, renamed)) = self.rules.map(Direction::In, name) else {
            match bridge_of(name) {
                Some(client_id) => {
                    let (client_id, is_connected) = (client_id.to_owned(), publish.payload == b"1");
                    self.events.push(SpliceEvent::RemoteBridge { client_id, connected: is_connected });
                }
                None if name == DROP_COUNTER_TOPIC => {}
                None if self.reconciler.on_unmatched_message(name, &publish, self.wall) => {}
                // The remote queued the message for a rule that has since changed.
                None => {
                    self.counts.unmatched.add(1);
                    self.keep_as_dead_letter(&publish, name);
                    return Ok(());
                }
            }
            self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
            return Ok(());
        };
        let retain = publish.retain && self.local_limits.supports_retain && !self.rules.rules()[number].drops_retain();
        if self.parallel_view.has_preferred_copy(&self.rules, Direction::In, (name, &renamed), retain) {
            self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
            return Ok(());
        }
        let is_echo =
            |echoes: &mut crate::mqtt::splice::EchoDetector| echoes.consume_echo(name, publish.payload, self.now);
        if self.echoes.as_mut().is_some_and(is_echo) {
            self.counts.echoes.add(1);
            self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
            return Ok(());
        }
        let exclusion = self.exclusion_reason(Direction::In, &renamed, &publish);
        if exclusion != Ok(None) {
            self.handle_filtered_message(&publish, (name, &renamed), exclusion.err(), out);
            return Ok(());
        }
        let decision = self.decide_forwarding(&publish, (name, &renamed), retain);
        let ForwardingDecision::Forward { retain, strips_stamp } = decision else {
            if let ForwardingDecision::ResendOurs(stamp) = decision {
                self.events.push(SpliceEvent::RemoteValueOutdated { topic: renamed, stamp });
            }
            self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
            return Ok(());
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        let properties = self.forwarded_properties(Direction::In, &publish, &mut scratch);
        let mut unstamped = Vec::new();
        if strips_stamp {
            // The replayed message may have been published on this broker, and loop detection would drop it for its
            // stamp.
            without_user(properties, STAMP_PROPERTY, &mut unstamped);
        }
        let parts = PublishParts {
            topic: renamed.as_bytes(),
            properties: if strips_stamp { &unstamped } else { properties },
            payload: publish.payload,
            expiry: publish.properties.message_expiry,
        };
        let delivery = Delivery {
            qos: publish.qos,
            retain,
            dup: publish.dup,
            packet_id: publish.packet_id,
            identifiers: &[],
            alias: None,
        };
        let fits = publish_size(Version::V5, &parts, &delivery) <= self.local_limits.max_packet_bytes
            && renamed.len() <= 65_535;
        if fits {
            if self.forwarding == ForwardingMode::Incoming && publish.qos == QoS::ExactlyOnce {
                // An unfinished QoS 2 exchange from the old client ID's session may have the same packet identifier.
                self.release_inbound_packet_ids(&[publish.packet_id], out);
            }
            encode_publish(Version::V5, &parts, &delivery, &mut out.local);
        }
        self.scratch = scratch;
        if fits {
            self.has_new_messages = true;
            if publish.qos > QoS::AtMostOnce {
                self.ack_order.record_forwarded(publish.packet_id);
                self.copy_until_answered(&publish, name);
            }
            self.counts.rules[number].received.add(publish.payload.len());
        } else {
            let (topic, packet_id, qos) = (name.to_owned(), publish.packet_id, publish.qos);
            self.reconciler.tracker.record_local_ack(packet_id, false);
            self.reject_oversized_message(topic, packet_id, qos, out);
        }
        Ok(())
    }

    /// Stores a QoS 1 or 2 message as a dead letter, which is published once the settings are corrected.
    fn keep_as_dead_letter(&mut self, publish: &PublishRef<'_>, remote_topic: &str) {
        if publish.qos > QoS::AtMostOnce {
            let message = to_dead_letter(publish, remote_topic, self.wall);
            self.ack_order.record_forwarded(publish.packet_id);
            self.events.push(SpliceEvent::Unmatched { packet_id: publish.packet_id, message });
        }
    }

    /// Keeps a copy of a forwarded message if this broker may deny it. Checking the permissions here instead would race
    /// with a reload. A replayed retained message needs no copy, because the remote keeps it.
    #[inline]
    fn copy_until_answered(&mut self, publish: &PublishRef<'_>, remote_topic: &str) {
        if self.unanswered_copies.is_some() && !self.has_replay_identifier(publish) {
            let copy = (publish.packet_id, to_dead_letter(publish, remote_topic, self.wall));
            self.unanswered_copies.get_or_insert_default().push_back(copy);
        }
    }

    fn take_copy(&mut self, packet_id: u16) -> Option<Message> {
        let copies = self.unanswered_copies.as_mut()?;
        copies.remove(copies.iter().position(|(id, _)| *id == packet_id)?).map(|(_, message)| message)
    }

    /// Whether a filtered message is from the remote's backlog, and only an edit has made the filter reject it.
    fn is_protected_from_edit(&self, publish: &PublishRef<'_>, local_topic: &str) -> bool {
        publish.qos > QoS::AtMostOnce && self.reconciler.backlog.is_watched() && {
            let message = message_from_publish(publish, "");
            self.filter_history.protects_incoming((Direction::In, local_topic, &message, self.wall))
        }
    }

    /// Handles a message that `exclude` or `filter` has removed, or on which the filter has failed with `error`.
    fn handle_filtered_message(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        error: Option<String>,
        out: &mut PerBrokerBuffers,
    ) {
        let is_marked = self.has_replay_identifier(publish);
        if publish.retain {
            self.reconciler.on_retained_filtered(publish, names, is_marked, self.now);
        }
        if is_marked {
            // A replayed retained message is not counted as filtered again.
        } else if let Some(why) =
            error.or_else(|| self.is_protected_from_edit(publish, names.1).then(|| FILTER_CHANGED.to_owned()))
        {
            self.counts.refused_here.add(1);
            self.events.push(SpliceEvent::Rejected { topic: names.0.to_owned(), why });
            return self.keep_as_dead_letter(publish, names.0);
        } else {
            self.filtered_count.add(1);
        }
        self.ack_unforwarded_message(publish.packet_id, publish.qos, out);
    }

    /// Whether a message is retained and has the subscription identifier with which the bridge requested a replay.
    #[inline]
    fn has_replay_identifier(&self, publish: &PublishRef<'_>) -> bool {
        publish.retain && publish.properties.identifiers().any(|id| self.overlaps.is_replay(id))
    }

    /// Decides whether and how to forward an incoming message. `names` are its remote and local topics, and `retain`
    /// says that this broker would retain it.
    #[inline]
    fn decide_forwarding(&mut self, publish: &PublishRef<'_>, names: (&str, &str), retain: bool) -> ForwardingDecision {
        // An empty payload deletes a retained message, and is never part of a replay.
        let is_value = publish.retain && !publish.payload.is_empty();
        let is_marked = is_value && self.has_replay_identifier(publish);
        if !is_marked && self.is_handover_duplicate(publish) {
            return ForwardingDecision::Discard;
        }
        if !retain {
            let is_replay =
                is_marked || (is_value && self.reconciler.check_unretained_replay(publish, names.0, self.now));
            return if is_replay { ForwardingDecision::Discard } else { ForwardingDecision::FORWARD_WITHOUT_RETAIN };
        }
        let is_sent_back = || self.remote_limits.sends_retain && self.rules.map(Direction::Out, names.1).is_some();
        let is_in_flight = || {
            let topic = hash_topic(names);
            let mut values = self.unacked_messages.iter().filter_map(|sent| sent.retained_hashes);
            !self.remote_limits.keeps_newest_value && values.any(|(other, _)| other == topic)
        };
        self.reconciler.decide_incoming_retained(
            publish,
            names,
            is_marked,
            (self.now, self.wall),
            is_sent_back,
            is_in_flight,
        )
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP from this broker. Unless `reason` is an error, the message is durable.
    pub(super) fn handle_local_ack(
        &mut self,
        kind: PacketType,
        packet_id: u16,
        reason: ReasonCode,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        let answers =
            self.refusals.handle_local_answer((kind, packet_id, reason), is_temporary_refusal(reason), self.now);
        answers.acks_to_forward.into_iter().flatten().for_each(|answer| self.forward_local_ack(answer, out));
        answers.close_reason.map_or(Ok(()), |reason| Err(SpliceError::LocalBusy(reason)))
    }

    /// Forwards a final acknowledgement from this broker to the remote.
    fn forward_local_ack(&mut self, (kind, packet_id, reason): Acknowledgement, out: &mut PerBrokerBuffers) {
        self.reconciler.tracker.record_local_ack(packet_id, !reason.is_error());
        if reason.is_error() {
            self.counts.refused_here.add(1);
            let why = format!("the local broker refused it: {reason}");
            self.events.push(SpliceEvent::Rejected { topic: String::new(), why });
        }
        let copy = if kind == PacketType::PubComp { None } else { self.take_copy(packet_id) };
        if let Some(message) = copy.filter(|_| reason == ReasonCode::NotAuthorized) {
            // The remote is acknowledged once the dead letter is durable.
            return self.events.push(SpliceEvent::Unmatched { packet_id, message });
        }
        if kind != PacketType::PubRec {
            self.reconciler.backlog.record_exchange_complete(packet_id, self.now);
        }
        if kind == PacketType::PubComp {
            encode_ack(kind, self.remote_limits.version, packet_id, ReasonCode::Success, &mut out.remote);
        } else {
            self.ack_order.forward_ack(kind, packet_id, self.remote_limits.version, &mut out.remote);
        }
    }

    /// Skips a packet at the beginning of `rest` that is too large to be buffered. Returns how many bytes are handled,
    /// 0 if more input is needed, or `None` if the packet is not too large.
    pub(super) fn skip_oversized_packet(
        &mut self,
        rest: &[u8],
        out: &mut PerBrokerBuffers,
    ) -> Result<Option<usize>, SpliceError> {
        let Some(size) = frame::needed(rest) else { return Ok(None) };
        // Mapping topics and removing properties change the size, so a packet near the limit is decoded and checked
        // afterwards.
        if size <= self.local_limits.max_packet_bytes.saturating_add(OVERSIZE_SLACK_BYTES) {
            return Ok(None);
        }
        if rest[0] >> 4 != PacketType::Publish as u8 {
            return Err(SpliceError::UnexpectedPacket(
                PacketType::from_u8(rest[0] >> 4).unwrap_or(PacketType::Connect),
            ));
        }
        let header = rest.iter().skip(1).take_while(|byte| *byte & 0x80 != 0).count() + 2;
        let Some(length) = rest.get(header..header + 2) else { return Ok(Some(0)) };
        let end = header + 2 + usize::from(u16::from_be_bytes([length[0], length[1]]));
        let Some(packet_id) = rest.get(end..end + 2) else { return Ok(Some(0)) };
        let packet_id = u16::from_be_bytes([packet_id[0], packet_id[1]]);
        let topic = String::from_utf8_lossy(&rest[header + 2..end]).into_owned();
        let qos = QoS::from_bits(rest[0] >> 1 & 3).unwrap_or_default();
        self.reject_oversized_message(topic, packet_id, qos, out);
        let done = size.min(rest.len());
        self.bytes_to_skip = size - done;
        Ok(Some(done))
    }

    fn reject_oversized_message(&mut self, topic: String, packet_id: u16, qos: QoS, out: &mut PerBrokerBuffers) {
        self.counts.too_large_here.add(1);
        self.events
            .push(SpliceEvent::Rejected { topic, why: "the message exceeds the local broker's size limit".to_owned() });
        self.ack_unforwarded_message(packet_id, qos, out);
    }

    /// Acknowledges to the remote the message of a [`SpliceEvent::Unmatched`], once it is stored as a dead letter.
    pub(in crate::mqtt) fn ack_unmatched(&mut self, packet_id: u16, qos: QoS, out: &mut PerBrokerBuffers) {
        let kind = if qos == QoS::ExactlyOnce { PacketType::PubRec } else { PacketType::PubAck };
        if kind == PacketType::PubAck {
            self.reconciler.backlog.record_exchange_complete(packet_id, self.now);
        }
        self.ack_order.forward_ack(kind, packet_id, self.remote_limits.version, &mut out.remote);
    }

    /// Acknowledges a message that is not forwarded to this broker. At QoS 2, the remote's PUBREL is still forwarded,
    /// and this broker answers that it does not know the identifier.
    fn ack_unforwarded_message(&mut self, packet_id: u16, qos: QoS, out: &mut PerBrokerBuffers) {
        let kind = match qos {
            QoS::AtMostOnce => return,
            QoS::AtLeastOnce => PacketType::PubAck,
            QoS::ExactlyOnce => PacketType::PubRec,
        };
        if kind == PacketType::PubAck {
            self.reconciler.backlog.record_exchange_complete(packet_id, self.now);
        }
        self.ack_order.ack_dropped(kind, packet_id, self.remote_limits.version, &mut out.remote);
    }
}

/// Bytes by which a packet must exceed this broker's limit to be skipped without being decoded.
const OVERSIZE_SLACK_BYTES: usize = 128 * 1024;

fn to_dead_letter(publish: &PublishRef<'_>, remote_topic: &str, now: Wall) -> Message {
    let mut message = message_from_publish(publish, remote_topic);
    message.expires = publish.properties.message_expiry.map(|seconds| now.plus_seconds(seconds.into()));
    message
}

/// Whether this broker may accept the message later.
fn is_temporary_refusal(reason: ReasonCode) -> bool {
    matches!(reason, ReasonCode::UnspecifiedError | ReasonCode::ImplementationSpecificError | ReasonCode::QuotaExceeded)
}
