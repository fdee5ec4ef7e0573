//! Checks that transient subscribers receive messages from all nodes, when the cluster is quiescent.

use super::mqtt_client::{MqttConnection, Received};
use super::node::SimulatedNode;
use super::world::World;
use nightjar_mqtt::{Ack, Connect, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions, Version};
use std::collections::BTreeSet;
use std::time::Duration;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Subscribes a transient client at each node, then publishes at each node. All subscribers must receive all messages.
pub(super) async fn check_transient_delivery(world: &World) {
    let nodes = world.running_nodes();
    let mut subscribers = Vec::new();
    for node in &nodes {
        let Some(mut connection) = connect(node, "hears").await else {
            return world.history.record_violation(format!("{} accepts no clients after the faults", node.id));
        };
        let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
        let filters = vec![("calm/+".to_owned(), options)];
        connection.send(&Packet::Subscribe(Subscribe { packet_id: 1, properties: Default::default(), filters }));
        if !matches!(connection.receive_within(RECEIVE_TIMEOUT).await, Received::Packet(Packet::SubAck(_))) {
            return world.history.record_violation(format!("{} answers no SUBSCRIBE when all is calm", node.id));
        }
        subscribers.push(connection);
    }
    for node in &nodes {
        let topic = format!("calm/{}", node.id);
        let message = Publish { qos: QoS::AtLeastOnce, topic, packet_id: 1, ..Publish::default() };
        let Some(mut connection) = connect(node, "says").await else { continue };
        connection.send(&Packet::Publish(message));
        if !matches!(connection.receive_within(RECEIVE_TIMEOUT).await, Received::Packet(Packet::PubAck(_))) {
            return world.history.record_violation(format!("{} acknowledges nothing when all is calm", node.id));
        }
    }
    for (node, connection) in nodes.iter().zip(&mut subscribers) {
        let mut received = BTreeSet::new();
        while received.len() < nodes.len() {
            let Received::Packet(Packet::Publish(message)) = connection.receive_within(RECEIVE_TIMEOUT).await else {
                let id = node.id;
                return world
                    .history
                    .record_violation(format!("who is at {id} hears only {received:?} when all is calm"));
            };
            connection.send(&Packet::PubAck(Ack::new(message.packet_id, ReasonCode::Success)));
            if !received.insert(message.topic.clone()) {
                return world.history.record_violation(format!("who is at {} hears {} twice", node.id, message.topic));
            }
        }
    }
}

async fn connect(node: &SimulatedNode, name: &str) -> Option<MqttConnection> {
    let mut connection = MqttConnection::new(node.connect_client()?).await;
    connection.send(&Packet::Connect(Box::new(Connect::new(Version::V5, format!("{name} at {}", node.id)))));
    match connection.receive_within(RECEIVE_TIMEOUT).await {
        Received::Packet(Packet::ConnAck(connack)) if !connack.reason.is_error() => Some(connection),
        _ => None,
    }
}
