//! Reads the audit log, newest entry first.

use crate::http::response::{ApiError, ApiResult, Json, PageQuery, Query, encode_cursor_text};
use crate::state::AdminState;
use axum::extract::State;
use nightjar_broker::inspect::{Page, Search};
use nightjar_broker::{AuditEntry, AuditLog};
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;

/// The number of audit entries that are read from the store at a time.
const ENTRIES_PER_READ: u64 = 256;
const MAX_EXAMINED_PER_REQUEST: usize = 20_000;
/// The number of recent audit log entries that `explain` searches for changes to the diagnosed client, user or topic.
const MAX_RECENT_CHANGES: u64 = 5_000;

/// Selects the entries that meet all given conditions.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AuditQuery {
    /// The exact name of the account, API key or user.
    account: Option<String>,
    /// Words that the action, target or address must contain, ignoring case.
    search: Option<String>,
}

/// Reads one of the audit logs backwards.
struct ReverseAuditReader {
    log: AuditLog,
    /// The exclusive upper bound of the sequence numbers that have not been returned yet.
    end_sequence: u64,
    chunk: Vec<(u64, AuditEntry)>,
}

impl ReverseAuditReader {
    async fn read_chunk_if_empty(&mut self, state: &AdminState) -> Result<(), ApiError> {
        let stored = state.handle.operator().audit_range(self.log);
        self.end_sequence = self.end_sequence.min(stored.end);
        if self.chunk.is_empty() && self.end_sequence > stored.start {
            let start = self.end_sequence.saturating_sub(ENTRIES_PER_READ).max(stored.start);
            self.chunk = state.handle.operator().read_audit(self.log, start..self.end_sequence).await?;
        }
        Ok(())
    }

    fn pop_newest(&mut self) -> Option<AuditEntry> {
        let (sequence, entry) = self.chunk.pop()?;
        self.end_sequence = sequence;
        Some(entry)
    }
}

/// Extra search words for an action. The log calls deletions `end` or `remove`, whereas commands and buttons say
/// `delete`.
fn search_synonyms(action: &str) -> &'static str {
    if ["end ", "remove "].iter().any(|verb| action.starts_with(verb)) { "delete remove" } else { "" }
}

/// Returns a page of the audit log.
pub(crate) async fn list_audit_entries(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<AuditQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Page<AuditEntry>> {
    let ends = page.cursor()?.map(|text| serde_json::from_str::<[u64; AuditLog::ALL.len()]>(&text)).transpose();
    let ends = ends.map_err(|_| ApiError::invalid("cursor: expected the value of next from the previous response"))?;
    let words = Search::new(query.search.as_deref().unwrap_or_default());
    let is_selected = |entry: &AuditEntry| {
        query.account.as_ref().is_none_or(|account| account.is_empty() || *account == entry.account)
            && words.matches(&[&entry.action, search_synonyms(&entry.action), &entry.target, &entry.address])
    };
    let mut items: Vec<AuditEntry> = Vec::new();
    if ends.is_none() {
        // Wait until this node has applied the latest commits: behind a load balancer, the caller's last change may
        // have been committed through another node.
        if state.handle.operator().can_store_admin_data() {
            let _ = state.handle.catch_up().await;
        }
        // Without a quorum, the latest entries are only in this node's outbox.
        items.extend(state.outbox.contents().audit.into_iter().rev().map(|(_, entry)| entry).filter(is_selected));
    }
    // These denials are stored only at the end of their period.
    let merged = if ends.is_none() { state.denials.lock().pending() } else { Vec::new() };
    items.extend(merged.into_iter().filter(is_selected));
    let readers = AuditLog::ALL.into_iter().zip(ends.unwrap_or([u64::MAX; AuditLog::ALL.len()]));
    let mut readers: Vec<ReverseAuditReader> =
        readers.map(|(log, end_sequence)| ReverseAuditReader { log, end_sequence, chunk: Vec::new() }).collect();
    for examined in 0.. {
        for reader in readers.iter_mut().filter(|reader| reader.chunk.is_empty()) {
            reader.read_chunk_if_empty(&state).await?;
        }
        if readers.iter().all(|reader| reader.chunk.is_empty()) {
            return Ok(Json(newest_first(items, None)));
        }
        if items.len() >= page.limit() || examined == MAX_EXAMINED_PER_REQUEST {
            break;
        }
        let newest = readers.iter_mut().max_by_key(|reader| reader.chunk.last().map(|(_, entry)| entry.at));
        // Skip duplicates. A node stores an entry twice if it lost contact with the cluster before it learned of the
        // first commit.
        let entry = newest.and_then(ReverseAuditReader::pop_newest).filter(is_selected);
        let entry = entry.filter(|entry| items.iter().all(|listed| listed.id != entry.id));
        items.extend(entry);
    }
    let ends: Vec<u64> = readers.iter().map(|reader| reader.end_sequence).collect();
    Ok(Json(newest_first(items, Some(encode_cursor_text(json!(ends).to_string())))))
}

fn newest_first(mut items: Vec<AuditEntry>, next: Option<String>) -> Page<AuditEntry> {
    items.sort_by_key(|entry| std::cmp::Reverse(entry.at));
    Page { items, next }
}

/// Returns the latest administrative changes from the audit log, oldest first.
pub(crate) async fn recent_admin_changes(state: &AdminState) -> Vec<AuditEntry> {
    let stored = state.handle.operator().audit_range(AuditLog::Changes);
    let start = stored.end.saturating_sub(MAX_RECENT_CHANGES).max(stored.start);
    // Ignore a read error, because the rest of a diagnosis is still useful.
    let entries = state.handle.operator().read_audit(AuditLog::Changes, start..stored.end).await.unwrap_or_default();
    entries.into_iter().map(|(_, entry)| entry).collect()
}
