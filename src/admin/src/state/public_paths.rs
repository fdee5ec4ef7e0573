//! The paths that need no token.

use crate::state::AdminState;

/// The paths that probes, browsers and API clients need before they have a token. The OpenAPI document marks them as
/// public.
pub(crate) const PUBLIC_PATHS: &[&str] = &["/", "/livez", "/readyz", "/startupz", "/api/openapi.json", "/api/v1/login"];

pub(crate) fn is_public_path(state: &AdminState, path: &str) -> bool {
    PUBLIC_PATHS.contains(&path)
        || path.starts_with("/page/")
        || (path == "/metrics" && state.settings.load().open_metrics)
}
