//! Sends alert notifications: a log line, an MQTT message, and a request to each webhook.
//!
//! One node sends the notifications for all nodes that it can reach. Webhooks are called directly and not through a
//! queue, so that they can also report a lost quorum or a full disk.

use crate::diagnostics::alerts::Alert;
use crate::diagnostics::notices::{AlertObservation, Notice, Notices, PendingAlertChanges};
use crate::diagnostics::webhook::Webhook;
use crate::state::AdminState;
use crate::state::peers::parse_responses;
use futures_util::future::join_all;
use nightjar_base::Tick;
use nightjar_broker::inspect::Time;
use nightjar_broker::internal::{Feature, StoredRecord};
use nightjar_platform::{net, task};
use nightjar_telemetry::{AUDIT, escape_whole};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// A failing webhook is retried after a time that doubles up to this many milliseconds.
const MAX_RETRY_DELAY_MS: u64 = 60_000;
/// One check sends at most this many notices to a webhook, because chat services limit the rate.
const MAX_NOTICES_PER_CHECK: usize = 5;
/// If notices from an earlier run were found on disk, no alert is announced as cleared for this many milliseconds after
/// startup, because the alert may not have been detected again yet.
const STARTUP_GRACE_MS: u64 = 60_000;
/// The destination name under which a notice is published over MQTT. No webhook can have this name.
const MQTT_DESTINATION: &str = "$mqtt";

impl StoredRecord for Webhook {
    const KEY_PREFIX: &'static str = "alert-webhook/";
    const KIND_NAME: &'static str = "webhook";
    const FEATURE: Feature = Feature::AdminData;
    const MAX_RECORDS: usize = 16;
}

/// The time and result of the last request to a webhook.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WebhookAttempt {
    pub(crate) at: Time,
    pub(crate) last_sent_at: Option<Time>,
    pub(crate) error: Option<String>,
}

/// A node's notices, and its last request to each webhook.
#[derive(Default)]
pub(crate) struct Notifications {
    pub(crate) notices: Notices,
    pub(crate) attempts: BTreeMap<String, WebhookAttempt>,
}

/// A node's notification state, as it is sent to other nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct NotifierReport {
    /// The node's priority for sending notifications: whether it lacks a quorum, then its ID. The node with the lowest
    /// rank sends them. Nodes with a quorum come first, because only they can publish MQTT messages.
    rank: (bool, String),
    /// The node's notices, or `None` if the requesting node's digest shows that it already has the same ones.
    notices: Option<Notices>,
    pub(crate) attempts: BTreeMap<String, WebhookAttempt>,
}

/// By name: each failing webhook's definition, its retry delay in milliseconds, and the time of its next attempt. A
/// webhook whose definition changes is retried at once.
type WebhookBackoffs = BTreeMap<String, (Webhook, u64, Tick)>;

impl AdminState {
    pub(crate) fn notifier_report(&self, known_digest: u64) -> NotifierReport {
        let rank = self.node.cluster().map(|cluster| (!cluster.has_quorum, cluster.node)).unwrap_or_default();
        let Notifications { notices, attempts } = &*self.notifications.lock();
        let notices = (notices.digest() != known_digest).then(|| notices.clone());
        NotifierReport { rank, notices, attempts: attempts.clone() }
    }

    /// Fetches the notification state of the other nodes. Nodes that do not respond or lack this feature are skipped.
    pub(crate) async fn query_peer_notifiers(self: &Arc<Self>) -> Vec<NotifierReport> {
        let path = format!("/peer/notifier?digest={}", self.notifications.lock().notices.digest());
        let (reports, _) = parse_responses(self.query_each_node(|node| (!node.this).then(|| path.clone()), None).await);
        reports.into_iter().map(|(_, report)| report).collect()
    }

    fn sender_name(&self) -> String {
        self.handle.own_node().unwrap_or_else(net::hostname)
    }

