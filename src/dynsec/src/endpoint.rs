//! The `$CONTROL` topics: one manages users, groups and roles, and the other lets tools discover the broker's features.

use crate::answer::{Reply, Response};
use crate::command::Refusal;
use crate::request::{UNKNOWN_COMMAND_TEXT, read_commands};
use serde::Serialize;
use serde_json::json;

/// This topic and all topics below it are reserved.
const CONTROL_TOPIC_PREFIX: &str = "$CONTROL";

/// The target of a control request. The response is published on the request topic followed by `/response`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// Users, groups and roles.
    Users,
    /// Information about the broker, as in mosquitto 2.1.
    Broker,
}

impl Endpoint {
    /// The endpoint whose request topic is `topic`, if any.
    #[must_use]
    pub fn of(topic: &str) -> Option<Self> {
        [Self::Users, Self::Broker].into_iter().find(|endpoint| endpoint.topic() == topic)
    }

    fn request_and_response_topics(self) -> (&'static str, &'static str) {
        match self {
            Self::Users => ("$CONTROL/dynamic-security/v1", "$CONTROL/dynamic-security/v1/response"),
            Self::Broker => ("$CONTROL/broker/v1", "$CONTROL/broker/v1/response"),
        }
    }

    /// The topic of requests.
    #[must_use]
    pub fn topic(self) -> &'static str {
        self.request_and_response_topics().0
    }

    /// The topic of responses.
    #[must_use]
    pub fn response_topic(self) -> &'static str {
        self.request_and_response_topics().1
    }
}

/// Whether a topic or filter is under `$CONTROL`, where only an explicit ACL grants access.
#[must_use]
pub fn is_control_topic(topic: &str) -> bool {
    topic.strip_prefix(CONTROL_TOPIC_PREFIX).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A listener, serialized with mosquitto's field names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct OpenListener {
    /// The port; 0 for a Unix socket.
    pub port: u16,
    /// `mqtt` or `mqtt+websockets`.
    pub protocol: &'static str,
    /// The IP address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_address: Option<String>,
    /// The path of a Unix socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_path: Option<String>,
    /// Whether the listener uses TLS.
    pub tls: bool,
}

/// Answers a request for [`Endpoint::Broker`].
#[must_use]
pub fn answer_about_broker(payload: &[u8], listeners: &[OpenListener]) -> Response {
    let asked = read_commands(payload, |command, _| match command {
        "listplugins" => {
            let users = json!({"name": "dynamic-security", "control-endpoints": [Endpoint::Users.topic()]});
            Ok(("listPlugins", json!({"plugins": [users]})))
        }
        "listlisteners" => Ok(("listListeners", json!({"listeners": listeners}))),
        _ => Err(Refusal::invalid(UNKNOWN_COMMAND_TEXT)),
    });
    Response { responses: asked.iter().map(Reply::for_broker_query).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_broker_endpoint_lists_plugins_and_listeners() {
        let web = OpenListener {
            port: 8083,
            protocol: "mqtt+websockets",
            bind_address: Some("::".to_owned()),
            socket_path: None,
            tls: true,
        };
        let answer = |request: &str| {
            json!(answer_about_broker(request.as_bytes(), std::slice::from_ref(&web)))["responses"].take()
        };
        let request = r#"{"commands":[
            {"command": "listplugins", "correlationData": "1"},
            {"command": "listListeners"},
            {"command": "createRole", "rolename": "r"}
        ]}"#;
        let users = json!({"name": "dynamic-security", "control-endpoints": ["$CONTROL/dynamic-security/v1"]});
        let listener = json!({"port": 8083, "protocol": "mqtt+websockets", "bind-address": "::", "tls": true});
        assert_eq!(
            answer(request),
            json!([
                {"command": "listPlugins", "correlationData": "1", "data": {"plugins": [users]}},
                {"command": "listListeners", "data": {"listeners": [listener]}},
                {"command": "createRole", "error": "Unknown command"},
            ])
        );
        assert_eq!(answer("{"), json!([{"command": "Unknown command", "error": "Payload not valid JSON"}]));
    }
}
