//! Endpoints for the cluster status and membership commands.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use nightjar_cluster::{ClusterCommand, CommandError, NodeStatus, Status};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        command_error(&error, &[])
    }
}

/// Builds the response for `error`, replacing node IDs with names. An ID is kept if several nodes share its name.
fn command_error(error: &CommandError, nodes: &[NodeStatus]) -> ApiError {
    let status = match error {
        CommandError::Unknown(_) | CommandError::Gone(_) => StatusCode::NOT_FOUND,
        CommandError::Address(_) | CommandError::Replicas(_) => StatusCode::UNPROCESSABLE_ENTITY,
        CommandError::NoAgreement | CommandError::Silent(_) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::CONFLICT,
    };
    let named = nodes.iter().filter(|node| nodes.iter().filter(|other| other.name == node.name).count() == 1);
    ApiError::new(status, named.fold(error.to_string(), |text, node| text.replace(&node.id, &node.name)))
        .with_outcome_unknown(matches!(error, CommandError::NoAgreement))
}

fn standalone_error() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "this is a standalone node: set cluster.listen to enable clustering")
}

/// The cluster's status, as seen by one node.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ClusterStatus {
    #[serde(flatten)]
    status: Status,
    /// The IDs of the nodes that are witnesses. A witness is listed once the answering node has heard from it.
    witnesses: Vec<String>,
}

/// The cluster to join.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Join"))]
pub(crate) struct JoinBody {
    /// The `cluster.listen` address of any node in the cluster, as `host:port`.
    address: String,
}

/// The replacement for a node.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Replace"))]
pub(crate) struct ReplaceBody {
    /// The ID, name or address of an existing cluster node. If omitted or `null`, the replacement is the next new node
    /// that starts at the old node's address.
    by: Option<String>,
}

/// The number of voting replicas per shard.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Replicas"))]
pub(crate) struct ReplicasBody {
    /// The number of nodes that vote on each shard. 3 replicas tolerate 1 node failure, 5 tolerate 2, and 7 tolerate 3.
    #[cfg_attr(feature = "openapi", schemars(range(min = 1, max = 7)))]
    replicas: u8,
}

/// Returns the cluster status as seen by this node.
pub(crate) async fn cluster_status(State(state): State<Arc<AdminState>>) -> ApiResult<ClusterStatus> {
    let status = state.node.cluster().ok_or_else(standalone_error)?;
    Ok(Json(ClusterStatus { status, witnesses: state.node.witnesses() }))
}

/// Runs a cluster membership command, and returns the resulting cluster status.
async fn run_command(state: &AdminState, command: ClusterCommand) -> ApiResult<ClusterStatus> {
    let Some(result) = state.node.run_cluster_command(command) else { return Err(standalone_error()) };
    let nodes = || state.node.cluster().map(|status| status.nodes).unwrap_or_default();
    let status = result.await.map_err(|error| command_error(&error, &nodes()))?;
    Ok(Json(ClusterStatus { status, witnesses: state.node.witnesses() }))
}

/// Joins the cluster at an address. This node must be waiting for manual cluster formation.
pub(crate) async fn join_cluster(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(JoinBody { address }): Json<JoinBody>,
) -> ApiResult<ClusterStatus> {
    caller.audit_target(&address);
    run_command(&state, ClusterCommand::Join(address)).await
}

/// Forms a new cluster with this node's data. This node must be waiting for manual cluster formation.
pub(crate) async fn form_cluster(State(state): State<Arc<AdminState>>) -> ApiResult<ClusterStatus> {
    run_command(&state, ClusterCommand::Form).await
}

/// Moves leadership, votes and clients away from a node.
pub(crate) async fn drain_node(
    State(state): State<Arc<AdminState>>,
    Path(node): Path<String>,
) -> ApiResult<ClusterStatus> {
    run_command(&state, ClusterCommand::Drain(node)).await
}

/// Cancels a drain.
pub(crate) async fn resume_node(
    State(state): State<Arc<AdminState>>,
    Path(node): Path<String>,
) -> ApiResult<ClusterStatus> {
    run_command(&state, ClusterCommand::Resume(node)).await
}

/// Permanently removes a drained or offline node from the cluster.
pub(crate) async fn remove_node(
    State(state): State<Arc<AdminState>>,
    Path(node): Path<String>,
) -> ApiResult<ClusterStatus> {
    run_command(&state, ClusterCommand::Leave(node)).await
}

/// Permanently replaces an offline node with another node.
pub(crate) async fn replace_node(
    State(state): State<Arc<AdminState>>,
    Path(node): Path<String>,
    Json(ReplaceBody { by }): Json<ReplaceBody>,
) -> ApiResult<ClusterStatus> {
    if state.node.cluster().is_some_and(|status| status.cluster.is_none()) {
        let advice =
            "this node is not a member of a cluster, as after the loss of its data: run this command on another node";
        return Err(ApiError::new(StatusCode::CONFLICT, advice));
    }
    run_command(&state, ClusterCommand::Replace { old: node, new: by }).await
}

/// Sets how many nodes vote on each shard.
pub(crate) async fn set_replicas(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(ReplicasBody { replicas }): Json<ReplicasBody>,
) -> ApiResult<ClusterStatus> {
    caller.audit_target(replicas.to_string());
    run_command(&state, ClusterCommand::Replicas(replicas)).await
}
