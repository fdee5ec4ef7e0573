//! Disk usage of the store, and its compaction.

use crate::access::Caller;
use crate::response::Json;
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use serde::Serialize;
use std::sync::Arc;

/// The disk usage of one node.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct StoreStatus {
    /// An estimate of the bytes in the database that are still needed.
    live_bytes: u64,
    /// Disk space of the database.
    allocated_bytes: u64,
    /// Disk space of the journal, including preallocated files.
    journal_allocated_bytes: u64,
    /// Whether a compaction is running or about to start.
    compacting: bool,
    /// Compactions completed since the start.
    compactions: u64,
    /// Why the most recent compaction failed; `null` if it did not.
    compaction_error: Option<String>,
}

pub(super) async fn status(State(state): State<Arc<AdminState>>) -> Json<StoreStatus> {
    let usage = state.handle.disk_usage();
    Json(StoreStatus {
        live_bytes: usage.live_bytes,
        allocated_bytes: usage.allocated_bytes,
        journal_allocated_bytes: usage.journal_allocated_bytes,
        compacting: usage.is_compacting,
        compactions: usage.compactions,
        compaction_error: usage.compaction_error,
    })
}

/// Does not wait for the result, because a compaction can take longer than a request may.
pub(super) async fn compact(state: State<Arc<AdminState>>, Extension(caller): Extension<Caller>) -> Json<StoreStatus> {
    caller.audit("compact store", "");
    state.handle.compact_store();
    status(state).await
}
