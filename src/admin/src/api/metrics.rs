//! The table of all metrics. It generates `/metrics` and the manual's metrics page, and tests check dashboards and
//! alerting rules against it.
//!
//! Labels have bounded cardinality, such as reasons, listeners and bridges. Client IDs and topics are never labels.

use crate::api::users::DynsecSummary;
use crate::diagnostics::alerts::{Alert, KINDS};
use crate::model::catch_up::CatchUpReport;
use crate::model::{BRIDGE_DROP_REASONS, BRIDGE_STATES, BridgeRule, BridgeStatus, Carried, ListenerStatus};
use nightjar_backup::BackupStatus;
use nightjar_broker::inspect::Snapshot;
use nightjar_broker::{Account, DeadLetterSummary, DropReason, Reason, StreamLosses, StreamStatus, Totals};
use nightjar_cluster::Status;
use nightjar_store::{DiskUsage, Health, Latency};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that only increases while the process runs.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// Observations that are counted in buckets.
    Histogram,
    /// Always 1; the information is in its labels.
    Info,
}

impl MetricKind {
    fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Info => "info",
        }
    }
}

/// The definition of one metric.
pub struct Metric {
    /// The full name.
    pub name: &'static str,
    /// The metric type.
    pub kind: MetricKind,
    /// The unit, as it appears in the name. Empty for plain numbers.
    pub unit: &'static str,
    /// The names of the labels that distinguish the metric's series, separated by commas. Empty if there are none.
    pub label: &'static str,
    /// The help text.
    pub help: &'static str,
    pub(crate) read: fn(&MetricSources) -> MetricValues,
}

/// The data that metrics are computed from.
#[derive(Debug)]
pub(crate) struct MetricSources {
    pub(crate) snapshot: Snapshot,
    pub(crate) listeners: Vec<ListenerStatus>,
    pub(crate) bridges: Vec<BridgeStatus>,
    pub(crate) filtered_by_bridge: BTreeMap<String, u64>,
    pub(crate) catch_ups: BTreeMap<String, CatchUpReport>,
    pub(crate) bridge_accounts: BTreeMap<String, Account>,
    pub(crate) cluster: Option<Status>,
    pub(crate) is_witness: bool,
    pub(crate) ready: bool,
    pub(crate) uptime_seconds: u64,
    pub(crate) node_id: String,
    pub(crate) durability: &'static str,
    pub(crate) disk: DiskUsage,
    pub(crate) backup: BackupStatus,
    pub(crate) alerts: Vec<Alert>,
    pub(crate) users: DynsecSummary,
    pub(crate) delayed_messages: u64,
    pub(crate) dead_letters: DeadLetterSummary,
    pub(crate) streams: Vec<StreamStatus>,
    pub(crate) stream_losses: StreamLosses,
}

