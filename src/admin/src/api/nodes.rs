//! The list of nodes with their statistics. A standalone node lists only itself.

use crate::http::caller::Caller;
use crate::http::response::Json;
use crate::state::AdminState;
use crate::state::peers::NodeResponse;
use axum::Extension;
use axum::extract::State;
use nightjar_cluster::NodeStatus;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The statistics reported by a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NodeFigures {
    /// The Nightjar version.
    version: String,
    /// When the node started.
    #[cfg_attr(feature = "openapi", schemars(with = "nightjar_broker::inspect::Time"))]
    started_at: String,
    /// Whether the node is ready to serve clients.
    ready: bool,
    /// The number of clients connected to the node.
    clients: usize,
    /// The number of sessions, including transient sessions in a cluster. Every node reports the cluster-wide total.
    sessions: usize,
    /// The number of subscriptions of all persistent sessions and of the node's own clients.
    subscriptions: usize,
    /// The number of retained messages. Every node reports the cluster-wide total.
    retained: usize,
    /// The names of the bridges that run on the node.
    bridges: Vec<String>,
    /// Messages received from clients, per second.
    messages_in: f64,
    /// Messages sent to clients, per second.
    messages_out: f64,
    /// The CPU usage in cores. 1.0 means one fully used core.
    processors: f32,
    /// The resident memory of the process, in bytes.
    memory_bytes: u64,
    /// The free space on the data directory's file system, in bytes. `null` if unknown.
    disk_free_bytes: Option<u64>,
}

/// A node's state and statistics.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NodeSummary {
    /// The name of the node. `null` on a standalone node.
    name: Option<String>,
    /// Whether this is the node that served the request.
    this: bool,
    /// Whether the node responded or is otherwise known to be up.
    up: bool,
    /// The membership stage: `joining`, `active` or `draining`. `null` on a standalone node.
    stage: Option<&'static str>,
    /// Whether the node is known to be a witness. A witness is never `ready`.
    witness: bool,
    /// The number of shards that the node leads. 0 on a standalone node.
    leads: usize,
    /// The address at which other nodes reach this node. `null` on a standalone node.
    address: Option<String>,
    /// The time of the last contact with the node. `null` if the node is up or the time is unknown.
    #[cfg_attr(feature = "openapi", schemars(with = "Option<nightjar_broker::inspect::Time>"))]
    last_seen: Option<String>,
    /// Why the node's statistics are unavailable. `null` if the node responded.
    why: Option<String>,
    /// The node's statistics. `null` if the node did not respond.
    figures: Option<NodeFigures>,
}

/// Collects this node's statistics.
fn local_statistics(state: &AdminState) -> NodeFigures {
    let snapshot = state.handle.operator().snapshot();
    let rates = state.counter_samples.lock().rates(snapshot.tick, &snapshot.totals);
    let runs = |bridge: &crate::model::BridgeStatus| (bridge.state != "elsewhere").then(|| bridge.name.clone());
    NodeFigures {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_at: state.started_at.to_string(),
        ready: crate::api::health::check_readiness(
            &state.handle,
            &state.node.listeners(),
            state.node.cluster().as_ref(),
        )
        .ok,
        clients: snapshot.clients.connected,
        sessions: snapshot.clients.sessions,
        subscriptions: snapshot.subscriptions,
        retained: snapshot.retained.messages,
        bridges: state.node.bridges().iter().filter_map(runs).collect(),
        messages_in: rates.publish_received,
        messages_out: rates.publish_sent,
        processors: state.history.lock().cpu_cores_used(),
        memory_bytes: snapshot.memory.resident_bytes,
        disk_free_bytes: snapshot.disk_free,
    }
}

/// Returns this node's statistics to a peer node.
pub(crate) async fn local_node_statistics(State(state): State<Arc<AdminState>>) -> Json<NodeFigures> {
    Json(local_statistics(&state))
}

/// Lists all nodes, including unreachable ones. A peer node receives only this node's entry.
pub(crate) async fn list_nodes(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Vec<NodeSummary>> {
    let own = || NodeResponse {
        name: state.node.cluster().map(|cluster| cluster.name),
        answer: serde_json::to_value(local_statistics(&state)).map_err(|error| error.to_string()),
    };
    let answers = if caller.is_peer() { vec![own()] } else { state.query_all_nodes("/peer/figures").await };
    let known = state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
    let witnesses = state.node.witnesses();
    let summary = |NodeResponse { name, answer }: NodeResponse| {
        let member: Option<&NodeStatus> = known.iter().find(|node| Some(&node.name) == name.as_ref());
        let read = |value| {
            serde_json::from_value::<NodeFigures>(value).map_err(|error| format!("sent an invalid response: {error}"))
        };
        let answer = answer.and_then(read);
        NodeSummary {
            this: member.is_none_or(|node| node.this),
            up: answer.is_ok() || member.is_some_and(|node| node.up),
            stage: member.map(|node| node.stage),
            witness: member.is_some_and(|node| witnesses.contains(&node.id)),
            leads: member.map_or(0, |node| node.leads),
            address: member.map(|node| node.address.clone()),
            last_seen: member.and_then(|node| node.last_seen).map(|at| at.to_string()),
            why: answer.as_ref().err().cloned(),
            figures: answer.ok(),
            name,
        }
    };
    Json(answers.into_iter().map(summary).collect())
}
