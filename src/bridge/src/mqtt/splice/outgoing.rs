//! Forwards messages from this broker to the remote.

use crate::mqtt::memory::hash_payload;
use crate::mqtt::retained::{stamp_of, topic_and_payload_hashes};
use crate::mqtt::selection;
use crate::mqtt::splice::pacer::OutgoingMessage;
use crate::mqtt::splice::{DeadLetterReason, PerBrokerBuffers, SentMessage, Splice, SpliceError, SpliceEvent};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::{ORIGINAL_EXPIRY_PROPERTY, OtherWay, StoredEntry};
use nightjar_mqtt::{
    Delivery, Frame, MAX_PACKET_SIZE, Message, PacketType, PublishParts, PublishRef, QoS, ReasonCode, Version,
    decode_publish_from_server, encode_ack, encode_publish, frame, publish_size, topic, without_user,
};
use nightjar_policy::{Direction, TopicRule};
use std::borrow::Cow;
use std::collections::HashSet;
use std::ops::Range;

impl Splice {
    /// Whether the remote's own bridge also forwards this outgoing PUBLISH.
    #[inline]
    pub(super) fn reverse_bridge_copy(&self, frame: &Frame<'_>) -> Result<OtherWay, SpliceError> {
        let Some(ask) = &self.reverse_bridge else { return Ok(OtherWay::None) };
        let publish = decode_publish_from_server(frame, Version::V5).map_err(SpliceError::Local)?;
        let name = String::from_utf8_lossy(publish.topic);
        Ok(ask(&name, publish.payload, self.rules.map(Direction::In, &name).is_some()))
    }

    /// Drops an outgoing message that the remote does not need, and acknowledges it to this broker.
    pub(super) fn discard_outgoing(&mut self, publish: &PublishRef<'_>, out: &mut PerBrokerBuffers) {
        Self::ack_dropped(publish.packet_id, publish.qos, out);
        self.release_abandoned_message(publish, out);
    }

    /// Turns a message into a dead letter without sending it. QoS 0 messages and replayed retained messages are only
    /// discarded.
    fn dead_letter_without_sending(
        &mut self,
        publish: &PublishRef<'_>,
        name: &str,
        why: DeadLetterReason,
        out: &mut PerBrokerBuffers,
    ) {
        if publish.qos == QoS::AtMostOnce || publish.properties.identifiers > 0 {
            return self.discard_outgoing(publish, out);
        }
        self.emit_dead_letter(publish, name, why);
        self.release_abandoned_message(publish, out);
    }

    /// Whether the remote needs a retained message that this broker has queued again. `retain` says that the remote
    /// would retain it.
    fn remote_needs_replayed(&mut self, publish: &PublishRef<'_>, names: (&str, &str), retain: bool) -> bool {
        let entry = topic_and_payload_hashes(&self.rules, names, publish.payload);
        let is_in_flight = self.unacked_messages.iter().any(|sent| sent.retained_hashes == Some(entry));
        self.reconciler.remote_needs_retained(publish, names.1, entry, retain, is_in_flight)
    }

