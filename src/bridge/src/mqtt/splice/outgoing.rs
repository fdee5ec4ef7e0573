//! Forwards messages from this broker to the remote.

use crate::mqtt::memory::hash_value;
use crate::mqtt::retained::{stamp_of, value_entry};
use crate::mqtt::selection;
use crate::mqtt::splice::pacer::OutgoingMessage;
use crate::mqtt::splice::{Buffers, DeadLetterReason, SentMessage, Splice, SpliceError, SpliceEvent};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::internal::StoredEntry;
use nightjar_broker::{ORIGINAL_EXPIRY_PROPERTY, OtherWay};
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

    /// Acknowledges a message that the remote does not need.
    pub(super) fn discard(&mut self, publish: &PublishRef<'_>, out: &mut Buffers) {
        Self::ack_dropped(publish.packet_id, publish.qos, out);
        self.release_abandoned(publish, out);
    }

    /// Turns a message into a dead letter without sending it. QoS 0 messages and replayed values are only discarded.
    fn set_aside(&mut self, publish: &PublishRef<'_>, name: &str, why: DeadLetterReason, out: &mut Buffers) {
        if publish.qos == QoS::AtMostOnce || publish.properties.identifiers > 0 {
            return self.discard(publish, out);
        }
        self.dead_letter(publish, name, why);
        self.release_abandoned(publish, out);
    }

    /// Whether the remote needs a retained message that this broker has queued again. `retain`: the remote would retain
    /// it.
    fn needs_replayed(&mut self, publish: &PublishRef<'_>, names: (&str, &str), retain: bool) -> bool {
        let entry = value_entry(&self.rules, names, publish.payload);
        let is_in_flight = self.unacknowledged.iter().any(|sent| sent.value == Some(entry));
        self.reconciler.is_needed(publish, names.1, entry, retain, is_in_flight)
    }

    /// Handles a PUBLISH from this broker.
    pub(super) fn publish_out(&mut self, frame: &Frame<'_>, out: &mut Buffers) -> Result<(), SpliceError> {
        let publish = decode_publish_from_server(frame, Version::V5).map_err(SpliceError::Local)?;
        let name = String::from_utf8_lossy(publish.topic);
        let Some((number, renamed)) = self.rules.map(Direction::Out, &name) else {
            // The message was queued for a rule that has since been deleted.
            self.counts.unmatched.add(1);
            self.set_aside(&publish, &name, DeadLetterReason::Unmatched, out);
            return Ok(());
        };
        let retain = publish.retain && self.remote.retain && !self.rules.rules()[number].drops_retain();
        let is_replayed = publish.properties.identifiers > 0;
        let exclusion = self.exclusion_reason(Direction::Out, &name, &publish);
        if exclusion != Ok(None) {
            let (count, why) = match exclusion {
                Ok(_) => (&*self.filtered, DeadLetterReason::Filtered),
                Err(_) => (&self.counts.refused, DeadLetterReason::Expression),
            };
            count.add(u64::from(!is_replayed));
            self.reconciler.has_withheld_value |= retain;
            self.set_aside(&publish, &name, why, out);
            return Ok(());
        }
        if (is_replayed && !self.needs_replayed(&publish, (&renamed, &name), retain))
            || self.parallel.has_preferred_copy(&self.rules, Direction::Out, (&name, &renamed), retain)
        {
            self.discard(&publish, out);
            return Ok(());
        }
        if publish.qos > QoS::AtMostOnce
            // The pending dead letter is the first message, unless it has left the queue.
            && let Some((_, why)) =
                self.pending_dead_letter.take().filter(|(packet_id, _)| *packet_id == publish.packet_id)
        {
            let count =
                if why == DeadLetterReason::CausedDisconnect { &self.counts.closed_at } else { &self.counts.refused };
            count.add(1);
            self.dead_letter(&publish, &name, why);
            self.release_abandoned(&publish, out);
            return Ok(());
        }
        self.last_order += 1;
        let message = OutgoingMessage {
            packet_id: publish.packet_id,
            topic: fnv1a(publish.topic),
            order: self.last_order,
            retain,
        };
        if publish.qos == QoS::AtMostOnce
            || !(self.rejections.defer_if_needed(message, publish.qos) || self.pacer.hold_if_needed(message, self.now))
        {
            self.send(&publish, message, (number, &name, &renamed), out);
        }
        Ok(())
    }

    /// Takes a message that the pacer has held and that may be sent now.
    #[inline]
    pub(crate) fn next_paced(&mut self) -> Option<OutgoingMessage> {
        self.next_paced_at()
            .filter(|at| *at <= self.now)
            .and_then(|_| self.rejections.due.pop_front().or_else(|| self.pacer.next(self.now)))
    }

    /// When [`Self::next_paced`] returns a message.
    #[inline]
    pub(crate) fn next_paced_at(&self) -> Option<Tick> {
        let at = if self.rejections.due.is_empty() { self.pacer.next_at() } else { Some(self.now) };
        let at = at.filter(|_| !self.is_opening && !self.is_finishing && self.rejections.control.is_none())?;
        Some(self.rate_limit.wait_until(at).unwrap_or(at))
    }

    /// Sends a message from [`Self::next_paced`]. `stored` is that message, read from the queue again.
    pub(crate) fn send_paced(
        &mut self,
        message: OutgoingMessage,
        stored: &Message,
        out: &mut Buffers,
    ) -> Result<(), SpliceError> {
        let expiry = stored.expires.map(|at| seconds_left(at.0, self.wall));
        let (topic, properties, payload) = (stored.topic().as_bytes(), stored.properties(), stored.payload());
        // An earlier connection may have delivered a message that this one only held.
        let OutgoingMessage { packet_id, retain, .. } = message;
        let delivery = Delivery { qos: stored.qos, retain, dup: true, packet_id, identifiers: &[], alias: None };
        let mut bytes = Vec::new();
        encode_publish(Version::V5, &PublishParts { topic, properties, payload, expiry }, &delivery, &mut bytes);
        let Some(frame) = frame::peek(&bytes, MAX_PACKET_SIZE, Version::V5).map_err(SpliceError::Local)? else {
            return Ok(());
        };
        let publish = decode_publish_from_server(&frame, Version::V5).map_err(SpliceError::Local)?;
        let (before, in_flight) = (out.remote.len(), self.in_flight());
        match self.rules.map(Direction::Out, stored.topic()).filter(|_| !stored.is_expired(self.wall)) {
            Some((number, renamed)) => self.send(&publish, message, (number, stored.topic(), &renamed), out),
            None => self.set_aside(&publish, stored.topic(), DeadLetterReason::Expired, out),
        }
        self.rate_limit.record_sent(out.remote.len() - before, self.now);
        if self.in_flight() == in_flight {
            // No acknowledgement will come.
            self.pacer.finished(message);
        }
        Ok(())
    }

    /// Sends a control message. This broker has not delivered it yet, so it borrows the packet identifier of `held`.
    pub(crate) fn send_control(
        &mut self,
        held: OutgoingMessage,
        entry: &StoredEntry,
        out: &mut Buffers,
    ) -> Result<(), SpliceError> {
        let Some((number, _)) = self.rules.map(Direction::Out, entry.message.topic()) else { return Ok(()) };
        let mut stored = Message::clone(&entry.message);
        (stored.qos, stored.retain) = (QoS::AtLeastOnce, entry.retain);
        if selection::exclusion_reason(self.selector.as_deref(), Direction::Out, stored.topic(), &stored, self.wall)
            != Ok(None)
        {
            return Ok(());
        }
        let retain = entry.retain && self.remote.retain && !self.rules.rules()[number].drops_retain();
        let events = self.events.len();
        self.send_paced(OutgoingMessage { topic: fnv1a(stored.topic_bytes()), retain, ..held }, &stored, out)?;
        // A message that cannot be sent becomes a dead letter later, under its own identifier.
        self.events.truncate(events);
        self.rejections.control = (self.in_flight() > 0).then_some((held.packet_id, entry.sequence));
        Ok(())
    }

    /// Sends a message by the rule with this `number`, which maps its local `name` to the remote topic `renamed`.
    fn send(
        &mut self,
        publish: &PublishRef<'_>,
        mut message: OutgoingMessage,
        (number, name, renamed): (usize, &str, &str),
        out: &mut Buffers,
    ) {
        let qos = publish.qos.min(self.remote.max_qos);
        let is_newest = || {
            self.remote.keeps_newest_value
                || !self.reconciler.tracker.has_newer((renamed, name), stamp_of(publish), self.wall)
        };
        // The remote may keep either copy of a retransmission, so a value that it has acknowledged keeps its flag.
        let is_known = || {
            publish.dup
                && qos == QoS::ExactlyOnce
                && self.reconciler.tracker.values.has((renamed, name), hash_value(publish.payload))
        };
        message.retain = message.retain && (is_newest() || is_known());
        let retain = message.retain;
        let mut scratch = std::mem::take(&mut self.scratch);
        let properties = self.forwarded_properties(Direction::Out, publish, &mut scratch);
        let (properties, expiry) = match publish.properties.user(ORIGINAL_EXPIRY_PROPERTY) {
            Some(original_expiry) => {
                let mut without_expiry = Vec::new();
                without_user(properties, ORIGINAL_EXPIRY_PROPERTY, &mut without_expiry);
                (Cow::Owned(without_expiry), original_expiry.parse().ok().map(|at| seconds_left(at, self.wall)))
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
        let remote = &self.remote;
        let size = publish_size(remote.version, &parts, &delivery);
        let fits = size <= remote.max_packet
            && counted_topic(renamed).len() <= remote.max_topic_length
            && topic::depth(counted_topic(renamed)) <= remote.max_topic_levels;
        if fits {
            if qos > QoS::AtMostOnce && self.identifiers.needs_release(publish.packet_id) && self.uses_qos2() {
                release(remote.version, publish.packet_id, &mut self.released_ids, out);
            }
            encode_publish(remote.version, &parts, &delivery, &mut out.remote);
        }
        drop(properties);
        self.scratch = scratch;
        if !fits {
            self.counts.too_large.add(1);
            self.dead_letter(publish, name, DeadLetterReason::TooLarge);
            self.release_abandoned(publish, out);
            return;
        }
        self.pacer.sent(message, self.now);
        if let Some(session_drain) = &mut self.session_drain {
            session_drain.record_sent(publish, renamed);
        }
        self.counts.rules[number].sent.add(publish.payload.len());
        if let Some(echoes) = &mut self.echoes {
            echoes.record_sent(renamed, publish.payload, self.now);
        }
        if retain {
            self.reconciler.tracker.record_sent(name);
            // With MQTT 5 no replay comes before the exchange is complete.
            if qos == QoS::ExactlyOnce && self.remote.version != Version::V5 {
                self.reconciler.tracker.record_incomplete(publish.packet_id, name);
            }
        }
        let value = retain.then(|| value_entry(&self.rules, (renamed, name), publish.payload));
        if let Some(value) = value.filter(|_| expiry.is_some()) {
            self.reconciler.tracker.values.expect_expiring(value);
        }
        if qos == QoS::AtMostOnce {
            // The remote does not acknowledge QoS 0.
            value.into_iter().for_each(|value| self.reconciler.tracker.values.record_delivered(value));
            Self::ack_dropped(publish.packet_id, publish.qos, out);
            return;
        }
        if qos < publish.qos {
            self.downgraded_ids.insert(publish.packet_id);
        }
        self.unacknowledged.push_back(SentMessage { message, qos, value, size });
        self.timed_message.get_or_insert((publish.packet_id, self.now));
    }

    /// Whether this bridge sends QoS 2 messages. If not, the remote holds no identifiers, and may not support PUBREL.
    fn uses_qos2(&self) -> bool {
        let has_qos2 = |rule: &TopicRule| rule.carries(Direction::Out) && rule.qos() == QoS::ExactlyOnce;
        self.remote.supports_pubrel() && self.rules.rules().iter().any(has_qos2)
    }

    /// Completes the exchanges that were open when the bridge switched from this session to another broker. Some
    /// brokers deliver a QoS 2 message only at PUBREL.
    pub(crate) fn release_unfinished(&mut self, sequences: Range<u64>, out: &mut Buffers) {
        if self.uses_qos2() {
            for packet_id in sequences.map(nightjar_flow::packet_id) {
                self.identifiers.needs_release(packet_id);
                release(self.remote.version, packet_id, &mut self.released_ids, out);
            }
        }
    }

    /// Sends PUBREL for a QoS 2 message that will not be retransmitted. If the remote has received the message, it
    /// would otherwise treat the next one with this identifier as a duplicate.
    fn release_abandoned(&mut self, publish: &PublishRef<'_>, out: &mut Buffers) {
        if publish.dup && publish.qos == QoS::ExactlyOnce && self.remote.supports_pubrel() {
            release(self.remote.version, publish.packet_id, &mut self.released_ids, out);
        }
    }

    fn dead_letter(&mut self, publish: &PublishRef<'_>, name: &str, why: DeadLetterReason) {
        let (packet_id, qos, message) = (publish.packet_id, publish.qos, Some(original_message(publish, name)));
        self.events.push(SpliceEvent::DeadLetter { packet_id, qos, why, message });
    }
}

/// Makes the remote forget a packet identifier.
fn release(version: Version, packet_id: u16, released: &mut HashSet<u16>, out: &mut Buffers) {
    encode_ack(PacketType::PubRel, version, packet_id, ReasonCode::Success, &mut out.remote);
    released.insert(packet_id);
}

/// The part of a topic to which the remote's limits apply. AWS does not count the Basic Ingest prefix.
fn counted_topic(topic: &str) -> &str {
    let rule = topic.strip_prefix("$aws/rules/").and_then(|rest| rest.split_once('/'));
    rule.map_or(topic, |(_, rest)| rest)
}

/// Seconds from `now` until `at`, which is wall-clock time in milliseconds.
fn seconds_left(at: u64, now: Wall) -> u32 {
    u32::try_from(now.seconds_until(Wall(at))).unwrap_or(u32::MAX)
}

/// The message as its sender stored it, without an expiry time.
pub(super) fn original_message(publish: &PublishRef<'_>, name: &str) -> Message {
    let mut scratch = Vec::new();
    let mut message = Message::new(name, publish.properties.forwarded(&mut scratch), publish.payload);
    (message.qos, message.retain) = (publish.qos, publish.retain);
    message
}
