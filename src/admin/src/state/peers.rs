//! Queries between the nodes of a cluster. Each node answers for itself, and the node that the operator asked merges the
//! answers. Nodes authenticate each other by their cluster certificates, so access to one node gives access to all.
//!
//! A query is a request to the same API, answered on the admin thread. The number of queries and the size of an answer are
//! bounded.

use crate::http::caller::Caller;
use crate::http::response::ApiError;
use crate::model::Missing;
use crate::state::AdminState;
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

/// Questions of other nodes that may wait. Further ones are refused.
const MAX_WAITING: usize = 64;
/// Questions that are answered at a time.
const MAX_AT_A_TIME: usize = 8;
/// The largest answer to another node, in bytes.
const MAX_ANSWER: usize = 4 << 20;
/// The error for a larger answer. The protocol between nodes has no error codes, so this text must not change.
const TOO_LARGE: &str = "the answer is too large: ask for less at a time";

const DOWN: &str = "does not answer";

/// A node that may be asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer<'a> {
    pub(crate) name: &'a str,
    /// Whether it is the one that asks.
    pub(crate) this: bool,
}

/// What one node asks another.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    method: String,
    path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body: Option<String>,
}

/// A question that waits to be answered, and where its answer goes.
pub(crate) struct Asked(Bytes, oneshot::Sender<Result<Bytes, String>>);

/// What one node has answered, or why it has not.
#[derive(Debug)]
pub(crate) struct FromNode {
    /// Its name; `None` on a standalone node.
    pub(crate) name: Option<String>,
    pub(crate) answer: Result<Value, String>,
}

impl FromNode {
    /// Whether the node would answer a query for fewer items.
    pub(crate) fn is_too_large(&self) -> bool {
        self.answer.as_ref().is_err_and(|error| error.ends_with(TOO_LARGE))
    }
}

