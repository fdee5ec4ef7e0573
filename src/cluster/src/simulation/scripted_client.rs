//! A client that does what a scenario tells it, and acknowledges every message that it receives.

use super::client::SESSION_EXPIRY_SECONDS;
use super::mqtt_client::{MqttConnection, Received};
use super::node::SimulatedNode;
use nightjar_mqtt::{
    Ack, Connect, Disconnect, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions, Unsubscribe, Version,
    Will,
};
use nightjar_platform::task;
use std::collections::BTreeSet;
use std::time::Duration;

/// The timeout for a response, which a takeover may delay.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that the random workloads wait for a SUBACK.
pub(super) const SUBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a workload repeats a failed step.
pub(super) const WORKLOAD_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time without a packet after which a client expects no more messages.
const RECEIVE_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The packet identifier of every PUBLISH, SUBSCRIBE and UNSUBSCRIBE. One is enough, because a scripted client has only
/// one message in flight.
const PACKET_ID: u16 = 1;

/// CONNECT options for a transient session.
pub(super) fn without_session(_: &mut Connect) {}

/// CONNECT options for a persistent session.
pub(super) fn with_session(connect: &mut Connect) {
    connect.clean_start = false;
    connect.properties.session_expiry = u32::MAX;
}

/// CONNECT options for a persistent session that expires hours after the connection ends.
pub(super) fn with_session_for_hours(connect: &mut Connect) {
    with_session(connect);
    connect.properties.session_expiry = SESSION_EXPIRY_SECONDS;
}

/// CONNECT options for a persistent session with a will that is delayed by `delay` seconds.
pub(super) fn with_will(delay: u32) -> impl Fn(&mut Connect) {
    move |connect| {
        with_session(connect);
        let (topic, payload) = ("will".to_owned(), b"will".to_vec());
        connect.will = Some(Will { topic, payload, qos: QoS::ExactlyOnce, delay, ..Will::default() });
    }
}

/// A connected client.
pub(super) struct Client {
    connection: MqttConnection,
    /// The payloads of all received messages, without QoS 2 duplicates.
    pub(super) received: Vec<String>,
    /// The Session Present flag of the CONNACK.
    pub(super) session_present: bool,
    /// The packet identifiers of received QoS 2 messages that wait for PUBREL.
    pub(super) ids_awaiting_pubrel: BTreeSet<u16>,
}

impl Client {
    /// Connects to `node`. Returns `None` if the node refuses the client or does not answer in time.
    pub(super) async fn connect(node: &SimulatedNode, id: &str, options: impl Fn(&mut Connect)) -> Option<Self> {
        let mut connect = Connect::new(Version::V5, id);
        options(&mut connect);
        let connection = MqttConnection::new(node.connect_client()?).await;
        let mut client =
            Self { connection, received: Vec::new(), session_present: false, ids_awaiting_pubrel: BTreeSet::new() };
        client.connection.send(&Packet::Connect(Box::new(connect)));
        match client.connection.receive_within(ANSWER_TIMEOUT).await {
            Received::Packet(Packet::ConnAck(connack)) if !connack.reason.is_error() => {
                client.session_present = connack.session_present;
                Some(client)
            }
            _ => None,
        }
    }

    /// Tries to connect until `timeout` has passed.
    pub(super) async fn try_connect_within(
        node: &SimulatedNode,
        id: &str,
        options: impl Fn(&mut Connect),
        timeout: Duration,
    ) -> Option<Self> {
        let connected = task::timeout(timeout, async {
            loop {
                if let Some(client) = Self::connect(node, id, &options).await {
                    return client;
                }
                task::sleep(RETRY_INTERVAL).await;
            }
        });
        connected.await.ok()
    }

    /// Tries to connect, and must succeed before `timeout`.
    pub(super) async fn connect_within(
        node: &SimulatedNode,
        id: &str,
        options: impl Fn(&mut Connect),
        timeout: Duration,
    ) -> Self {
        Self::try_connect_within(node, id, options, timeout).await.expect("the client is accepted in time")
    }

