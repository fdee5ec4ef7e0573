//! Client events as EMQX publishes them: `$SYS/brokers/NODE/clients/ID/connected` and so on.

use crate::observe::event_topics::format::{json_message, protocol_name};
use crate::observe::events::event::{EventDetail, QueuedEvent};
use crate::observe::sys_topics::EMQX_EVENT_TOPIC_PREFIX;
use nightjar_mqtt::{Message, Version};
use serde_json::json;

/// The node name of a standalone broker.
const STANDALONE_NODE_NAME: &str = "nightjar";

/// Builds the EMQX-style message for a client event on the cluster node `node`. Returns `None` if EMQX does not publish
/// this kind of event.
pub(super) fn emqx_event_message(event: &QueuedEvent, node: Option<&str>) -> Option<Message> {
    let client = &event.client;
    let at = json!(event.at.0);
    let connection = |version: Version, port: u16| {
        vec![
            ("ipaddress", json!(client.address.and_then(|address| address.ip()))),
            ("sockport", json!(port)),
            ("proto_name", json!(protocol_name(version))),
            ("proto_ver", json!(version as u8)),
        ]
    };
    let (kind, mut fields) = match &event.detail {
        EventDetail::Connected { version, port, keep_alive, clean_start, expiry, .. } => {
            let mut fields = connection(*version, *port);
            fields.extend([
                ("keepalive", json!(keep_alive)),
                ("clean_start", json!(clean_start)),
                ("expiry_interval", json!(expiry)),
                ("connack", json!(0)),
                ("connected_at", at.clone()),
            ]);
            ("connected", fields)
        }
        EventDetail::Disconnected { version, port, reason, connected_at, .. } => {
            let mut fields = connection(*version, *port);
            fields.extend([
                ("reason", json!(reason)),
                ("connected_at", json!(connected_at.0)),
                ("disconnected_at", at.clone()),
            ]);
            ("disconnected", fields)
        }
        EventDetail::Subscribed(options) => {
            let (nl, rap) = (u8::from(options.no_local), u8::from(options.retain_as_published));
            let options = json!({"qos": options.qos as u8, "nl": nl, "rap": rap, "rh": options.retain_handling as u8});
            ("subscribed", vec![("topic", json!(event.topic)), ("subopts", options)])
        }
        EventDetail::Unsubscribed => ("unsubscribed", vec![("topic", json!(event.topic))]),
        _ => return None,
    };
    let id = client.id.as_deref()?;
    let user = client.user.as_deref().unwrap_or("undefined");
    fields.extend([("clientid", json!(id)), ("username", json!(user)), ("protocol", json!("mqtt")), ("ts", at)]);
    // A topic name cannot contain wildcards [MQTT-3.3.2-2].
    let topic = format!("{EMQX_EVENT_TOPIC_PREFIX}{}/clients/{id}/{kind}", node.unwrap_or(STANDALONE_NODE_NAME));
    Some(json_message(&topic.replace('+', "%2B").replace('#', "%23"), fields))
}