/// The values of a metric.
pub(crate) enum MetricValues {
    Single(f64),
    /// One series for each value of the metric's only label.
    ByLabel(Vec<(String, f64)>),
    /// One series for each set of labels.
    Series(Vec<(Vec<(&'static str, String)>, f64)>),
    Histogram(Latency),
    Labels(Vec<(&'static str, String)>),
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn single_value(value: u64) -> MetricValues {
    MetricValues::Single(value as f64)
}

fn single_count(value: usize) -> MetricValues {
    single_value(value as u64)
}

/// Builds the value of a cluster metric. On a standalone node, the metric has no series.
#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn cluster_only_value(sources: &MetricSources, value: impl Fn(&Status) -> u64) -> MetricValues {
    MetricValues::Series(sources.cluster.iter().map(|cluster| (Vec::new(), value(cluster) as f64)).collect())
}

fn single_flag(value: bool) -> MetricValues {
    single_value(u64::from(value))
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn series_by_label(values: impl Iterator<Item = (&'static str, u64)>) -> MetricValues {
    MetricValues::ByLabel(values.map(|(label, value)| (label.to_owned(), value as f64)).collect())
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn series_by_listener(sources: &MetricSources, value: impl Fn(&ListenerStatus) -> Option<u64>) -> MetricValues {
    let values = sources.listeners.iter().filter_map(|listener| Some((listener.name.clone(), value(listener)? as f64)));
    MetricValues::ByLabel(values.collect())
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn series_by_bridge(sources: &MetricSources, value: impl Fn(&BridgeStatus) -> u64) -> MetricValues {
    MetricValues::ByLabel(sources.bridges.iter().map(|bridge| (bridge.name.clone(), value(bridge) as f64)).collect())
}

/// Builds one or more series for each bridge. Each series has the label `bridge` and further labels.
#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn bridge_series(
    sources: &MetricSources,
    series_of: impl Fn(&BridgeStatus) -> Vec<(Vec<(&'static str, String)>, u64)>,
) -> MetricValues {
    let mut series = Vec::new();
    for bridge in &sources.bridges {
        series.extend(series_of(bridge).into_iter().map(|(labels, value)| {
            let name = [("bridge", bridge.name.clone())];
            (name.into_iter().chain(labels).collect(), value as f64)
        }));
    }
    MetricValues::Series(series)
}

/// The number of active alerts of each kind.
fn alert_counts(sources: &MetricSources) -> MetricValues {
    series_by_label(KINDS.iter().map(|kind| {
        let of_kind = sources.alerts.iter().filter(|alert| alert.kind == kind.name);
        (kind.name, of_kind.count() as u64)
    }))
}

/// Builds a series for each alert about a bridge or listener. The name of the bridge or listener is a label, so that
/// operators can use it to route the alert.
fn alert_subject_series(sources: &MetricSources) -> MetricValues {
    let labels = |alert: &Alert| {
        let subject = alert.subject.clone()?;
        let is_listener = || {
            ["certificate_expired", "certificate_expiring", "revocation_list"].contains(&alert.kind.as_str())
                && sources.listeners.iter().any(|listener| listener.name == subject)
        };
        let label = if alert.is_about_bridge() { "bridge" } else { is_listener().then_some("listener")? };
        Some(vec![("alert", alert.kind.clone()), (label, subject)])
    };
    let distinct: BTreeSet<_> = sources.alerts.iter().filter_map(labels).collect();
    MetricValues::Series(distinct.into_iter().map(|labels| (labels, 1.0)).collect())
}

fn bridge_state_series(sources: &MetricSources) -> MetricValues {
    bridge_series(sources, |bridge| {
        let state = |state: &&str| (vec![("state", (*state).to_owned())], u64::from(bridge.state == *state));
        BRIDGE_STATES.iter().map(state).collect()
    })
}

fn by_bridge_and_reason(
    sources: &MetricSources,
    values: impl Fn(&BridgeStatus) -> Vec<(&'static str, u64)>,
) -> MetricValues {
    bridge_series(sources, |bridge| {
        values(bridge).into_iter().map(|(reason, value)| (vec![("reason", reason.to_owned())], value)).collect()
    })
}

fn series_by_stream(sources: &MetricSources, read: impl Fn(&StreamStatus) -> u64) -> MetricValues {
    MetricValues::ByLabel(sources.streams.iter().map(|stream| (stream.name.clone(), read(stream) as f64)).collect())
}

/// The drops of every bridge that has a queue, including deleted bridges.
fn bridge_drop_series(sources: &MetricSources) -> MetricValues {
    let series = sources.bridge_accounts.iter().flat_map(|(name, account)| {
        BRIDGE_DROP_REASONS.map(|reason| {
            let labels = vec![("bridge", name.clone()), ("reason", reason.name().to_owned())];
            (labels, account.undelivered.get(&reason).copied().unwrap_or(0) as f64)
        })
    });
    MetricValues::Series(series.collect())
}

fn dead_letter_series(sources: &MetricSources) -> MetricValues {
    by_bridge_and_reason(sources, |bridge| {
        // Every node knows the counts, but a sum over the nodes must include them only once.
        if bridge.state == "elsewhere" {
            return Vec::new();
        }
        let letters = &bridge.set_aside;
        vec![("too_large", letters.too_large), ("refused", letters.refused), ("closed_at", letters.closed_at)]
    })
}

fn by_bridge_rule(sources: &MetricSources, value: impl Fn(&Carried) -> u64) -> MetricValues {
    bridge_series(sources, |bridge| {
        let series = |(number, rule): (usize, &BridgeRule)| {
            let labels =
                |direction: &str| vec![("rule", (number + 1).to_string()), ("direction", direction.to_owned())];
            [(labels("out"), value(&rule.sent)), (labels("in"), value(&rule.received))]
        };
        bridge.rules.iter().enumerate().flat_map(series).collect()
    })
}

macro_rules! metrics {
    ($($name:literal $kind:ident $unit:literal $label:literal $help:literal $read:expr;)*) => {
        /// All metrics.
        pub const METRICS: &[Metric] = &[$(Metric {
            name: $name, kind: MetricKind::$kind, unit: $unit, label: $label, help: $help, read: $read,
        },)*];
    };
}

metrics! {
    "nightjar_build_info" Info "" "version, node, durability" "Broker version, broker ID and durability mode."
        |f| MetricValues::Labels(vec![
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("node", f.node_id.clone()),
            ("durability", f.durability.to_owned()),
        ]);
    "nightjar_uptime_seconds" Gauge "seconds" "" "Time since the broker started." |f| single_value(f.uptime_seconds);
    "nightjar_ready" Gauge "" "" "1 if the readiness check (`/readyz`) passes, else 0." |f| single_flag(f.ready);
    "nightjar_alerts" Gauge "" "alert" "Active alerts of this node and cluster-wide alerts that it detects, by [kind](alerts.md)." |f| alert_counts(f);
    "nightjar_alert_subjects" Gauge "" "alert, bridge, listener" "1 for each bridge or listener that has an active alert. A series has only one of these two labels." alert_subject_series;

    "nightjar_clients_connected" Gauge "" "" "Connected clients." |f| single_count(f.snapshot.clients.connected);
    "nightjar_sessions" Gauge "" "" "Persistent sessions, online or offline, plus connected transient sessions that have a last will. In a cluster, all transient sessions are included." |f| single_count(f.snapshot.clients.sessions);
    "nightjar_sessions_disconnected" Gauge "" "" "Persistent sessions whose client is offline." |f| single_count(f.snapshot.clients.disconnected);
    "nightjar_sessions_expired_total" Counter "" "" "Persistent sessions that expired." |f| single_value(f.snapshot.totals.sessions_expired);
    "nightjar_connections_half_open" Gauge "" "" "Open sockets that have not completed the MQTT handshake." |f| single_count(f.snapshot.clients.half_open);
    "nightjar_sockets_accepted_total" Counter "" "" "Sockets accepted by listeners." |f| single_value(f.snapshot.totals.sockets_opened);
    "nightjar_connects_total" Counter "" "" "CONNECT packets accepted." |f| single_value(f.snapshot.totals.connections);
    "nightjar_disconnects_total" Counter "" "" "Client connections closed." |f| single_value(f.snapshot.totals.disconnections);
    "nightjar_refused_total" Counter "" "reason" "Rejected connections, and messages and subscriptions rejected by a limit." |f| series_by_label(f.snapshot.totals.refused());
    "nightjar_denied_total" Counter "" "action" "Publishes and subscriptions denied by authorization." |f| series_by_label(f.snapshot.totals.denied());
    "nightjar_throttled_total" Counter "" "" "Times the broker paused reading from a client that exceeded a publish rate limit." |f| single_value(f.snapshot.totals.throttled);
    "nightjar_listener_connections" Gauge "" "listener" "Open connections on the listener."
        |f| series_by_listener(f, |listener| Some(listener.connections as u64));
    "nightjar_certificate_expiry_timestamp_seconds" Gauge "seconds" "listener" "Earliest expiry of the listener's certificates, as a Unix timestamp."
        |f| series_by_listener(f, |listener| Some(listener.certificate_expires?.0.0 / 1000));

    "nightjar_received_bytes_total" Counter "bytes" "" "Bytes read from clients." |f| single_value(f.snapshot.totals.bytes_received);
    "nightjar_sent_bytes_total" Counter "bytes" "" "Bytes written to clients." |f| single_value(f.snapshot.totals.bytes_sent);
    "nightjar_packets_received_total" Counter "" "" "Control packets of any kind received." |f| single_value(f.snapshot.totals.packets_received);
    "nightjar_packets_sent_total" Counter "" "" "Control packets of any kind sent." |f| single_value(f.snapshot.totals.packets_sent);
    "nightjar_messages_received_total" Counter "" "" "PUBLISH packets received." |f| single_value(f.snapshot.totals.publish_received);
    "nightjar_messages_sent_total" Counter "" "" "PUBLISH packets sent." |f| single_value(f.snapshot.totals.publish_sent);
    "nightjar_payload_received_bytes_total" Counter "bytes" "" "Payload bytes of the PUBLISH packets received." |f| single_value(f.snapshot.totals.publish_bytes_received);
    "nightjar_payload_sent_bytes_total" Counter "bytes" "" "Payload bytes of the PUBLISH packets sent." |f| single_value(f.snapshot.totals.publish_bytes_sent);
    "nightjar_messages_dropped_total" Counter "" "reason" "Messages dropped instead of being delivered to a subscriber." |f| series_by_label(f.snapshot.totals.dropped());
    "nightjar_messages_unmatched_total" Counter "" "" "Messages published by clients that matched no subscription." |f| single_value(f.snapshot.totals.unmatched);

    "nightjar_subscriptions" Gauge "" "" "Subscriptions, including shared subscriptions." |f| single_count(f.snapshot.subscriptions);
    "nightjar_subscriptions_shared" Gauge "" "" "Shared subscriptions." |f| single_count(f.snapshot.shared_subscriptions);
    "nightjar_delayed_messages" Gauge "" "" "Delayed messages that are not published yet." |f| single_value(f.delayed_messages);
    "nightjar_retained_messages" Gauge "" "" "Retained messages." |f| single_count(f.snapshot.retained.messages);
    "nightjar_retained_bytes" Gauge "bytes" "" "Total size of retained messages." |f| single_value(f.snapshot.retained.bytes);
    "nightjar_queue_messages" Gauge "" "" "Messages in the queues of persistent sessions." |f| single_value(f.snapshot.queued.messages);
    "nightjar_queue_bytes" Gauge "bytes" "" "Total size of the messages in the queues of persistent sessions." |f| single_value(f.snapshot.queued.bytes);
    "nightjar_queue_undelivered_total" Counter "" "reason" "Messages that left a stored queue undelivered, and deleted dead letters, by [reason](dead-letters.md#reasons). The counts survive restarts, and are the same on all nodes."
        |f| series_by_label(Reason::ALL.iter().map(|reason| (reason.name(), f.dead_letters.undelivered.get(reason).copied().unwrap_or_default())));
    "nightjar_dead_letter_messages" Gauge "" "" "Stored dead letters." |f| single_value(f.dead_letters.totals.messages);
    "nightjar_dead_letter_bytes" Gauge "bytes" "" "Total size of the stored dead letters." |f| single_value(f.dead_letters.totals.bytes);
    "nightjar_stream_messages" Gauge "" "stream" "Messages in the stream." |f| series_by_stream(f, |stream| stream.messages);
    "nightjar_stream_bytes" Gauge "bytes" "stream" "Total size of the stream's messages." |f| series_by_stream(f, |stream| stream.bytes);
    "nightjar_stream_stored_bytes" Gauge "bytes" "stream" "Estimated disk space of the stream's messages after compression." |f| series_by_stream(f, |stream| stream.stored_bytes);
    "nightjar_stream_recorded_total" Counter "" "stream" "Messages that the stream has ever recorded, on any node." |f| series_by_stream(f, |stream| stream.offsets.end - 1);
    "nightjar_stream_trimmed_total" Counter "" "stream" "Messages that were ever deleted from the stream." |f| series_by_stream(f, |stream| stream.offsets.end - 1 - stream.messages);
    "nightjar_stream_unrecorded_total" Counter "" "" "QoS 0 messages that were not recorded for lack of space." |f| single_value(f.stream_losses.unrecorded);
    "nightjar_stream_skipped_total" Counter "" "" "Messages that an MQTT reader missed, because they were trimmed or it had lost a permission." |f| single_value(f.stream_losses.skipped);

    "nightjar_dynsec_users" Gauge "" "" "Users in [dynamic security](dynamic-security.md)." |f| single_count(f.users.users);
    "nightjar_dynsec_groups" Gauge "" "" "Groups in dynamic security." |f| single_count(f.users.groups);
    "nightjar_dynsec_roles" Gauge "" "" "Roles in dynamic security." |f| single_count(f.users.roles);
    "nightjar_dynsec_changes_total" Counter "" "" "Dynamic security changes applied across the cluster. This counter survives restarts." |f| single_value(f.users.changes);
    "nightjar_dynsec_changes_failed_total" Counter "" "" "Dynamic security changes rejected on this node." |f| single_value(f.snapshot.totals.user_changes_failed);

    "nightjar_bridge_connected" Gauge "" "bridge" "1 if the bridge is connected to the remote, else 0."
        |f| series_by_bridge(f, |bridge| u64::from(bridge.is_connected()));
    "nightjar_bridge_state" Gauge "" "bridge, state" "1 for the current state of the bridge, 0 for the other states." bridge_state_series;
    "nightjar_bridge_queue_messages" Gauge "" "bridge" "Messages queued for the remote (the backlog), including in-flight messages."
        |f| series_by_bridge(f, |bridge| bridge.queue.messages);
    "nightjar_bridge_queue_bytes" Gauge "bytes" "bridge" "Total size of the messages queued for the remote." |f| series_by_bridge(f, |bridge| bridge.queue.bytes);
    "nightjar_bridge_oldest_waiting_seconds" Gauge "seconds" "bridge" "Age of the oldest queued message in whole seconds, or 0 if the queue is empty."
        |f| series_by_bridge(f, |bridge| bridge.queue.oldest_ms.unwrap_or(0) / 1000);
    "nightjar_bridge_catch_up_remaining_seconds" Gauge "seconds" "bridge" "Estimated time until the backlog is sent, or 0 if it is not shrinking."
        |f| series_by_bridge(f, |bridge| f.catch_ups.get(&bridge.name).and_then(CatchUpReport::remaining_seconds).unwrap_or(0));
    "nightjar_bridge_remote_dropped_messages" Gauge "" "bridge" "Messages that the remote broker dropped during recent catch-ups."
        |f| series_by_bridge(f, |bridge| f.catch_ups.get(&bridge.name).map_or(0, |report| report.remote_dropped));
    "nightjar_bridge_inflight_messages" Gauge "" "bridge" "Messages sent to the remote and not yet acknowledged." |f| series_by_bridge(f, |bridge| bridge.queue.under_way as u64);
    "nightjar_bridge_messages_total" Counter "" "bridge, rule, direction" "Messages sent to (`out`) or received from (`in`) the remote, including retransmissions. Rules are numbered from 1 in configuration order."
        |f| by_bridge_rule(f, |carried| carried.messages);
    "nightjar_bridge_payload_bytes_total" Counter "bytes" "bridge, rule, direction" "Payload bytes sent to (`out`) or received from (`in`) the remote." |f| by_bridge_rule(f, |carried| carried.bytes);
    "nightjar_bridge_acknowledged_total" Counter "" "bridge" "QoS 1 and 2 messages acknowledged by the remote." |f| series_by_bridge(f, |bridge| bridge.acknowledged);
    "nightjar_bridge_dropped_total" Counter "" "bridge, reason" "Messages dropped from a full queue (`queue_full`), at QoS 0 during an outage (`qos0_offline`), or on expiry (`expired`). All nodes report the same durable counts."
        bridge_drop_series;
    "nightjar_bridge_dead_letters_total" Counter "" "bridge, reason" "Undeliverable outgoing messages: too large for the remote (`too_large`), rejected (`refused`), or repeatedly followed by a disconnect (`closed_at`). Only the node that runs the bridge reports them."
        dead_letter_series;
    "nightjar_bridge_not_taken_total" Counter "" "bridge, reason" "Incoming messages that this broker rejected (`too_large` or `refused`)."
        |f| by_bridge_and_reason(f, |bridge| vec![("too_large", bridge.not_taken.too_large), ("refused", bridge.not_taken.refused)]);
    "nightjar_bridge_filtered_total" Counter "" "bridge" "Messages that `exclude` or `filter` removed, in either direction." |f| series_by_bridge(f, |bridge| f.filtered_by_bridge.get(&bridge.name).copied().unwrap_or(0));
    "nightjar_bridge_unmatched_total" Counter "" "bridge" "Messages not forwarded because they no longer match a bridge rule." |f| series_by_bridge(f, |bridge| bridge.unmatched);
    "nightjar_bridge_echoes_total" Counter "" "bridge" "Forwarded messages that the remote broker sent back." |f| series_by_bridge(f, |bridge| bridge.echoes);
    "nightjar_bridge_loops_total" Counter "" "bridge" "Incoming messages dropped because they had already arrived by another route." |f| series_by_bridge(f, |bridge| bridge.loops);
    "nightjar_bridge_connects_total" Counter "" "bridge" "Successful connections to the remote." |f| series_by_bridge(f, |bridge| bridge.connects);
    "nightjar_bridge_failures_total" Counter "" "bridge" "Failed connection attempts and lost connections to the remote." |f| series_by_bridge(f, |bridge| bridge.failures);

    "nightjar_cluster_nodes" Gauge "" "" "Nodes in the cluster." |f| cluster_only_value(f, |cluster| cluster.nodes.len() as u64);
    "nightjar_cluster_nodes_up" Gauge "" "" "Cluster nodes that this node considers up." |f| cluster_only_value(f, |cluster| cluster.nodes_up() as u64);
    "nightjar_cluster_witness" Gauge "" "" "1 if this node is a witness, else 0. `nightjar_ready` is always 0 on a witness." |f| cluster_only_value(f, |_| u64::from(f.is_witness));
    "nightjar_cluster_has_quorum" Gauge "" "" "1 if this node has quorum and may acknowledge messages, else 0." |f| cluster_only_value(f, |cluster| u64::from(cluster.has_quorum));
    "nightjar_cluster_shards_led" Gauge "" "" "Shards that this node leads." |f| cluster_only_value(f, |cluster| cluster.shards_led as u64);
    "nightjar_cluster_shards_without_leader" Gauge "" "" "Shards that have no leader with quorum, as seen by this node." |f| cluster_only_value(f, |cluster| cluster.shards_without_leader.len() as u64);
    "nightjar_cluster_apply_lag_entries" Gauge "" "" "Committed entries that this node has not applied yet." |f| cluster_only_value(f, |cluster| cluster.behind_entries);
    "nightjar_cluster_forward_waiting_bytes" Gauge "bytes" "" "Total size of the messages queued for forwarding to other nodes." |f| cluster_only_value(f, |cluster| cluster.forward_waiting_bytes);

    "nightjar_ack_latency_seconds" Histogram "seconds" "" "Longest acknowledgement delay in each journal batch: the time from the first submission until the batch is durable." |f| MetricValues::Histogram(f.snapshot.store.ack_times);
    "nightjar_journal_sync_seconds" Histogram "seconds" "" "Time to write and sync a journal batch." |f| MetricValues::Histogram(f.snapshot.store.sync_times);
    "nightjar_journal_syncs_total" Counter "" "" "Disk syncs of the journal (write-ahead log)." |f| single_value(f.snapshot.store.syncs);
    "nightjar_journal_batches_total" Counter "" "" "Journal batches applied." |f| single_value(f.snapshot.store.batches);
    "nightjar_journal_ops_total" Counter "" "" "Journal operations applied." |f| single_value(f.snapshot.store.ops);
    "nightjar_journal_written_bytes_total" Counter "bytes" "" "Bytes written to the journal." |f| single_value(f.snapshot.store.bytes);
    "nightjar_journal_bytes" Gauge "bytes" "" "Size of the journal that a restart would replay." |f| single_value(f.snapshot.store.journal_bytes);
    "nightjar_journal_budget_bytes" Gauge "bytes" "" "Journal size above which the broker applies backpressure to publishers (`store.journal_budget`)." |f| single_value(f.snapshot.store.journal_budget);
    "nightjar_journal_allocated_bytes" Gauge "bytes" "" "Disk space used by the journal, including preallocated files." |f| single_value(f.disk.journal_allocated_bytes);
    "nightjar_journal_waiting_bytes" Gauge "bytes" "" "Bytes queued for writing to the journal." |f| single_value(f.snapshot.store.pending_bytes);
    "nightjar_journal_writable" Gauge "" "" "1 if the journal is writable, so that messages can be acknowledged, else 0." |f| single_flag(f.snapshot.health == Health::Writable);
    "nightjar_store_overlay_bytes" Gauge "bytes" "" "Memory used by durable changes that are not yet checkpointed to the database." |f| single_value(f.snapshot.store.overlay_bytes);
    "nightjar_store_live_bytes" Gauge "bytes" "" "Estimated size of the live data in the database." |f| single_value(f.disk.live_bytes);
    "nightjar_store_allocated_bytes" Gauge "bytes" "" "Disk space used by the database." |f| single_value(f.disk.allocated_bytes);
    "nightjar_store_compactions_total" Counter "" "" "Completed compactions of the database." |f| single_value(f.disk.compactions);
    "nightjar_store_compaction_failed" Gauge "" "" "1 if the most recent compaction failed, else 0." |f| single_flag(f.disk.compaction_error.is_some());
    "nightjar_store_checkpoints_total" Counter "" "" "Completed shard checkpoints." |f| single_value(f.snapshot.store.checkpoints);
    "nightjar_store_checkpoint_held" Gauge "" "" "1 if checkpoints are waiting for disk space, else 0." |f| single_flag(f.snapshot.store.checkpoint_held);
    "nightjar_store_errors_total" Counter "" "" "Database errors from which the broker has recovered or is recovering." |f| single_value(f.snapshot.store.tables_errors);
    "nightjar_backup_failed" Gauge "" "" "1 if the most recent scheduled backup (`backup.every`) failed, else 0." |f| single_flag(f.backup.failed_at.is_some());
    "nightjar_backup_last_success_timestamp_seconds" Gauge "seconds" "" "Start of the most recent successful backup as a Unix timestamp, or 0 if none is known." |f| single_value(f.backup.last_at.map_or(0, |at| at.0.0 / 1000));
    "nightjar_disk_free_bytes" Gauge "bytes" "" "Free space on the file system of the data directory." |f| single_value(f.snapshot.disk_free.unwrap_or(0));
    "nightjar_memory_resident_bytes" Gauge "bytes" "" "Resident memory of the process." |f| single_value(f.snapshot.memory.resident_bytes);
    "nightjar_memory_resident_maximum_bytes" Gauge "bytes" "" "Peak resident memory of the process." |f| single_value(f.snapshot.memory.maximum_bytes);
    "nightjar_memory_mark_bytes" Gauge "bytes" "" "Resident memory above which the broker rejects new work (`limits.memory_high_watermark`)." |f| single_value(f.snapshot.memory.mark_bytes);
}

/// The manual's page about metrics.
#[must_use]
pub fn manual() -> String {
    let mut text = String::from(include_str!("metrics.md"));
    for Metric { name, kind, unit, label, help, .. } in METRICS {
        let labels: Vec<String> = label.split(", ").filter(|l| !l.is_empty()).map(|l| format!("`{l}`")).collect();
        let _ = writeln!(text, "| `{name}` | {} | {unit} | {} | {help} |", kind.name(), labels.join(", "));
    }
    text.push_str(
        "\n## Reasons for dropped messages\n\nValues of the `reason` label of `nightjar_messages_dropped_total`:\n\n",
    );
    for reason in DropReason::ALL {
        let _ = writeln!(text, "- `{}`: {}", reason.name(), reason.meaning());
    }
    for (heading, label, group) in
        [("Reasons for refusals", "reason", "refused_"), ("Actions that are denied", "action", "denied_")]
    {
        let _ = writeln!(text, "\n## {heading}\n\nValues of the `{label}` label of `nightjar_{group}total`:\n");
        for (name, meaning) in Totals::MEANINGS {
            if let Some(value) = name.strip_prefix(group) {
                let _ = writeln!(text, "- `{value}`: {meaning}");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_follow_the_conventions() {
        let mut names = std::collections::BTreeSet::new();
        for metric in METRICS {
            assert!(names.insert(metric.name), "{} is there twice", metric.name);
            assert!(metric.name.starts_with("nightjar_"), "{}", metric.name);
            assert_eq!(metric.kind == MetricKind::Counter, metric.name.ends_with("_total"), "{}", metric.name);
            let bare = metric.name.trim_end_matches("_total");
            assert!(bare.ends_with(metric.unit), "{} is in {}", metric.name, metric.unit);
            assert!(metric.help.ends_with('.') && !metric.help.contains('|'), "{}", metric.name);
            let grows = metric.label.split(", ").any(|label| ["client", "topic", "user", "address"].contains(&label));
            assert!(!grows, "{} grows", metric.name);
        }
    }

    #[test]
    fn the_dashboard_has_a_text_for_each_reason_to_drop_a_message() {
        let texts =
            include_str!("../page/nodes.js").split("  dropped: {").nth(1).and_then(|rest| rest.split('}').next());
        let parts: Vec<&str> = texts.expect("the page has a table of reasons").split(": '").collect();
        let names: Vec<&str> = parts[..parts.len() - 1].iter().filter_map(|part| part.rsplit(' ').next()).collect();
        assert_eq!(names, DropReason::ALL.iter().map(|reason| reason.name()).collect::<Vec<_>>());
    }

    /// Every counter of the broker must have a metric.
    #[test]
    fn every_counter_of_the_broker_has_a_metric() {
        let source = include_str!("metrics.rs");
        for (name, _) in Totals::default().each() {
            let grouped = ["dropped_", "refused_", "denied_"].iter().any(|group| name.starts_with(group));
            assert!(grouped || source.contains(&format!("totals.{name})")), "no metric shows {name}");
        }
    }
}