    /// Handles a PUBLISH from this broker.
    pub(super) fn handle_outgoing_publish(
        &mut self,
        frame: &Frame<'_>,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        let publish = decode_publish_from_server(frame, Version::V5).map_err(SpliceError::Local)?;
        let name = String::from_utf8_lossy(publish.topic);
        let Some((number, renamed)) = self.rules.map(Direction::Out, &name) else {
            // The message was queued for a rule that has since been deleted.
            self.counts.unmatched.add(1);
            self.dead_letter_without_sending(&publish, &name, DeadLetterReason::Unmatched, out);
            return Ok(());
        };
        let retain = publish.retain && self.remote_limits.sends_retain && !self.rules.rules()[number].drops_retain();
        let is_replayed = publish.properties.identifiers > 0;
        let exclusion = self.exclusion_reason(Direction::Out, &name, &publish);
        if exclusion != Ok(None) {
            let (count, why) = match exclusion {
                Ok(_) => (&*self.filtered_count, DeadLetterReason::Filtered),
                Err(_) => (&self.counts.refused, DeadLetterReason::Expression),
            };
            // The driver counts the queued messages that are filtered, because it may keep them as dead letters.
            let is_counted_later = why == DeadLetterReason::Filtered && publish.qos > QoS::AtMostOnce;
            count.add(u64::from(!is_replayed && !is_counted_later));
            self.reconciler.has_withheld_value |= retain;
            self.dead_letter_without_sending(&publish, &name, why, out);
            return Ok(());
        }
        if (is_replayed && !self.remote_needs_replayed(&publish, (&renamed, &name), retain))
            || self.parallel_view.has_preferred_copy(&self.rules, Direction::Out, (&name, &renamed), retain)
        {
            self.discard_outgoing(&publish, out);
            return Ok(());
        }
        if publish.qos > QoS::AtMostOnce
            // The message that was scheduled as a dead letter is delivered first, unless it has left the queue.
            && let Some((_, why)) =
                self.pending_dead_letter.take().filter(|(packet_id, _)| *packet_id == publish.packet_id)
        {
            let count =
                if why == DeadLetterReason::CausedDisconnect { &self.counts.closed_at } else { &self.counts.refused };
            count.add(1);
            self.emit_dead_letter(&publish, &name, why);
            self.release_abandoned_message(&publish, out);
            return Ok(());
        }
        self.last_send_order += 1;
        let message = OutgoingMessage {
            packet_id: publish.packet_id,
            topic_hash: fnv1a(publish.topic),
            send_order: self.last_send_order,
            retain,
        };
        if publish.qos == QoS::AtMostOnce
            || !(self.rejections.defer_if_needed(message, publish.qos) || self.pacer.hold_if_needed(message, self.now))
        {
            self.send_to_remote(&publish, message, (number, &name, &renamed), out);
        }
        Ok(())
    }

    /// Takes a message that was delayed after a refusal or by `retained_interval`, and that may be sent now.
    #[inline]
    pub(crate) fn take_delayed_message(&mut self) -> Option<OutgoingMessage> {
        self.next_delayed_at()
            .filter(|at| *at <= self.now)
            .and_then(|_| self.rejections.due_for_retry.pop_front().or_else(|| self.pacer.take_due_message(self.now)))
    }

    /// The earliest time at which [`Self::take_delayed_message`] will return a message.
    #[inline]
    pub(crate) fn next_delayed_at(&self) -> Option<Tick> {
        let at = if self.rejections.due_for_retry.is_empty() { self.pacer.next_due_at() } else { Some(self.now) };
        let at = at.filter(|_| {
            !self.awaits_opening_response && !self.is_connection_ending && self.rejections.control_in_flight.is_none()
        })?;
        Some(self.rate_limit.wait_until(at).unwrap_or(at))
    }

    /// Sends a message from [`Self::take_delayed_message`]. `stored` is that message, read from the queue again.
    pub(crate) fn send_delayed_message(
        &mut self,
        message: OutgoingMessage,
        stored: &Message,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        let expiry = stored.expires.map(|at| seconds_until(at.0, self.wall));
        let (topic, properties, payload) = (stored.topic().as_bytes(), stored.properties(), stored.payload());
        // DUP is set, because an earlier connection may have delivered a message that this connection only delayed.
        let OutgoingMessage { packet_id, retain, .. } = message;
        let delivery = Delivery { qos: stored.qos, retain, dup: true, packet_id, identifiers: &[], alias: None };
        let mut bytes = Vec::new();
        encode_publish(Version::V5, &PublishParts { topic, properties, payload, expiry }, &delivery, &mut bytes);
        let Some(frame) = frame::peek(&bytes, MAX_PACKET_SIZE, Version::V5).map_err(SpliceError::Local)? else {
            return Ok(());
        };
        let publish = decode_publish_from_server(&frame, Version::V5).map_err(SpliceError::Local)?;
        let (before, in_flight) = (out.remote.len(), self.in_flight_count());
        match self.rules.map(Direction::Out, stored.topic()).filter(|_| !stored.is_expired(self.wall)) {
            Some((number, renamed)) => self.send_to_remote(&publish, message, (number, stored.topic(), &renamed), out),
            None => self.dead_letter_without_sending(&publish, stored.topic(), DeadLetterReason::Expired, out),
        }
        self.rate_limit.record_sent(out.remote.len() - before, self.now);
        if self.in_flight_count() == in_flight {
            // The message was not sent with QoS 1 or 2, so no acknowledgement will come.
            self.pacer.record_finished(message);
        }
        Ok(())
    }

