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
/// The path that adds users from a CSV file.
pub(crate) const CSV_IMPORT_PATH: &str = "/api/v1/dynsec/csv";
/// The path that previews such a file.
pub(crate) const CSV_PREVIEW_PATH: &str = "/api/v1/dynsec/csv/preview";
/// The body limit of both, unless `admin.max_body` is higher. It fits a file of 4 MiB and generated passwords.
const MAX_CSV_IMPORT_BYTES: usize = 16 << 20;

/// The largest body of a request to `path`.
pub(crate) fn max_body_bytes(state: &AdminState, path: &str) -> usize {
    let configured = state.settings.load().max_body;
    match path {
        USERS_IMPORT_PATH | USERS_PREVIEW_PATH => configured.max(MAX_USERS_IMPORT_BYTES),
        CSV_IMPORT_PATH | CSV_PREVIEW_PATH => configured.max(MAX_CSV_IMPORT_BYTES),
        _ if is_public_path(state, path) => configured.min(MAX_PUBLIC_BODY_BYTES),
        _ => configured,
    }
}
