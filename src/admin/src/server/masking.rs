//! Hides the URL paths in the HTTP addresses of bridges from everyone but administrators. The masking is applied to the
//! finished response, because another node may have produced that response.

use crate::http::response::ApiError;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse as _, Response};
use nightjar_config::internal::mask_http_paths;
use serde_json::Value;

/// Whether responses for this path contain the addresses of bridges.
pub(super) fn returns_bridge_addresses(path: &str) -> bool {
    path.starts_with("/api/v1/bridges") || path == "/api/v1/config"
}

pub(super) async fn mask_addresses(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let bytes = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => bytes,
        Err(error) => return ApiError::internal(&error).into_response(),
    };
    let Ok(mut value) = serde_json::from_slice(&bytes) else { return Response::from_parts(head, bytes.into()) };
    mask_json_value("", &mut value);
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(value.to_string()))
}

fn mask_json_value(key: &str, value: &mut Value) {
    let mask_line = |line: &str| if line.starts_with("address = ") { mask_http_paths(line) } else { line.to_owned() };
    match (key, value) {
        (_, Value::Array(items)) => items.iter_mut().for_each(|item| mask_json_value(key, item)),
        // A bridge setting has the form `{"key": …, "value": …}`.
        (_, Value::Object(members)) if members.get("key").is_some_and(|key| key == "address") => {
            members.get_mut("value").into_iter().for_each(|value| mask_json_value("address", value));
        }
        (_, Value::Object(members)) => members.iter_mut().for_each(|(key, member)| mask_json_value(key, member)),
        ("address" | "addresses", Value::String(text)) => *text = mask_http_paths(text),
        ("toml", Value::String(text)) => *text = text.split_inclusive('\n').map(mask_line).collect(),
        _ => {}
    }
}
