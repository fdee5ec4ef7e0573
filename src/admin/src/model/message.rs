//! A message that the API has received as a subscriber.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_broker::STAMP_PROPERTY;
use nightjar_broker::inspect::Time;
use nightjar_mqtt::Publish;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use serde::Serialize;

/// A received message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReceivedMessage {
    /// When the API received the message.
    received_at: Time,
    /// The topic, including any mount point.
    topic: String,
    /// The QoS level at which it was published.
    qos: u8,
    /// Whether it is a retained message from before the subscription.
    retain: bool,
    /// The payload. `null` if it is not text.
    payload: Option<String>,
    /// The payload in Base64, if it is not text. Otherwise `null`.
    payload_base64: Option<String>,
    #[serde(flatten)]
    properties: ReceivedProperties,
}

/// The MQTT 5 properties of a message. Those that it lacks are omitted.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct ReceivedProperties {
    /// The content type.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// The topic for a reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    response_topic: Option<String>,
    /// The correlation data, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_data: Option<String>,
    /// The correlation data in Base64, if it is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_data_base64: Option<String>,
    /// The user properties, each as a name and a value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    user_properties: Vec<[String; 2]>,
    /// The seconds until the message expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    message_expiry_seconds: Option<u32>,
}

/// Whether UTF-8 is text for people. Binary formats are often valid UTF-8, but have control characters.
pub(crate) fn is_plain_text(text: &str) -> bool {
    !text.contains(|character: char| character.is_control() && !matches!(character, '\n' | '\r' | '\t'))
}

/// Returns the bytes either as text or as Base64.
fn text_or_base64(bytes: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(bytes) {
        Ok(text) if is_plain_text(&text) => (Some(text), None),
        Ok(text) => (None, Some(STANDARD.encode(text))),
        Err(error) => (None, Some(STANDARD.encode(error.as_bytes()))),
    }
}

impl ReceivedMessage {
    pub(crate) fn new(message: Publish, now: Wall) -> Self {
        let mut properties =
            ReceivedProperties { message_expiry_seconds: message.message_expiry, ..Default::default() };
        for property in forwarded_in(&message.properties) {
            match property {
                Forwarded::ContentType(text) => properties.content_type = Some(text.to_owned()),
                Forwarded::ResponseTopic(name) => properties.response_topic = Some(name.to_owned()),
                Forwarded::CorrelationData(data) => {
                    (properties.correlation_data, properties.correlation_data_base64) = text_or_base64(data.to_vec());
                }
                Forwarded::User(STAMP_PROPERTY, _) | Forwarded::PayloadFormat(_) => {}
                Forwarded::User(name, value) => properties.user_properties.push([name, value].map(str::to_owned)),
            }
        }
        let Publish { topic, qos, retain, payload, .. } = message;
        let (payload, payload_base64) = text_or_base64(payload);
        Self { received_at: Time(now), topic, qos: qos as u8, retain, payload, payload_base64, properties }
    }
}
