//! Delivers notices to one webhook, by the rules of HTTP sinks.
//!
//! The sink crate classifies each response, and the bridges' defaults supply the timeout and the backoff. A notice that
//! may have caused an error is *held* while later ones are tried. It is discarded only if the webhook accepts one.

use crate::diagnostics::alerts::{Alert, alert, shell_quote};
use crate::diagnostics::notices::Notice;
use crate::diagnostics::webhook::Webhook;
use crate::state::AdminState;
use axum::http::header::RETRY_AFTER;
use futures_util::future::BoxFuture;
use nightjar_base::{Tick, backoff_delay_ms, millis};
use nightjar_broker::inspect::Time;
use nightjar_config::Bridge;
use nightjar_platform::{entropy, net, task};
use nightjar_sink::{Rejection, WriteError, classify_status, quote_response};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// After this many requests in a row, each one waits for [`REQUEST_INTERVAL`], because chat services limit the rate.
const MAX_BURST_REQUESTS: usize = 5;
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How many rounds must fail before any error response, and not only a rejection, holds a notice.
const MIN_FAILURES_BEFORE_SEARCH: u32 = 2;

/// The time and result of the last request to a webhook.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WebhookAttempt {
    pub(crate) at: Time,
    pub(crate) last_sent_at: Option<Time>,
    pub(crate) error: Option<String>,
    /// How many notices this node has discarded because the webhook rejected them.
    #[serde(default)]
    pub(crate) rejected: u64,
}

/// The retry state of one webhook. A *round* tries its pending notices once.
pub(super) struct WebhookDelivery {
    pub(super) definition: (String, Webhook),
    round: Option<BoxFuture<'static, Result<(), WriteError>>>,
    failed_rounds: u32,
    retry_at: Tick,
    /// The time of the newest notice in the last round.
    newest_tried: Option<Time>,
    /// A notice may have caused the last failure, so a new notice does not wait for `retry_at`.
    suspects_notice: bool,
}

impl WebhookDelivery {
    pub(super) fn new(definition: (String, Webhook)) -> Self {
        Self {
            definition,
            round: None,
            failed_rounds: 0,
            retry_at: Tick::default(),
            newest_tried: None,
            suspects_notice: false,
        }
    }

    /// Starts a round if one is due.
    pub(super) fn start_round(&mut self, state: &Arc<AdminState>) {
        let pending: Vec<_> = state.notifications.lock().notices.undelivered(&self.definition.0).cloned().collect();
        let newest = pending.last().map(|notice| notice.at);
        let is_due = state.handle.operator().totals().0 >= self.retry_at
            || (self.suspects_notice && newest != self.newest_tried);
        if is_due && self.round.is_none() {
            let round = Round { state: Arc::clone(state), definition: self.definition.clone(), requests: 0 };
            self.round = Some(Box::pin(round.run(pending, self.failed_rounds)));
            self.newest_tried = newest;
        }
    }

    /// Completes the current round. If this call is cancelled, the next one continues the round.
    pub(super) async fn finish_round(&mut self, state: &AdminState) {
        let Some(round) = &mut self.round else { return };
        let result = round.await;
        self.round = None;
        let Err(error) = result else {
            (self.failed_rounds, self.retry_at) = Default::default();
            return;
        };
        let Bridge { retry_base, retry_cap, .. } = Bridge::default();
        let delay = backoff_delay_ms(millis(retry_base), millis(retry_cap), self.failed_rounds, entropy::u64());
        self.retry_at = state.handle.operator().totals().0.plus_millis(delay.max(error.retry_after.map_or(0, millis)));
        (self.failed_rounds, self.suspects_notice) = (self.failed_rounds.saturating_add(1), may_blame_notice(&error));
    }
}

fn may_blame_notice(error: &WriteError) -> bool {
    error.rejection.is_some() || (error.is_response && error.retry_after.is_none() && error.interruption.is_none())
}

struct Round {
    state: Arc<AdminState>,
    definition: (String, Webhook),
    requests: usize,
}

