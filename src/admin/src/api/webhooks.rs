//! Endpoints for the webhooks that receive alert notifications.

use crate::diagnostics::alerts::{Severity, test_notification_alert};
use crate::diagnostics::notices::Notice;
use crate::diagnostics::webhook::{Format, Webhook};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::state::AdminState;
use crate::state::notifier::NotifierReport;
use crate::state::records::check_record_name;
use crate::state::webhook_delivery::WebhookAttempt;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode};
use nightjar_broker::inspect::{Page, Time};
use nightjar_sink::BodyExpression;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

const MAX_FIELD_BYTES: usize = 4_096;
/// A test must end before the API request times out.
const TEST_TIMEOUT: Duration = Duration::from_secs(25);

/// A webhook, without its secrets.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct WebhookView {
    /// The webhook's name.
    name: String,
    /// The URL, masked after the host.
    url: String,
    /// The format of the requests.
    format: Format,
    /// The lowest severity that is sent.
    severity: Severity,
    /// Whether the requests have an `Authorization` header.
    has_authorization: bool,
    /// Whether an expression builds the request body. The expression is not shown, because it may contain a key.
    has_body: bool,
    /// How many notifications were discarded since the nodes started, because the webhook rejected them.
    rejected: u64,
    /// When a request last succeeded. `null` if none has since the nodes started.
    last_sent_at: Option<Time>,
    /// Why the last request failed. `null` if it did not.
    last_error: Option<String>,
}

impl WebhookView {
    fn new(name: String, webhook: &Webhook, attempts: &[&WebhookAttempt]) -> Self {
        Self {
            name,
            url: webhook.masked_url(),
            format: webhook.format,
            severity: webhook.severity,
            has_authorization: webhook.authorization.is_some(),
            has_body: webhook.body.is_some(),
            rejected: attempts.iter().map(|attempt| attempt.rejected).sum(),
            last_sent_at: attempts.iter().filter_map(|attempt| attempt.last_sent_at).max(),
            last_error: attempts.iter().max_by_key(|attempt| attempt.at).and_then(|last| last.error.clone()),
        }
    }
}

/// Lists all webhooks, each with the result of the last request that any node sent to it.
pub(crate) async fn list_webhooks(State(state): State<Arc<AdminState>>) -> Json<Page<WebhookView>> {
    let mut by_node: Vec<_> = state.query_peer_notifiers().await.into_iter().map(|report| report.attempts).collect();
    by_node.push(state.notifications.lock().attempts.clone());
    let view = |(name, webhook): (String, Webhook)| {
        let attempts: Vec<_> = by_node.iter().filter_map(|attempts| attempts.get(&name)).collect();
        WebhookView::new(name, &webhook, &attempts)
    };
    Json(Page { items: state.handle.operator().records().list("").into_iter().map(view).collect(), next: None })
}

/// Creates or replaces a webhook.
pub(crate) async fn put_webhook(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(mut webhook): Json<Webhook>,
) -> ApiResult<WebhookView> {
    check_record_name(&name)?;
    webhook.url = webhook.url.trim().to_owned();
    webhook.authorization =
        webhook.authorization.map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    // Discard the URL check's own error. It quotes the URL, which is a secret and would reach the audit log.
    if webhook.url.len() > MAX_FIELD_BYTES || nightjar_auth::check_url(&webhook.url).is_err() {
        return Err(ApiError::invalid(
            "url: expected an http:// or https:// URL without spaces, a user name or a password; \
             put credentials into authorization",
        ));
    }
    let is_header =
        |value: &String| value.len() <= MAX_FIELD_BYTES && HeaderValue::from_bytes(value.as_bytes()).is_ok();
    if !webhook.authorization.iter().all(is_header) {
        return Err(ApiError::invalid("authorization: expected one line of up to 4,096 bytes, such as `Bearer TOKEN`"));
    }
    if webhook.body.as_ref().is_some_and(|body| body.len() > MAX_FIELD_BYTES) {
        return Err(ApiError::invalid("body: expected an expression of up to 4,096 bytes"));
    }
    BodyExpression::compile(webhook.body.as_deref()).map_err(ApiError::invalid)?;
    caller.audit_detail(webhook.masked_url());
    state.update_record(&name, |_| Ok(Some(webhook.clone()))).await?;
    Ok(Json(WebhookView::new(name, &webhook, &[])))
}

/// Removes a webhook.
pub(crate) async fn remove_webhook(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    state.remove_record::<Webhook>(&name).await.map(|()| StatusCode::NO_CONTENT)
}

/// The result of a test notification.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct WebhookTested {
    /// Why the request failed. `null` on success.
    error: Option<String>,
}

/// Sends a test notification from this node.
pub(crate) async fn send_test_notification(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<WebhookTested> {
    let webhook: Webhook =
        state.handle.operator().records().get(&name).ok_or_else(|| ApiError::not_found("webhook"))?;
    let alert = test_notification_alert(&name);
    let now = state.handle.now();
    let notice = Notice { key: "test".to_owned(), number: 1, at: now, began_at: now, alert, undelivered: [].into() };
    let error = match state.call_webhook(&name, &webhook, &notice, TEST_TIMEOUT).await {
        Ok(is_sent) => (!is_sent).then(|| "body: the result for the test is none, so nothing was sent".to_owned()),
        Err(error) => Some(error.why),
    };
    error.iter().for_each(|error| caller.audit_failure(error));
    Ok(Json(WebhookTested { error }))
}

/// A query with the hash of the requesting node's alert notifications, so that an identical list need not be sent.
#[derive(Deserialize)]
pub(crate) struct NoticesDigestQuery {
    digest: u64,
}

/// Returns this node's alert notifications and webhook results. Called by other nodes.
pub(crate) async fn local_notifier_report(
    State(state): State<Arc<AdminState>>,
    Query(NoticesDigestQuery { digest }): Query<NoticesDigestQuery>,
) -> Json<NotifierReport> {
    Json(state.notifier_report(digest))
}