    /// Sends a queued message ahead of its turn, to test whether the remote accepts any message. This broker has not
    /// delivered it yet, so it borrows the packet identifier of the rejected message `held`.
    pub(crate) fn send_control_message(
        &mut self,
        held: OutgoingMessage,
        entry: &StoredEntry,
        out: &mut PerBrokerBuffers,
    ) -> Result<(), SpliceError> {
        let Some((number, _)) = self.rules.map(Direction::Out, entry.message.topic()) else { return Ok(()) };
        let mut stored = Message::clone(&entry.message);
        (stored.qos, stored.retain) = (QoS::AtLeastOnce, entry.retain);
        if selection::exclusion_reason(self.selector.as_deref(), Direction::Out, stored.topic(), &stored, self.wall)
            != Ok(None)
        {
            return Ok(());
        }
        let retain = entry.retain && self.remote_limits.sends_retain && !self.rules.rules()[number].drops_retain();
        let events = self.events.len();
        self.send_delayed_message(
            OutgoingMessage { topic_hash: fnv1a(stored.topic_bytes()), retain, ..held },
            &stored,
            out,
        )?;
        // If the test message cannot be sent, it becomes a dead letter later, under its own packet identifier.
        self.events.truncate(events);
        self.rejections.control_in_flight = (self.in_flight_count() > 0).then_some((held.packet_id, entry.sequence));
        Ok(())
    }

    /// Sends a message to the remote. The rule with the index `number` maps its local topic `name` to `renamed`.
    fn send_to_remote(
        &mut self,
        publish: &PublishRef<'_>,
        mut message: OutgoingMessage,
        (number, name, renamed): (usize, &str, &str),
        out: &mut PerBrokerBuffers,
    ) {
        let qos = publish.qos.min(self.remote_limits.max_qos);
        let is_newest = || {
            self.remote_limits.keeps_newest_value
                || !self.reconciler.tracker.remote_has_newer_value((renamed, name), stamp_of(publish), self.wall)
        };
        // The remote may keep either copy of a retransmitted message, so one that it has acknowledged keeps its retain
        // flag.
        let is_known = || {
            publish.dup
                && qos == QoS::ExactlyOnce
                && self.reconciler.tracker.remote_hashes.has_value((renamed, name), hash_payload(publish.payload))
        };
        message.retain = message.retain && (is_newest() || is_known());
        let retain = message.retain;
        let mut scratch = std::mem::take(&mut self.scratch);
        let properties = self.forwarded_properties(Direction::Out, publish, &mut scratch);
        let (properties, expiry) = match publish.properties.user(ORIGINAL_EXPIRY_PROPERTY) {
            Some(original_expiry) => {
                let mut without_expiry = Vec::new();
                without_user(properties, ORIGINAL_EXPIRY_PROPERTY, &mut without_expiry);
                (Cow::Owned(without_expiry), original_expiry.parse().ok().map(|at| seconds_until(at, self.wall)))
            }
            None => (Cow::Borrowed(properties), publish.properties.message_expiry),
        };
        let parts =
            PublishParts { topic: renamed.as_bytes(), properties: &properties, payload: publish.payload, expiry };
        let delivery = Delivery {
            qos,
            retain,
            dup: publish.dup && qos != QoS::AtMostOnce,
            packet_id: publish.packet_id,
            identifiers: &[],
            alias: None,
        };
        let remote = &self.remote_limits;
        let size = publish_size(remote.version, &parts, &delivery);
        let fits = size <= remote.max_packet_bytes
            && topic_for_limits(renamed).len() <= remote.max_topic_length
            && topic::depth(topic_for_limits(renamed)) <= remote.max_topic_levels;
        if fits {
            if qos > QoS::AtMostOnce
                && self.stale_packet_ids.record_use_and_needs_release(publish.packet_id)
                && self.uses_qos2()
            {
                send_pubrel(remote.version, publish.packet_id, &mut self.remotely_released_ids, out);
            }
            encode_publish(remote.version, &parts, &delivery, &mut out.remote);
        }
        drop(properties);
        self.scratch = scratch;
        if !fits {
            self.counts.too_large.add(1);
            self.emit_dead_letter(publish, name, DeadLetterReason::TooLarge);
            self.release_abandoned_message(publish, out);
            return;
        }
        self.pacer.record_sent(message, self.now);
        if let Some(session_drain) = &mut self.session_drain {
            session_drain.record_sent(publish, renamed);
        }
        self.counts.rules[number].sent.add(publish.payload.len());
        if let Some(echoes) = &mut self.echoes {
            echoes.record_sent(renamed, publish.payload, self.now);
        }
        if retain {
            self.reconciler.tracker.record_sent(name);
            // This is needed only before MQTT 5, where the remote may replay retained messages before the exchange is
            // complete.
            if qos == QoS::ExactlyOnce && self.remote_limits.version != Version::V5 {
                self.reconciler.tracker.record_awaiting_pubcomp(publish.packet_id, name);
            }
        }
        let value = retain.then(|| topic_and_payload_hashes(&self.rules, (renamed, name), publish.payload));
        if let Some(value) = value.filter(|_| expiry.is_some()) {
            self.reconciler.tracker.remote_hashes.record_expiring_in_transit(value);
        }
        if qos == QoS::AtMostOnce {
            // The remote does not acknowledge QoS 0.
            value.into_iter().for_each(|value| self.reconciler.tracker.remote_hashes.record_delivered(value));
            Self::ack_dropped(publish.packet_id, publish.qos, out);
            return;
        }
        if qos < publish.qos {
            self.downgraded_packet_ids.insert(publish.packet_id);
        }
        self.unacked_messages.push_back(SentMessage { message, qos, retained_hashes: value, packet_bytes: size });
        self.round_trip_sample.get_or_insert((publish.packet_id, self.now));
    }

