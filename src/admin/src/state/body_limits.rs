//! The size limits of request bodies.

use crate::state::AdminState;
use crate::state::public_paths::is_public;

/// The largest body on a path that needs no token.
const MAX_PUBLIC_BODY: usize = 8 << 10;
/// The path that imports mosquitto's `dynamic-security.json`, and its minimum body limit, which fits half a million
/// users.
pub(crate) const USERS_FILE: &str = "/api/v1/dynsec/file";
const MAX_USERS_FILE: usize = 128 << 20;
/// The preview of an import takes the same body.
pub(crate) const USERS_PREVIEW: &str = "/api/v1/dynsec/preview";

/// The largest body of a request to `path`.
pub(crate) fn max_body(state: &AdminState, path: &str) -> usize {
    let configured = state.settings.load().max_body;
    match path {
        USERS_FILE | USERS_PREVIEW => configured.max(MAX_USERS_FILE),
        _ if is_public(state, path) => configured.min(MAX_PUBLIC_BODY),
        _ => configured,
    }
}
