//! The cluster time: a clock that all nodes share, even if their system clocks differ. It determines when sessions,
//! messages and wills expire.
//!
//! - At startup, a node adopts the cluster time from any node that has served clients.
//! - If all nodes respond and none knows the cluster time, the median system clock is used. Of two clocks, the earlier
//!   one is used, unless the other is nearer to the last recorded time.
//! - If a sole voter gets no responses, its clock is used, but nothing expires until a majority of clocks agree.
//! - Later, the cluster time follows the system clocks while a majority of them agree, and otherwise keeps running.
//!
//! As a result, a single wrong clock cannot make anything expire, either at startup or later.

mod choice;

use crate::cluster_time::choice::{ClockReadings, are_within_tolerance};
use crate::health::peers::PeerTracker;
use crate::health::report::ReportedClusterTime;
use crate::health::timeouts::{POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::identity::IdentityFile;
use crate::local_node::LocalNode;
use crate::raft::Group;
use crate::safeguard::Safeguard;
use nightjar_base::{Tick, Wall, millis};
use nightjar_broker::Broker;
use nightjar_control::{Control, Node};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long this process tries to reach the other nodes for their clocks. After that, it stops waiting for nodes that
/// refuse connections.
const PEER_CONNECT_WAIT: Duration = Duration::from_secs(1);

/// The latest timestamp that the control state has recorded for any node's start, shutdown or change of stage.
///
/// The maximum is kept here because the control state overwrites a node's timestamp at its next change.
#[derive(Debug, Default)]
pub(crate) struct LatestRecordedTime(AtomicU64);

impl LatestRecordedTime {
    /// Raises the stored time to the latest timestamp in `control`, and returns the result.
    pub(crate) fn raise_to_latest(&self, control: &Control) -> Wall {
        let latest = control.nodes().map(Node::since).max();
        let latest = latest.filter(|_| Safeguard::RecordedTime.is_on()).unwrap_or_default();
        Wall(self.0.fetch_max(latest.0, Ordering::Relaxed)).max(latest)
    }
}

/// Keeps the clock of this process at the cluster time.
pub(crate) struct ClusterTime {
    node: Arc<LocalNode>,
    broker: Arc<Broker>,
    identity: Arc<IdentityFile>,
    control_group: Arc<Group>,
    peers: Arc<Mutex<PeerTracker>>,
    recorded: Arc<LatestRecordedTime>,
    /// The time at which this process first tried to determine the cluster time.
    first_sync_attempt_at: Mutex<Option<Tick>>,
    is_known: AtomicBool,
    /// Whether this process has used the cluster time to serve clients. Only then does it report that time to other
    /// nodes.
    has_served_clients: AtomicBool,
    /// The start time of this process, if it was taken from a clock that may be ahead. Cleared once a majority of the
    /// system clocks agree.
    unconfirmed_start_time: Mutex<Option<Wall>>,
    /// Whether the system clock differs from the cluster time.
    system_clock_differs: AtomicBool,
}

impl ClusterTime {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        broker: Arc<Broker>,
        identity: Arc<IdentityFile>,
        control_group: Arc<Group>,
        peers: Arc<Mutex<PeerTracker>>,
        recorded: Arc<LatestRecordedTime>,
    ) -> Self {
        Self {
            node,
            broker,
            identity,
            control_group,
            peers,
            recorded,
            first_sync_attempt_at: Mutex::default(),
            is_known: AtomicBool::default(),
            has_served_clients: AtomicBool::default(),
            unconfirmed_start_time: Mutex::default(),
            system_clock_differs: AtomicBool::default(),
        }
    }

    /// Whether this process knows the cluster time.
    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    /// Records that this process is using the cluster time to serve clients.
    pub(crate) fn record_clients_served(&self) {
        self.has_served_clients.store(true, Ordering::Relaxed);
    }

    /// The cluster time to report to other nodes, once this process has served clients.
    pub(crate) fn time_to_report(&self) -> Option<ReportedClusterTime> {
        let untrusted_jump_ms = self.broker.untrusted_time();
        let has_served_clients = self.has_served_clients.load(Ordering::Relaxed);
        has_served_clients.then(|| ReportedClusterTime { now: self.node.clock.now(), untrusted_jump_ms })
    }

    /// Sets the clock of this process to the cluster time, if that can be determined yet.
    pub(crate) fn synchronize(&self) {
        let clock = &self.node.clock;
        let now = clock.tick();
        let waited = now.since(*self.first_sync_attempt_at.lock().get_or_insert(now));
        let (peers, answered) = self.peers.lock().clocks_and_answer_count(waited >= millis(PEER_CONNECT_WAIT), now);
        let machine = clock.machine_start_time();
        let has_served_clients = self.has_served_clients.load(Ordering::Relaxed);
        let in_use = || Wall(clock.now().0.saturating_sub(now.0));
        let nodes = self.node.control.lock().members().count();
        let recorded = self.recorded.raise_to_latest(&self.node.control.lock());
        // The broker's last known time is more recent than the control state, and replaces an unset system clock.
        let recorded = if machine.is_unset() { recorded.max(clock.fallback_time()) } else { recorded };
        let recorded = Wall(recorded.0.saturating_sub(now.0));
        let clocks = ClockReadings {
            system_clock: machine,
            cluster_time: has_served_clients.then(in_use),
            peers: &peers,
            node_count: nodes,
            last_recorded_time: recorded,
        };
        // Require the clocks of only a majority of the voters: any node that can commit has heard from that many.
        let voters = self.control_group.members().voters;
        let known: BTreeSet<u64> = peers.iter().map(|peer| peer.node.0).chain([self.node.id.0]).collect();
        let is_majority = voters.is_empty() || voters.intersection(&known).count() * 2 > voters.len();
        let all_answered = answered + 1 >= nodes || waited >= millis(REQUEST_TIMEOUT);
        let Some(start_time) = clocks.choose_cluster_time(is_majority && all_answered) else { return };
        clock.set_start_time(start_time);
        if !has_served_clients {
            // A sole voter gets its lease before the control state is loaded from the log. So also check the identity
            // file to learn whether the cluster has other nodes.
            let saved_nodes = self.identity.lock().as_ref().map_or(0, |identity| identity.nodes.len());
            let is_alone = peers.is_empty() && nodes.max(saved_nodes) > 1 && Safeguard::DistrustLoneClock.is_on();
            let earliest = if is_alone { Wall(0) } else { clocks.safe_expiry_time(start_time) };
            *self.unconfirmed_start_time.lock() = (earliest < start_time).then_some(start_time);
            let untrusted = peers.iter().filter_map(|peer| peer.cluster_time).map(|time| time.untrusted_jump_ms).max();
            self.broker.adopt_time(untrusted.unwrap_or(start_time.0 - earliest.0));
        } else if let Some(before) = clocks.majority_time().and_then(|_| self.unconfirmed_start_time.lock().take()) {
            // Report a forward correction to the broker as a clock jump, so that deadlines set by the slow clock get
            // the hour of grace that follows any jump.
            let jump_ms =
                if are_within_tolerance(start_time, before) { 0 } else { start_time.0.saturating_sub(before.0) };
            self.broker.adopt_time(jump_ms);
        }
        self.is_known.store(true, Ordering::Relaxed);
        self.log_clock_difference(machine, start_time);
    }

    fn log_clock_difference(&self, machine: Wall, start_time: Wall) {
        let differs = machine != start_time;
        if self.system_clock_differs.swap(differs, Ordering::Relaxed) != differs {
            let seconds = machine.0.abs_diff(start_time.0) / 1000;
            match differs {
                true => {
                    tracing::warn!(seconds, "the system clock differs from cluster time: using cluster time")
                }
                false => tracing::info!("the system clock matches cluster time"),
            }
        }
    }

    /// Discards the cluster time that this process chose provisionally at startup, and waits up to a timeout until it
    /// is chosen again.
    pub(crate) async fn choose_time_again(&self) {
        self.is_known.store(false, Ordering::Relaxed);
        self.synchronize();
        self.wait_until_known().await;
    }

    /// Waits until this process knows the cluster time. Returns false after a timeout, for example without a majority.
    pub(crate) async fn wait_until_known(&self) -> bool {
        let known = async {
            while !self.is_known() {
                self.synchronize();
                task::sleep(POLL_INTERVAL).await;
            }
        };
        self.is_known() || task::timeout(REQUEST_TIMEOUT * 2, known).await.is_ok()
    }
}
