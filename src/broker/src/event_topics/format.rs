//! The topic and JSON payload of a client event under `$events`. The names follow the event topics of EMQX's rule engine.

use crate::events::event::{Action, Detail, QueuedEvent};
use crate::events::{DENIED_TOPIC, DROPPED_TOPIC, REJECTED_TOPIC};
use nightjar_mqtt::{Message, QoS, ReasonCode, Version};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

/// A JSON object that keeps the order of its fields.
struct Fields(Vec<(&'static str, Value)>);

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// The message for an event of the cluster node `node`.
pub(super) fn message(event: &QueuedEvent, node: Option<&str>) -> Message {
    let (topic, name) = topic_and_event_name(&event.detail);
    let client = &event.client;
    let mut fields = vec![
        ("event", json!(name)),
        ("timestamp", json!(event.at.0)),
        ("node", json!(node)),
        ("clientid", json!(client.id)),
        ("username", json!(client.user)),
        ("peername", json!(client.address.map(|address| address.to_string()))),
        ("peerhost", json!(client.address.and_then(|address| address.ip()))),
    ];
    fields.extend(detail_fields(event));
    json_message(topic, fields)
}

pub(super) fn protocol_name(version: Version) -> &'static str {
    if version == Version::V31 { "MQIsdp" } else { "MQTT" }
}

/// A QoS 1 message with a JSON object.
pub(super) fn json_message(topic: &str, fields: Vec<(&'static str, Value)>) -> Message {
    let payload = serde_json::to_vec(&Fields(fields)).expect("JSON values with string keys can be serialized");
    let mut message = Message::new(topic, &[], &payload);
    message.qos = QoS::AtLeastOnce;
    message
}

/// The topic, and the value of the field `event`.
fn topic_and_event_name(detail: &Detail) -> (&'static str, &'static str) {
    match detail {
        Detail::Connected { .. } => ("$events/client_connected", "client.connected"),
        Detail::Disconnected { .. } => ("$events/client_disconnected", "client.disconnected"),
        Detail::Subscribed(_) => ("$events/session_subscribed", "session.subscribed"),
        Detail::Unsubscribed => ("$events/session_unsubscribed", "session.unsubscribed"),
        Detail::LoginDenied { .. } => ("$events/client_check_authn_complete", "client.check_authn_complete"),
        Detail::Denied(_) => (DENIED_TOPIC, "client.check_authz_complete"),
        Detail::PublishRejected(_) => (REJECTED_TOPIC, "message.dropped"),
        Detail::Dropped(_) => (DROPPED_TOPIC, "delivery.dropped"),
    }
}

/// The fields that depend on the kind of event.
fn detail_fields(event: &QueuedEvent) -> Vec<(&'static str, Value)> {
    let topic = ("topic", json!(event.topic));
    let count = ("count", json!(event.count));
    let denied = json!("deny");
    match &event.detail {
        Detail::Connected { version, keep_alive, clean_start, expiry, session_present, .. } => vec![
            ("proto_name", json!(protocol_name(*version))),
            ("proto_ver", json!(*version as u8)),
            ("keepalive", json!(keep_alive)),
            ("clean_start", json!(clean_start)),
            ("expiry_interval", json!(expiry)),
            ("session_present", json!(session_present)),
            ("connected_at", json!(event.at.0)),
        ],
        Detail::Disconnected { reason, description, connected_at, .. } => vec![
            ("reason", json!(reason)),
            ("description", json!(description)),
            ("connected_at", json!(connected_at.0)),
            ("disconnected_at", json!(event.at.0)),
        ],
        Detail::Subscribed(options) => vec![topic, ("qos", json!(options.qos as u8))],
        Detail::Unsubscribed => vec![topic],
        Detail::LoginDenied { cause, description } => {
            vec![("result", denied), ("reason", json!(cause)), ("description", json!(description)), count]
        }
        Detail::Denied(action) => {
            let action = match action {
                Action::Publish => "publish",
                Action::Subscribe => "subscribe",
                Action::Unsubscribe => "unsubscribe",
            };
            vec![("result", denied), ("action", json!(action)), topic, count]
        }
        Detail::PublishRejected(code) => {
            let reason = match code {
                ReasonCode::PayloadFormatInvalid => "payload_format_invalid",
                ReasonCode::QuotaExceeded => "quota_exceeded",
                // An invalid `$delayed` topic is the only remaining reason for rejecting an authorized message.
                _ => "delay_invalid",
            };
            vec![("reason", json!(reason)), topic, count]
        }
        Detail::Dropped(reason) => vec![("reason", json!(reason.name())), topic, count],
    }
}
