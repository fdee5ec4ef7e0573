//! Publishes messages received over HTTP.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_broker::{AuditResult, CommitError};
use nightjar_mqtt::property::{Forwarded, encode_checked};
use nightjar_mqtt::{Message, QoS, ReasonCode, topic};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const FIELD_NAMES: &str = "topic, payload, payload_base64, qos, retain, content_type, response_topic, correlation_data, \
    user_properties, message_expiry_seconds, payload_is_utf8";
const MAX_NAMED_FIELDS: usize = 5;

/// A message to publish.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PublishBody {
    /// The topic name.
    topic: String,
    /// The payload as text. If both `payload` and `payload_base64` are omitted or `null`, the payload is empty.
    payload: Option<String>,
    /// The payload in base64. Cannot be combined with `payload`.
    payload_base64: Option<String>,
    /// The QoS level: 0, 1 or 2. The default is 0.
    #[serde(default)]
    qos: u8,
    /// Whether to store the message as the topic's retained message. An empty payload deletes the retained message.
    #[serde(default)]
    pub(super) retain: bool,
    /// The MQTT 5 content type.
    content_type: Option<String>,
    /// The MQTT 5 response topic.
    pub(super) response_topic: Option<String>,
    /// The MQTT 5 correlation data as text.
    pub(super) correlation_data: Option<String>,
    /// The correlation data in base64. Cannot be combined with `correlation_data`.
    pub(super) correlation_data_base64: Option<String>,
    /// The MQTT 5 user properties.
    user_properties: Option<UserProperties>,
    /// The seconds after which the message is no longer delivered. 0 means that it does not expire.
    pub(super) message_expiry_seconds: Option<u32>,
    /// Whether the message declares that its payload is UTF-8 text.
    payload_is_utf8: Option<bool>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    unknown: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(inline))]
#[serde(untagged, expecting = "user_properties: expected an object of strings, or a list of [name, value] pairs")]
enum UserProperties {
    /// Names and values, in the order in which they are sent. A name may repeat.
    Pairs(Vec<[String; 2]>),
    /// Values by name.
    Object(BTreeMap<String, String>),
}

impl PublishBody {
    pub(super) fn describe_unknown_fields(&self) -> impl Iterator<Item = String> {
        self.unknown
            .keys()
            .take(MAX_NAMED_FIELDS)
            .map(|name| format!("unknown field {name:.64}: expected {FIELD_NAMES}"))
    }

    fn encode_properties(&mut self) -> Result<Vec<u8>, ApiError> {
        let (text, base64) = (self.correlation_data.take(), self.correlation_data_base64.take());
        let data = decode_bytes("correlation_data", text, base64)?;
        let user: Vec<[String; 2]> = match self.user_properties.take() {
            Some(UserProperties::Pairs(pairs)) => pairs,
            Some(UserProperties::Object(values)) => values.into_iter().map(Into::into).collect(),
            None => Vec::new(),
        };
        // Forms and templates send an empty string for a property that is not set.
        let single = [
            self.payload_is_utf8.map(Forwarded::PayloadFormat),
            self.content_type.as_deref().filter(|text| !text.is_empty()).map(Forwarded::ContentType),
            self.response_topic.as_deref().filter(|name| !name.is_empty()).map(Forwarded::ResponseTopic),
            Some(&data[..]).filter(|data| !data.is_empty()).map(Forwarded::CorrelationData),
        ];
        let user = user.iter().map(|[name, value]| Forwarded::User(name, value));
        encode_checked(single.into_iter().flatten().chain(user)).map_err(ApiError::invalid)
    }

    /// Validates the message, and makes its topic the target of the audit entry.
    pub(super) fn into_message(mut self, state: &AdminState, caller: &Caller) -> Result<Message, ApiError> {
        let name = topic::validate_name(self.topic.as_bytes())
            .map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
        caller.audit_target(name);
        state.handle.check_topic(name).map_err(|why| ApiError::invalid(format!("topic: {why}")))?;
        check_not_reserved(state, name)?;
        // With a misnamed payload, the message would be empty and delete the retained message.
        let lacks_payload = self.retain && self.payload.is_none() && self.payload_base64.is_none();
        if let Some(problem) = self.describe_unknown_fields().next().filter(|_| lacks_payload) {
            return Err(ApiError::invalid(problem));
        }
        let properties = self.encode_properties()?;
        let payload = decode_bytes("payload", self.payload, self.payload_base64)?;
        if self.payload_is_utf8 == Some(true) && str::from_utf8(&payload).is_err() {
            return Err(ApiError::invalid("payload_is_utf8: the payload is not UTF-8"));
        }
        let mut message = Message::new(&self.topic, &properties, &payload);
        message.qos = QoS::from_bits(self.qos).ok_or_else(|| ApiError::invalid("qos: expected 0, 1 or 2"))?;
        message.retain = self.retain;
        let expiry = self.message_expiry_seconds.filter(|seconds| *seconds > 0);
        message.expires = expiry.map(|seconds| Wall(state.handle.now().0.0 + u64::from(seconds) * 1_000));
        Ok(message)
    }
}

/// The result of a publish.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Published {
    /// A description of the reason code.
    reason: &'static str,
    /// The PUBACK reason code: 0 for success, 16 if there are no subscribers, or 128 and above if the message was
    /// rejected.
    code: u8,
    /// The unknown fields of the request, which were ignored. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Publishes a message. Like PUBACK, the response is sent when the message is durable. Access rules do not apply.
pub(crate) async fn publish_message(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(body): Json<PublishBody>,
) -> ApiResult<Published> {
    let warnings: Vec<String> = body.describe_unknown_fields().collect();
    let message = body.into_message(&state, &caller)?;
    caller.warn(warnings.clone());
    let reason = state.handle.publish(message).await;
    if reason.is_error() {
        caller.audit_detail(reason.text());
        let is_unknown = CommitError::from_reason_code(reason).is_some_and(CommitError::is_outcome_unknown);
        caller.notes.lock().failure = Some(AuditResult::of_failure(is_unknown));
    }
    Ok(Json(Published { warnings, ..Published::new(reason) }))
}

impl Published {
    pub(crate) fn new(reason: ReasonCode) -> Self {
        Self { reason: reason.text(), code: reason.as_u8(), warnings: Vec::new() }
    }
}

/// Rejects topics that are reserved for the broker.
pub(crate) fn check_not_reserved(state: &AdminState, topic: &str) -> Result<(), ApiError> {
    if topic == "$SYS" || topic.starts_with("$SYS/") {
        return Err(ApiError::invalid("topic: $SYS is reserved for the broker"));
    }
    if state.handle.access().directory().has_been_on() && nightjar_dynsec::is_control_topic(topic) {
        return Err(ApiError::invalid(
            "topic: $CONTROL is reserved for the broker; send these requests to /api/v1/dynsec",
        ));
    }
    Ok(())
}

/// Decodes the bytes of `field`, which are given either as text or as base64.
pub(crate) fn decode_bytes(field: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(ApiError::invalid(format!("expected either {field} or {field}_base64, not both"))),
        (text, None) => Ok(text.unwrap_or_default().into_bytes()),
        (None, Some(text)) => {
            STANDARD.decode(text).map_err(|error| ApiError::invalid(format!("{field}_base64: {error}")))
        }
    }
}
