//! Finalizes an upgrade on request, or once the rollback period of every node has ended.

use super::rollback_period::RollbackPeriod;
use super::{NodeShared, peers};
use futures_util::future::join_all;
use nightjar_admin::{FinalizeError, UpgradeStatus};
use nightjar_broker::inspect::Time;
use nightjar_broker::{ClusterHandle as _, OLDEST_SERVED_PROTOCOL, ROLLBACK_RELEASE, WAITING_FEATURES};
use nightjar_cluster::{CommandError, PROTOCOL};
use nightjar_platform::task;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// How long finalization waits for the shards to record the new version.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's state while its upgrade is not finalized.
pub(super) struct Upgrade {
    period: Mutex<RollbackPeriod>,
    /// The latest [`NodeShared::upgrade_report`] of each other node that has answered, by node ID.
    peer_reports: Mutex<BTreeMap<String, Value>>,
}

impl Upgrade {
    /// Continues `period`. Call this as soon as the store is open, because opening it invalidates the saved count.
    pub(super) fn new(period: RollbackPeriod) -> Self {
        period.save();
        Self { period: Mutex::new(period), peer_reports: Mutex::default() }
    }

    pub(super) fn save_at_shutdown(&self) {
        self.period.lock().save();
    }

    /// Applies `change` to the period, and saves the period if `change` returns true.
    async fn update_period(&self, change: impl FnOnce(&mut RollbackPeriod) -> bool) {
        if change(&mut self.period.lock()) {
            let period = self.period.lock().clone();
            // If no thread can be started, the next save makes up for this one.
            let _ = task::blocking("upgrade", move || period.save()).await;
        }
    }
}

impl NodeShared {
    pub(super) fn active_protocol(&self) -> u16 {
        self.member.as_ref().map_or_else(|| self.store.active_protocol(), |member| member.protocol())
    }

    fn is_finalized(&self) -> bool {
        self.active_protocol() >= PROTOCOL
    }

    fn has_quorum(&self) -> bool {
        self.member.as_ref().is_none_or(|member| member.has_quorum())
    }

    /// This node's part in the decision to finalize.
    pub(super) fn upgrade_report(&self) -> Value {
        let problem = match self.has_quorum() {
            false => Some("has no quorum"),
            // The new format needs a new journal segment.
            true => self.store.lacks_space().then_some("lacks disk space"),
        };
        json!({"problem": problem, "remaining_seconds": self.upgrade.period.lock().remaining_seconds()})
    }

    async fn fetch_upgrade_reports(&self) {
        let Some(member) = &self.member else { return };
        let request = json!({"kind": "upgrade"});
        let mut nodes = peers::reachable_peers(member);
        nodes.retain(|node| node.version >= PROTOCOL);
        let answers = join_all(nodes.iter().map(|node| peers::send_config_request(member, node, &request))).await;
        let reports = nodes.into_iter().zip(answers).filter_map(|(node, report)| Some((node.id, report?)));
        *self.upgrade.peer_reports.lock() = reports.collect();
    }

    /// The seconds until all rollback periods have ended, or `None` if one never ends. Fails with the reasons why the
    /// upgrade cannot be finalized now. A node that does not answer is such a reason: it may be in a rollback.
    fn seconds_until_finalization(&self) -> Result<Option<u64>, Vec<String>> {
        let status = self.member.as_ref().map(|member| member.status());
        if let Some(status) = status.as_ref().filter(|status| status.protocol < OLDEST_SERVED_PROTOCOL) {
            return Err(vec![super::cluster::describe_readiness_wait(status)]);
        }
        let mut reports = vec![("this node".to_owned(), Ok(self.upgrade_report()))];
        for node in status.into_iter().flat_map(|status| status.nodes).filter(|node| !node.this) {
            let report = match self.upgrade.peer_reports.lock().get(&node.id) {
                _ if !node.up => Err("is down"),
                _ if node.version < PROTOCOL => Err("is not upgraded yet"),
                report => report.cloned().ok_or("has not answered"),
            };
            reports.push((format!("node {}", node.name), report));
        }
        let problems = reports.iter().filter_map(|(name, report)| {
            let problem = report.as_ref().map_or_else(|why| Some(*why), |report| report["problem"].as_str())?;
            Some(format!("{name} {problem}"))
        });
        let problems: Vec<String> = problems.collect();
        if !problems.is_empty() {
            return Err(problems);
        }
        let mut reports = reports.iter().flat_map(|(_, report)| report);
        Ok(reports.try_fold(0, |longest, report| Some(report["remaining_seconds"].as_u64()?.max(longest))))
    }