    /// Subscribes at QoS 2. Returns whether a successful SUBACK arrives in time.
    pub(super) async fn subscribe(&mut self, topic: &str, timeout: Duration) -> bool {
        self.send_subscribe(topic);
        self.wait_for_suback(timeout).await
    }

    /// Sends SUBSCRIBE without waiting for the response.
    pub(super) fn send_subscribe(&mut self, topic: &str) {
        let options = SubscriptionOptions { qos: QoS::ExactlyOnce, ..SubscriptionOptions::default() };
        let filters = vec![(topic.to_owned(), options)];
        let subscribe = Subscribe { packet_id: PACKET_ID, properties: Default::default(), filters };
        self.connection.send(&Packet::Subscribe(subscribe));
    }

    /// Sends UNSUBSCRIBE without waiting for the response.
    pub(super) fn send_unsubscribe(&mut self, topic: &str) {
        let filters = vec![topic.to_owned()];
        let unsubscribe = Unsubscribe { packet_id: PACKET_ID, user_properties: Default::default(), filters };
        self.connection.send(&Packet::Unsubscribe(unsubscribe));
    }

    /// Returns whether a successful SUBACK arrives in time.
    pub(super) async fn wait_for_suback(&mut self, timeout: Duration) -> bool {
        let suback = |packet: &Packet| match packet {
            Packet::SubAck(ack) => Some(!ack.codes[0].is_error()),
            _ => None,
        };
        self.wait_for_packet(suback, timeout).await
    }

    /// Publishes a message and completes the exchange. Returns whether it was acknowledged.
    pub(super) async fn publish(&mut self, topic: &str, payload: &str, qos: QoS) -> bool {
        self.send_publish(topic, payload, qos, false);
        self.complete_publish(qos).await
    }

    /// Resends a QoS 2 message that was not acknowledged on an earlier connection.
    pub(super) async fn publish_again(&mut self, topic: &str, payload: &str) -> bool {
        self.send_publish(topic, payload, QoS::ExactlyOnce, true);
        self.complete_publish(QoS::ExactlyOnce).await
    }

    /// Publishes a retained message at QoS 1. Returns whether it was acknowledged.
    pub(super) async fn publish_retained(&mut self, topic: &str, payload: &str) -> bool {
        self.send_retained(topic, payload);
        self.complete_publish(QoS::AtLeastOnce).await
    }

    /// Sends a retained QoS 1 message without waiting for the response.
    pub(super) fn send_retained(&mut self, topic: &str, payload: &str) {
        let qos = QoS::AtLeastOnce;
        let topic = topic.to_owned();
        let payload = payload.as_bytes().to_vec();
        let publish = Publish { retain: true, qos, topic, packet_id: PACKET_ID, payload, ..Publish::default() };
        self.connection.send(&Packet::Publish(publish));
    }

    /// Sends PUBLISH without waiting for the response.
    pub(super) fn send_publish(&mut self, topic: &str, payload: &str, qos: QoS, dup: bool) {
        let (topic, payload) = (topic.to_owned(), payload.as_bytes().to_vec());
        let publish = Publish { dup, qos, topic, packet_id: PACKET_ID, payload, ..Publish::default() };
        self.connection.send(&Packet::Publish(publish));
    }

    async fn complete_publish(&mut self, qos: QoS) -> bool {
        let ack = |packet: &Packet| match packet {
            Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => Some(!ack.reason.is_error()),
            _ => None,
        };
        if !self.wait_for_packet(ack, ANSWER_TIMEOUT).await {
            return false;
        }
        if qos == QoS::AtLeastOnce {
            return true;
        }
        self.connection.send(&Packet::PubRel(Ack::new(PACKET_ID, ReasonCode::Success)));
        self.wait_for_packet(ack, ANSWER_TIMEOUT).await
    }

