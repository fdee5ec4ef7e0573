//! The topic and JSON payload of a client event under `$events`. The names follow the event topics of EMQX's rule engine.

use crate::observe::events::event::{EventDetail, QueuedEvent, RequestedAction};
use crate::observe::events::{DENIED_EVENT_TOPIC, DROPPED_EVENT_TOPIC, REJECTED_EVENT_TOPIC};
use nightjar_mqtt::{Message, QoS, ReasonCode, Version};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

/// A JSON object that keeps the order of its fields.
struct OrderedJsonObject(Vec<(&'static str, Value)>);

impl Serialize for OrderedJsonObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// Builds the `$events` message for a client event on the cluster node `node`.
pub(super) fn event_message(event: &QueuedEvent, node: Option<&str>) -> Message {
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
    fields.extend(kind_specific_fields(event));
    json_message(topic, fields)
}

pub(super) fn protocol_name(version: Version) -> &'static str {
    if version == Version::V31 { "MQIsdp" } else { "MQTT" }
}

/// Builds a QoS 1 message whose payload is a JSON object with these fields.
pub(super) fn json_message(topic: &str, fields: Vec<(&'static str, Value)>) -> Message {
    let payload =
        serde_json::to_vec(&OrderedJsonObject(fields)).expect("JSON values with string keys can be serialized");
    let mut message = Message::new(topic, &[], &payload);
    message.qos = QoS::AtLeastOnce;
    message
}

/// Returns the event's topic, and the value of the JSON field `event`.
fn topic_and_event_name(detail: &EventDetail) -> (&'static str, &'static str) {
    match detail {
        EventDetail::Connected { .. } => ("$events/client_connected", "client.connected"),
        EventDetail::Disconnected { .. } => ("$events/client_disconnected", "client.disconnected"),
        EventDetail::Subscribed(_) => ("$events/session_subscribed", "session.subscribed"),
        EventDetail::Unsubscribed => ("$events/session_unsubscribed", "session.unsubscribed"),
        EventDetail::LoginDenied { .. } => ("$events/client_check_authn_complete", "client.check_authn_complete"),
        EventDetail::Denied(_) => (DENIED_EVENT_TOPIC, "client.check_authz_complete"),
        EventDetail::PublishRejected(_) => (REJECTED_EVENT_TOPIC, "message.dropped"),
        EventDetail::Dropped(_) => (DROPPED_EVENT_TOPIC, "delivery.dropped"),
    }
}

/// The fields that depend on the kind of event.
fn kind_specific_fields(event: &QueuedEvent) -> Vec<(&'static str, Value)> {
    let topic = ("topic", json!(event.topic));
    let count = ("count", json!(event.occurrence_count));
    let denied = json!("deny");
    match &event.detail {
        EventDetail::Connected { version, keep_alive, clean_start, expiry, session_present, .. } => vec![
            ("proto_name", json!(protocol_name(*version))),
            ("proto_ver", json!(*version as u8)),
            ("keepalive", json!(keep_alive)),
            ("clean_start", json!(clean_start)),
            ("expiry_interval", json!(expiry)),
            ("session_present", json!(session_present)),
            ("connected_at", json!(event.at.0)),
        ],
        EventDetail::Disconnected { reason, description, connected_at, .. } => vec![
            ("reason", json!(reason)),
            ("description", json!(description)),
            ("connected_at", json!(connected_at.0)),
            ("disconnected_at", json!(event.at.0)),
        ],
        EventDetail::Subscribed(options) => vec![topic, ("qos", json!(options.qos as u8))],
        EventDetail::Unsubscribed => vec![topic],
        EventDetail::LoginDenied { cause, description } => {
            vec![("result", denied), ("reason", json!(cause)), ("description", json!(description)), count]
        }
        EventDetail::Denied(action) => {
            let action = match action {
                RequestedAction::Publish => "publish",
                RequestedAction::Subscribe => "subscribe",
                RequestedAction::Unsubscribe => "unsubscribe",
            };
            vec![("result", denied), ("action", json!(action)), topic, count]
        }
        EventDetail::PublishRejected(code) => {
            let reason = match code {
                ReasonCode::PayloadFormatInvalid => "payload_format_invalid",
                ReasonCode::QuotaExceeded => "quota_exceeded",
                // An invalid `$delayed` topic is the only remaining reason for rejecting an authorized message.
                _ => "delay_invalid",
            };
            vec![("reason", json!(reason)), topic, count]
        }
        EventDetail::Dropped(reason) => vec![("reason", json!(reason.name())), topic, count],
    }
}
