//! Sends alert notifications: a log line, an MQTT message, and a request to each webhook.
//!
//! One node sends the notifications for all nodes that it can reach. Webhooks are called directly and not through a
//! queue, so that they can also report a lost quorum or a full disk.

use crate::diagnostics::alerts::Alert;
use crate::diagnostics::notices::{AlertObservation, Notices, PendingAlertChanges};
use crate::diagnostics::webhook::Webhook;
use crate::state::AdminState;
use crate::state::peers::parse_responses;
use crate::state::webhook_delivery::{WebhookAttempt, WebhookDelivery};
use futures_util::future::{join, join_all};
use nightjar_broker::StoredRecord;
use nightjar_platform::task;
use nightjar_telemetry::{AUDIT, escape_whole};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the notices file waits for the results of new requests.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// If notices from an earlier run were found on disk, no alert is announced as cleared for this many milliseconds after
/// startup, because the alert may not have been detected again yet.
const STARTUP_GRACE_MS: u64 = 60_000;
/// The destination name under which a notice is published over MQTT. No webhook can have this name.
const MQTT_DESTINATION: &str = "$mqtt";

impl StoredRecord for Webhook {
    const KEY_PREFIX: &'static str = "alert-webhook/";
    const KIND_NAME: &'static str = "webhook";
    const MAX_RECORDS: usize = 16;
}

/// A node's notices, and its last request to each webhook.
#[derive(Default)]
pub(crate) struct Notifications {
    /// Whether this node sends the notifications.
    pub(crate) is_notifier: bool,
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

impl AdminState {
    pub(crate) fn notifier_report(&self, known_digest: u64) -> NotifierReport {
        let rank = self.node.cluster().map(|cluster| (!cluster.has_quorum, cluster.node)).unwrap_or_default();
        let Notifications { notices, attempts, .. } = &*self.notifications.lock();
        let notices = (notices.digest() != known_digest).then(|| notices.clone());
        NotifierReport { rank, notices, attempts: attempts.clone() }
    }

    /// Fetches the notification state of the other nodes. Nodes that do not respond or lack this feature are skipped.
    pub(crate) async fn query_peer_notifiers(self: &Arc<Self>) -> Vec<NotifierReport> {
        let path = format!("/peer/notifier?digest={}", self.notifications.lock().notices.digest());
        let (reports, _) = parse_responses(self.query_each_node(|node| (!node.this).then(|| path.clone()), None).await);
        reports.into_iter().map(|(_, report)| report).collect()
    }

    fn deliver_pending_notices(
        self: &Arc<Self>,
        webhooks: &[(String, Webhook)],
        deliveries: &mut Vec<WebhookDelivery>,
    ) {
        let sender = self.sender_name();
        loop {
            let Some(notice) = self.notifications.lock().notices.next_undelivered(MQTT_DESTINATION) else { break };
            if !self.handle.observe().publish_alert(&notice.alert.kind, &notice.to_event(&sender).to_string()) {
                break;
            }
            self.notifications.lock().notices.mark_delivered(&notice, MQTT_DESTINATION);
        }
        // A webhook whose definition has changed is retried at once.
        deliveries.retain(|delivery| webhooks.contains(&delivery.definition));
        for definition in webhooks {
            if deliveries.iter().all(|delivery| delivery.definition != *definition) {
                deliveries.push(WebhookDelivery::new(definition.clone()));
            }
        }
        deliveries.iter_mut().for_each(|delivery| delivery.start_round(self));
    }

    /// Continues the deliveries for at most `time`, so that a slow webhook delays no alert check.
    async fn continue_deliveries(&self, deliveries: &mut [WebhookDelivery], time: Duration) {
        let _ = task::timeout(time, join_all(deliveries.iter_mut().map(|delivery| delivery.finish_round(self)))).await;
    }

    /// Compares the current alerts with the latest notices, and adds and logs a notice for each alert that has begun or
    /// cleared.
    async fn add_notices(self: &Arc<Self>, webhooks: &[(String, Webhook)], debounce: &mut PendingAlertChanges) {
        let attention = self.observe_alerts().await;
        let tick = self.handle.operator().totals().0;
        let may_clear = tick.since(self.started_tick) >= STARTUP_GRACE_MS || !self.has_earlier_notices;
        let observation = AlertObservation {
            alerts: &attention.alerts,
            missing: &attention.missing,
            may_clear,
            is_restarting: self.handle.operator().is_stopping() || self.node.listeners().is_empty(),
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
    let mut deliveries = Vec::new();
    let mut saved = state.notifications.lock().notices.digest();
    loop {
        join(task::sleep(ALERT_CHECK_INTERVAL), state.continue_deliveries(&mut deliveries, ALERT_CHECK_INTERVAL)).await;
        let others = state.query_peer_notifiers().await;
        let own_rank = state.notifier_report(saved).rank;
        let is_notifier = others.iter().all(|other| own_rank < other.rank);
        state.notifications.lock().is_notifier = is_notifier;
        others
            .into_iter()
            .flat_map(|other| other.notices)
            .for_each(|other| state.notifications.lock().notices.merge(other));
        let webhooks = state.handle.operator().records::<Webhook>().list("");
        let exists = |name: &str| name == MQTT_DESTINATION || webhooks.iter().any(|(known, _)| known == name);
        if is_notifier {
            state.add_notices(&webhooks, &mut debounce).await;
            state.deliver_pending_notices(&webhooks, &mut deliveries);
            state.continue_deliveries(&mut deliveries, SAVE_DELAY).await;
        } else {
            deliveries.clear();
            debounce = PendingAlertChanges::default();
        }
        let digest = {
            let Notifications { notices, attempts, .. } = &mut *state.notifications.lock();
            attempts.retain(|name, _| exists(name));
            // Forget removed webhooks only with a quorum. Without one, this node may not know of a newly added webhook.
            if is_notifier && state.handle.operator().can_store_admin_data() {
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
