//! A publisher that stays at one node and does not wait for acknowledgements. That node therefore has to route messages
//! even while it lags or has no lease. The subscriber is offline.

use super::mqtt_client::{MqttConnection, Received};
use super::node::SimulatedNode;
use super::scripted_client::{Client, with_session};
use super::world::World;
use nightjar_mqtt::{Connect, Packet, Publish, QoS, Version};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const TOPIC: &str = "steady";
const SUBSCRIBER_ID: &str = "steady subscriber";
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct SteadyPublisher {
    /// The numbers of the acknowledged messages, which are also their packet identifiers.
    acknowledged: Arc<Mutex<Vec<u16>>>,
    task: task::AbortOnDrop,
}

impl SteadyPublisher {
    /// Creates the subscriber's session, and starts a task that publishes at `node` until the node closes the
    /// connection.
    pub(super) async fn start(node: &SimulatedNode) -> Result<Self, String> {
        let subscriber = Client::try_connect_within(node, SUBSCRIBER_ID, with_session, TIMEOUT).await;
        if !subscriber.ok_or("the steady subscriber is not accepted")?.subscribe(TOPIC, TIMEOUT).await {
            return Err("the steady subscriber gets no SUBACK".to_owned());
        }
        let mut connection =
            MqttConnection::new(node.connect_client().ok_or("the steady publisher is not accepted")?).await;
        connection.send(&Packet::Connect(Box::new(Connect::new(Version::V5, "steady publisher"))));
        let acknowledged = Arc::default();
        let task = task::spawn_owned(publish_steadily(connection, Arc::clone(&acknowledged)));
        Ok(Self { acknowledged, task })
    }

    /// Checks that the subscriber receives every acknowledged message. Call it once all nodes serve again.
    pub(super) async fn stop_and_check_delivery(self, world: &World) {
        drop(self.task);
        let Some(node) = world.running_nodes().into_iter().next() else { return };
        let Some(mut subscriber) = Client::try_connect_within(&node, SUBSCRIBER_ID, with_session, TIMEOUT).await else {
            return world.history.record_violation(format!("{} does not let the steady subscriber in", node.id));
        };
        subscriber.receive_until_idle().await;
        let mut missing = self.acknowledged.lock().clone();
        missing.retain(|number| !subscriber.received.contains(&number.to_string()));
        if !missing.is_empty() && !world.profile.may_drop_messages() {
            world.history.record_violation(format!("the steady subscriber never gets {missing:?}"));
        }
    }
}

async fn publish_steadily(mut connection: MqttConnection, acknowledged: Arc<Mutex<Vec<u16>>>) {
    let mut numbers = 1..=u16::MAX;
    loop {
        match connection.receive_within(PUBLISH_INTERVAL).await {
            Received::Packet(Packet::PubAck(ack)) if !ack.reason.is_error() => acknowledged.lock().push(ack.packet_id),
            Received::Packet(_) => {}
            Received::Closed => return,
            Received::TimedOut => {
                let Some(packet_id) = numbers.next() else { return };
                let qos = QoS::AtLeastOnce;
                let topic = TOPIC.to_owned();
                let payload = packet_id.to_string().into_bytes();
                connection.send(&Packet::Publish(Publish { qos, topic, packet_id, payload, ..Publish::default() }));
            }
        }
    }
}
