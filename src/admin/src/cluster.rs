//! The cluster: status and operator commands.

use super::access::Caller;
use super::routes::AdminState;
use crate::response::{ApiError, ApiResult, Json};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use nightjar_cluster::{ClusterCommand, CommandError, NodeStatus, Status};
use serde::Deserialize;
use std::sync::Arc;

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        command_error(&error, &[])
    }
}

/// The response for `error`, with the names of `nodes` in place of their IDs. A name that several nodes have is not used.
fn command_error(error: &CommandError, nodes: &[NodeStatus]) -> ApiError {
    let status = match error {
        CommandError::Unknown(_) | CommandError::Gone(_) => StatusCode::NOT_FOUND,
        CommandError::Address(_) | CommandError::Replicas(_) => StatusCode::UNPROCESSABLE_ENTITY,
        CommandError::NoAgreement | CommandError::Silent(_) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::CONFLICT,
    };
    let named = nodes.iter().filter(|node| nodes.iter().filter(|other| other.name == node.name).count() == 1);
    ApiError::new(status, named.fold(error.to_string(), |text, node| text.replace(&node.id, &node.name)))
}

fn standalone_error() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "this is a standalone node: set cluster.listen to enable clustering")
}

/// Whom a node asks to be let in.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Join"))]
pub(super) struct JoinBody {
    /// `host:port` of `cluster.listen` at any node of the cluster.
    address: String,
}

/// Who takes the place of a node.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Replace"))]
pub(super) struct ReplaceBody {
    /// A node that is in the cluster already, by id, name or address. Without it, the new node that starts at the old address.
    by: Option<String>,
}

/// How many nodes vote on each shard.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Replicas"))]
pub(super) struct ReplicasBody {
    /// The number of nodes. Three survive the loss of any one, five that of any two, seven that of any three.
    #[cfg_attr(feature = "openapi", schemars(range(min = 1, max = 7)))]
    replicas: u8,
}

/// The cluster's status at this node.
pub(super) async fn cluster(State(state): State<Arc<AdminState>>) -> ApiResult<Status> {
    state.node.cluster().map(Json).ok_or_else(standalone_error)
}

/// Runs a command and returns the status after it.
async fn run_command(
    state: &AdminState,
    caller: Caller,
    audit: (&'static str, &str),
    command: ClusterCommand,
) -> ApiResult<Status> {
    let Some(result) = state.node.run_cluster_command(command) else { return Err(standalone_error()) };
    let nodes = || state.node.cluster().map(|status| status.nodes).unwrap_or_default();
    let status = result.await.map_err(|error| command_error(&error, &nodes()))?;
    caller.audit(audit.0, audit.1);
    Ok(Json(status))
}

/// Makes this node, which waits for a command, join the cluster of the node at an address.
pub(super) async fn join(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(JoinBody { address }): Json<JoinBody>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("join cluster", &address), ClusterCommand::Join(address.clone())).await
}

/// Makes this node, which waits for a command, the first one of a new cluster. It keeps its data.
pub(super) async fn form(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("form cluster", ""), ClusterCommand::Form).await
}

/// Moves leadership, votes and clients away from a node.
pub(super) async fn drain(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("drain node", &node), ClusterCommand::Drain(node.clone())).await
}

/// Cancels the draining of a node.
pub(super) async fn resume(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("resume node", &node), ClusterCommand::Resume(node.clone())).await
}

/// Removes a node that is drained or down from the cluster, for good.
pub(super) async fn leave(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("take out node", &node), ClusterCommand::Leave(node.clone())).await
}

/// Replaces a node that is down by another one, for good.
pub(super) async fn replace(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
    Json(ReplaceBody { by }): Json<ReplaceBody>,
) -> ApiResult<Status> {
    run_command(&state, caller, ("replace node", &node), ClusterCommand::Replace { old: node.clone(), new: by }).await
}

/// Sets how many nodes vote on each shard.
pub(super) async fn replicas(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(ReplicasBody { replicas }): Json<ReplicasBody>,
) -> ApiResult<Status> {
    let audit = ("set replicas", &*replicas.to_string());
    run_command(&state, caller, audit, ClusterCommand::Replicas(replicas)).await
}
