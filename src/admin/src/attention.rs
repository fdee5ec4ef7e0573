//! Gathers what alerts follow from, at this node and from the others, and keeps the one headline that everything shows.

use crate::access::Caller;
use crate::alerts::{Alert, headline};
use crate::cluster_alerts::{self, Report};
use crate::lately::{Lately, Rise};
use crate::node_alerts::{self, Facts};
use crate::peers::{Missing, read_all};
use crate::response::Json;
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use nightjar_base::{Tick, Wall};
use nightjar_broker::inspect::{Trouble, Troubled};
use nightjar_platform::task;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// For so many milliseconds nothing is looked for again: probes ask often.
const FRESH_MS: u64 = 1_000;
/// For so many milliseconds what the others have said stands in for an answer that is slow to come.
const USABLE_MS: u64 = 30_000;
/// Longer than any node is waited for.
pub(super) const PATIENT: Duration = Duration::from_secs(5);
/// How often a node without `sys.presence` asks whether the others still have it.
const PRESENCE_PAUSE: Duration = Duration::from_secs(5);

/// What the other nodes have said, and those that have not.
#[derive(Debug)]
struct Heard {
    at: Tick,
    reports: Vec<Report>,
    missing: Vec<Missing>,
}

/// What was found last.
#[derive(Default)]
pub(super) struct LastAlerts {
    lately: Lately,
    own: Option<(Tick, Report)>,
    heard: watch::Sender<Option<Heard>>,
    /// However many want to know, the others are asked one question at a time.
    is_asking: bool,
}

/// What needs attention.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Attention {
    /// Whether there is nothing.
    ok: bool,
    /// The whole in one sentence.
    headline: String,
    /// What there is, the worst first.
    pub(super) alerts: Vec<Alert>,
    /// How many nodes there are.
    nodes: usize,
    /// Nodes that have not answered.
    missing: Vec<Missing>,
}

impl AdminState {
    /// Follows the counters and the bridges. Called each second.
    pub(super) fn look_at_counters(&self) {
        let (totals, bridges) = (self.handle.totals().1, self.node.bridges());
        self.alerts.lock().lately.look(&totals, &bridges, self.handle.now().0);
    }

    /// What this node knows.
    fn own_report(&self) -> Report {
        let now = self.handle.totals().0;
        if let Some((_, report)) = self.alerts.lock().own.as_ref().filter(|(at, _)| now.since(*at) < FRESH_MS) {
            return report.clone();
        }
        self.look_at_counters();
        let facts = self.facts();
        let mut troubled = self.handle.troubled_clients();
        troubled.extend(unnamed(Trouble::QueueFull, &facts.lately.queue_full, "a queue was full", facts.now));
        troubled.extend(unnamed(
            Trouble::Dropped,
            &facts.lately.dropped,
            "the subscriber was too slow, or the messages were too large",
            facts.now,
        ));
        let running = facts.bridges.iter().filter(|bridge| bridge.mode == "running");
        let report = Report {
            alerts: node_alerts::alerts(&facts),
            full_queues: self.handle.full_queues(),
            troubled,
            bridges: running.map(|bridge| (bridge.name.clone(), bridge.state != "elsewhere")).collect(),
            publishes_presence: self.handle.publishes_presence(),
            node: facts.node,
        };
        let report = report.bounded();
        self.alerts.lock().own = Some((self.handle.totals().0, report.clone()));
        report
    }

    fn facts(&self) -> Facts {
        let (snapshot, cluster) = (self.handle.snapshot(), self.node.cluster());
        let backup = self.node.backup_status();
        Facts {
            node: cluster.as_ref().map(|cluster| cluster.name.clone()),
            now: snapshot.now,
            durability: self.handle.durability(),
            health: snapshot.health.clone(),
            holds_publishers_back: self.handle.holds_publishers_back(),
            loops_run: self.node.loops_run(),
            is_stopping: self.handle.is_stopping(),
            disk_free: snapshot.disk_free,
            disk: self.handle.disk_usage(),
            checkpoint_held: snapshot.store.checkpoint_held,
            queued_bytes: snapshot.queued.bytes,
            full_in_hours: self.history.lock().full_in_hours(),
            memory: snapshot.memory,
            full_limits: self.handle.full_limits(),
            listeners: self.node.listeners(),
            bridges: self.node.bridges(),
            cluster,
            node_certificate: self.node.node_certificate_expires(),
            validities: self.node.certificate_validities(),
            concerns: self.node.concerns(),
            credential_errors: self.node.credential_errors(),
            lately: self.alerts.lock().lately.clone(),
            failed_backup: backup.failed_at.map(|at| (at, backup.error.unwrap_or_default())),
        }
    }

