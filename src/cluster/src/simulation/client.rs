//! A simulated client. It connects to any node, subscribes, publishes, receives, disconnects, and connects elsewhere.

use super::history::{FIRST_WILL_NUMBER, MESSAGE_EXPIRY_SECONDS, Publication, Topic};
use super::mqtt_client::{MqttConnection, Received};
use super::node::SimulatedNode;
use super::world::World;
use nightjar_mqtt::{
    Ack, Connect, Disconnect, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions, Unsubscribe, Version,
    Will,
};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The number of topics that all clients publish and subscribe to at random.
pub(super) const COMMON_TOPIC_COUNT: u64 = 4;
/// The maximum number of QoS 2 messages that a client has in flight. They use the lowest packet identifiers.
const MAX_QOS2_IN_FLIGHT: u16 = 3;
/// The number of clients that have the shared subscription.
pub(super) const SHARED_SUBSCRIBER_COUNT: usize = 2;
/// The expiry interval of sessions and retained messages: far longer than a run, but shorter than the error of a wrong
/// clock.
pub(super) const SESSION_EXPIRY_SECONDS: u32 = 6 * 3_600;
/// The tolerance for the expiry check, in milliseconds, because a client and a node see a message at slightly different
/// times.
const EXPIRY_TOLERANCE_MS: u64 = 500;
/// The time without a packet after which a client expects no more messages.
const RECEIVE_IDLE_TIMEOUT: Duration = Duration::from_millis(300);

/// A QoS 2 message in flight.
#[derive(Clone, Copy, Debug)]
struct Qos2Message {
    packet_id: u16,
    number: u64,
    topic: Topic,
    /// Whether PUBREC was received, so that the next packet to send is PUBREL.
    has_pubrec: bool,
}

/// The state of a client that outlives its connections.
pub(super) struct SimulatedClient {
    client_index: usize,
    random: Random,
    connection_count: u64,
    /// Whether the client has connected before, so that its session must exist.
    has_connected: bool,
    last_message_number: u64,
    last_packet_id: u16,
    qos2_in_flight: Vec<Qos2Message>,
    /// The packet identifiers of received QoS 2 messages that wait for PUBREL.
    ids_awaiting_pubrel: BTreeSet<u16>,
    subscribed: BTreeSet<Topic>,
    /// Connections that the client has abandoned without closing them.
    half_open_connections: Vec<MqttConnection>,
}

/// The MQTT client identifier.
pub(super) fn client_id(client: usize) -> Arc<str> {
    format!("client {client}").into()
}

/// One connection of a [`SimulatedClient`], with the state that ends with the connection.
struct ClientConnection<'a> {
    world: &'a World,
    connection: MqttConnection,
    client_state: &'a mut SimulatedClient,
    /// QoS 1 messages in flight, by packet identifier. The client does not resend them after a lost connection.
    qos1_in_flight: BTreeMap<u16, u64>,
    /// Subscriptions that wait for SUBACK.
    pending_subscribes: BTreeMap<u16, Topic>,
    /// The will to expect if the connection ends without DISCONNECT. `None` for a delayed will, which a reconnection
    /// may cancel.
    will: Option<Publication>,
    /// Whether the node must drop expired messages.
    enforces_expiry: bool,
    is_closed: bool,
}

impl SimulatedClient {
    pub(super) fn new(client: usize, random: Random) -> Self {
        Self {
            client_index: client,
            random,
            connection_count: 0,
            has_connected: false,
            last_message_number: 0,
            last_packet_id: MAX_QOS2_IN_FLIGHT,
            qos2_in_flight: Vec::new(),
            ids_awaiting_pubrel: BTreeSet::new(),
            subscribed: BTreeSet::new(),
            half_open_connections: Vec::new(),
        }
    }

    fn allocate_message_number(&mut self) -> u64 {
        self.last_message_number += 1;
        self.last_message_number
    }

    fn allocate_packet_id(&mut self) -> u16 {
        self.last_packet_id =
            if self.last_packet_id == u16::MAX { MAX_QOS2_IN_FLIGHT + 1 } else { self.last_packet_id + 1 };
        self.last_packet_id
    }

    /// The topics that the client always subscribes to.
    fn permanent_topics(&self) -> impl Iterator<Item = Topic> + use<> {
        let shares = (self.client_index < SHARED_SUBSCRIBER_COUNT).then_some(Topic::Shared);
        [Topic::Will, Topic::Expiring].into_iter().chain(shares)
    }

