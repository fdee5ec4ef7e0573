//! Queries between the nodes of a cluster. Each node returns its own data, and the node that received the operator's
//! request merges the responses. Nodes authenticate each other by their cluster certificates, so access to one node
//! gives access to all.
//!
//! A query is a request to the same API, handled on the admin thread. The number of queries and the size of a response
//! are bounded.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ErrorBody};
use crate::model::Missing;
use crate::state::AdminState;
use axum::Extension;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use nightjar_cluster::{NodeStatus, QueryHandler};
use nightjar_platform::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// The maximum number of queued queries from other nodes. Further queries are rejected.
const MAX_PENDING_QUERIES: usize = 64;
/// The maximum number of queries that are handled concurrently.
const MAX_CONCURRENT_QUERIES: usize = 8;
/// The maximum size of a response to another node, in bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The error for a response above [`MAX_RESPONSE_BYTES`]. The protocol between nodes has no error codes, so this text
/// must not change.
const TOO_LARGE_ERROR: &str = "the answer is too large: ask for less at a time";

const NODE_DOWN_REASON: &str = "does not answer";

/// A node that can be queried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer<'a> {
    pub(crate) name: &'a str,
    /// Whether this is the querying node itself.
    pub(crate) this: bool,
}

/// An HTTP request from one node to another.
#[derive(Debug, Serialize, Deserialize)]
struct PeerRequest {
    method: String,
    path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body: Option<String>,
}

/// An encoded query that waits to be handled, and the channel for its response.
pub(crate) struct PendingQuery(Bytes, oneshot::Sender<Result<Bytes, String>>);

/// One node's response, or the reason why there is none.
#[derive(Debug)]
pub(crate) struct NodeResponse {
    /// The node's name; `None` on a standalone node.
    pub(crate) name: Option<String>,
    pub(crate) answer: Result<Value, String>,
}

impl NodeResponse {
    /// Whether the response exceeded the size limit, so that a smaller page might succeed.
    pub(crate) fn is_too_large(&self) -> bool {
        self.answer.as_ref().is_err_and(|error| error.ends_with(TOO_LARGE_ERROR))
    }
}

/// Creates the handler for queries from other nodes, and the channel into which it puts them.
pub(crate) fn peer_query_channel() -> (QueryHandler, mpsc::Receiver<PendingQuery>) {
    let (sender, receiver) = mpsc::channel(MAX_PENDING_QUERIES);
    let handler = move |query: Bytes| {
        let (reply, answer) = oneshot::channel();
        let sent = sender.try_send(PendingQuery(query, reply)).is_ok();
        let answer = async move {
            if !sent {
                return Err("too many requests are pending".to_owned());
            }
            answer.await.unwrap_or_else(|_| Err("the node is shutting down".to_owned()))
        };
        Box::pin(answer) as nightjar_broker::BoxFuture<_>
    };
    (Box::new(handler), receiver)
}

/// Handles the queries from other nodes.
pub(crate) async fn serve_queries(state: Arc<AdminState>, mut pending: mpsc::Receiver<PendingQuery>) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES));
    while let Some(PendingQuery(query, reply)) = pending.recv().await {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let state = Arc::clone(&state);
        task::spawn_isolated(async move {
            let answer = match serde_json::from_slice::<PeerRequest>(&query) {
                Ok(query) => handle_query(&state, query, MAX_RESPONSE_BYTES).await,
                Err(error) => Err(format!("invalid request: {error}")),
            };
            // Ignore a send error, because the querying node may have timed out.
            let _ = reply.send(answer.map(|(status, body)| {
                let mut bytes = status.as_u16().to_le_bytes().to_vec();
                bytes.extend_from_slice(&body);
                Bytes::from(bytes)
            }));
            drop(permit);
        });
    }
}

