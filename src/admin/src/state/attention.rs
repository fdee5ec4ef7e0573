//! Collects the reports of this node and the other nodes, and computes the cluster's alerts from them.

use crate::diagnostics::alerts::{Alert, headline};
use crate::diagnostics::cluster_alerts::{self, Report, Troubled};
use crate::diagnostics::node_alerts::{self, NodeFacts};
use crate::diagnostics::queue_alerts::QueueFacts;
use crate::model::catch_up::CatchUpReport;
use crate::model::{Missing, Validity};
use crate::state::AdminState;
use crate::state::alert_cache::PeerReports;
use crate::state::peers::parse_responses;
use nightjar_broker::inspect::Trouble;
use nightjar_platform::task;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// Reports are reused for this many milliseconds, because health probes ask often.
const REPORT_CACHE_MS: u64 = 1_000;
/// For this many milliseconds, a node's previous report is used if its response is late.
const MAX_REPORT_AGE_MS: u64 = 30_000;
/// A timeout that is long enough for every query to another node to either complete or reach its own timeout.
pub(crate) const PEER_QUERY_WAIT: Duration = Duration::from_secs(5);
/// How often the alerts are sampled for the alert history, in milliseconds.
const ALERT_HISTORY_INTERVAL_MS: u64 = 10_000;
/// How often a node with `sys.presence` disabled checks whether other nodes still have it enabled.
const PRESENCE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The active alerts.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Attention {
    /// Whether there are no alerts.
    ok: bool,
    /// A summary in one sentence.
    headline: String,
    /// The alerts, most severe first.
    pub(crate) alerts: Vec<Alert>,
    /// The number of nodes.
    nodes: usize,
    /// The nodes that did not respond.
    pub(crate) missing: Vec<Missing>,
}

impl AdminState {
    /// Samples the counters and the bridge states. Called each second.
    pub(crate) fn sample_counters(&self) {
        let (totals, bridges) = (self.handle.operator().totals().1, self.node.bridges());
        self.alert_cache.lock().trends.sample(&totals, &bridges, self.handle.now().0);
    }

    /// Returns this node's report for the cluster's alerts. The report is cached briefly.
    pub(crate) fn own_alert_report(&self) -> Report {
        let now = self.handle.operator().totals().0;
        if let Some((_, report)) =
            self.alert_cache.lock().own.as_ref().filter(|(at, _)| now.since(*at) < REPORT_CACHE_MS)
        {
            return report.clone();
        }
        self.sample_counters();
        let facts = self.collect_alert_facts();
        let mut troubled: Vec<_> = self.handle.operator().troubled_clients().into_iter().map(Troubled::new).collect();
        let counters = [(Trouble::QueueFull, facts.trends.queue_full), (Trouble::Dropped, facts.trends.dropped)];
        for (trouble, counter) in counters {
            troubled.extend(counter.active_streak(facts.now).map(|streak| Troubled::unattributed(trouble, streak)));
        }
        let running = facts.bridges.iter().filter(|bridge| bridge.mode == "running");
        let report = Report {
            alerts: [node_alerts::compute_node_alerts(&facts), self.webhook_alerts(facts.node.as_deref())].concat(),
            full_queues: self.handle.operator().full_queues(),
            troubled,
            bridges: running.map(|bridge| (bridge.name.clone(), bridge.state != "elsewhere")).collect(),
            publishes_presence: self.handle.observe().publishes_presence(),
            config: self.node.config_report(),
            node: facts.node,
        };
        let report = report.truncated();
        self.alert_cache.lock().own = Some((self.handle.operator().totals().0, report.clone()));
        report
    }

    pub(crate) fn space_usage(&self) -> nightjar_store::SpaceUsage {
        self.handle.operator().space_usage(self.node.backups().bytes_on_data_disk())
    }

    fn collect_alert_facts(&self) -> NodeFacts {
        let (snapshot, cluster) = (self.handle.operator().snapshot(), self.node.cluster());
        let backup = self.node.backups().status();
        NodeFacts {
            node: cluster.as_ref().map(|cluster| cluster.name.clone()),
            now: snapshot.now,
            durability: self.handle.operator().durability(),
            health: snapshot.health.clone(),
            has_backpressure: self.handle.operator().holds_publishers_back(),
            event_loops_running: self.node.loops_run(),
            is_stopping: self.handle.operator().is_stopping(),
            disk_free_bytes: snapshot.disk_free,
            disk: self.handle.operator().disk_usage(),
            is_disk_short: self.handle.operator().is_disk_short(),
            space: self.space_usage(),
            checkpoint_waits_for_space: snapshot.store.checkpoint_held || snapshot.store.lacks_space,
            queued_bytes: snapshot.queued.bytes,
            hours_until_disk_full: self.history.lock().hours_until_disk_full(),
            memory: snapshot.memory,
            full_limits: self.handle.operator().full_limits(),
            listeners: self.node.listeners(),
            bridges: self.node.bridges(),
            cluster,
            node_certificate_expires: self.node.node_certificate_expires(),
            certificate_validities: self.node.certificate_validities(),
            expiring_clients: self
                .handle
                .operator()
                .clients_with_certificates(|from, until| Validity::new(from, until).needs_fleet_renewal(snapshot.now)),
            concerns: self.node.concerns(),
            credential_errors: self.node.credential_errors(),
            login_service_errors: self.handle.access().rules().auth.service_failures().collect(),
            secret_mismatches: self.node.secret_mismatches(),
            trends: self.alert_cache.lock().trends.clone(),
            failed_backup: backup.failed_at.map(|at| (at, backup.error.unwrap_or_default())),
            queues: QueueFacts {
                dead_letters: self.handle.operator().dead_letter_summary(),
                filling_queue: self.handle.operator().filling_queue(),
                bridge_accounts: self.handle.operator().bridge_accounts(),
                missing_bridges: self.node.missing_bridges(),
                stopped_destinations: self.handle.history().stopped_destinations(),
                denied_readers: self.handle.history().denied_readers(),
            },
            streams: self.handle.history().streams(),
            retention: self.handle.history().retention_status(),
            slowed_bridge: self.handle.bridging().slowed_bridge(),
            catch_ups: CatchUpReport::by_bridge(&self.handle, &*self.node),
            denied_bridges: self.handle.access().denied_bridges(),
            filter_warnings: self.node.filter_warnings(),
            foreign_prefixes: self.handle.operator().foreign_prefixes(),
            control_character_publishers: self.handle.operator().control_character_publishers(),
        }
    }

