//! The size limits of request bodies.

use crate::state::AdminState;
use crate::state::public_paths::is_public_path;

/// The largest body on a path that needs no token.
const MAX_PUBLIC_BODY_BYTES: usize = 8 << 10;
/// The path that imports mosquitto's `dynamic-security.json`.
pub(crate) const USERS_IMPORT_PATH: &str = "/api/v1/dynsec/file";
/// The body limit of an import, unless `admin.max_body` is higher. It fits half a million users.
const MAX_USERS_IMPORT_BYTES: usize = 128 << 20;
/// The path that previews an import of `dynamic-security.json`. It has the same body limit as [`USERS_IMPORT_PATH`].
pub(crate) const USERS_PREVIEW_PATH: &str = "/api/v1/dynsec/preview";

/// The largest body of a request to `path`.
pub(crate) fn max_body_bytes(state: &AdminState, path: &str) -> usize {
    let configured = state.settings.load().max_body;
    match path {
        USERS_IMPORT_PATH | USERS_PREVIEW_PATH => configured.max(MAX_USERS_IMPORT_BYTES),
        _ if is_public_path(state, path) => configured.min(MAX_PUBLIC_BODY_BYTES),
        _ => configured,
    }
}