/// Whether a request can be forwarded to another node. Node-local and streamed requests cannot. The OpenAPI document
/// depends on this.
pub(crate) fn is_forwardable(method: &Method, path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    if *method == Method::GET {
        // Accounts and API keys are excluded, because an older node would forward a viewer's request for them.
        let is_local = ["/api/v1/trace", "/api/v1/login", "/api/v1/accounts", "/api/v1/api-keys"].contains(&path);
        return (path.starts_with("/api/v1/") && !is_local) || path.starts_with("/peer/");
    }
    let targets_client = ["/api/v1/clients/", "/api/v1/sessions/"].iter().any(|prefix| path.starts_with(prefix));
    (*method == Method::DELETE && targets_client)
        || (*method == Method::PUT && path == "/api/v1/log")
        || (*method == Method::POST
            && ["/api/v1/store/compact", "/api/v1/reload", "/api/v1/reload/preview"].contains(&path))
}

/// Handles a query on this node.
async fn handle_query(
    state: &Arc<AdminState>,
    query: PeerRequest,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), String> {
    let method = Method::from_bytes(query.method.as_bytes()).map_err(|error| error.to_string())?;
    if !is_forwardable(&method, &query.path) {
        return Err("this request must be sent directly to the node".to_owned());
    }
    let mut request = Request::new(Body::from(query.body.unwrap_or_default()));
    *request.method_mut() = method;
    *request.uri_mut() = query.path.parse().map_err(|_| "there is no such path".to_owned())?;
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request.extensions_mut().insert(Caller::peer());
    // Built for each query, because storing the router in the state would create a reference cycle.
    let service = TowerToHyperService::new((state.peer_router)(Arc::clone(state)));
    let response = service.call(request).await.unwrap_or_else(|never| match never {});
    let status = response.status();
    let body = to_bytes(response.into_body(), max_bytes).await;
    body.map(|body| (status, body)).map_err(|_| TOO_LARGE_ERROR.to_owned())
}

impl AdminState {
    /// Sends a query to one cluster node, which may be this node.
    async fn query_node(
        self: &Arc<Self>,
        node: &NodeStatus,
        query: PeerRequest,
    ) -> Result<(StatusCode, Bytes), String> {
        if node.this {
            return handle_query(self, query, usize::MAX).await;
        }
        let query = serde_json::to_vec(&query).map_err(|error| error.to_string())?;
        let answer = self.node.query(&node.id, query.into()).await?;
        let (status, body) = answer.split_at_checked(2).ok_or("sent an empty response")?;
        let status = StatusCode::from_u16(u16::from_le_bytes([status[0], status[1]])).map_err(|e| e.to_string())?;
        Ok((status, answer.slice_ref(body)))
    }

    /// Asks one node for the JSON at `path`. Returns `None` if the node's release does not have that path.
    pub(crate) async fn query_node_json(
        self: &Arc<Self>,
        node: &NodeStatus,
        path: String,
    ) -> Result<Option<Value>, String> {
        match self.query_node(node, PeerRequest { method: "GET".into(), path, body: None }).await {
            Ok((StatusCode::NOT_FOUND, _)) => Ok(None),
            answer => parse_response(answer).map(Some),
        }
    }

    /// The node with this name or ID. The error lists the valid names.
    pub(crate) fn find_node(&self, name: &str) -> Result<NodeStatus, ApiError> {
        let nodes = self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
        nodes.iter().find(|node| node.name == name || node.id == name).cloned().ok_or_else(|| {
            let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            match names.is_empty() {
                true => ApiError::not_found("node"),
                false => ApiError::not_found(&format!("node; the nodes are {}", names.join(", "))),
            }
        })
    }

    /// Requests the JSON at `path` from every node, including this one. Nodes that are known to be down get an error
    /// immediately.
    pub(crate) async fn query_all_nodes(self: &Arc<Self>, path: &str) -> Vec<NodeResponse> {
        self.query_each_node(|_| Some(path.to_owned()), None).await
    }