    /// Connects, acts at random and disconnects in a loop, until [`World::stop_clients`] is called.
    pub(super) async fn run(mut self, world: Arc<World>) -> Self {
        while !world.clients_must_stop() {
            task::sleep(Duration::from_millis(5 + self.random.below(60))).await;
            let Some(node) = world.random_running_node(&mut self.random) else { continue };
            // After this timeout, the client tries another node. The first node may still accept the abandoned
            // connection.
            let timeout = Duration::from_millis(200 + self.random.below(4_000));
            if let Some(mut connection) = self.connect(&world, &node, timeout).await {
                connection.act_for_a_while().await;
                connection.end_in_random_way();
            }
        }
        self
    }

    /// Reconnects and receives until the client has no message in flight and its queue at the broker is empty.
    pub(super) async fn finish_pending_exchanges(&mut self, world: &Arc<World>) {
        self.half_open_connections.clear();
        loop {
            let Some(node) = world.random_running_node(&mut self.random) else { return };
            if let Some(mut connection) = self.connect(world, &node, Duration::from_secs(10)).await {
                while !connection.is_closed && connection.handle_next_packet(RECEIVE_IDLE_TIMEOUT).await {}
                let is_done = !connection.is_closed
                    && connection.client_state.qos2_in_flight.is_empty()
                    && !node.has_queued_messages(connection.client_state.client_index);
                connection.disconnect();
                if is_done {
                    return;
                }
            }
            if world.history.has_violations() {
                return;
            }
            task::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn connect<'a>(
        &'a mut self,
        world: &'a World,
        node: &SimulatedNode,
        timeout: Duration,
    ) -> Option<ClientConnection<'a>> {
        let mut connection = MqttConnection::new(node.connect_client()?).await;
        self.connection_count += 1;
        let will = (self.client_index, FIRST_WILL_NUMBER + self.connection_count);
        let delay = u32::from(self.random.below(4) == 0);
        let mut connect = Connect::new(Version::V5, &*client_id(self.client_index));
        connect.clean_start = false;
        connect.keep_alive = [0, 3][self.random.below(2) as usize];
        connect.properties.session_expiry = SESSION_EXPIRY_SECONDS;
        connect.properties.receive_maximum = [2, 20][self.random.below(2) as usize];
        connect.will = Some(Will {
            topic: Topic::Will.name(),
            payload: encode_publication(will),
            qos: QoS::ExactlyOnce,
            delay,
            ..Will::default()
        });
        world.history.record_publish(will, Topic::Will, true);
        connection.send(&Packet::Connect(Box::new(connect)));
        let connack = match connection.receive_within(timeout).await {
            Received::Packet(Packet::ConnAck(connack)) if !connack.reason.is_error() => connack,
            other => {
                world
                    .history
                    .record_event(|| format!("{} does not let client {} in: {other:?}", node.id, self.client_index));
                return None;
            }
        };
        world.history.record_connack(self.client_index, node.id, self.connection_count);
        if self.has_connected && !connack.session_present {
            let (client, id) = (self.client_index, node.id);
            world.history.record_violation(format!("client {client} is told at {id} that it has no session"));
        }
        self.has_connected = true;
        let mut connection = ClientConnection {
            world,
            connection,
            client_state: self,
            qos1_in_flight: BTreeMap::new(),
            pending_subscribes: BTreeMap::new(),
            will: (delay == 0).then_some(will),
            enforces_expiry: world.profile.clocks_agree && !node.awaits_clock_confirmation(),
            is_closed: false,
        };
        connection.resend_and_resubscribe();
        Some(connection)
    }
}

/// Encodes a publication as a payload, which identifies the message.
fn encode_publication((client, number): Publication) -> Vec<u8> {
    format!("{client} {number}").into_bytes()
}

pub(super) fn parse(payload: &[u8]) -> Publication {
    let (client, number) = std::str::from_utf8(payload).unwrap().split_once(' ').unwrap();
    (client.parse().unwrap(), number.parse().unwrap())
}

