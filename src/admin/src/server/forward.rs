//! Forwards a request to the node that `?node=` names.

use crate::http::response::ApiError;
use crate::state::AdminState;
use crate::state::peers::is_forwardable;
use axum::body::to_bytes;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use std::sync::Arc;

/// The target node of a request.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NodeQuery {
    /// The name or ID of the cluster node that should answer. The default is the node that receives the request.
    node: Option<String>,
}

pub(super) fn node_query_parameter(uri: &Uri) -> Option<String> {
    Query::<NodeQuery>::try_from_uri(uri).ok()?.0.node.filter(|name| !name.is_empty())
}

/// Middleware that forwards a request with `?node=`.
pub(crate) async fn forward_to_named_node(
    State(state): State<Arc<AdminState>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(name) = node_query_parameter(request.uri()) else { return next.run(request).await };
    // A trace is a streamed response and cannot be forwarded. Its handler polls the named node instead.
    if request.uri().path() == "/api/v1/trace" {
        return next.run(request).await;
    }
    let method = request.method().clone();
    let path = request.uri().path_and_query().map_or_else(String::new, ToString::to_string);
    if !is_forwardable(&method, &path) || path.starts_with("/peer/") {
        let text = format!("node: this request cannot be forwarded; omit the node, or send it directly to {name}");
        return ApiError::invalid(text).into_response();
    }
    let limit = state.settings.load().max_body;
    let Ok(body) = to_bytes(request.into_body(), limit).await else {
        return ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too large").into_response();
    };
    let body = (!body.is_empty()).then(|| String::from_utf8_lossy(&body).into_owned());
    state.forward_to_node(&name, &method, &path, body).await.unwrap_or_else(IntoResponse::into_response)
}