    /// Like [`Self::query_all_nodes`], but `path` returns each node's path, or `None` to skip the node. All nodes get
    /// the same `body`.
    pub(crate) async fn query_each_node(
        self: &Arc<Self>,
        path: impl Fn(Peer<'_>) -> Option<String>,
        body: Option<&Value>,
    ) -> Vec<NodeResponse> {
        let query = |peer: Peer<'_>| {
            Some(PeerRequest { method: "GET".into(), path: path(peer)?, body: body.map(Value::to_string) })
        };
        let nodes = self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
        if nodes.is_empty() {
            let Some(query) = query(Peer { name: "", this: true }) else { return Vec::new() };
            return vec![NodeResponse {
                name: None,
                answer: parse_response(handle_query(self, query, usize::MAX).await),
            }];
        }
        let mut pending = Vec::new();
        for node in &nodes {
            let Some(query) = query(Peer { name: &node.name, this: node.this }) else { continue };
            pending.push(async move {
                let answer = match node.up || node.this {
                    true => parse_response(self.query_node(node, query).await),
                    false => Err(NODE_DOWN_REASON.to_owned()),
                };
                NodeResponse { name: Some(node.name.clone()), answer }
            });
        }
        join_all(pending).await
    }

    /// The nodes that are known to be down.
    pub(crate) fn nodes_down(&self) -> Vec<Missing> {
        let nodes = self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
        nodes
            .into_iter()
            .filter(|node| !node.up && !node.this)
            .map(|node| Missing { node: node.name, why: NODE_DOWN_REASON.into() })
            .collect()
    }

    /// Forwards a request to the node called `name`, and returns its response unchanged.
    pub(crate) async fn forward_to_node(
        self: &Arc<Self>,
        name: &str,
        method: &Method,
        path: &str,
        body: Option<String>,
    ) -> Result<Response, ApiError> {
        let node = &self.find_node(name)?;
        let query = PeerRequest { method: method.to_string(), path: path.to_owned(), body };
        let answer = self.query_node(node, query).await;
        let (status, body) =
            answer.map_err(|why| ApiError::new(StatusCode::BAD_GATEWAY, format!("the node {} {why}", node.name)))?;
        let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
        let error = (!status.is_success()).then(|| serde_json::from_slice::<ErrorBody>(&body).ok()).flatten();
        Ok((status, headers, error.map(Extension), body).into_response())
    }
}

/// Parses the JSON of a successful response, or returns the error.
fn parse_response(answer: Result<(StatusCode, Bytes), String>) -> Result<Value, String> {
    let (status, body) = answer?;
    let value: Value = serde_json::from_slice(&body).map_err(|error| format!("sent an invalid response: {error}"))?;
    match status.is_success() {
        true => Ok(value),
        false => Err(format!("did not answer: {}", value["error"].as_str().unwrap_or(status.as_str()))),
    }
}

/// Parses the responses. A node whose response is an error or cannot be parsed is reported as missing.
pub(crate) fn parse_responses<T: DeserializeOwned>(all: Vec<NodeResponse>) -> (Vec<(Option<String>, T)>, Vec<Missing>) {
    let (mut answers, mut missing) = (Vec::new(), Vec::new());
    for NodeResponse { name, answer } in all {
        match answer.and_then(|value| {
            serde_json::from_value(value).map_err(|error| format!("sent an invalid response: {error}"))
        }) {
            Ok(answer) => answers.push((name, answer)),
            Err(why) => missing.push(Missing { node: name.unwrap_or_else(|| "this node".to_owned()), why }),
        }
    }
    (answers, missing)
}

/// Separates the responses from the nodes that did not respond.
pub(crate) fn split_responses_from_missing(all: Vec<NodeResponse>) -> (Vec<(Option<String>, Value)>, Vec<Missing>) {
    parse_responses(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_and_node_specific_changes_are_forwardable() {
        for (method, path, expected) in [
            (Method::GET, "/api/v1/clients?limit=3", true),
            (Method::GET, "/peer/story?client=a", true),
            (Method::DELETE, "/api/v1/clients/a%2Fb", true),
            (Method::PUT, "/api/v1/log", true),
            (Method::GET, "/api/v1/trace?client=a", false),
            (Method::GET, "/mqtt", false),
            (Method::DELETE, "/api/v1/retained/a", false),
            (Method::POST, "/api/v1/publish", false),
            (Method::POST, "/api/v1/cluster/form", false),
        ] {
            assert_eq!(is_forwardable(&method, path), expected, "{method} {path}");
        }
    }
}
