//! A model broker with sessions, queues and retained messages, driven by real packets.
//!
//! A Nightjar model uses the real loop guard. A mosquitto model adds no stamps and has no guard. It sends one copy for
//! each subscription, delivers a QoS 2 message at PUBREL, queues no QoS 0 messages for an offline session, and restarts
//! from its saved state after a power cut.

use super::{Fault, Time};
use nightjar_base::Wall;
use nightjar_broker::{BridgeQueue, OVERLAPPING_IDENTIFIER, REPLAYED_IDENTIFIER, STAMP_PROPERTY};
use nightjar_flow::packet_id;
use nightjar_mqtt::property::append_user;
use nightjar_mqtt::{
    Delivery, MAX_PACKET_SIZE, Packet, PacketType, PublishParts, QoS, ReasonCode, RetainHandling, SubAck, Subscribe,
    SubscriptionOptions, UnsubAck, Version, decode, decode_publish_from_server, encode, encode_ack, encode_publish,
    frame, topic,
};
use nightjar_policy::{LoopGuard, Published, PublisherKind, Quality, Stamp, Way};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const LOOP_WINDOW_MS: u64 = 10_000;
const MAX_HOPS: u8 = 8;
const MAX_IN_FLIGHT: usize = 4;
/// How many stamps the loop guard remembers individually. It is small, so that the guard also has to use ranges.
const MAX_RECENT_STAMPS: usize = 4;

#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) topic: String,
    /// The message's number, optionally padded with spaces. Empty for a deletion.
    pub(super) payload: Arc<str>,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    pub(super) stamp: Option<Stamp>,
    pub(super) expires: Option<Wall>,
}

