//! Endpoints that compare the configurations of the nodes, and preview a reload.

use crate::diagnostics::drift::{ConfigDifference, ConfigReportsByNode, find_config_differences};
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::model::Missing;
use crate::model::config::{ConfigReport, ReloadPreview};
use crate::state::AdminState;
use crate::state::peers::parse_responses;
use axum::extract::State;
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How the configurations of the nodes differ from each other and from their files.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ConfigDiff {
    /// The settings that differ between nodes.
    differences: Vec<ConfigDifference>,
    /// The nodes that responded.
    nodes: Vec<NodeConfigState>,
    /// The nodes that did not respond.
    missing: Vec<Missing>,
}

/// Whether the files of a node are in effect.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct NodeConfigState {
    /// The name of the node. `null` on a standalone broker.
    node: Option<String>,
    /// Why the last reload failed, or left out a bridge. `null` if it succeeded.
    error: Option<String>,
    /// The settings whose edits are not in effect, or the error in the edited files. `null` if there are no such edits.
    not_applied: Option<String>,
}

/// The nodes to ask.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PreviewQuery {
    /// Whether to ask only this node instead of all nodes.
    local: Option<bool>,
}

/// What a reload would do.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReloadPreviews {
    /// The result for each node that responded.
    nodes: Vec<ReloadPreview>,
    /// The nodes that did not respond.
    missing: Vec<Missing>,
}

pub(crate) async fn local_config_report(State(state): State<Arc<AdminState>>) -> Json<ConfigReport> {
    Json(state.node.config_report())
}

/// Compares the configurations of all nodes.
pub(crate) async fn compare_node_configs(State(state): State<Arc<AdminState>>) -> Json<ConfigDiff> {
    let (answers, missing) = parse_responses::<ConfigReport>(state.query_all_nodes("/peer/config").await);
    let reports: ConfigReportsByNode<'_> =
        answers.iter().map(|(node, report)| (node.as_deref().unwrap_or_default(), report)).collect();
    let differences = find_config_differences(&reports);
    let describe = |(node, ConfigReport { error, not_applied, .. })| NodeConfigState { node, error, not_applied };
    Json(ConfigDiff { differences, nodes: answers.into_iter().map(describe).collect(), missing })
}

pub(crate) async fn local_reload_preview(State(state): State<Arc<AdminState>>) -> ApiResult<ReloadPreview> {
    task::blocking("preview", move || Json(state.node.preview_reload()))
        .await
        .map_err(|error| ApiError::internal(&error))
}

/// Reports what a configuration reload would change, without applying it.
pub(crate) async fn preview_reload(
    State(state): State<Arc<AdminState>>,
    Query(PreviewQuery { local }): Query<PreviewQuery>,
) -> Json<ReloadPreviews> {
    let responses = state
        .query_each_node(|node| (node.this || local != Some(true)).then(|| "/peer/reload-preview".to_owned()), None);
    let (answers, missing) = parse_responses::<ReloadPreview>(responses.await);
    Json(ReloadPreviews {
        nodes: answers.into_iter().map(|(node, preview)| ReloadPreview { node, ..preview }).collect(),
        missing,
    })
}
