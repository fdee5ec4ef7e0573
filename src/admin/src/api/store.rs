//! Endpoints for the store's disk usage and compaction.

use crate::http::response::Json;
use crate::state::AdminState;
use axum::extract::State;
use serde::Serialize;
use std::sync::Arc;

/// The disk usage of one node.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StoreStatus {
    /// The estimated size of the live data in the database, in bytes.
    live_bytes: u64,
    /// The disk space used by the database, in bytes.
    allocated_bytes: u64,
    /// The disk space used by the journal, including preallocated files, in bytes.
    journal_allocated_bytes: u64,
    /// Whether a compaction is running or about to start.
    compacting: bool,
    /// The number of compactions completed since startup.
    compactions: u64,
    /// Why the most recent compaction failed. `null` if it succeeded or none has run.
    compaction_error: Option<String>,
}

pub(crate) async fn store_status(State(state): State<Arc<AdminState>>) -> Json<StoreStatus> {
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

/// Starts a compaction. Does not wait for the result, because a compaction can outlast the request timeout.
pub(crate) async fn start_compaction(state: State<Arc<AdminState>>) -> Json<StoreStatus> {
    state.handle.compact_store();
    store_status(state).await
}