    async fn ask_others(self: &Arc<Self>) -> (Vec<Report>, Vec<Missing>) {
        let (answers, missing) =
            read_all(self.ask_each(|node| (!node.this).then(|| "/peer/report".into()), None).await);
        (answers.into_iter().map(|(_, report)| report).collect(), missing)
    }

    /// What the other nodes say, if they do within `patience`; otherwise what they have said a moment ago.
    async fn hear_others(self: &Arc<Self>, patience: Duration) -> Option<(Vec<Report>, Vec<Missing>)> {
        let now = self.handle.totals().0;
        let is_within = |heard: &Option<Heard>, age| heard.as_ref().is_some_and(|heard| now.since(heard.at) < age);
        let mut heard = {
            let mut last = self.alerts.lock();
            if !is_within(&last.heard.borrow(), FRESH_MS) && !last.is_asking {
                last.is_asking = true;
                let state = Arc::clone(self);
                task::spawn(async move {
                    let (reports, missing) = state.ask_others().await;
                    let mut last = state.alerts.lock();
                    last.is_asking = false;
                    last.heard.send_replace(Some(Heard { at: state.handle.totals().0, reports, missing }));
                });
            }
            last.heard.subscribe()
        };
        let _ =
            task::timeout(patience, async { heard.wait_for(|heard| is_within(heard, FRESH_MS)).await.is_ok() }).await;
        let heard = heard.borrow();
        heard
            .as_ref()
            .filter(|_| is_within(&heard, USABLE_MS))
            .map(|heard| (heard.reports.clone(), heard.missing.clone()))
    }

    /// What needs attention in the whole cluster. The other nodes are waited for no longer than `patience`.
    pub(super) async fn attention(self: &Arc<Self>, patience: Duration) -> Attention {
        let others =
            self.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default().into_iter().filter(|node| !node.this);
        let silent: Vec<Missing> =
            others.map(|node| Missing { node: node.name, why: "has not answered yet".into() }).collect();
        let nodes = silent.len() + 1;
        let heard = if silent.is_empty() { None } else { self.hear_others(patience).await };
        let (mut reports, missing) = heard.unwrap_or((Vec::new(), silent));
        reports.insert(0, self.own_report());
        Attention::new(cluster_alerts::alerts(&reports, &missing, self.handle.now().0), nodes, missing)
    }
}

impl Attention {
    fn new(alerts: Vec<Alert>, nodes: usize, missing: Vec<Missing>) -> Self {
        Self { ok: alerts.is_empty(), headline: headline(&alerts, nodes, missing.len()), alerts, nodes, missing }
    }
}

/// Losses that only a counter knows of: so none leaves the headline green.
fn unnamed(trouble: Trouble, counter: &Rise, reason: &str, now: Wall) -> Option<Troubled> {
    let streak = counter.going_on(now)?;
    Some(Troubled { trouble, name: None, user: None, address: None, topic: None, reason: reason.to_owned(), streak })
}

/// What this node knows, for another one.
pub(super) async fn report(State(state): State<Arc<AdminState>>) -> Json<Report> {
    Json(state.own_report())
}

/// What needs attention in the whole cluster, the worst first. To another node this one tells what it has found by itself.
pub(super) async fn attention(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Attention> {
    if !caller.is_peer() {
        return Json(state.attention(PATIENT).await);
    }
    let report = Report { bridges: Default::default(), ..state.own_report() };
    Json(Attention::new(cluster_alerts::alerts(&[report], &[], state.handle.now().0), 1, Vec::new()))
}

/// At a node of a cluster without `sys.presence`: removes the topics of presence once no node has it any more.
pub(super) async fn end_presence(state: Arc<AdminState>) {
    while let Some(cluster) = state.node.cluster().filter(|_| !state.handle.publishes_presence()) {
        if cluster.unready().is_none() {
            if !state.handle.has_presence_topics() {
                return;
            }
            let (reports, missing) = state.ask_others().await;
            if missing.is_empty() && !reports.iter().any(|report| report.publishes_presence) {
                let handle = state.handle.clone();
                if let Err(error) = task::blocking("presence", move || handle.remove_presence_topics()).await {
                    tracing::warn!(%error, "cannot remove the sys.presence topics");
                }
            }
        }
        task::sleep(PRESENCE_PAUSE).await;
    }
}
