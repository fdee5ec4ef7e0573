//! How the broker is, on one page.

use super::access::Caller;
use super::health::{Check, readiness};
use super::rates::Rates;
use super::routes::AdminState;
use crate::peers::split;
use crate::response::{ApiError, Json, Query};
use crate::sorting::NodesQuery;
use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use nightjar_backup::BackupStatus;
use nightjar_broker::inspect::{Clients, Journal, Memory, Queued, Retained, Time};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state of the broker.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Status {
    /// The program's version.
    version: &'static str,
    /// The node's id.
    node_id: String,
    /// The start time.
    started_at: Time,
    /// How long it has been running.
    uptime_seconds: u64,
    /// When messages are acknowledged: `sync`, `interval` or `memory`.
    durability: &'static str,
    /// The data folder.
    data_folder: String,
    /// Whether clients can be served.
    ready: bool,
    /// The readiness checks.
    checks: Vec<Check>,
    /// Connections and sessions.
    clients: Clients,
    /// Subscriptions, shared ones included.
    subscriptions: usize,
    /// The shared ones among them.
    shared_subscriptions: usize,
    /// Retained messages.
    retained: Retained,
    /// Messages in the queues of persistent sessions.
    queued: Queued,
    /// The journal.
    journal: Journal,
    /// Memory usage of the process.
    memory: Memory,
    /// Counters since the start.
    totals: BTreeMap<&'static str, u64>,
    /// Messages dropped since the start, by reason.
    dropped: BTreeMap<&'static str, u64>,
    /// Refused requests since the start, by reason.
    refused: BTreeMap<&'static str, u64>,
    /// What clients had no right to since the start, by what they tried.
    denied: BTreeMap<&'static str, u64>,
    /// Rates a second, over the last ten seconds.
    rates: Rates,
    /// How it is with the backups.
    backup: BackupStatus,
}

/// The state of the broker.
pub(super) async fn status(State(state): State<Arc<AdminState>>) -> Json<Status> {
    let snapshot = state.handle.snapshot();
    let checked = readiness(&state.handle, &state.node.listeners(), state.node.cluster().as_ref());
    let rates = state.samples.lock().rates(snapshot.tick, &snapshot.totals);
    let by_reason = |name: &str| ["dropped_", "refused_", "denied_"].iter().any(|reason| name.starts_with(reason));
    Json(Status {
        version: env!("CARGO_PKG_VERSION"),
        node_id: state.handle.broker_id_hex(),
        started_at: state.started_at,
        uptime_seconds: snapshot.tick.since(state.started_tick) / 1000,
        durability: state.handle.durability(),
        data_folder: state.handle.data_folder(),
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
        backup: state.node.backup_status(),
    })
}

/// The open listeners; with `nodes=all` those of every node of the cluster.
pub(super) async fn listeners(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(nodes): Query<NodesQuery>,
) -> Result<Response, ApiError> {
    if !nodes.is_of_all()? || caller.is_peer() {
        return Ok(Json(state.node.listeners()).into_response());
    }
    let (answers, _) = split(state.ask_all("/api/v1/listeners").await);
    let mut found = Vec::new();
    for (node, answer) in answers {
        for mut listener in answer.as_array().cloned().unwrap_or_default() {
            listener["node"] = Value::from(node.clone());
            found.push(listener);
        }
    }
    Ok(Json(found).into_response())
}
