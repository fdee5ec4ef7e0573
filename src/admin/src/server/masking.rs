//! Hides from a response what the caller's role may not see. The masking is applied to the finished response, because
//! another node may have produced that response.
//!
//! Only administrators see the path of a bridge's HTTP address. Monitors do not see the errors of bridges and
//! webhooks, because a receiver's error can quote a payload.

use crate::api::support_bundle::SUPPORT_BUNDLE_PATH;
use crate::http::response::ApiError;
use crate::model::Role;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse as _, Response};
use nightjar_config::mask_http_paths;
use serde_json::Value;

const HIDDEN_ERROR: &str = "the role monitor does not see this error";

/// The role for which the response to a caller with `role` must be masked, if any.
pub(super) fn masking_role(role: Role, path: &str) -> Option<Role> {
    if path == SUPPORT_BUNDLE_PATH {
        return Some(Role::Monitor);
    }
    let describes_bridges = path.starts_with("/api/v1/bridges") || path == "/api/v1/config";
    let quotes_errors = role == Role::Monitor && path.starts_with("/api/v1/alert");
    ((role < Role::Administrator && describes_bridges) || quotes_errors).then_some(role)
}

pub(super) async fn mask_response(role: Role, response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let bytes = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => bytes,
        Err(error) => return ApiError::internal(&error).into_response(),
    };
    let Ok(mut value) = serde_json::from_slice(&bytes) else { return Response::from_parts(head, bytes.into()) };
    let mut hidden = Vec::new();
    if role == Role::Monitor {
        collect_errors(&value, &mut hidden);
    }
    mask_json_value("", &mut value, &hidden);
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(value.to_string()))
}

/// Collects the texts that may quote a receiver, each with its replacement. Other fields repeat these texts.
fn collect_errors(value: &Value, hidden: &mut Vec<(String, String)>) {
    let Some(members) = value.as_object() else {
        return value.as_array().into_iter().flatten().for_each(|item| collect_errors(item, hidden));
    };
    if let Some(error) = value["last_error"].as_str().filter(|error| !error.is_empty()) {
        hidden.push((error.to_owned(), HIDDEN_ERROR.to_owned()));
    }
    if let (Some(kind @ ("bridge_down" | "bridge_refused" | "webhook_failing")), Some(text)) =
        (value["kind"].as_str(), value["text"].as_str())
    {
        let (noun, name) = (kind.split('_').next().unwrap_or(kind), value["subject"].as_str().unwrap_or_default());
        hidden.push((text.to_owned(), format!("The {noun} {name} has a problem: {HIDDEN_ERROR}.")));
    }
    members.values().for_each(|member| collect_errors(member, hidden));
}

fn mask_json_value(key: &str, value: &mut Value, hidden: &[(String, String)]) {
    let mask_line = |line: &str| if line.starts_with("address = ") { mask_http_paths(line) } else { line.to_owned() };
    match (key, value) {
        (_, Value::Array(items)) => items.iter_mut().for_each(|item| mask_json_value(key, item, hidden)),
        // A bridge setting has the form `{"key": …, "value": …}`.
        (_, Value::Object(members)) if members.get("key").is_some_and(|key| key == "address") => {
            members.get_mut("value").into_iter().for_each(|value| mask_json_value("address", value, hidden));
        }
        (_, Value::Object(members)) => {
            members.iter_mut().for_each(|(key, member)| mask_json_value(key, member, hidden));
        }
        ("address" | "addresses", Value::String(text)) => *text = mask_http_paths(text),
        // Nodes of release 0.3.0 do not mask the paths in their configuration.
        ("toml", Value::String(text)) => *text = text.split_inclusive('\n').map(mask_line).collect(),
        (_, Value::String(text)) => hidden.iter().for_each(|(old, new)| *text = text.replace(old, new)),
        _ => {}
    }
}
