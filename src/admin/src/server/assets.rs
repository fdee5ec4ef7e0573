//! Serves the dashboard.

use crate::http::response::ApiError;
use crate::page::{ASSETS, Asset};
use crate::state::AdminState;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use std::sync::Arc;

/// The page may only load files from this server, and may not be framed.
const DASHBOARD_SECURITY_POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; object-src 'none'";

/// Serves one dashboard file.
pub(crate) async fn serve_asset(State(state): State<Arc<AdminState>>, uri: Uri) -> Result<Response, ApiError> {
    let found = ASSETS.iter().find(|asset| asset.path == uri.path()).filter(|_| state.settings.load().page);
    let Asset { content_type, text, .. } = found.ok_or_else(|| ApiError::not_found("page"))?;
    let headers = [
        (header::CONTENT_TYPE, *content_type),
        (header::CONTENT_SECURITY_POLICY, DASHBOARD_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Browsers must not use cached files after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, *text).into_response())
}
