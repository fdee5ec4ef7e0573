//! The nodes of the cluster, each with its own figures; a standalone node is the only one.

use crate::access::Caller;
use crate::peers::FromNode;
use crate::response::Json;
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use nightjar_cluster::NodeStatus;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What a node says of itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct NodeFigures {
    /// The program's version.
    version: String,
    /// When it was started.
    #[cfg_attr(feature = "openapi", schemars(with = "nightjar_broker::inspect::Time"))]
    started_at: String,
    /// Whether it serves clients.
    ready: bool,
    /// Clients that are connected to it.
    clients: usize,
    /// Sessions, in a cluster also those that end with their connection. Each node has all of them.
    sessions: usize,
    /// Subscriptions of persistent sessions, and of its own clients.
    subscriptions: usize,
    /// Retained messages. Each node has all of them.
    retained: usize,
    /// The bridges that it runs.
    bridges: Vec<String>,
    /// Messages a second from its clients.
    messages_in: f64,
    /// Messages a second to its clients.
    messages_out: f64,
    /// How many processors it keeps busy.
    processors: f32,
    /// Its resident memory.
    memory_bytes: u64,
    /// Free bytes of its disk.
    disk_free_bytes: Option<u64>,
}

/// A node, and what it says of itself.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct NodeSummary {
    /// Its name; `null` on a standalone node.
    name: Option<String>,
    /// Whether it is the one that was asked.
    this: bool,
    /// Whether it has answered, or is known to be up.
    up: bool,
    /// How far it is: `joining`, `active` or `draining`; `null` on a standalone node.
    stage: Option<&'static str>,
    /// Shards that it leads.
    leads: usize,
    /// Where other nodes reach it.
    address: Option<String>,
    /// When it was last heard of, if it is not up.
    #[cfg_attr(feature = "openapi", schemars(with = "Option<nightjar_broker::inspect::Time>"))]
    last_seen: Option<String>,
    /// Why it has not answered.
    why: Option<String>,
    /// Its figures, if it has answered.
    figures: Option<NodeFigures>,
}

/// The figures of this node.
fn own_figures(state: &AdminState) -> NodeFigures {
    let snapshot = state.handle.snapshot();
    let rates = state.samples.lock().rates(snapshot.tick, &snapshot.totals);
    let runs = |bridge: &crate::BridgeStatus| (bridge.state != "elsewhere").then(|| bridge.name.clone());
    NodeFigures {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_at: state.started_at.to_string(),
        ready: crate::health::readiness(&state.handle, &state.node.listeners(), state.node.cluster().as_ref()).ok,
        clients: snapshot.clients.connected,
        sessions: snapshot.clients.sessions,
        subscriptions: snapshot.subscriptions,
        retained: snapshot.retained.messages,
        bridges: state.node.bridges().iter().filter_map(runs).collect(),
        messages_in: rates.publish_received,
        messages_out: rates.publish_sent,
        processors: state.history.lock().processors(),
        memory_bytes: snapshot.memory.resident_bytes,
        disk_free_bytes: snapshot.disk_free,
    }
}

/// The figures of this node, for another one.
pub(super) async fn figures(State(state): State<Arc<AdminState>>) -> Json<NodeFigures> {
    Json(own_figures(&state))
}

/// All nodes, those that do not answer too. To another node this one tells of itself.
pub(super) async fn nodes(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Vec<NodeSummary>> {
    let own = || FromNode {
        name: state.node.cluster().map(|cluster| cluster.name),
        answer: serde_json::to_value(own_figures(&state)).map_err(|error| error.to_string()),
    };
    let answers = if caller.is_peer() { vec![own()] } else { state.ask_all("/peer/figures").await };
    let known = state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
    let summary = |FromNode { name, answer }: FromNode| {
        let of: Option<&NodeStatus> = known.iter().find(|node| Some(&node.name) == name.as_ref());
        let read = |value| {
            serde_json::from_value::<NodeFigures>(value).map_err(|error| format!("sent an invalid response: {error}"))
        };
        let answer = answer.and_then(read);
        NodeSummary {
            this: of.is_none_or(|node| node.this),
            up: answer.is_ok() || of.is_some_and(|node| node.up),
            stage: of.map(|node| node.stage),
            leads: of.map_or(0, |node| node.leads),
            address: of.map(|node| node.address.clone()),
            last_seen: of.and_then(|node| node.last_seen).map(|at| at.to_string()),
            why: answer.as_ref().err().cloned(),
            figures: answer.ok(),
            name,
        }
    };
    Json(answers.into_iter().map(summary).collect())
}
