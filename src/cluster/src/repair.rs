//! Repairs a node that cannot follow its cluster.
//!
//! ```text
//! a damaged last record ────────────────────────────────────────────┐
//! an older copy of the data ────────────────────────────────────────┼─► incomplete ─► catches up ─► complete
//! a full disk ─► the others have all ─► discards its copy, restarts ┘
//! ```
//! The node keeps its ID. While it is incomplete, [`LogTrust`](crate::raft::LogTrust) limits its part in Raft.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::{
    PERIODIC_CHECK_INTERVAL, POLL_INTERVAL, REQUEST_TIMEOUT, SINGLE_ATTEMPT_TIMEOUT, STABLE_AFTER_MS,
};
use crate::identity::IdentityFile;
use crate::local_node::LocalNode;
use crate::raft::{Group, Groups, LogPosition, Standing};
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, Network, Peer};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::{NodeId, Tick};
use nightjar_platform::task;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

/// The status of a repair that only needs time.
pub(crate) const CATCHING_UP: &str = "this node is restoring its data from the other nodes";
/// The shortest time between two log messages about the same wait.
const LOG_INTERVAL_MS: u64 = 30_000;

/// The error with which a member ends after it has decided to discard its data. The next start deletes the data.
#[derive(Debug, thiserror::Error)]
#[error("the disk is too full to catch up: start this node again, and it replaces its data with that of the others")]
pub struct RestartForRepair;

impl RestartForRepair {
    /// Whether `error` is this error.
    #[must_use]
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<Self>)
    }
}

type Positions = BTreeMap<NodeId, LogPosition>;

/// The task that repairs this node.
pub(crate) struct Repair {
    node: Arc<LocalNode>,
    identity: Arc<IdentityFile>,
    network: Arc<dyn Network>,
    groups: Arc<Groups>,
    health: Arc<HealthMonitor>,
    /// The addresses of the nodes that have sent heartbeats during the repair. This node's own list may be outdated.
    announced: Mutex<BTreeMap<NodeId, String>>,
    status: Mutex<Option<String>>,
}

