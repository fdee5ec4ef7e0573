//! The size limits of request bodies.

use crate::http::response::ApiError;
use crate::state::AdminState;
use crate::state::public_paths::is_public_path;
use axum::http::StatusCode;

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

/// A body is in memory twice while it is parsed.
pub(crate) const BODY_COPIES: usize = 2;

/// The memory that an import or its preview may still use.
pub(crate) struct ImportMemory(usize);

impl ImportMemory {
    pub(crate) fn new(state: &AdminState) -> Self {
        Self(usize::try_from(state.handle.operator().memory_watermark() / 2).unwrap_or(usize::MAX))
    }

    /// Counts `bytes` before they are allocated.
    pub(crate) fn charge(&mut self, bytes: usize) -> Result<(), ApiError> {
        let why = "the import needs more than half of limits.memory_high_watermark: give the broker more memory, or \
                   import fewer users";
        self.0 = self.0.checked_sub(bytes).ok_or_else(|| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, why))?;
        Ok(())
    }
}

/// The largest body of a request to `path`.
pub(crate) fn max_body_bytes(state: &AdminState, path: &str) -> usize {
    let configured = state.settings.load().max_body;
    let affordable = || ImportMemory::new(state).0 / BODY_COPIES;
    match path {
        USERS_IMPORT_PATH | USERS_PREVIEW_PATH => configured.max(MAX_USERS_IMPORT_BYTES.min(affordable())),
        CSV_IMPORT_PATH | CSV_PREVIEW_PATH => configured.max(MAX_CSV_IMPORT_BYTES.min(affordable())),
        _ if is_public_path(state, path) => configured.min(MAX_PUBLIC_BODY_BYTES),
        _ => configured,
    }
}
