//! Health probes, metrics, statistics and alerts.

use crate::api::{alerts, counts, health, history, openmetrics, status, webhooks};
#[cfg(feature = "openapi")]
use {super::meanings::*, crate::api::health::HealthReport, crate::openapi::MetricsText};

operations! {
    "/livez" in health {
        /// Liveness probe. Restart the process if this request fails or times out.
        get livez = health::livez {
            role = Anyone;
            200: HealthReport => "The process is responding, and all event loops are running.",
            503: HealthReport => "An event loop is stalled.",
        }
    }
    "/readyz" in health {
        /// Readiness probe. Direct clients to other nodes if this request fails.
        get readyz = health::readyz {
            role = Anyone;
            200: HealthReport => "Clients can connect, and their messages are acknowledged.",
            503: HealthReport => "The node is not ready to serve clients. The checks with `ok: false` give the reason.",
        }
    }
    "/startupz" in health {
        /// Startup probe. The admin API opens only after the store has been recovered.
        get startupz = health::startupz {
            role = Anyone;
            200: HealthReport => "The listeners are open.",
            503: HealthReport => "No listener is open yet.",
        }
    }
    "/metrics" in health {
        /// Returns this node's Prometheus metrics. A token is required only with `admin.open_metrics = false`.
        get metrics = openmetrics::serve_metrics {
            role = Monitor;
            200: MetricsText => "The metrics as OpenMetrics 1.0, or in Prometheus's text format 0.0.4 if `Accept` prefers that.",
        }
    }
    "/api/v1/status" in status {
        /// Returns the status of this node.
        get status = status::node_status {
            role = Monitor;
            200 => "The node's current statistics, and its counters since startup.",
        }
    }
    "/api/v1/alerts" in broker {
        /// Lists the active alerts of the whole cluster.
        get attention = alerts::active_alerts {
            role = Monitor;
            200 => "The active alerts, most severe first, each with a recommended action.",
        }
    }
    "/api/v1/alerts/history" in broker {
        /// Lists when the alerts of the whole cluster began and cleared. The history is lost when this node restarts.
        get alert_history = alerts::alert_history {
            role = Monitor;
            200 => "The active alerts, followed by up to 200 cleared alerts with the most recent first.",
        }
    }
    "/api/v1/alerts/dead_letters_evicted/acknowledge" in broker {
        /// Ends the alert about evicted dead letters, until the next eviction.
        post acknowledge_evictions = alerts::acknowledge_evictions {
            role = Operator, audit = "acknowledge evictions";
            200 => "The alert has ended, or was not active.",
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/alert-webhooks" in broker {
        /// Lists the webhooks that receive alert notifications.
        get webhooks = webhooks::list_webhooks {
            role = Monitor;
            200 => "All webhooks, each with the result of its last request.",
        }
    }
    "/api/v1/alert-webhooks/{webhook}" in broker {
        /// Creates or replaces a webhook for alert notifications.
        put put_webhook = webhooks::put_webhook {
            role = Administrator, audit = "set webhook";
            200 => "The webhook was stored on all nodes.",
            409 => "There are too many webhooks.",
            422 => "The name, the URL or the authorization is invalid.",
            503 => CHANGE_NOT_STORED,
        }
        /// Removes a webhook for alert notifications.
        delete remove_webhook = webhooks::remove_webhook {
            role = Administrator, audit = "remove webhook";
            204 => "The webhook was removed on all nodes.",
            404 => WEBHOOK_NOT_FOUND,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/alert-webhooks/{webhook}/test" in broker {
        /// Sends a test notification from this node.
        post test_webhook = webhooks::send_test_notification {
            role = Operator, audit = "test webhook";
            200 => "The result, also if the webhook rejected the request.",
            404 => WEBHOOK_NOT_FOUND,
        }
    }
    "/api/v1/counts" in broker {
        /// Counts the clients, sessions, subscriptions, and retained and queued messages of the whole cluster.
        get counts = counts::cluster_counts {
            role = Monitor;
            200 => "The `total` of each of these lists, without filters and with `nodes=all`.",
        }
    }
    "/api/v1/history" in broker {
        /// Returns cluster-wide statistics for the last few hours.
        get history = history::show_charts {
            role = Monitor;
            200 => "A time series for each statistic, oldest value first.",
        }
    }
}