    async fn query_peer_reports(self: &Arc<Self>) -> (Vec<Report>, Vec<Missing>) {
        let (answers, missing) =
            parse_responses(self.query_each_node(|node| (!node.this).then(|| "/peer/report".into()), None).await);
        (answers.into_iter().map(|(_, report)| report).collect(), missing)
    }

    /// Fetches the other nodes' alert reports. If they do not arrive within `timeout`, returns recent cached reports
    /// instead.
    async fn peer_alert_reports(self: &Arc<Self>, timeout: Duration) -> Option<(Vec<Report>, Vec<Missing>)> {
        let now = self.handle.operator().totals().0;
        let is_within = |received: &Option<PeerReports>, age| {
            received.as_ref().is_some_and(|received| now.since(received.at) < age)
        };
        let mut received = {
            let mut last = self.alert_cache.lock();
            if !is_within(&last.peers.borrow(), REPORT_CACHE_MS) && !last.is_querying {
                last.is_querying = true;
                let state = Arc::clone(self);
                task::spawn(async move {
                    let (reports, missing) = state.query_peer_reports().await;
                    let mut last = state.alert_cache.lock();
                    last.is_querying = false;
                    last.peers.send_replace(Some(PeerReports {
                        at: state.handle.operator().totals().0,
                        reports,
                        missing,
                    }));
                });
            }
            last.peers.subscribe()
        };
        let _ = task::timeout(timeout, async {
            received.wait_for(|received| is_within(received, REPORT_CACHE_MS)).await.is_ok()
        })
        .await;
        let received = received.borrow();
        received
            .as_ref()
            .filter(|_| is_within(&received, MAX_REPORT_AGE_MS))
            .map(|received| (received.reports.clone(), received.missing.clone()))
    }

    /// The alerts of the whole cluster. Waits at most `timeout` for the other nodes.
    pub(crate) async fn collect_active_alerts(self: &Arc<Self>, timeout: Duration) -> Attention {
        let others =
            self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default().into_iter().filter(|node| !node.this);
        let pending: Vec<Missing> =
            others.map(|node| Missing { node: node.name, why: "has not answered yet".into() }).collect();
        let nodes = pending.len() + 1;
        let received = if pending.is_empty() { None } else { self.peer_alert_reports(timeout).await };
        let (mut reports, missing) = received.unwrap_or((Vec::new(), pending));
        reports.insert(0, self.own_alert_report());
        Attention::new(cluster_alerts::compute_cluster_alerts(&reports, &missing, self.handle.now().0), nodes, missing)
    }

    /// Collects the alerts of the whole cluster and adds them to the history. Uses the full timeout, so that a slow
    /// node's alerts are not missed.
    pub(crate) async fn observe_alerts(self: &Arc<Self>) -> Attention {
        let attention = self.collect_active_alerts(PEER_QUERY_WAIT).await;
        self.alert_history.lock().observe(&attention.alerts, &attention.missing, self.handle.now());
        attention
    }
}

/// Keeps the alert history current while no dashboard is open.
pub(crate) async fn record_alerts_periodically(state: Arc<AdminState>) {
    loop {
        // Align the checks to the wall clock. All nodes then query at the same time, so each node computes its report
        // only once.
        let elapsed = state.handle.now().0.0 % ALERT_HISTORY_INTERVAL_MS;
        task::sleep(Duration::from_millis(ALERT_HISTORY_INTERVAL_MS - elapsed)).await;
        if state.handle.operator().totals().0.since(state.started_tick) >= ALERT_HISTORY_INTERVAL_MS {
            state.observe_alerts().await;
        }
    }
}

impl Attention {
    pub(crate) fn new(alerts: Vec<Alert>, nodes: usize, missing: Vec<Missing>) -> Self {
        Self { ok: alerts.is_empty(), headline: headline(&alerts, nodes, missing.len()), alerts, nodes, missing }
    }
}

/// Removes the presence topics once no cluster node has `sys.presence` enabled. Returns immediately on a standalone
/// node, and on a node that has the setting enabled.
pub(crate) async fn remove_presence_when_disabled(state: Arc<AdminState>) {
    while let Some(cluster) = state.node.cluster().filter(|_| !state.handle.observe().publishes_presence()) {
        if cluster.unready().is_none() {
            if !state.handle.operator().has_presence_topics() {
                return;
            }
            let (reports, missing) = state.query_peer_reports().await;
            if missing.is_empty() && !reports.iter().any(|report| report.publishes_presence) {
                let handle = state.handle.clone();
                if let Err(error) = task::blocking("presence", move || handle.observe().remove_presence_topics()).await
                {
                    tracing::warn!(%error, "cannot remove the sys.presence topics");
                }
            }
        }
        task::sleep(PRESENCE_CHECK_INTERVAL).await;
    }
}