    /// The reason code of the next acknowledgement or DISCONNECT, if one comes in time.
    pub(super) async fn next_reason_code(&mut self, timeout: Duration) -> Option<ReasonCode> {
        match self.connection.receive_within(timeout).await {
            Received::Packet(Packet::PubAck(ack)) => Some(ack.reason),
            Received::Packet(Packet::SubAck(ack)) => Some(ack.codes[0]),
            Received::Packet(Packet::Disconnect(disconnect)) => Some(disconnect.reason),
            _ => None,
        }
    }

    /// Discards packets until the node closes the connection.
    pub(super) async fn wait_closed(&mut self) {
        while !matches!(self.connection.receive_within(Duration::from_secs(1)).await, Received::Closed) {}
    }

    /// Sends DISCONNECT, and waits until the node closes the connection.
    pub(super) async fn disconnect(mut self) {
        let disconnect = Disconnect { reason: ReasonCode::Success, properties: Default::default() };
        self.connection.send(&Packet::Disconnect(disconnect));
        self.receive_until_idle().await;
    }

    /// Whether the node answers PINGREQ in time.
    pub(super) async fn ping(&mut self, timeout: Duration) -> bool {
        self.connection.send(&Packet::PingReq);
        self.wait_for_packet(|packet| matches!(packet, Packet::PingResp).then_some(true), timeout).await
    }

    /// Waits until the client has received at least one message. Panics if no packet arrives within `timeout`.
    pub(super) async fn wait_for_first_message(&mut self, timeout: Duration) {
        while self.received.is_empty() {
            let packet = self.connection.receive_within(timeout).await;
            assert!(self.handle_packet(&packet), "a message comes in time, not {packet:?}");
        }
    }

    /// Receives messages until the time is over or the connection ends.
    pub(super) async fn receive_for(&mut self, duration: Duration) {
        let received = async {
            while let packet @ Received::Packet(_) = self.connection.receive_within(duration).await {
                self.handle_packet(&packet);
            }
        };
        let _ = task::timeout(duration, received).await;
    }

    /// Receives messages until no more come.
    pub(super) async fn receive_until_idle(&mut self) {
        while let packet @ Received::Packet(_) = self.connection.receive_within(RECEIVE_IDLE_TIMEOUT).await {
            self.handle_packet(&packet);
        }
    }

    /// Handles packets until `answer` returns a result for one. Returns false if the connection ends or is idle for
    /// `timeout`.
    async fn wait_for_packet(&mut self, answer: impl Fn(&Packet) -> Option<bool>, timeout: Duration) -> bool {
        loop {
            let received = self.connection.receive_within(timeout).await;
            let Received::Packet(packet) = &received else { return false };
            if let Some(is_success) = answer(packet) {
                return is_success;
            }
            self.handle_packet(&received);
        }
    }

    /// Records and acknowledges a received message. Returns false if `packet` is a timeout or the end of the
    /// connection.
    fn handle_packet(&mut self, packet: &Received) -> bool {
        let Received::Packet(packet) = packet else { return false };
        match packet {
            Packet::Publish(message) => {
                let is_repeated =
                    message.qos == QoS::ExactlyOnce && !self.ids_awaiting_pubrel.insert(message.packet_id);
                if !is_repeated {
                    self.received.push(String::from_utf8_lossy(&message.payload).into_owned());
                }
                let ack = Ack::new(message.packet_id, ReasonCode::Success);
                match message.qos {
                    QoS::AtMostOnce => {}
                    QoS::AtLeastOnce => self.connection.send(&Packet::PubAck(ack)),
                    QoS::ExactlyOnce => self.connection.send(&Packet::PubRec(ack)),
                }
            }
            Packet::PubRel(ack) => {
                self.ids_awaiting_pubrel.remove(&ack.packet_id);
                self.connection.send(&Packet::PubComp(Ack::new(ack.packet_id, ReasonCode::Success)));
            }
            _ => {}
        }
        true
    }
}