    /// Sends one notice to a webhook, and records the result.
    pub(crate) async fn call_webhook(&self, name: &str, webhook: &Webhook, notice: &Notice) -> Result<(), String> {
        let (headers, body) = webhook.build_request(notice, &self.sender_name());
        let url = webhook.url.clone();
        let post = move || nightjar_auth::internal::post(&url, &headers, &body, WEBHOOK_TIMEOUT);
        let result = match task::blocking("webhook", post).await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(200..=299) => Ok(()),
            Ok(status @ 300..=399) => Err(format!("status {status}: redirects are not followed; use the final URL")),
            Ok(status @ (400 | 415 | 422)) => Err(format!("status {status}: check the format")),
            Ok(status @ (401 | 403 | 404 | 410)) => {
                Err(format!("status {status}: check the URL and the authorization"))
            }
            Ok(status) => Err(format!("status {status}")),
            Err(error) => Err(error),
        };
        let at = self.handle.now();
        let attempts = &mut self.notifications.lock().attempts;
        let previous = attempts.remove(name);
        let error = result.clone().err();
        if error.is_some() && previous.as_ref().is_none_or(|previous| previous.error != error) {
            tracing::warn!(webhook = name, url = webhook.masked_url(), error, "cannot send an alert notification");
        }
        let last_sent_at = if result.is_ok() { Some(at) } else { previous.and_then(|previous| previous.last_sent_at) };
        attempts.insert(name.to_owned(), WebhookAttempt { at, last_sent_at, error });
        result
    }

    /// Sends a webhook its pending notices in order. Returns false if a request failed.
    async fn deliver_to_webhook(&self, name: &str, webhook: &Webhook) -> bool {
        for _ in 0..MAX_NOTICES_PER_CHECK {
            let Some(notice) = self.notifications.lock().notices.next_undelivered(name) else { break };
            if self.call_webhook(name, webhook, &notice).await.is_err() {
                return false;
            }
            self.notifications.lock().notices.mark_delivered(&notice, name);
        }
        true
    }

    async fn deliver_pending_notices(&self, webhooks: &[(String, Webhook)], backoffs: &mut WebhookBackoffs) {
        let sender = self.sender_name();
        loop {
            let Some(notice) = self.notifications.lock().notices.next_undelivered(MQTT_DESTINATION) else { break };
            if !self.handle.publish_alert(&notice.alert.kind, &notice.to_event(&sender).to_string()) {
                break;
            }
            self.notifications.lock().notices.mark_delivered(&notice, MQTT_DESTINATION);
        }
        let now = self.handle.totals().0;
        backoffs
            .retain(|name, (failed, ..)| webhooks.iter().any(|(other, webhook)| other == name && webhook == failed));
        let due: Vec<_> =
            webhooks.iter().filter(|(name, _)| backoffs.get(name).is_none_or(|(.., at)| *at <= now)).collect();
        let results = join_all(due.iter().map(|(name, webhook)| self.deliver_to_webhook(name, webhook))).await;
        for ((name, webhook), has_succeeded) in due.into_iter().zip(results) {
            let delay = backoffs.remove(name).map_or(4_000, |(_, delay, _)| (2 * delay).min(MAX_RETRY_DELAY_MS));
            if !has_succeeded {
                backoffs.insert(name.clone(), (webhook.clone(), delay, now.plus_millis(delay)));
            }
        }
    }

    /// Compares the current alerts with the latest notices, and adds and logs a notice for each alert that has begun or
    /// cleared.
    async fn add_notices(self: &Arc<Self>, webhooks: &[(String, Webhook)], debounce: &mut PendingAlertChanges) {
        let attention = self.observe_alerts().await;
        let tick = self.handle.totals().0;
        let may_clear = tick.since(self.started_tick) >= STARTUP_GRACE_MS || !self.has_earlier_notices;
        let observation = AlertObservation {
            alerts: &attention.alerts,
            missing: &attention.missing,
            may_clear,
            is_restarting: self.handle.is_stopping() || self.node.listeners().is_empty(),
            tick,
            now: self.handle.now(),
        };
        let destinations = |alert: &Alert| -> BTreeSet<String> {
            let interested = webhooks.iter().filter(|(_, webhook)| alert.severity <= webhook.severity);
            interested.map(|(name, _)| name.clone()).chain([MQTT_DESTINATION.to_owned()]).collect()
        };
        let added = self.notifications.lock().notices.observe(debounce, &observation, destinations);
        for notice in added {
            let Alert { kind, node, text, severity, .. } = &notice.alert;
            let (severity, text) = (serde_json::json!(severity), escape_whole(text));
            match notice.announces_start() {
                true => tracing::warn!(target: AUDIT, %kind, severity = severity.as_str(), node, %text, "alert began"),
                false => {
                    tracing::info!(target: AUDIT, %kind, severity = severity.as_str(), node, %text, "alert cleared")
                }
            }
        }
    }
}

pub(crate) async fn run(state: Arc<AdminState>) {
    let mut debounce = PendingAlertChanges::default();
    let mut backoffs = WebhookBackoffs::new();
    let mut saved = state.notifications.lock().notices.digest();
    loop {
        task::sleep(ALERT_CHECK_INTERVAL).await;
        let others = state.query_peer_notifiers().await;
        let own_rank = state.notifier_report(saved).rank;
        let is_notifier = others.iter().all(|other| own_rank < other.rank);
        others
            .into_iter()
            .flat_map(|other| other.notices)
            .for_each(|other| state.notifications.lock().notices.merge(other));
        let webhooks = state.handle.records::<Webhook>().list("");
        let exists = |name: &str| name == MQTT_DESTINATION || webhooks.iter().any(|(known, _)| known == name);
        if is_notifier {
            state.add_notices(&webhooks, &mut debounce).await;
            state.deliver_pending_notices(&webhooks, &mut backoffs).await;
        } else {
            debounce = PendingAlertChanges::default();
        }
        let digest = {
            let Notifications { notices, attempts } = &mut *state.notifications.lock();
            attempts.retain(|name, _| exists(name));
            // Forget removed webhooks only with a quorum. Without one, this node may not know of a newly added webhook.
            if is_notifier && state.handle.can_store_admin_data() {
                notices.retain_destinations(exists);
            }
            let discarded = notices.prune(state.handle.now());
            if discarded > 0 && is_notifier {
                tracing::warn!(discarded, "gave up on alert notifications: see `nightjar ctl alerts webhook`");
            }
            notices.digest()
        };
        if std::mem::replace(&mut saved, digest) != digest {
            let write = state.notices_file.write(|| Some(state.notifications.lock().notices.clone()));
            // A stalled disk must not delay the next notification.
            let _ = task::timeout(ALERT_CHECK_INTERVAL, write).await;
        }
    }
}
