//! The routers of the admin API, and the state that all requests share. The paths for operators are in `operations`.

use super::access::{Tokens, authorize, is_public};
use super::login::Logins;
use super::rates::Samples;
use super::token::Token;
use super::{NodeApi, ReloadableSettings};
use crate::attention::LastAlerts;
use crate::history::History;
use crate::peers::{UNKNOWN_PATH, to_named_node};
use crate::response::{ApiError, Json};
use crate::trace::polled::{self, PolledTraces};
use crate::{assets, attention, console, explain, history, nodes, operations, topics};
use arc_swap::ArcSwap;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use nightjar_base::Tick;
use nightjar_broker::Handle;
use nightjar_broker::inspect::Time;
use nightjar_platform::task;
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Time limit for a request until its response begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest body on a path that needs no token.
const MAX_PUBLIC_BODY: usize = 8 << 10;
/// The path of mosquitto's file of users, and the least that its body may be: half a million users.
pub(super) const USERS_FILE: &str = "/api/v1/dynsec/file";
const MAX_USERS_FILE: usize = 128 << 20;
/// The preview of an import takes the same body.
const USERS_PREVIEW: &str = "/api/v1/dynsec/preview";

/// State shared by all requests.
pub(super) struct AdminState {
    pub(super) handle: Handle,
    pub(super) node: Arc<dyn NodeApi>,
    pub(super) settings: ArcSwap<ReloadableSettings>,
    pub(super) tokens: ArcSwap<Tokens>,
    pub(super) logins: Mutex<Logins>,
    pub(super) samples: Mutex<Samples>,
    pub(super) history: Mutex<History>,
    pub(super) alerts: Mutex<LastAlerts>,
    pub(super) traces: Mutex<PolledTraces>,
    /// When the node started.
    pub(super) started_at: Time,
    pub(super) started_tick: Tick,
    /// Whether the address is a loopback address.
    pub(super) loopback: bool,
    /// The user id of this process.
    pub(super) uid: u32,
}

impl AdminState {
    pub(super) fn new(handle: Handle, node: Arc<dyn NodeApi>, rules: ReloadableSettings, loopback: bool) -> Self {
        let (since, _) = handle.totals();
        Self {
            started_at: handle.now(),
            started_tick: since,
            tokens: ArcSwap::from_pointee(parse_tokens(&rules)),
            settings: ArcSwap::from_pointee(rules),
            logins: Mutex::default(),
            samples: Mutex::default(),
            history: Mutex::default(),
            alerts: Mutex::default(),
            traces: Mutex::default(),
            loopback,
            uid: nightjar_platform::net::own_uid(),
            handle,
            node,
        }
    }

    /// Marks the charts with something that explains why figures changed.
    pub(super) fn mark(&self, what: String) {
        let node = self.node.cluster().map(|cluster| cluster.name);
        self.history.lock().mark(self.handle.now(), what, node);
    }

    /// Applies settings that a reload can change. If a token has changed, all logins end.
    pub(super) fn update_settings(&self, rules: ReloadableSettings) {
        let tokens = Arc::new(parse_tokens(&rules));
        let changed = *self.tokens.swap(Arc::clone(&tokens)) != *tokens;
        self.settings.store(Arc::new(rules));
        if changed {
            self.logins.lock().clear();
            self.handle.close_consoles();
        }
    }
}

fn parse_tokens(rules: &ReloadableSettings) -> Tokens {
    Tokens { full: rules.token.as_deref().map(Token::new), read: rules.read_token.as_deref().map(Token::new) }
}

/// The OpenAPI 3.1 document of all paths, served at `/api/openapi.json`. `make openapi` writes it.
#[must_use]
pub fn document() -> Value {
    let text = include_str!("openapi.json").replace("{version}", env!("CARGO_PKG_VERSION"));
    serde_json::from_str(&text).expect("a test reads it")
}

/// The paths for other nodes of the cluster: the same, and what only they ask.
pub(super) fn peer_router(state: Arc<AdminState>) -> Router {
    operations::routes()
        .route("/peer/figures", get(nodes::figures))
        .route("/peer/history", get(history::known_past))
        .route("/peer/report", get(attention::report))
        .route("/peer/story", get(explain::story))
        .route("/peer/matched", get(explain::matched))
        .route("/peer/topics", get(topics::own_levels))
        .route("/peer/trace", get(polled::poll))
        .route("/peer/receivers", get(topics::own_receivers))
        .fallback(|| async { ApiError::not_found(UNKNOWN_PATH) })
        .layer(from_fn(limit_time))
        .with_state(state)
}

/// All paths.
pub(super) fn router(state: Arc<AdminState>) -> Router {
    // Built on each request: kept in memory, it would be a quarter of what an idle broker uses.
    let description = || async { Json(document()).into_response() };
    operations::routes()
        .route("/api/openapi.json", get(description))
        .route("/mqtt", get(console::mqtt))
        .route("/", get(assets::asset))
        .route("/page/{file}", get(assets::asset))
        .fallback(|| async { ApiError::not_found("path") })
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this path does not support that method")
        })
        .layer(from_fn_with_state(Arc::clone(&state), to_named_node))
        .layer(from_fn(limit_time))
        .layer(from_fn_with_state(Arc::clone(&state), limit_body))
        .layer(from_fn_with_state(Arc::clone(&state), authorize))
        .with_state(state)
}

/// Limits the size of a request body. A reload may change the limit.
async fn limit_body(State(state): State<Arc<AdminState>>, mut request: Request, next: Next) -> Response {
    DefaultBodyLimit::max(max_body(&state, request.uri().path())).apply(&mut request);
    next.run(request).await
}

/// The largest body of a request to `path`.
pub(super) fn max_body(state: &AdminState, path: &str) -> usize {
    let most = state.settings.load().max_body;
    match path {
        USERS_FILE | USERS_PREVIEW => most.max(MAX_USERS_FILE),
        _ if is_public(state, path) => most.min(MAX_PUBLIC_BODY),
        _ => most,
    }
}

async fn limit_time(request: Request, next: Next) -> Response {
    // These take as long as they have passwords to hash and users to write.
    if matches!(request.uri().path(), USERS_FILE | USERS_PREVIEW | "/api/v1/dynsec") && request.method() != Method::GET
    {
        return next.run(request).await;
    }
    let answer = task::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    answer.unwrap_or_else(|_| {
        let late = "timeout: the request may still be completed";
        ApiError::new(StatusCode::GATEWAY_TIMEOUT, late).into_response()
    })
}
