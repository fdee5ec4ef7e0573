//! Liveness, readiness and startup probes. They have no side effects.

use crate::diagnostics::alerts::public_headline;
use crate::http::response::Json;
use crate::model::ListenerStatus;
use crate::state::AdminState;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use nightjar_broker::Handle;
use nightjar_cluster::Status;
use nightjar_store::Health;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long the readiness probe waits for other nodes' alerts. It is short, because the alerts affect only the summary
/// text, and probes usually time out after a second.
const PEER_ALERTS_TIMEOUT: Duration = Duration::from_millis(250);

/// The result of one health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Check {
    /// The name of the check, such as `store` or `listeners`.
    pub(crate) name: String,
    /// Whether the check passed.
    pub(crate) ok: bool,
    /// The cause of the failure, or the current state if the check passed.
    pub(crate) detail: String,
    /// Present and `true` if the check passed despite a partial failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    degraded: bool,
}

/// The result of a health probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Checked"))]
pub(crate) struct HealthReport {
    /// Whether all checks passed.
    pub(crate) ok: bool,
    /// The results of the individual checks.
    pub(crate) checks: Vec<Check>,
    /// A one-line summary of the active alerts, without client or node names. Present only in `/readyz`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) attention: Option<String>,
}

impl Check {
    fn new(name: &str, failure: Option<String>, success_detail: impl Into<String>) -> Self {
        Self {
            name: name.to_owned(),
            ok: failure.is_none(),
            detail: failure.unwrap_or_else(|| success_detail.into()),
            degraded: false,
        }
    }
}

impl HealthReport {
    fn new(checks: Vec<Check>) -> Self {
        Self { ok: checks.iter().all(|check| check.ok), checks, attention: None }
    }
}

impl IntoResponse for HealthReport {
    fn into_response(self) -> Response {
        let status = if self.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, Json(self)).into_response()
    }
}

/// Checks whether this node can serve clients.
pub(crate) fn check_readiness(handle: &Handle, listeners: &[ListenerStatus], cluster: Option<&Status>) -> HealthReport {
    let blocked_detail = match handle.operator().lacks_disk_space() {
        true => "the disk is nearly full, so publishers wait",
        false => "storage cannot keep up, so publishers are under backpressure",
    };
    let is_blocked = handle.operator().holds_publishers_back();
    let failure = match handle.operator().health() {
        // Backpressure fails the check only while another node accepts publishers. If no node were ready, the consumers
        // that would free the space could not connect through a load balancer.
        Health::Writable if is_blocked && handle.operator().others_accept_publishers() => {
            Some(blocked_detail.to_owned())
        }
        Health::Writable => None,
        Health::Stalled { why, .. } => Some(format!("temporarily unwritable: {why}")),
        Health::Failed { why } => Some(format!("failed: {why}")),
    };
    let no_listeners = listeners.is_empty().then(|| "no listener is open".to_owned());
    let now = handle.now();
    let expired: Vec<&str> = listeners
        .iter()
        .filter(|listener| listener.certificate_expires.is_some_and(|until| until <= now))
        .map(|listener| listener.name.as_str())
        .collect();
    let named = format!("expired: {}", expired.join(", "));
    // The node stays ready while any listener is usable.
    let all_expired = (!expired.is_empty() && expired.len() == listeners.len()).then(|| named.clone());
    let degraded = !expired.is_empty() && all_expired.is_none();
    let certificates = if expired.is_empty() { "no certificate has expired".to_owned() } else { named };
    let mut checks = vec![
        Check {
            degraded: is_blocked && failure.is_none(),
            ..Check::new("store", failure, if is_blocked { blocked_detail } else { "writable" })
        },
        Check::new("listeners", no_listeners, format!("{} open", listeners.len())),
        Check { degraded, ..Check::new("certificates", all_expired, certificates) },
        Check::new(
            "running",
            handle.operator().is_stopping().then(|| "the broker is shutting down".to_owned()),
            "not shutting down",
        ),
    ];
    // Only cluster nodes have this check.
    checks.extend(cluster.map(|cluster| Check::new("cluster", cluster.unready_or_short(), "can acknowledge messages")));
    HealthReport::new(checks)
}

/// Checks that the event loops, which serve the clients, are running.
fn event_loop_check(state: &AdminState) -> Check {
    let stuck =
        (!state.node.loops_run()).then(|| "an event loop is stalled, so clients are not being served".to_owned());
    Check::new("loops", stuck, "all event loops are running")
}

/// The liveness probe. The process should be restarted if this request fails or times out.
pub(crate) async fn livez(State(state): State<Arc<AdminState>>) -> HealthReport {
    HealthReport::new(vec![Check::new("process", None, "responding"), event_loop_check(&state)])
}

/// The readiness probe. Clients should be sent to other nodes if this request fails.
pub(crate) async fn readyz(State(state): State<Arc<AdminState>>) -> HealthReport {
    let attention = state.collect_active_alerts(PEER_ALERTS_TIMEOUT).await;
    let mut report = check_readiness(&state.handle, &state.node.listeners(), state.node.cluster().as_ref());
    report.checks.push(event_loop_check(&state));
    HealthReport { attention: Some(public_headline(&attention.alerts)), ..HealthReport::new(report.checks) }
}

/// The startup probe. It checks only the listeners, because the admin API opens after the store is recovered.
pub(crate) async fn startupz(State(state): State<Arc<AdminState>>) -> HealthReport {
    let listeners = state.node.listeners();
    let closed = listeners.is_empty().then(|| "no listener is open yet".to_owned());
    HealthReport::new(vec![Check::new("listeners", closed, format!("{} open", listeners.len()))])
}
