//! Tests a bridge's connection, and previews what it would write.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::model::bridge_test::{BridgeTest, BridgeTested};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Owner;
use nightjar_broker::{Cursor, Selection, StoredEntry};
use nightjar_mqtt::{Message, topic};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::sync::Arc;

/// A bridge test. It has at most one of `topic`, `queued` and `dead_letter`.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TestRequest {
    /// Settings for this test only. With `address` and `topics`, the bridge need not exist.
    settings: Map<String, Value>,
    /// The local topic of a sample message.
    topic: Option<String>,
    /// The sample's payload as text.
    payload: Option<String>,
    /// The sample's payload in base64, instead of `payload`.
    payload_base64: Option<String>,
    /// The sample's retain flag.
    retain: bool,
    /// Whether to use the oldest queued message. It stays in the queue.
    queued: bool,
    /// The ID of a dead letter to use. It remains a dead letter.
    dead_letter: Option<String>,
    /// Whether to send the message.
    send: bool,
}

impl TestRequest {
    fn sample_message(&self) -> Result<Option<Message>, ApiError> {
        let Some(name) = &self.topic else { return Ok(None) };
        topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
        if name.len() > topic::MAX_LENGTH {
            return Err(ApiError::invalid("topic: expected at most 65,535 bytes"));
        }
        let payload = match &self.payload_base64 {
            Some(text) => {
                STANDARD.decode(text).map_err(|error| ApiError::invalid(format!("payload_base64: {error}")))?
            }
            None => self.payload.clone().unwrap_or_default().into_bytes(),
        };
        let mut message = Message::new(name, &[], &payload);
        message.retain = self.retain;
        Ok(Some(message))
    }

    async fn read_stored_message(&self, state: &AdminState, bridge: &str) -> Result<Option<StoredEntry>, ApiError> {
        let (page, what) = match &self.dead_letter {
            Some(id) => {
                let id = id.parse().map_err(|_| ApiError::invalid("dead_letter: expected an ID such as 0-7-1"))?;
                let selection = Selection { id: Some(id), ..Selection::default() };
                let found = state.handle.history().read_dead_letters(&selection, &mut Cursor::default(), 1).await;
                (
                    found.map_err(|why| ApiError::internal(&std::io::Error::other(why)))?.map(|(_, page)| page),
                    "dead letter",
                )
            }
            None if self.queued => {
                (state.handle.peek(&Owner::Bridge(bridge).client_id(), 0).map(|(page, _)| page), "queued message")
            }
            None => return Ok(None),
        };
        page.into_iter().flatten().next().map(Some).ok_or_else(|| ApiError::not_found(what))
    }
}

/// Tests a bridge from this node.
pub(crate) async fn test_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(request): Json<TestRequest>,
) -> ApiResult<BridgeTested> {
    // Only administrators may override settings, because an override could send the bridge's secrets, or a file, to any
    // address.
    if !request.settings.is_empty() && !caller.is_administrator() {
        return Err(ApiError::new(StatusCode::FORBIDDEN, "only an administrator can test other settings"));
    }
    let samples = [request.topic.is_some(), request.queued, request.dead_letter.is_some()].map(u8::from).iter().sum();
    if !(u8::from(request.send)..=1).contains(&samples) {
        return Err(ApiError::invalid("expected one of topic, queued and dead_letter"));
    }
    let (given, stored) = (request.sample_message()?, request.read_stored_message(&state, &name).await?);
    caller.audit_detail(if request.send { "send a message" } else { "" });
    let test = BridgeTest { settings: request.settings, given, stored, sends: request.send };
    let tested = state.node.test_bridge(&name, test).await?;
    if tested.error.is_some() {
        caller.audit_failure("the remote could not be reached, or rejected the test");
    }
    Ok(Json(tested))
}