impl Message {
    pub(super) fn number(&self) -> Option<usize> {
        self.payload.split(' ').next()?.parse().ok()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryStage {
    Queued,
    Sent,
    Received,
}

#[derive(Clone, Debug)]
struct QueueEntry {
    sequence: u64,
    message: Message,
    identifiers: Vec<u32>,
    stage: DeliveryStage,
    /// The entry was sent on the current connection.
    is_sent_on_connection: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Session {
    /// Identifies the session for the loop guard.
    number: u64,
    pub(super) filters: BTreeMap<String, SubscriptionOptions>,
    queue: VecDeque<QueueEntry>,
    last_sequence: u64,
    overflow_count: u64,
    /// Incoming QoS 2 messages that await PUBREL.
    pub(super) unreleased_messages: BTreeMap<u16, Message>,
    /// The start time and the MQTT version of the current connection.
    connection: Option<(u64, Version)>,
    input: Vec<u8>,
    output: Vec<u8>,
    /// DISCONNECT has set the session's expiry interval to 0.
    ends_at_disconnect: bool,
}

/// Whether `name` is the session of a bridge at its own broker.
fn is_bridge_session(name: &str) -> bool {
    name.starts_with('$')
}

impl Session {
    pub(super) fn queue(&self) -> BridgeQueue {
        let (messages, next) = (self.queue.len() as u64, self.last_sequence + 1);
        let head = self.queue.front().map_or(next, |entry| entry.sequence);
        BridgeQueue { messages, bytes: 0, head, next, overflowed: self.overflow_count }
    }

    pub(super) fn first_unsent(&self) -> u64 {
        let waiting = self.queue.iter().find(|entry| entry.stage == DeliveryStage::Queued);
        waiting.map_or(self.last_sequence + 1, |entry| entry.sequence)
    }

    pub(super) fn push(&mut self, message: Message, identifiers: Vec<u32>, time: Time) {
        if message.qos > QoS::AtMostOnce {
            self.last_sequence += 1;
            let (sequence, stage) = (self.last_sequence, DeliveryStage::Queued);
            self.queue.push_back(QueueEntry { sequence, message, identifiers, stage, is_sent_on_connection: false });
        } else if let Some((_, version)) = self.connection {
            encode_message(&message, (0, false, &identifiers), version, time, &mut self.output);
        }
    }
}

fn encode_message(
    message: &Message,
    (packet_id, dup, identifiers): (u16, bool, &[u32]),
    version: Version,
    time: Time,
    out: &mut Vec<u8>,
) {
    let mut properties = Vec::new();
    message.stamp.iter().for_each(|stamp| append_user(STAMP_PROPERTY, &stamp.to_string(), &mut properties));
    let expiry = message.expires.map(|at| time.wall().seconds_until(at) as u32);
    let (topic, payload) = (message.topic.as_bytes(), message.payload.as_bytes());
    let delivery = Delivery { qos: message.qos, retain: message.retain, dup, packet_id, identifiers, alias: None };
    encode_publish(version, &PublishParts { topic, properties: &properties, payload, expiry }, &delivery, out);
}

/// The retained message on each topic, with the time at which it was stored.
pub(super) type RetainedMessages = BTreeMap<String, (Message, Wall)>;

pub(super) struct Broker {
    /// The broker's ID, or 0 if this broker models mosquitto.
    pub(super) id: u64,
    fault: Fault,
    loop_guard: LoopGuard,
    last_stamp_number: u64,
    /// When the last message arrived.
    last_arrival_at: u64,
    pub(super) retained: Arc<Mutex<RetainedMessages>>,
    pub(super) sessions: BTreeMap<String, Session>,
    saved_state: (RetainedMessages, BTreeMap<String, Session>),
    /// The maximum number of unsent messages in a queue.
    pub(super) queue_limit: usize,
    /// How many bridges connect to or from this broker.
    pub(super) bridge_count: usize,
    /// The messages that a subscriber with a persistent session would receive.
    pub(super) received_messages: Vec<Message>,
    /// The messages that a queue has dropped or expired, each with a flag for whether a bridge compensates for the
    /// loss.
    pub(super) dropped_messages: Vec<(Message, bool)>,
}

/// When a retained message was published, as a Nightjar broker reports it.
pub(super) fn publication_time((message, at): &(Message, Wall), node_id: u64, now: Wall) -> Option<Published> {
    let client_stamp = || Stamp::of_retained(node_id, *at, &message.topic, message.payload.as_bytes());
    message.stamp.unwrap_or_else(client_stamp).published(now)
}

impl Broker {
    pub(super) fn new(id: u64, fault: Fault) -> Self {
        Self {
            id,
            fault,
            loop_guard: LoopGuard::with_recent_stamps(MAX_RECENT_STAMPS),
            last_stamp_number: 0,
            last_arrival_at: 0,
            retained: Arc::default(),
            sessions: BTreeMap::new(),
            saved_state: Default::default(),
            queue_limit: usize::MAX,
            bridge_count: 0,
            received_messages: Vec::new(),
            dropped_messages: Vec::new(),
        }
    }

    pub(super) fn session(&mut self, name: &str) -> &mut Session {
        let number = nightjar_base::fnv1a(name.as_bytes());
        self.sessions.entry(name.to_owned()).or_insert_with(|| Session { number, ..Session::default() })
    }

    /// Connects the client `name`. Returns whether it already had a session.
    pub(super) fn connect(&mut self, name: &str, version: Version, time: Time) -> bool {
        let is_present = self.sessions.contains_key(name);
        self.session(name).connection = Some((time.0, version));
        self.session(name).output = self.take_output(name, time);
        is_present
    }

    pub(super) fn disconnect(&mut self, name: &str) {
        self.sessions.retain(|_, session| !session.ends_at_disconnect);
        if let Some(session) = self.sessions.get_mut(name) {
            (session.connection, session.input, session.output) = Default::default();
            session.queue.iter_mut().for_each(|entry| entry.is_sent_on_connection = false);
        }
    }

    pub(super) fn record_round_trip(&mut self, milliseconds: u64, time: Time) {
        self.loop_guard.record_round_trip(milliseconds, time.tick());
    }

    pub(super) fn save_state(&mut self) {
        self.saved_state = (self.retained.lock().clone(), self.sessions.clone());
    }

    pub(super) fn erase_saved_state(&mut self) {
        self.saved_state = Default::default();
    }

    pub(super) fn lose_power(&mut self) {
        (*self.retained.lock(), self.sessions) = self.saved_state.clone();
        self.saved_state.1.clone().keys().for_each(|name| self.disconnect(name));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.sessions.values().all(|session| session.connection.is_none() || session.queue.is_empty())
    }

    pub(super) fn remove_expired_messages(&mut self, time: Time) {
        let is_over = |message: &Message| message.expires.is_some_and(|at| at <= time.wall());
        self.retained.lock().retain(|_, (message, _)| !is_over(message));
        for (name, session) in &mut self.sessions {
            let has_expired = |entry: &QueueEntry| entry.stage == DeliveryStage::Queued && is_over(&entry.message);
            let expired = session.queue.iter().filter(|entry| has_expired(entry));
            self.dropped_messages.extend(expired.map(|entry| (entry.message.clone(), is_bridge_session(name))));
            session.queue.retain(|entry| !has_expired(entry));
        }
    }

    /// Takes the bytes that the broker sends on a connection now.
    pub(super) fn take_output(&mut self, name: &str, time: Time) -> Vec<u8> {
        let session = self.session(name);
        let (_, version) = session.connection.expect("the session is connected");
        for entry in session.queue.iter_mut().take(MAX_IN_FLIGHT).filter(|entry| !entry.is_sent_on_connection) {
            let (id, out) = (packet_id(entry.sequence), &mut session.output);
            if entry.stage == DeliveryStage::Received {
                encode_ack(PacketType::PubRel, version, id, ReasonCode::Success, out);
            } else {
                encode_message(
                    &entry.message,
                    (id, entry.stage == DeliveryStage::Sent, &entry.identifiers),
                    version,
                    time,
                    out,
                );
                entry.stage = DeliveryStage::Sent;
            }
            entry.is_sent_on_connection = true;
        }
        std::mem::take(&mut session.output)
    }

    /// Handles input from a connection.
    pub(super) fn handle_input(&mut self, name: &str, bytes: &[u8], time: Time) {
        let session = self.session(name);
        let (_, version) = session.connection.expect("the session is connected");
        let (mut input, mut done) = (std::mem::take(&mut session.input), 0);
        input.extend_from_slice(bytes);
        while let Some(frame) = frame::peek(&input[done..], MAX_PACKET_SIZE, version).expect("a packet") {
            done += frame.size;
            let mut answer = Vec::new();
            if frame.kind == PacketType::Publish {
                self.handle_publish(name, &frame, version, time, &mut answer);
            } else {
                self.handle_packet(name, decode(&frame, version).expect("a packet"), version, time, &mut answer);
            }
            // If this packet has freed the send window, the unblocked messages precede the response to the next packet.
            self.session(name).output.append(&mut answer);
            self.session(name).output = self.take_output(name, time);
        }
        input.drain(..done);
        self.session(name).input = input;
    }

    fn handle_publish(
        &mut self,
        name: &str,
        frame: &nightjar_mqtt::Frame<'_>,
        version: Version,
        time: Time,
        out: &mut Vec<u8>,
    ) {
        let publish = decode_publish_from_server(frame, version).expect("a message");
        let message = Message {
            topic: String::from_utf8_lossy(publish.topic).into_owned(),
            payload: String::from_utf8_lossy(publish.payload).into(),
            qos: publish.qos,
            retain: publish.retain,
            stamp: publish.properties.user(STAMP_PROPERTY).and_then(|stamp| stamp.parse().ok()),
            expires: publish.properties.message_expiry.map(|seconds| Wall(time.wall().0 + u64::from(seconds) * 1_000)),
        };
        let mut is_new = true;
        if publish.qos == QoS::ExactlyOnce {
            // Nightjar uses a digest of the message to detect that a packet identifier is reused for another message.
            let has_digests = self.id != 0 && self.fault != Fault::SessionsShareIdentifiers;
            let before = self.session(name).unreleased_messages.insert(publish.packet_id, message.clone());
            is_new = self.id != 0 && before.is_none_or(|before| has_digests && before.payload != message.payload);
            encode_ack(PacketType::PubRec, version, publish.packet_id, ReasonCode::Success, out);
        } else if publish.qos == QoS::AtLeastOnce {
            encode_ack(PacketType::PubAck, version, publish.packet_id, ReasonCode::Success, out);
        }
        if is_new {
            self.accept_message(name, message, publish.dup, time);
        }
    }

    fn handle_packet(&mut self, name: &str, packet: Packet, version: Version, time: Time, out: &mut Vec<u8>) {
        let is_nightjar = self.id != 0;
        let session = self.session(name);
        let is_in_flight =
            |entry: &QueueEntry, id: u16| entry.stage != DeliveryStage::Queued && packet_id(entry.sequence) == id;
        match packet {
            Packet::PubRec(ack) if !ack.reason.is_error() => {
                let entries = session.queue.iter_mut().filter(|entry| is_in_flight(entry, ack.packet_id));
                entries.for_each(|entry| entry.stage = DeliveryStage::Received);
                encode_ack(PacketType::PubRel, version, ack.packet_id, ReasonCode::Success, out);
            }
            Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => {
                session.queue.retain(|entry| !is_in_flight(entry, ack.packet_id));
            }
            Packet::PubRel(ack) => {
                if let Some(message) = session.unreleased_messages.remove(&ack.packet_id).filter(|_| !is_nightjar) {
                    self.accept_message(name, message, false, time);
                }
                encode_ack(PacketType::PubComp, version, ack.packet_id, ReasonCode::Success, out);
            }
            Packet::Subscribe(subscribe) => self.subscribe(name, &subscribe, version, time),
            Packet::Unsubscribe(packet) => {
                session.filters.retain(|filter, _| !packet.filters.contains(filter));
                let codes = vec![ReasonCode::Success; packet.filters.len()];
                let response = UnsubAck { packet_id: packet.packet_id, properties: Default::default(), codes };
                encode(&Packet::UnsubAck(response), version, out);
            }
            Packet::Disconnect(disconnect) => {
                session.ends_at_disconnect = disconnect.properties.session_expiry == Some(0)
            }
            Packet::PingReq => encode(&Packet::PingResp, version, out),
            other => panic!("no bridge sends {other:?}"),
        }
    }

    fn subscribe(&mut self, name: &str, subscribe: &Subscribe, version: Version, time: Time) {
        let codes = subscribe.filters.iter().map(|(_, options)| ReasonCode::granted(options.qos)).collect();
        let answer = SubAck { packet_id: subscribe.packet_id, properties: Default::default(), codes };
        encode(&Packet::SubAck(answer), version, &mut self.session(name).output);
        for (filter, options) in &subscribe.filters {
            let options = SubscriptionOptions { identifier: subscribe.properties.identifier, ..*options };
            time.trace(format_args!("{} has {filter} of {name:?}: {:?}", self.id, options.identifier));
            self.session(name).filters.insert(filter.clone(), options);
            let is_ignored = is_bridge_session(name) && self.fault == Fault::MissingValuesNotResent;
            if (version != Version::V5 || options.retain_handling == RetainHandling::Always) && !is_ignored {
                self.replay_retained(name, filter, time);
            }
            if is_bridge_session(name) {
                // The real broker queues the replay before any later message.
                self.session(name).filters.entry(filter.clone()).and_modify(|options| {
                    options.retain_handling = RetainHandling::Never;
                });
            }
        }
    }

    /// Queues the retained messages of one filter of a session.
    pub(super) fn replay_retained(&mut self, name: &str, filter: &str, time: Time) {
        let values = self.retained.lock().clone();
        let session = self.session(name);
        for (message, _) in values.into_values().filter(|(message, _)| topic::matches(filter, &message.topic)) {
            let options = session.filters[filter];
            let matching = || session.filters.iter().filter(|(filter, _)| topic::matches(filter, &message.topic));
            let (qos, identifier) = if is_bridge_session(name) {
                let best = matching().map(|(_, options)| options.qos).fold(QoS::AtLeastOnce, QoS::max);
                let identifier = if matching().count() > 1 { OVERLAPPING_IDENTIFIER } else { REPLAYED_IDENTIFIER };
                (best.min(message.qos).max(QoS::AtLeastOnce), Some(identifier))
            } else {
                (options.qos.min(message.qos), options.identifier)
            };
            session.push(Message { qos, ..message }, identifier.into_iter().collect(), time);
        }
    }

    /// Queues the retained message of `topic`, or its deletion, again for a bridge of this broker.
    pub(super) fn resend_retained(&mut self, name: &str, topic: String, older: Option<Stamp>, time: Time) {
        let older = older.filter(|older| older.is_timed);
        let stamp = Some(older.map_or(self.next_stamp("", true, time), |older| older.of_deletion(self.id)));
        let value = self.retained.lock().get(&topic).map(|(message, _)| message.clone());
        let deletion = Message { topic, payload: "".into(), qos: QoS::ExactlyOnce, retain: true, stamp, expires: None };
        let message = value.unwrap_or(deletion);
        self.session(name).push(Message { qos: message.qos.max(QoS::AtLeastOnce), ..message }, Vec::new(), time);
    }

    fn next_stamp(&mut self, payload: &str, is_timed: bool, time: Time) -> Stamp {
        self.last_stamp_number = Stamp::first_number(time.wall()).max(self.last_stamp_number + 1);
        let payload_hash = Stamp::hash_payload(payload.as_bytes());
        Stamp { node: self.id, number: self.last_stamp_number, hops: 0, payload_hash, is_timed }
    }

    /// Publishes a message from an ordinary client.
    pub(super) fn publish(&mut self, message: Message, time: Time) {
        self.accept_message("", message, false, time);
    }

    /// Handles a message from the session `from`, or from a client if `from` is empty.
    fn accept_message(&mut self, from: &str, mut message: Message, is_repeated: bool, time: Time) {
        if self.id == 0 {
            return self.route_message(from, &message, true, time);
        }
        if self.is_loop_duplicate(from, &message, is_repeated, time) {
            return;
        }
        message.retain &= !self.loop_guard.take_marking();
        let is_carried = message.stamp.is_some();
        let forwarded = message.stamp.map(|stamp| Stamp { hops: stamp.hops + 1, ..stamp });
        let stamp = forwarded.unwrap_or_else(|| self.next_stamp(&message.payload, from.is_empty(), time));
        message.stamp = Some(stamp);
        let mut is_outdated = false;
        if let Some(value) = stamp.published(time.wall()).filter(|_| message.retain) {
            let stored = self
                .retained
                .lock()
                .get(&message.topic)
                .and_then(|stored| publication_time(stored, self.id, time.wall()));
            is_outdated = self.loop_guard.is_outdated(&message.topic, value, stored) && is_carried;
        }
        self.route_message(from, &message, !is_outdated || self.fault == Fault::LastValueWins, time);
    }

    /// Asks the loop guard whether the message is a duplicate.
    fn is_loop_duplicate(&mut self, from: &str, message: &Message, is_repeated: bool, time: Time) -> bool {
        let quality = match self.fault {
            Fault::FirstCopyWins => Quality::default(),
            _ => Quality::new(message.qos, message.retain),
        };
        let session = self.sessions.get(from);
        let way = session.and_then(|session| Some(Way { bridge: session.number, connection: session.connection?.0 }));
        if self.fault == Fault::StampsExpire
            && time.0 - std::mem::replace(&mut self.last_arrival_at, time.0) > LOOP_WINDOW_MS
        {
            self.loop_guard = LoopGuard::default();
        }
        if let (Some(stamp), Some(way)) = (&message.stamp, way) {
            let is_over = stamp.node == self.id || stamp.hops >= MAX_HOPS;
            if is_over || self.loop_guard.is_duplicate(stamp, &message.topic, way, quality) {
                return true;
            }
        }
        // This fault measures the loop window from the content's first arrival instead of its last forwarding.
        let first = self.received_messages.iter().position(|first| first.payload == message.payload);
        if self.fault == Fault::ContentExpires && first.is_some_and(|first| first + 5 < self.received_messages.len()) {
            return false;
        }
        let by = way.map_or(PublisherKind::Client, |way| PublisherKind::Bridge(way.bridge));
        let content = (&*message.topic, message.payload.as_bytes());
        match message.stamp {
            _ if self.bridge_count < 2 || (is_repeated && self.loop_guard.has_come_by(content, by)) => false,
            Some(stamp) if stamp.is_timed => {
                self.loop_guard.is_repetition_of_original(content, by, quality, time.tick(), LOOP_WINDOW_MS)
            }
            stamp => {
                self.loop_guard.is_repetition(content, (by, stamp.is_some()), quality, time.tick(), LOOP_WINDOW_MS)
            }
        }
    }

    /// Routes a message to all other sessions. `is_newest` says that it replaces the topic's retained message.
    fn route_message(&mut self, from: &str, message: &Message, is_newest: bool, time: Time) {
        let (id, number, Message { topic, retain, .. }) = (self.id, message.number(), message);
        time.trace(format_args!(
            "{id} takes {number:?} on {topic} from {from:?}, retain: {retain}, newest: {is_newest}"
        ));
        if message.qos > QoS::AtMostOnce || message.retain {
            self.received_messages.push(message.clone());
        }
        if message.retain && is_newest {
            let mut retained = self.retained.lock();
            retained.insert(message.topic.clone(), (message.clone(), time.wall()));
            retained.retain(|_, (message, _)| !message.payload.is_empty());
        }
        for (name, session) in self.sessions.iter_mut().filter(|(name, _)| *name != from) {
            let matching = session.filters.iter().filter(|(filter, _)| topic::matches(filter, &message.topic));
            // While a replay is requested, a retained message looks like part of it, and is dropped if there is a newer
            // value.
            let is_replaying = |options: &SubscriptionOptions| options.retain_handling == RetainHandling::Always;
            if message.retain
                && matching.clone().any(|(_, options)| options.identifier.is_some() && is_replaying(options))
            {
                self.dropped_messages.push((message.clone(), true));
            }
            let mut copies: Vec<(QoS, Vec<u32>)> =
                matching.map(|(_, options)| (options.qos, options.identifier.into_iter().collect())).collect();
            if self.id != 0 || copies.iter().all(|(_, identifiers)| identifiers.is_empty()) {
                let merged = copies.into_iter().reduce(|one, other| (one.0.max(other.0), [one.1, other.1].concat()));
                copies = merged.into_iter().collect();
            }
            for (qos, identifiers) in copies {
                let is_kept =
                    self.id != 0 && message.retain && (is_bridge_session(name) || session.connection.is_none());
                let qos = qos.min(message.qos).max(if is_kept { QoS::AtLeastOnce } else { QoS::AtMostOnce });
                session.push(Message { qos, ..message.clone() }, identifiers, time);
            }
            let waiting = session.queue.iter().position(|entry| entry.stage == DeliveryStage::Queued);
            if let Some(oldest) = waiting.filter(|oldest| session.queue.len() - oldest > self.queue_limit) {
                self.dropped_messages
                    .extend(session.queue.remove(oldest).map(|entry| (entry.message, is_bridge_session(name))));
                session.overflow_count += 1;
            }
        }
    }
}