/// The handler for the questions of other nodes, and where they come out.
pub(crate) fn channel() -> (QueryHandler, mpsc::Receiver<Asked>) {
    let (sender, receiver) = mpsc::channel(MAX_WAITING);
    let handler = move |question: Bytes| {
        let (reply, answer) = oneshot::channel();
        let sent = sender.try_send(Asked(question, reply)).is_ok();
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

/// Answers the questions of other nodes.
pub(crate) async fn answer_all(state: Arc<AdminState>, mut asked: mpsc::Receiver<Asked>) {
    let permits = Arc::new(Semaphore::new(MAX_AT_A_TIME));
    while let Some(Asked(question, reply)) = asked.recv().await {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let state = Arc::clone(&state);
        task::spawn_isolated(async move {
            let answer = match serde_json::from_slice::<Question>(&question) {
                Ok(question) => answer(&state, question, MAX_ANSWER).await,
                Err(error) => Err(format!("invalid request: {error}")),
            };
            // The querying node may have timed out.
            let _ = reply.send(answer.map(|(status, body)| {
                let mut bytes = status.as_u16().to_le_bytes().to_vec();
                bytes.extend_from_slice(&body);
                Bytes::from(bytes)
            }));
            drop(permit);
        });
    }
}

/// Whether a node answers this for others. Other requests are local or streams. The OpenAPI document lists them.
pub(crate) fn is_answered(method: &Method, path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    if *method == Method::GET {
        // A node of an older release would forward a viewer's request for the last two.
        let own = ["/api/v1/trace", "/api/v1/login", "/api/v1/accounts", "/api/v1/api-keys"].contains(&path);
        return (path.starts_with("/api/v1/") && !own) || path.starts_with("/peer/");
    }
    let of_client = ["/api/v1/clients/", "/api/v1/sessions/"].iter().any(|begin| path.starts_with(begin));
    (*method == Method::DELETE && of_client)
        || (*method == Method::PUT && path == "/api/v1/log")
        || (*method == Method::POST
            && ["/api/v1/store/compact", "/api/v1/reload", "/api/v1/reload/preview"].contains(&path))
}

/// This node's own answer.
async fn answer(state: &Arc<AdminState>, question: Question, most_bytes: usize) -> Result<(StatusCode, Bytes), String> {
    let method = Method::from_bytes(question.method.as_bytes()).map_err(|error| error.to_string())?;
    if !is_answered(&method, &question.path) {
        return Err("this request must be sent directly to the node".to_owned());
    }
    let mut request = Request::new(Body::from(question.body.unwrap_or_default()));
    *request.method_mut() = method;
    *request.uri_mut() = question.path.parse().map_err(|_| "there is no such path".to_owned())?;
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request.extensions_mut().insert(Caller::peer());
    // Built for each question: kept, it would keep the state alive that it belongs to.
    let service = TowerToHyperService::new((state.peer_router)(Arc::clone(state)));
    let response = service.call(request).await.unwrap_or_else(|never| match never {});
    let status = response.status();
    let body = to_bytes(response.into_body(), most_bytes).await;
    body.map(|body| (status, body)).map_err(|_| TOO_LARGE.to_owned())
}

impl AdminState {
    /// Asks one node of the cluster.
    async fn ask_node(self: &Arc<Self>, node: &NodeStatus, question: Question) -> Result<(StatusCode, Bytes), String> {
        if node.this {
            return answer(self, question, usize::MAX).await;
        }
        let question = serde_json::to_vec(&question).map_err(|error| error.to_string())?;
        let answer = self.node.query(&node.id, question.into()).await?;
        let (status, body) = answer.split_at_checked(2).ok_or("sent an empty response")?;
        let status = StatusCode::from_u16(u16::from_le_bytes([status[0], status[1]])).map_err(|e| e.to_string())?;
        Ok((status, answer.slice_ref(body)))
    }

    /// Asks one node for the JSON at `path`. Returns `None` if the node's release does not have that path.
    pub(crate) async fn ask_one(self: &Arc<Self>, node: &NodeStatus, path: String) -> Result<Option<Value>, String> {
        match self.ask_node(node, Question { method: "GET".into(), path, body: None }).await {
            Ok((StatusCode::NOT_FOUND, _)) => Ok(None),
            answer => read(answer).map(Some),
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

    /// Asks every node for the JSON at `path`, this one too. Nodes that are known to be down are not waited for.
    pub(crate) async fn ask_all(self: &Arc<Self>, path: &str) -> Vec<FromNode> {
        self.ask_each(|_| Some(path.to_owned()), None).await
    }

    /// The same with a path for each node that is to be asked, and a body for all.
    pub(crate) async fn ask_each(
        self: &Arc<Self>,
        path: impl Fn(Peer<'_>) -> Option<String>,
        body: Option<&Value>,
    ) -> Vec<FromNode> {
        let question = |peer: Peer<'_>| {
            Some(Question { method: "GET".into(), path: path(peer)?, body: body.map(Value::to_string) })
        };
        let nodes = self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
        if nodes.is_empty() {
            let Some(question) = question(Peer { name: "", this: true }) else { return Vec::new() };
            return vec![FromNode { name: None, answer: read(answer(self, question, usize::MAX).await) }];
        }
        let mut asked = Vec::new();
        for node in &nodes {
            let Some(question) = question(Peer { name: &node.name, this: node.this }) else { continue };
            asked.push(async move {
                let answer = match node.up || node.this {
                    true => read(self.ask_node(node, question).await),
                    false => Err(DOWN.to_owned()),
                };
                FromNode { name: Some(node.name.clone()), answer }
            });
        }
        join_all(asked).await
    }

    /// The nodes that are known to be down.
    pub(crate) fn nodes_down(&self) -> Vec<Missing> {
        let nodes = self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
        nodes
            .into_iter()
            .filter(|node| !node.up && !node.this)
            .map(|node| Missing { node: node.name, why: DOWN.into() })
            .collect()
    }

    /// The answer of the node called `name` to a request, as it gave it.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        name: &str,
        method: &Method,
        path: &str,
        body: Option<String>,
    ) -> Result<Response, ApiError> {
        let node = &self.find_node(name)?;
        let question = Question { method: method.to_string(), path: path.to_owned(), body };
        let answer = self.ask_node(node, question).await;
        let (status, body) =
            answer.map_err(|why| ApiError::new(StatusCode::BAD_GATEWAY, format!("the node {} {why}", node.name)))?;
        let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
        Ok((status, headers, body).into_response())
    }
}

/// The JSON of an answer that is no error.
fn read(answer: Result<(StatusCode, Bytes), String>) -> Result<Value, String> {
    let (status, body) = answer?;
    let value: Value = serde_json::from_slice(&body).map_err(|error| format!("sent an invalid response: {error}"))?;
    match status.is_success() {
        true => Ok(value),
        false => Err(format!("did not answer: {}", value["error"].as_str().unwrap_or(status.as_str()))),
    }
}

/// Reads the answers. A node whose answer cannot be read is missing, as one that gave none.
pub(crate) fn read_all<T: DeserializeOwned>(all: Vec<FromNode>) -> (Vec<(Option<String>, T)>, Vec<Missing>) {
    let (mut answers, mut missing) = (Vec::new(), Vec::new());
    for FromNode { name, answer } in all {
        match answer.and_then(|value| {
            serde_json::from_value(value).map_err(|error| format!("sent an invalid response: {error}"))
        }) {
            Ok(answer) => answers.push((name, answer)),
            Err(why) => missing.push(Missing { node: name.unwrap_or_else(|| "this node".to_owned()), why }),
        }
    }
    (answers, missing)
}

/// Separates answers from the nodes that gave none.
pub(crate) fn split(all: Vec<FromNode>) -> (Vec<(Option<String>, Value)>, Vec<Missing>) {
    read_all(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_answer_what_concerns_others_too() {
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
            assert_eq!(is_answered(&method, path), expected, "{method} {path}");
        }
    }
}
