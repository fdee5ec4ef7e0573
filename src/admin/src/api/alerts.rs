//! The handlers for alerts.

use crate::diagnostics::cluster_alerts::{self, Report};
use crate::http::caller::Caller;
use crate::http::response::{ApiResult, Json};
use crate::state::AdminState;
use crate::state::alert_history::AlertOccurrence;
use crate::state::attention::Attention;
use axum::Extension;
use axum::extract::State;
use serde::Serialize;
use std::sync::Arc;

/// Returns the report that this node contributes to the cluster's alerts. Called by other nodes.
pub(crate) async fn local_alert_report(State(state): State<Arc<AdminState>>) -> Json<Report> {
    Json(state.own_alert_report())
}

/// Returns the alerts of the whole cluster. A peer node receives only this node's alerts.
pub(crate) async fn active_alerts(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Attention> {
    if !caller.is_peer() {
        return Json(state.observe_alerts().await);
    }
    let report = Report { bridges: Default::default(), ..state.own_alert_report() };
    Json(Attention::new(cluster_alerts::compute_cluster_alerts(&[report], &[], state.handle.now().0), 1, Vec::new()))
}

/// Returns the alerts of the whole cluster that this node has observed.
pub(crate) async fn alert_history(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Vec<AlertOccurrence>> {
    if !caller.is_peer() {
        state.observe_alerts().await;
    }
    Json(state.alert_history.lock().occurrences())
}

/// The result of acknowledging evictions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AcknowledgedEvictions {
    /// The number of dead letters that were evicted since the previous acknowledgement.
    messages: u64,
}

/// Ends the alert `dead_letters_evicted`.
pub(crate) async fn acknowledge_evictions(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> ApiResult<AcknowledgedEvictions> {
    let messages = state.handle.history().acknowledge_evictions().await?.map_or(0, |evictions| evictions.messages);
    caller.audit_detail(format!("messages: {messages}"));
    Ok(Json(AcknowledgedEvictions { messages }))
}
