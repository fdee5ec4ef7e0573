//! Endpoints for the node's status and its listeners.

use crate::api::health::{Check, check_readiness};
use crate::api::sorting::NodesQuery;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, Json, Query};
use crate::model::upgrade::UpgradeStatus;
use crate::state::AdminState;
use crate::state::peers::split_responses_from_missing;
use crate::state::rates::Rates;
use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use nightjar_backup::BackupStatus;
use nightjar_broker::inspect::{Clients, Journal, Memory, Queued, Retained, Time};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The status of a node.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Status {
    /// The Nightjar version.
    version: &'static str,
    /// The node ID, in hexadecimal.
    node_id: String,
    /// The time on the node's clock.
    time: Time,
    /// When the node started.
    started_at: Time,
    /// The time since the node started, in seconds.
    uptime_seconds: u64,
    /// The durability mode, which determines when messages are acknowledged: `sync`, `interval` or `memory`.
    durability: &'static str,
    /// The path of the data directory.
    data_folder: String,
    /// Whether the node is ready to serve clients.
    ready: bool,
    /// The results of the readiness checks.
    checks: Vec<Check>,
    /// Connection and session counts.
    clients: Clients,
    /// The number of subscriptions, including shared subscriptions.
    subscriptions: usize,
    /// The number of shared subscriptions.
    shared_subscriptions: usize,
    /// The number and size of retained messages.
    retained: Retained,
    /// The number and size of messages queued for persistent sessions.
    queued: Queued,
    /// Statistics of the journal (write-ahead log).
    journal: Journal,
    /// The memory usage of the process.
    memory: Memory,
    /// Counters since startup, by name.
    totals: BTreeMap<&'static str, u64>,
    /// The number of messages dropped since startup, by reason.
    dropped: BTreeMap<&'static str, u64>,
    /// The number of connections and requests rejected since startup, by reason.
    refused: BTreeMap<&'static str, u64>,
    /// The number of requests denied by authorization since startup, by action.
    denied: BTreeMap<&'static str, u64>,
    /// Per-second rates, averaged over the last 10 seconds.
    rates: Rates,
    /// The backup status.
    backup: BackupStatus,
    /// The state of the last upgrade.
    upgrade: UpgradeStatus,
}

/// Returns the status of this node.
pub(crate) async fn node_status(State(state): State<Arc<AdminState>>) -> Json<Status> {
    let snapshot = state.handle.operator().snapshot();
    let checked = check_readiness(&state.handle, &state.node.listeners(), state.node.cluster().as_ref());
    let rates = state.counter_samples.lock().rates(snapshot.tick, &snapshot.totals);
    let by_reason = |name: &str| ["dropped_", "refused_", "denied_"].iter().any(|reason| name.starts_with(reason));
    Json(Status {
        version: env!("CARGO_PKG_VERSION"),
        node_id: state.handle.operator().broker_id_hex(),
        time: state.handle.now(),
        started_at: state.started_at,
        uptime_seconds: snapshot.tick.since(state.started_tick) / 1000,
        durability: state.handle.operator().durability(),
        data_folder: state.handle.operator().data_folder(),
        ready: checked.ok,
        checks: checked.checks,
        clients: snapshot.clients,
        subscriptions: snapshot.subscriptions,
        shared_subscriptions: snapshot.shared_subscriptions,
        retained: snapshot.retained,
        queued: snapshot.queued,
        journal: snapshot.journal(),
        memory: snapshot.memory,
        totals: snapshot.totals.each().into_iter().filter(|(name, _)| !by_reason(name)).collect(),
        dropped: snapshot.totals.dropped().collect(),
        refused: snapshot.totals.refused().collect(),
        denied: snapshot.totals.denied().collect(),
        rates,
        backup: state.node.backups().status(),
        upgrade: state.node.upgrade_status(),
    })
}

/// Lists the open listeners of this node, or of every node with `nodes=all`.
pub(crate) async fn list_listeners(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(nodes): Query<NodesQuery>,
) -> Result<Response, ApiError> {
    if !nodes.covers_all_nodes()? || caller.is_peer() {
        return Ok(Json(state.node.listeners()).into_response());
    }
    let (answers, _) = split_responses_from_missing(state.query_all_nodes("/api/v1/listeners").await);
    let mut found = Vec::new();
    for (node, answer) in answers {
        for mut listener in answer.as_array().cloned().unwrap_or_default() {
            listener["node"] = Value::from(node.clone());
            found.push(listener);
        }
    }
    Ok(Json(found).into_response())
}
