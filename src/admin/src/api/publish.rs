//! Publishes messages received over HTTP.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_broker::internal::{AuditResult, CommitError};
use nightjar_mqtt::{Message, QoS, ReasonCode, topic};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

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
    retain: bool,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    unknown: BTreeMap<String, IgnoredAny>,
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
}

/// Publishes a message. Like PUBACK, the response is sent when the message is durable. Access rules do not apply.
pub(crate) async fn publish_message(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(body): Json<PublishBody>,
) -> ApiResult<Published> {
    let name =
        topic::validate_name(body.topic.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    caller.audit_target(name);
    state.handle.check_topic(name).map_err(|why| ApiError::invalid(format!("topic: {why}")))?;
    check_not_reserved(&state, name)?;
    let describe =
        |name: &String| format!("unknown field {name:.64}: expected topic, payload, payload_base64, qos or retain");
    // With a misnamed payload, the message would be empty and delete the retained message.
    let lacks_payload = body.retain && body.payload.is_none() && body.payload_base64.is_none();
    if let Some(name) = body.unknown.keys().next().filter(|_| lacks_payload) {
        return Err(ApiError::invalid(describe(name)));
    }
    caller.warn(body.unknown.keys().map(describe));
    let payload = decode_payload(body.payload, body.payload_base64)?;
    let mut message = Message::new(name, &[], &payload);
    message.qos = QoS::from_bits(body.qos).ok_or_else(|| ApiError::invalid("qos: expected 0, 1 or 2"))?;
    message.retain = body.retain;
    let reason = state.handle.publish(message).await;
    if reason.is_error() {
        caller.audit_detail(reason.text());
        let is_unknown = CommitError::from_reason_code(reason).is_some_and(CommitError::is_outcome_unknown);
        caller.notes.lock().failure = Some(AuditResult::of_failure(is_unknown));
    }
    Ok(Json(Published::new(reason)))
}

impl Published {
    pub(crate) fn new(reason: ReasonCode) -> Self {
        Self { reason: reason.text(), code: reason.as_u8() }
    }
}

/// Rejects topics that are reserved for the broker.
pub(crate) fn check_not_reserved(state: &AdminState, topic: &str) -> Result<(), ApiError> {
    if topic == "$SYS" || topic.starts_with("$SYS/") {
        return Err(ApiError::invalid("topic: $SYS is reserved for the broker"));
    }
    if state.handle.directory().has_been_on() && nightjar_dynsec::is_control_topic(topic) {
        return Err(ApiError::invalid(
            "topic: $CONTROL is reserved for the broker; send these requests to /api/v1/dynsec",
        ));
    }
    Ok(())
}

/// Decodes a payload given either as text or as base64.
pub(crate) fn decode_payload(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(ApiError::invalid("expected either payload or payload_base64, not both")),
        (text, None) => Ok(text.unwrap_or_default().into_bytes()),
        (None, Some(text)) => {
            STANDARD.decode(text).map_err(|error| ApiError::invalid(format!("payload_base64: {error}")))
        }
    }
}