impl ClientConnection<'_> {
    /// Resends the QoS 2 messages in flight, and requests the permanent subscriptions that no SUBACK has confirmed yet.
    fn resend_and_resubscribe(&mut self) {
        for message in self.client_state.qos2_in_flight.clone() {
            if message.has_pubrec {
                self.connection.send(&Packet::PubRel(Ack::new(message.packet_id, ReasonCode::Success)));
            } else {
                self.send_qos2(&message, true);
            }
        }
        for topic in self
            .client_state
            .permanent_topics()
            .filter(|topic| !self.client_state.subscribed.contains(topic))
            .collect::<Vec<_>>()
        {
            self.subscribe(topic);
        }
    }

    /// Publishes, subscribes, unsubscribes and receives at random for a while.
    async fn act_for_a_while(&mut self) {
        let actions = 5 + self.client_state.random.below(40);
        for _ in 0..actions {
            if !self.world.clients_must_stop() {
                self.perform_random_action();
            }
            let pause = 1 + self.client_state.random.below(50);
            if self.client_state.random.below(8) == 0 {
                // Simulate a client that stops reading for a while.
                task::sleep(Duration::from_millis(pause)).await;
            } else {
                while !self.is_closed && self.handle_next_packet(Duration::from_millis(pause)).await {}
            }
            if self.is_closed {
                return;
            }
        }
    }

    fn perform_random_action(&mut self) {
        let random = &mut self.client_state.random;
        let common = Topic::Common(random.below(COMMON_TOPIC_COUNT) as usize);
        match random.below(20) {
            0..=4 => self.publish_qos1(common),
            5..=8 => self.publish_qos2(common),
            9 => self.publish_qos2(Topic::Own(self.client_state.client_index)),
            10 => self.publish_qos2(Topic::Shared),
            11 => self.publish_qos1(Topic::Expiring),
            12..=14 if !self.client_state.subscribed.contains(&common) => self.subscribe(common),
            12 => self.unsubscribe(common),
            _ => {}
        }
    }

    /// Publishes at QoS 1.
    fn publish_qos1(&mut self, topic: Topic) {
        let number = self.client_state.allocate_message_number();
        let packet_id = self.client_state.allocate_packet_id();
        let publication = (self.client_state.client_index, number);
        self.world.history.record_publish(publication, topic, false);
        self.qos1_in_flight.insert(packet_id, number);
        self.connection.send(&Packet::Publish(Publish {
            qos: QoS::AtLeastOnce,
            topic: topic.name(),
            packet_id,
            message_expiry: (topic == Topic::Expiring).then_some(MESSAGE_EXPIRY_SECONDS),
            payload: encode_publication(publication),
            ..Publish::default()
        }));
    }

    /// Publishes at QoS 2, unless too many messages are in flight.
    fn publish_qos2(&mut self, topic: Topic) {
        let is_free = |id: &u16| self.client_state.qos2_in_flight.iter().all(|message| message.packet_id != *id);
        let Some(packet_id) = (1..=MAX_QOS2_IN_FLIGHT).find(is_free) else { return };
        let message =
            Qos2Message { packet_id, number: self.client_state.allocate_message_number(), topic, has_pubrec: false };
        self.client_state.qos2_in_flight.push(message);
        self.send_qos2(&message, false);
    }

    fn send_qos2(&mut self, message: &Qos2Message, dup: bool) {
        let publication = (self.client_state.client_index, message.number);
        self.world.history.record_publish(publication, message.topic, true);
        self.connection.send(&Packet::Publish(Publish {
            dup,
            qos: QoS::ExactlyOnce,
            retain: matches!(message.topic, Topic::Own(_)),
            topic: message.topic.name(),
            message_expiry: matches!(message.topic, Topic::Own(_)).then_some(SESSION_EXPIRY_SECONDS),
            packet_id: message.packet_id,
            payload: encode_publication(publication),
            ..Publish::default()
        }));
    }

    fn subscribe(&mut self, topic: Topic) {
        if self.pending_subscribes.values().any(|pending| *pending == topic) {
            return;
        }
        let packet_id = self.client_state.allocate_packet_id();
        self.pending_subscribes.insert(packet_id, topic);
        let options = SubscriptionOptions { qos: QoS::ExactlyOnce, ..SubscriptionOptions::default() };
        let filters = vec![(topic.filter(), options)];
        self.connection.send(&Packet::Subscribe(Subscribe { packet_id, properties: Default::default(), filters }));
    }

    fn unsubscribe(&mut self, topic: Topic) {
        self.client_state.subscribed.remove(&topic);
        self.world.history.record_unsubscribe(self.client_state.client_index, topic);
        let packet_id = self.client_state.allocate_packet_id();
        let filters = vec![topic.filter()];
        self.connection.send(&Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters }));
    }

    /// Handles the next packet. Returns false on timeout.
    async fn handle_next_packet(&mut self, timeout: Duration) -> bool {
        match self.connection.receive_within(timeout).await {
            Received::Packet(packet) => self.handle_packet(packet),
            Received::TimedOut => return false,
            Received::Closed => self.is_closed = true,
        }
        true
    }

    fn handle_packet(&mut self, packet: Packet) {
        let client = self.client_state.client_index;
        match packet {
            Packet::Publish(message) => self.on_publish(&message),
            Packet::PubRel(ack) => {
                self.client_state.ids_awaiting_pubrel.remove(&ack.packet_id);
                self.connection.send(&Packet::PubComp(Ack::new(ack.packet_id, ReasonCode::Success)));
            }
            Packet::PubAck(ack) => {
                if let Some(number) = self.qos1_in_flight.remove(&ack.packet_id).filter(|_| !ack.reason.is_error()) {
                    self.world.history.record_ack((client, number), self.world.elapsed_ms());
                }
            }
            Packet::PubRec(ack) => self.on_pubrec(&ack),
            Packet::PubComp(ack) => {
                self.client_state
                    .qos2_in_flight
                    .retain(|message| message.packet_id != ack.packet_id || !message.has_pubrec);
            }
            Packet::SubAck(ack) => {
                if let Some(topic) = self.pending_subscribes.remove(&ack.packet_id).filter(|_| !ack.codes[0].is_error())
                {
                    self.client_state.subscribed.insert(topic);
                    self.world.history.record_suback(client, topic);
                }
            }
            Packet::Disconnect(_) => self.is_closed = true,
            _ => {}
        }
    }

    fn on_publish(&mut self, message: &Publish) {
        let publication = parse(&message.payload);
        let packet_id = message.packet_id;
        let expired_for = self.world.history.ms_since_expiry(publication, self.world.elapsed_ms());
        // A message that was sent before it expired may be sent again at any time.
        if expired_for > EXPIRY_TOLERANCE_MS && !message.dup && self.enforces_expiry {
            let client = self.client_state.client_index;
            self.world.history.record_violation(format!(
                "client {client} gets {publication:?} {expired_for} ms after it has expired"
            ));
        }
        match message.qos {
            QoS::AtMostOnce => {}
            QoS::AtLeastOnce => {
                self.world.history.record_delivery(self.client_state.client_index, publication, packet_id);
                self.connection.send(&Packet::PubAck(Ack::new(packet_id, ReasonCode::Success)));
            }
            QoS::ExactlyOnce => {
                if self.client_state.ids_awaiting_pubrel.insert(packet_id) {
                    self.world.history.record_delivery(self.client_state.client_index, publication, packet_id);
                }
                self.connection.send(&Packet::PubRec(Ack::new(packet_id, ReasonCode::Success)));
            }
        }
    }

    /// Handles PUBREC.
    fn on_pubrec(&mut self, ack: &Ack) {
        let Some(index) =
            self.client_state.qos2_in_flight.iter().position(|message| message.packet_id == ack.packet_id)
        else {
            return;
        };
        if ack.reason.is_error() {
            self.client_state.qos2_in_flight.remove(index);
            return;
        }
        self.client_state.qos2_in_flight[index].has_pubrec = true;
        let publication = (self.client_state.client_index, self.client_state.qos2_in_flight[index].number);
        self.world.history.record_ack(publication, self.world.elapsed_ms());
        self.connection.send(&Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success)));
    }

    /// Ends the connection in a random way.
    fn end_in_random_way(mut self) {
        match self.client_state.random.below(4) {
            0..=1 => self.disconnect(),
            // Leave the connection half-open, so that the node does not notice.
            2 if !self.is_closed => {
                self.world.history.record_will_due(self.will);
                self.client_state.half_open_connections.push(self.connection);
            }
            _ => self.world.history.record_will_due(self.will),
        }
    }

    /// Sends DISCONNECT, unless the connection is closed.
    fn disconnect(&mut self) {
        if self.is_closed {
            return self.world.history.record_will_due(self.will);
        }
        self.connection.send(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)));
    }
}
