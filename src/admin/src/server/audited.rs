//! Writes an audit entry for each request that changes something or is denied. The name of the entry's action comes
//! from the table of operations.

use crate::http::caller::{AuditNotes, Caller};
use crate::http::response::{ApiError, ErrorBody, NameQuery};
use crate::server::forward::node_query_parameter;
use crate::server::operations::Requirement;
use crate::state::AdminState;
use axum::RequestExt as _;
use axum::extract::{Query, RawPathParams, Request};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use nightjar_broker::{AuditEntry, AuditLog, AuditResult};
use nightjar_platform::task;
use std::sync::Arc;

/// The audit action of `POST /api/v1/publish`. Programs publish often, so the response does not wait until the audit
/// entry is durable.
pub(super) const PUBLISH_ACTION: &str = "publish";

/// The first path parameter, which the audit log records as the request's target. The placeholder `-` stands for the
/// query parameter `name`.
async fn audit_target_from_path(request: &mut Request) -> String {
    let parameters = request.extract_parts::<RawPathParams>().await;
    let first = parameters.ok().and_then(|all| Some(all.iter().next()?.1.to_owned())).unwrap_or_default();
    let name = Query::<NameQuery>::try_from_uri(request.uri()).ok().and_then(|query| query.0.name);
    name.filter(|_| first == "-").unwrap_or(first)
}

/// Records and rejects a request that the caller's role does not allow.
pub(super) async fn deny_and_audit(
    state: &AdminState,
    caller: &Caller,
    requirement: Requirement,
    mut request: Request,
    error: ApiError,
) -> Response {
    let target = match requirement.action {
        Some(_) => audit_target_from_path(&mut request).await,
        None => format!("{} {}", request.method(), request.uri().path()),
    };
    let entry = state.new_audit_entry(caller, requirement.action.unwrap_or("request"));
    let detail = Some(error.text().to_owned());
    state.audit(AuditLog::Denials, AuditEntry { target, result: AuditResult::Denied, detail, ..entry }, Some(caller));
    error.into_response()
}

/// Runs a request and writes its audit entries. Except for `PUBLISH_ACTION`, the response is returned only after
/// `AdminState::flush_outbox` has waited for the entries to become durable.
pub(super) async fn run_and_audit(
    state: &Arc<AdminState>,
    caller: &Caller,
    action: &'static str,
    mut request: Request,
    next: Next,
) -> Response {
    let (state, caller) = (Arc::clone(state), caller.clone());
    // Use a separate task, because a caller could otherwise avoid the audit entry by disconnecting.
    let recorded = task::spawn_isolated(async move {
        let (target, node) = (audit_target_from_path(&mut request).await, node_query_parameter(request.uri()));
        let response = next.run(request).await;
        let mut notes = std::mem::take(&mut *caller.notes.lock());
        notes.target.get_or_insert(target);
        notes.detail = notes.detail.or(node.map(|node| format!("on node {node}")));
        for entry in build_audit_entries(&state, &caller, action, notes, &response) {
            let log = match entry.result {
                AuditResult::Denied => AuditLog::Denials,
                _ if action == PUBLISH_ACTION => AuditLog::Publishes,
                _ => AuditLog::Changes,
            };
            state.audit(log, entry, Some(&caller));
        }
        if action != PUBLISH_ACTION {
            state.flush_outbox().await;
        }
        response
    });
    recorded.await.unwrap_or_else(|error| ApiError::internal(&error).into_response())
}

fn build_audit_entries(
    state: &AdminState,
    caller: &Caller,
    action: &str,
    notes: AuditNotes,
    response: &Response,
) -> Vec<AuditEntry> {
    let status = response.status();
    let error = response.extensions().get::<ErrorBody>();
    let result = match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => AuditResult::Denied,
        // A node of an older release does not set `outcome_unknown`.
        StatusCode::GATEWAY_TIMEOUT => AuditResult::Unknown,
        _ if status.as_u16() >= 400 => AuditResult::of_failure(error.is_some_and(|error| error.outcome_unknown)),
        _ => notes.failure.unwrap_or(AuditResult::Ok),
    };
    if let Some(parts) = notes.parts {
        let entry = |(action, target, result, detail)| AuditEntry {
            target,
            result,
            detail,
            ..state.new_audit_entry(caller, action)
        };
        return parts.into_iter().map(entry).collect();
    }
    let error = error.map(|body| body.error.clone());
    let error = error.or_else(|| (status.as_u16() >= 400).then(|| format!("status {status}")));
    let details: Vec<String> = notes.detail.into_iter().chain(error).filter(|text| !text.is_empty()).collect();
    let detail = (!details.is_empty()).then(|| details.join(": "));
    vec![AuditEntry {
        target: notes.target.unwrap_or_default(),
        result,
        detail,
        ..state.new_audit_entry(caller, action)
    }]
}