impl Round {
    async fn run(mut self, pending: Vec<Notice>, mut failed_rounds: u32) -> Result<(), WriteError> {
        let mut held: Vec<(&Notice, WriteError)> = Vec::new();
        for notice in &pending {
            // An error other than a rejection suggests an outage, whose end must not reorder the notices of one alert.
            if held.iter().any(|(earlier, error)| earlier.key == notice.key && error.rejection.is_none()) {
                continue;
            }
            let may_search = failed_rounds >= MIN_FAILURES_BEFORE_SEARCH && held.len() < failed_rounds as usize;
            match self.send(notice).await {
                Ok(false) => {}
                Ok(true) if held.is_empty() => failed_rounds = 0,
                // The later notices of a held alert were skipped, so only a new round keeps them in order.
                Ok(true) => return self.resolve_held(held, notice).await,
                Err(error) if error.rejection.is_some() || (may_search && may_blame_notice(&error)) => {
                    held.push((notice, error))
                }
                Err(error) => return Err(error),
            }
        }
        held.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Gives each held notice a last attempt, because the webhook may just have recovered.
    async fn resolve_held(&mut self, held: Vec<(&Notice, WriteError)>, accepted: &Notice) -> Result<(), WriteError> {
        // An earlier notice of the accepted alert would leave the receiver with an outdated state.
        let (outdated, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|(notice, _)| notice.key == accepted.key);
        outdated.iter().for_each(|(notice, error)| self.discard(notice, error));
        for (notice, _) in others {
            match self.send(notice).await {
                Err(error) if may_blame_notice(&error) => self.discard(notice, &error),
                result => drop(result?),
            }
        }
        Ok(())
    }

    async fn send(&mut self, notice: &Notice) -> Result<bool, WriteError> {
        self.requests += 1;
        if self.requests > MAX_BURST_REQUESTS {
            task::sleep(REQUEST_INTERVAL).await;
        }
        let (name, webhook) = &self.definition;
        let is_sent = self.state.call_webhook(name, webhook, notice, Bridge::default().ack_timeout).await?;
        self.state.notifications.lock().notices.mark_delivered(notice, name);
        Ok(is_sent)
    }

    fn discard(&self, notice: &Notice, error: &WriteError) {
        let (webhook, mut notifications) = (&self.definition.0, self.state.notifications.lock());
        tracing::warn!(webhook, kind = notice.alert.kind, error = error.why, "discarded a rejected alert notification");
        notifications.notices.mark_delivered(notice, webhook);
        notifications.attempts.entry(webhook.clone()).and_modify(|attempt| attempt.rejected += 1);
    }
}

impl AdminState {
    pub(super) fn sender_name(&self) -> String {
        self.handle.operator().own_node().unwrap_or_else(net::hostname)
    }

    /// Sends one notice to a webhook, and records the result. Returns false if the webhook's `body` skips the notice.
    pub(crate) async fn call_webhook(
        &self,
        name: &str,
        webhook: &Webhook,
        notice: &Notice,
        timeout: Duration,
    ) -> Result<bool, WriteError> {
        let result = self.post_notice(webhook, notice, timeout).await;
        if result == Ok(false) {
            return result;
        }
        let (at, error) = (self.handle.now(), result.as_ref().err().map(|error| error.why.clone()));
        let attempts = &mut self.notifications.lock().attempts;
        let attempt = attempts.entry(name.to_owned()).or_insert(WebhookAttempt {
            at,
            last_sent_at: None,
            error: None,
            rejected: 0,
        });
        if error.is_none() {
            attempt.last_sent_at = Some(at);
        } else if attempt.error != error {
            tracing::warn!(webhook = name, url = webhook.masked_url(), error, "cannot send an alert notification");
        }
        (attempt.at, attempt.error) = (at, error);
        result
    }

    async fn post_notice(&self, webhook: &Webhook, notice: &Notice, timeout: Duration) -> Result<bool, WriteError> {
        let request = webhook.build_request(notice, &self.sender_name()).map_err(|why| {
            let mut error = WriteError::retry(why);
            error.rejection = Some(Rejection::Ambiguous);
            error
        });
        let Some((headers, body)) = request? else { return Ok(false) };
        let url = webhook.url.clone();
        // Unlike the sinks' HTTP client, this one uses the proxy in the environment.
        let post = task::blocking("webhook", move || nightjar_auth::post(&url, &headers, &body, timeout));
        let response = post.await.unwrap_or_else(|error| Err(error.to_string())).map_err(WriteError::retry)?;
        let status = response.status().as_u16();
        let advice = match status {
            200..=299 => return Ok(true),
            300..=399 => ": redirects are not followed; use the final URL",
            400 | 415 | 422 => ": check the format",
            401 | 403 | 404 | 410 => ": check the URL and the authorization",
            _ => "",
        };
        let quoted = quote_response(response.body(), webhook.secrets());
        let why = format!("status {status}{advice}{}{quoted}", if quoted.is_empty() { "" } else { ": " });
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        // A discarded notice has no dead letter, so an overloaded receiver must never make one look bad.
        Err(classify_status(status, retry_after.or((status == 503).then_some("0")), why, self.handle.now().0))
    }

    /// An alert for each webhook to which this node cannot deliver the pending notices.
    pub(super) fn webhook_alerts(&self, node: Option<&str>) -> Vec<Alert> {
        let notifications = self.notifications.lock();
        let failing = |(name, attempt): (&String, &WebhookAttempt)| {
            let error = attempt.error.as_ref().filter(|_| notifications.is_notifier)?;
            let oldest = notifications.notices.undelivered(name).next()?;
            let text = format!("The webhook {name} does not receive its notifications: {error}.");
            let found = alert("webhook_failing", text, "Repair the receiver, or correct the webhook.");
            let command = format!("nightjar ctl alerts webhook test {}", shell_quote(name));
            Some(found.subject(name).since(oldest.at).link("#/notifications").at_node(node).command(command))
        };
        notifications.attempts.iter().filter_map(failing).collect()
    }
}