    /// Whether this bridge sends QoS 2 messages. If not, the remote holds no packet identifiers, and may not support
    /// PUBREL.
    fn uses_qos2(&self) -> bool {
        let has_qos2 = |rule: &TopicRule| rule.carries(Direction::Out) && rule.qos() == QoS::ExactlyOnce;
        self.remote_limits.supports_pubrel() && self.rules.rules().iter().any(has_qos2)
    }

    /// Sends PUBREL for the messages that were in flight when the bridge switched from this session to another broker.
    /// Some brokers deliver a QoS 2 message only at PUBREL.
    pub(crate) fn release_unfinished_messages(&mut self, sequences: Range<u64>, out: &mut PerBrokerBuffers) {
        if self.uses_qos2() {
            for packet_id in sequences.map(nightjar_flow::packet_id) {
                self.stale_packet_ids.record_use_and_needs_release(packet_id);
                send_pubrel(self.remote_limits.version, packet_id, &mut self.remotely_released_ids, out);
            }
        }
    }

    /// Sends PUBREL for a QoS 2 message that will not be retransmitted. If the remote has received the message, it
    /// would otherwise treat the next one with this identifier as a duplicate.
    fn release_abandoned_message(&mut self, publish: &PublishRef<'_>, out: &mut PerBrokerBuffers) {
        if publish.dup && publish.qos == QoS::ExactlyOnce && self.remote_limits.supports_pubrel() {
            send_pubrel(self.remote_limits.version, publish.packet_id, &mut self.remotely_released_ids, out);
        }
    }

    fn emit_dead_letter(&mut self, publish: &PublishRef<'_>, name: &str, why: DeadLetterReason) {
        let (packet_id, qos, message) = (publish.packet_id, publish.qos, Some(message_from_publish(publish, name)));
        self.events.push(SpliceEvent::DeadLetter { packet_id, qos, why, message });
    }
}

/// Sends PUBREL, so that the remote forgets a packet identifier.
fn send_pubrel(version: Version, packet_id: u16, released: &mut HashSet<u16>, out: &mut PerBrokerBuffers) {
    encode_ack(PacketType::PubRel, version, packet_id, ReasonCode::Success, &mut out.remote);
    released.insert(packet_id);
}

/// The part of a topic to which the remote's limits apply. AWS does not count the Basic Ingest prefix.
fn topic_for_limits(topic: &str) -> &str {
    let rule = topic.strip_prefix("$aws/rules/").and_then(|rest| rest.split_once('/'));
    rule.map_or(topic, |(_, rest)| rest)
}

/// Seconds from `now` until `at`, which is wall-clock time in milliseconds.
fn seconds_until(at: u64, now: Wall) -> u32 {
    u32::try_from(now.seconds_until(Wall(at))).unwrap_or(u32::MAX)
}

/// Converts a PUBLISH into a message with the topic `name` and no expiry time.
pub(super) fn message_from_publish(publish: &PublishRef<'_>, name: &str) -> Message {
    let mut scratch = Vec::new();
    let mut message = Message::new(name, publish.properties.forwarded(&mut scratch), publish.payload);
    (message.qos, message.retain) = (publish.qos, publish.retain);
    message
}