    pub(super) fn describe_upgrade(&self) -> UpgradeStatus {
        // After a restart, the journal shows a finalization before the node has applied its cluster's log again.
        let finalized = self.store.active_protocol() >= PROTOCOL;
        let active_protocol = if finalized { PROTOCOL } else { self.active_protocol() };
        let is_pending = !finalized && self.member.as_ref().is_none_or(|member| member.status().cluster.is_some());
        let remaining = if is_pending { self.seconds_until_finalization() } else { Ok(None) };
        let seconds = remaining.as_ref().ok().copied().flatten();
        UpgradeStatus {
            active_protocol,
            supported_protocol: PROTOCOL,
            finalized,
            rollback_release: is_pending.then_some(ROLLBACK_RELEASE),
            finalizes_at: seconds.map(|seconds| Time(self.clock.now().plus_seconds(seconds))),
            blocked_by: remaining.err().unwrap_or_default(),
            waiting_features: if is_pending { WAITING_FEATURES.to_vec() } else { Vec::new() },
        }
    }

    /// Finalizes the upgrade without waiting for the rollback periods.
    pub(super) async fn finalize_on_request(&self) -> Result<(), FinalizeError> {
        if self.is_finalized() {
            return Ok(());
        }
        self.fetch_upgrade_reports().await;
        self.seconds_until_finalization().map_err(FinalizeError::Blocked)?;
        self.commit_finalization().await
    }

    async fn commit_finalization(&self) -> Result<(), FinalizeError> {
        if let Some(member) = &self.member {
            member.finalize_upgrade().await.map_err(|error| match error {
                CommandError::NoAgreement => FinalizeError::Unconfirmed,
                error => FinalizeError::Blocked(vec![error.to_string()]),
            })?;
        }
        task::timeout(ACTIVATION_TIMEOUT, self.activate_shards()).await.map_err(|_| FinalizeError::Unconfirmed)
    }

    /// Returns once all shards have the newest version. A submission is repeated if the node was fenced meanwhile.
    async fn activate_shards(&self) {
        loop {
            while !self.has_quorum() {
                task::sleep(SECOND).await;
            }
            let Some(position) = self.store.activate_protocol(PROTOCOL) else { return };
            #[expect(clippy::disallowed_methods, reason = "the loop checks the outcome")]
            self.store.wait(position).await;
        }
    }

    /// Runs until the upgrade is finalized and all shards have recorded that.
    pub(super) async fn run_upgrade(&self) {
        // The interval does not make up for missed ticks, so the time of a suspended process is not counted.
        let mut seconds = task::interval(SECOND);
        let mut was_pending = false;
        while !self.is_finalized() {
            if self.has_quorum() && !std::mem::replace(&mut was_pending, true) {
                tracing::info!("the upgrade is not finalized, so you can roll back to {ROLLBACK_RELEASE}");
            }
            seconds.tick().await;
            self.count_second_and_finalize_if_due().await;
        }
        if was_pending {
            tracing::info!("the upgrade is finalized, so {ROLLBACK_RELEASE} can no longer use the data");
        }
        // This also covers new directories and clusters, and a finalization that a crash has interrupted.
        self.activate_shards().await;
        self.upgrade.update_period(|period| period.set_length(None)).await;
    }

    async fn count_second_and_finalize_if_due(&self) {
        self.fetch_upgrade_reports().await;
        let length = self.state.lock().loaded.config.upgrade.finalize_after;
        // The period pauses while finalization is blocked. Otherwise, removing an old or lost node could finalize at
        // once, although the status never showed a deadline.
        let is_running = self.seconds_until_finalization().is_ok();
        self.upgrade.update_period(|period| period.set_length(length) || (is_running && period.count_second())).await;
        if self.seconds_until_finalization() == Ok(Some(0))
            && !self.is_finalized()
            && self.commit_finalization().await.is_ok()
            && let Some(admin) = &*self.admin_server.lock()
        {
            admin.audit_system_action("finalize upgrade", "upgrade.finalize_after", Ok(String::new()));
        }
    }
}
