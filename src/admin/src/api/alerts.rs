//! The handlers for alerts.

use crate::diagnostics::cluster_alerts::{self, Report};
use crate::http::caller::Caller;
use crate::http::response::Json;
use crate::state::AdminState;
use crate::state::attention::{Attention, FULL_TIMEOUT};
use axum::Extension;
use axum::extract::State;
use std::sync::Arc;

/// Returns this node's report to another node.
pub(crate) async fn report(State(state): State<Arc<AdminState>>) -> Json<Report> {
    Json(state.own_report())
}

/// Returns the alerts of the whole cluster. A peer node receives only this node's alerts.
pub(crate) async fn attention(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Attention> {
    if !caller.is_peer() {
        return Json(state.attention(FULL_TIMEOUT).await);
    }
    let report = Report { bridges: Default::default(), ..state.own_report() };
    Json(Attention::new(cluster_alerts::alerts(&[report], &[], state.handle.now().0), 1, Vec::new()))
}
