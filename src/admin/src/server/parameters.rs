//! Checks a request for parameters that its handler would ignore.
//!
//! A condition that is ignored makes a deletion or a replay affect more than its caller intends, so those requests are
//! refused. Other requests get a warning. The known parameters come from the OpenAPI document, which is generated from
//! the handlers.

use crate::http::response::{ApiError, add_warning};
use crate::server::routes::OPENAPI_TEXT;
use crate::state::AdminState;
use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, Query, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use nightjar_telemetry::{LogThrottle, escape};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The routes that delete, replay or cannot be undone, with another method than DELETE or GET.
const DESTRUCTIVE_ROUTES: [&str; 8] = [
    "/api/v1/bridges/{bridge}/rename",
    "/api/v1/cluster/nodes/{node}/leave",
    "/api/v1/cluster/nodes/{node}/replace",
    "/api/v1/dead-letters/replay",
    "/api/v1/dynsec/file",
    "/api/v1/replays",
    "/api/v1/streams/{stream}/trim",
    "/api/v1/upgrade/finalize",
];
/// No change may ignore these parameters. Without `payload`, a retained publish is a deletion.
const NEVER_IGNORED: [&str; 4] = ["dry_run", "dry-run", "dryRun", "payload"];
/// The parameters that select nothing, so that an empty value can stand for their default.
const MAY_BE_EMPTY: [&str; 2] = ["node", "after"];
/// Some HTTP clients send such a body with every request.
const BLANK_BODIES: [&[u8]; 3] = [b"", b"{}", b"null"];
const MAX_BLANK_BODY_BYTES: usize = 64;
const MAX_NAMED_PARAMETERS: usize = 5;

static IGNORED_PARAMETER_LOG: LogThrottle = LogThrottle::new(Duration::from_secs(10));

#[derive(Deserialize)]
struct Document {
    /// The operations by route and method.
    paths: HashMap<String, HashMap<String, Operation>>,
}

#[derive(Deserialize)]
struct Operation {
    #[serde(default)]
    parameters: Vec<Parameter>,
    #[serde(rename = "requestBody")]
    body: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Parameter {
    name: String,
    #[serde(rename = "in")]
    place: String,
}

static DOCUMENT: LazyLock<Document> = LazyLock::new(|| serde_json::from_str(OPENAPI_TEXT).expect("a test reads it"));

impl Operation {
    fn query_names(&self) -> impl Iterator<Item = &str> {
        self.parameters.iter().filter(|parameter| parameter.place == "query").map(|parameter| parameter.name.as_str())
    }

    fn describe_unknown(&self, query: &[(String, String)]) -> Option<String> {
        let is_known = |name: &str| name == "node" || self.query_names().any(|known| known == name);
        let unknown = query.iter().filter(|(name, _)| !is_known(name)).take(MAX_NAMED_PARAMETERS);
        let unknown: Vec<_> = unknown.map(|(name, _)| format!("{name:.64}")).collect();
        let known = self.query_names().collect::<Vec<_>>().join(", ");
        let known = if known.is_empty() { "none" } else { &known };
        (!unknown.is_empty())
            .then(|| format!("unknown query parameter {}: this route takes {known}", unknown.join(", ")))
    }

    /// Why a request that deletes or replays must not run.
    async fn describe_ambiguity(&self, query: &[(String, String)], body: &mut Body) -> Option<String> {
        if let Some(problem) = self.describe_unknown(query) {
            return Some(problem);
        }
        let empty = query.iter().find(|(name, value)| value.is_empty() && !MAY_BE_EMPTY.contains(&name.as_str()));
        if let Some((name, _)) = empty {
            return Some(format!("{name}: the value is empty: give a value, or omit it"));
        }
        if self.body.is_some() {
            return None;
        }
        let body = to_bytes(std::mem::take(body), MAX_BLANK_BODY_BYTES).await;
        let is_blank = body.is_ok_and(|bytes| BLANK_BODIES.contains(&bytes.trim_ascii()));
        (!is_blank).then(|| "this route takes no body: use query parameters".to_owned())
    }
}

/// Middleware that refuses or reports the parameters that a handler would ignore.
pub(super) async fn check_parameters(State(state): State<Arc<AdminState>>, request: Request, next: Next) -> Response {
    let (head, mut body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let method = if head.method == Method::HEAD { &Method::GET } else { &head.method };
    let query = Query::<Vec<(String, String)>>::try_from_uri(&head.uri).map(|query| query.0).unwrap_or_default();
    let is_critical =
        DESTRUCTIVE_ROUTES.contains(&route) || query.iter().any(|(name, _)| NEVER_IGNORED.contains(&name.as_str()));
    let is_destructive = method == Method::DELETE || (method != Method::GET && is_critical);
    let needs_check = is_destructive || !query.is_empty();
    let operation = needs_check.then(|| DOCUMENT.paths.get(route)?.get(&method.as_str().to_lowercase())).flatten();
    if let Some(operation) = operation.filter(|_| is_destructive)
        && let Some(problem) = operation.describe_ambiguity(&query, &mut body).await
    {
        return ApiError::invalid(format!("{problem}; nothing was changed")).into_response();
    }
    let warning = operation.and_then(|operation| operation.describe_unknown(&query));
    if let Some(warning) = &warning
        && let Some(held_back) = IGNORED_PARAMETER_LOG.admit(state.handle.tick())
    {
        tracing::warn!(route, problem = %escape(warning), held_back, "the admin API has ignored a parameter");
    }
    let mut response = next.run(Request::from_parts(head, body)).await;
    warning.iter().for_each(|warning| add_warning(response.headers_mut(), warning));
    response
}

#[cfg(test)]
#[test]
fn every_destructive_route_exists() {
    assert_eq!(DESTRUCTIVE_ROUTES.iter().find(|route| !DOCUMENT.paths.contains_key(**route)), None);
}
