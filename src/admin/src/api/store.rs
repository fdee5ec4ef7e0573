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
    /// Whether the disk is short of space. Streams and dead letters stop growing while that holds on most nodes.
    is_disk_short: bool,
    /// The stored size of the messages in streams, after compression.
    stream_bytes: u64,
    /// The size of the dead letters, in bytes.
    dead_letter_bytes: u64,
    /// The size of the backup directory if it is on the data disk, in bytes.
    backup_bytes: u64,
    /// The disk space used by quarantined data, in bytes.
    quarantine_bytes: u64,
    /// The disk space used by other programs, in bytes.
    other_bytes: u64,
    /// Why the configured budgets cannot fit the disk. `null` if they fit.
    budget_warning: Option<String>,
}

pub(crate) async fn store_status(State(state): State<Arc<AdminState>>) -> Json<StoreStatus> {
    let (usage, space) = (state.handle.operator().disk_usage(), state.space_usage());
    Json(StoreStatus {
        live_bytes: usage.live_bytes,
        allocated_bytes: usage.allocated_bytes,
        journal_allocated_bytes: usage.journal_allocated_bytes,
        compacting: usage.is_compacting,
        compactions: usage.compactions,
        compaction_error: usage.compaction_error,
        is_disk_short: state.handle.operator().is_disk_short(),
        stream_bytes: space.streams,
        dead_letter_bytes: space.dead_letters,
        backup_bytes: space.backups,
        quarantine_bytes: space.quarantine,
        other_bytes: space.other_files,
        budget_warning: state.node.disk_budget_warning(),
    })
}

/// Starts a compaction. Does not wait for the result, because a compaction can outlast the request timeout.
pub(crate) async fn start_compaction(state: State<Arc<AdminState>>) -> Json<StoreStatus> {
    state.handle.operator().compact_store();
    store_status(state).await
}