impl Repair {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        identity: Arc<IdentityFile>,
        network: Arc<dyn Network>,
        groups: Arc<Groups>,
        health: Arc<HealthMonitor>,
    ) -> Self {
        Self { node, identity, network, groups, health, announced: Mutex::default(), status: Mutex::default() }
    }

    /// What the repair is waiting for, if one is needed.
    pub(crate) fn status(&self) -> Option<String> {
        self.status.lock().clone()
    }

    pub(crate) fn record_heartbeat(&self, from: &Peer) {
        if self.status.lock().is_some() && !from.address.is_empty() {
            self.announced.lock().insert(from.node, from.address.to_string());
        }
    }

    /// Runs until this node must restart.
    ///
    /// # Errors
    /// [`RestartForRepair`], or a failure to record the state of the repair.
    pub(crate) async fn run(&self) -> io::Result<Infallible> {
        let (mut full_since, mut logged) = (None, None);
        loop {
            let now = self.node.clock.tick();
            let store = &self.node.store;
            let is_full = store.lacks_space_to_follow() && !(store.is_writable() && self.health.has_quorum());
            full_since = full_since.or(Some(now)).filter(|_| is_full && Safeguard::DiscardFullCopy.is_on());
            let mut status = if self.groups.trust().is_in_repair() { self.catch_up().await? } else { None };
            // Another program may fill the disk only briefly.
            if full_since.is_some_and(|since| now.since(since) >= STABLE_AFTER_MS) {
                status = Some(self.discard_if_safe().await?);
            }
            // The size in a status can change all the time.
            let words = |status: &str| status.replace(|c: char| c.is_ascii_digit(), "");
            let is_new = |status: &&String| {
                logged.as_ref().is_none_or(|(last, at): &(String, Tick)| {
                    words(last) != words(status) || (last != *status && now.since(*at) >= LOG_INTERVAL_MS)
                })
            };
            if let Some(status) = status.as_ref().filter(is_new) {
                tracing::warn!("{status}");
                logged = Some((status.clone(), now));
            }
            logged = logged.filter(|_| status.is_some());
            let pause = if status.is_some() { 10 * POLL_INTERVAL } else { PERIODIC_CHECK_INTERVAL };
            *self.status.lock() = status;
            task::sleep(pause).await;
        }
    }

    /// The other nodes with their addresses. Connects to those that this node did not know.
    fn other_nodes(&self) -> BTreeMap<NodeId, String> {
        let known = self.identity.lock().as_ref().map(|identity| identity.nodes.clone()).unwrap_or_default();
        let mut nodes = known.clone();
        nodes.extend(self.announced.lock().clone());
        if nodes != known {
            self.network.set_peers(&nodes);
        }
        nodes.remove(&self.node.id);
        nodes
    }

    async fn positions(&self, group: &Group, nodes: &BTreeMap<NodeId, String>) -> Positions {
        let ask = async |&node| Some((node, group.position_of(&*self.network, node, REQUEST_TIMEOUT).await?));
        join_all(nodes.keys().map(ask)).await.into_iter().flatten().collect()
    }

    /// The position of the group's leader, if a majority confirms that it leads. This node must be silent in the group,
    /// so that it is no part of that majority.
    async fn confirmed_leader(&self, group: &Group, positions: &Positions) -> Option<LogPosition> {
        let elected = positions.iter().filter(|(_, position)| position.was_elected);
        let (&leader, before) = elected.max_by_key(|(_, position)| position.term)?;
        let request = ClusterRequest::ReadIndex.request_for_group(group.id(), Bytes::new());
        let timeout = REQUEST_TIMEOUT + self.groups.replicated_write_timeout();
        self.network.call(leader, ConnectionClass::Heartbeat, request, timeout).await.ok()?;
        group.position_of(&*self.network, leader, REQUEST_TIMEOUT).await.filter(|after| after.term == before.term)
    }

    /// Advances the repair of an incomplete node. Returns what it waits for, or `None` once the node is complete.
    async fn catch_up(&self) -> io::Result<Option<String>> {
        let (store, trust) = (&self.node.store, self.groups.trust());
        if !store.is_incomplete() {
            self.write_progress(Store::mark_incomplete).await?;
        }
        let nodes = self.other_nodes();
        let silent = join_all(self.groups.all().map(|group| self.advance_standing(group, &nodes))).await;
        if let Some(address) = silent.into_iter().flatten().next() {
            return Ok(Some(format!(
                "this node has lost data, and cannot tell how much: start the node at {address}, or see \"Automatic \
                 repair\" in docs/cluster.md"
            )));
        }
        if self.groups.all().any(|group| trust.standing(group.id()) != Standing::Complete) {
            return Ok(Some(CATCHING_UP.to_owned()));
        }
        let lost = trust.remembered();
        self.write_progress(move |store| store.mark_complete(lost)).await?;
        trust.end_repair();
        self.announced.lock().clear();
        tracing::info!("this node has caught up, and votes again");
        Ok(None)
    }

    /// Returns the address of a node whose answer is missing, if this node cannot tell what it has lost without it.
    async fn advance_standing(&self, group: &Group, nodes: &BTreeMap<NodeId, String>) -> Option<String> {
        let trust = self.groups.trust();
        if trust.standing(group.id()) == Standing::Unknown {
            let positions = self.positions(group, nodes).await;
            let silent = nodes.iter().find(|(node, _)| !positions.contains_key(node));
            let (term, last) = match (self.confirmed_leader(group, &positions).await, silent) {
                (Some(leader), _) => (leader.term, leader.last),
                (None, Some((_, address))) => return Some(address.clone()),
                // No other log has more than the most recent one.
                (None, None) => positions.values().fold(Default::default(), |(term, last), position| {
                    (position.term.max(term), position.last.max(last))
                }),
            };
            task::timeout(REQUEST_TIMEOUT, group.abstain_up_to(term)).await.ok()?.ok()?;
            trust.set_standing(group.id(), Standing::Behind(last));
        }
        if let Standing::Behind(last) = trust.standing(group.id())
            && group.last_entry() >= last
            && task::timeout(REQUEST_TIMEOUT, group.wait_until_log_is_stored()).await == Ok(true)
        {
            trust.set_standing(group.id(), Standing::Complete);
            group.allow_elections(true);
            // This fails only if the group has stopped.
            let _ = group.campaign_if_alone().await;
        }
        None
    }

    /// Discards this node's copy if the cluster's data would then fit, and if the others have all of that copy.
    /// Otherwise returns the reason to wait.
    async fn discard_if_safe(&self) -> io::Result<String> {
        const FULL: &str = "this node's disk is too full to catch up";
        let view = self.health.health_snapshot();
        let serving = view.reachable_peer_reports().filter(|(_, report)| !report.condition.lacks_quorum);
        let data_bytes = serving.map(|(_, report)| report.storage.data_bytes).max();
        if data_bytes.is_none() {
            // No node serves without this one, so consumers need its last reserve.
            let store = self.node.store.clone();
            task::blocking("repair", move || store.release_compaction_reserve()).await?;
        }
        let missing = self.node.store.missing_space_for_new_copy(data_bytes.unwrap_or(0));
        if missing > 0 {
            let missing = missing.div_ceil(1 << 20);
            return Ok(format!("{FULL}: add {missing} MiB, or let consumers empty their queues"));
        }
        if data_bytes.is_some() && self.do_others_have_everything().await {
            tracing::warn!("{FULL}: it discards its copy, of which the other nodes have everything");
            self.write_progress(Store::discard_at_next_start).await?;
            return Err(io::Error::other(RestartForRepair));
        }
        Ok(format!("{FULL}, and the others still need its data: free disk space, or start any stopped nodes"))
    }

    /// Whether each group has this node's entries on a majority, and works without this node. If so, the node stays
    /// withdrawn from the groups. Two nodes that check at the same time therefore cannot rely on each other.
    async fn do_others_have_everything(&self) -> bool {
        let (trust, nodes) = (self.groups.trust(), self.other_nodes());
        let is_dispensable = async |group: &Arc<Group>| {
            let positions = self.positions(group, &nodes).await;
            let copies = positions.values().filter(|position| position.last >= group.last_entry()).count();
            copies > group.members().voters.len() / 2 && self.confirmed_leader(group, &positions).await.is_some()
        };
        let is_dispensable = async || !join_all(self.groups.all().map(&is_dispensable)).await.contains(&false);
        // Check once before withdrawing, which would interrupt a group that needs this node.
        if !is_dispensable().await {
            return false;
        }
        trust.set_withdrawn(true);
        if is_dispensable().await {
            return true;
        }
        trust.set_withdrawn(false);
        task::sleep(SINGLE_ATTEMPT_TIMEOUT).await;
        false
    }

    async fn write_progress(&self, write: impl FnOnce(&Store) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let store = self.node.store.clone();
        let written = task::blocking("repair", move || write(&store)).await.flatten();
        written.map_err(|error| io::Error::new(error.kind(), format!("cannot record the state of a repair: {error}")))
    }
}
