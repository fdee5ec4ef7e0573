//! Endpoints that show and finalize an upgrade.

use crate::http::response::{ApiError, ApiResult, Json};
use crate::model::upgrade::{FinalizeError, UpgradeStatus};
use crate::state::AdminState;
use axum::extract::State;
use axum::http::StatusCode;
use std::sync::Arc;

pub(crate) async fn upgrade_status(State(state): State<Arc<AdminState>>) -> ApiResult<UpgradeStatus> {
    Ok(Json(state.node.upgrade_status()))
}

pub(crate) async fn finalize_upgrade(state: State<Arc<AdminState>>) -> ApiResult<UpgradeStatus> {
    state.node.finalize_upgrade().await.map_err(|error| match error {
        FinalizeError::Blocked(reasons) => ApiError::new(
            StatusCode::CONFLICT,
            format!("the upgrade was not finalized: {}. All nodes must be healthy and upgraded", reasons.join("; ")),
        ),
        FinalizeError::Unconfirmed => ApiError::new(
            StatusCode::GATEWAY_TIMEOUT,
            "the finalization was not confirmed in time, but may still take effect: see `nightjar ctl upgrade status`",
        ),
    })?;
    upgrade_status(state).await
}
