//! The routers for operators and for other nodes. The public API paths are in `operations`.

use crate::api::subscribe::REQUEST_PATH;
use crate::api::trace::polled;
use crate::api::{
    alerts, bans, clients, config, counts, explain, history, login, nodes, topic_history, topic_tree, topics, webhooks,
};
use crate::http::response::{ApiError, Json};
use crate::server::access::authorize;
use crate::server::forward::forward_to_named_node;
use crate::server::{assets, console, operations, parameters};
use crate::state::AdminState;
use crate::state::body_limits::{
    CSV_IMPORT_PATH, CSV_PREVIEW_PATH, USERS_IMPORT_PATH, USERS_PREVIEW_PATH, max_body_bytes,
};
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use nightjar_platform::task;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Time limit for a request until its response begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) static OPENAPI_TEXT: &str = include_str!("../openapi.json");

/// The OpenAPI 3.1 document of all paths, served at `/api/openapi.json`. `make openapi` writes it.
#[must_use]
pub fn document() -> Value {
    let text = OPENAPI_TEXT.replace("{version}", env!("CARGO_PKG_VERSION"));
    serde_json::from_str(&text).expect("a test reads it")
}

/// The router for queries from other nodes: the public operations, plus the internal `/peer/` paths.
pub(crate) fn peer_router(state: Arc<AdminState>) -> Router {
    operations::routes()
        .route("/peer/ban-matches", get(bans::local_ban_matches))
        // Nodes of 0.4.0 use this path and `/peer/matching-topics` for searches.
        .route("/peer/client-search", get(clients::list_clients))
        .route("/peer/config", get(config::local_config_report))
        .route("/peer/reload-preview", get(config::local_reload_preview))
        .route("/peer/counts", get(counts::local_node_counts))
        .route("/peer/figures", get(nodes::local_node_statistics))
        .route("/peer/history", get(history::chart_histories_for_peer))
        .route("/peer/login", get(login::local_login))
        .route("/peer/notifier", get(webhooks::local_notifier_report))
        .route("/peer/report", get(alerts::local_alert_report))
        .route("/peer/story", get(explain::local_findings))
        .route("/peer/matched", get(explain::local_last_matches))
        .route("/peer/topic-history", get(topic_history::local_topic_messages))
        .route("/peer/topic-context", get(topic_history::local_topic_context))
        .route("/peer/topic-tree", get(topic_tree::local_topic_levels))
        .route("/peer/topics", get(topics::local_topic_levels))
        .route("/peer/matching-topics", get(topics::local_topic_levels))
        .route("/peer/trace", get(polled::take_buffered_trace_events))
        .route("/peer/receivers", get(topics::local_subscriber_counts))
        .fallback(|| async { ApiError::not_found("path: this node may run an older release") })
        .layer(from_fn(limit_request_time))
        .with_state(state)
}

/// The router for the admin API's sockets: the operations, the dashboard and the console.
pub(crate) fn public_router(state: Arc<AdminState>) -> Router {
    // Parse the OpenAPI document for each request, because caching it would take a quarter of an idle broker's
    // memory.
    let description = || async { Json(document()).into_response() };
    operations::routes()
        .route("/api/openapi.json", get(description))
        .route(operations::CONSOLE_PATH, get(console::accept_console_websocket))
        .route("/", get(assets::serve_asset))
        .route("/page/{file}", get(assets::serve_asset))
        .fallback(|| async { ApiError::not_found("path") })
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this path does not support that method")
        })
        .layer(from_fn_with_state(Arc::clone(&state), forward_to_named_node))
        .layer(from_fn_with_state(Arc::clone(&state), parameters::check_parameters))
        .layer(from_fn(limit_request_time))
        .layer(from_fn_with_state(Arc::clone(&state), limit_body))
        .layer(from_fn_with_state(Arc::clone(&state), authorize))
        .with_state(state)
}

/// Limits the size of a request body. A reload may change the limit.
async fn limit_body(State(state): State<Arc<AdminState>>, mut request: Request, next: Next) -> Response {
    DefaultBodyLimit::max(max_body_bytes(&state, request.uri().path())).apply(&mut request);
    next.run(request).await
}

async fn limit_request_time(request: Request, next: Next) -> Response {
    // The duration of these requests grows with the number of users and passwords, or is chosen by the caller.
    let slow_paths =
        [USERS_IMPORT_PATH, USERS_PREVIEW_PATH, CSV_IMPORT_PATH, CSV_PREVIEW_PATH, "/api/v1/dynsec", REQUEST_PATH];
    if slow_paths.contains(&request.uri().path()) && request.method() != Method::GET {
        return next.run(request).await;
    }
    let response = task::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    response.unwrap_or_else(|_| {
        let late = "timeout: the request may still be completed";
        ApiError::new(StatusCode::GATEWAY_TIMEOUT, late).into_response()
    })
}
