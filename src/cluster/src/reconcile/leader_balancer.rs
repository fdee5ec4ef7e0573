//! Transfers the leadership of groups: before this node stops, while it is drained, and to the leader that the
//! placement prefers.

use crate::failure_detector::snapshot;
use crate::health::report::REPORTED_SINCE_PROTOCOL;
use crate::member::{Member, RunningCluster};
use crate::raft::{Group, Leadership};
use futures_util::future::join_all;
use nightjar_base::{NodeId, ShardId, Tick, millis};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::Node;
use nightjar_platform::task;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The shortest time that a leader stays after an election, in milliseconds. A node that has just come back may go
/// again.
const STABLE_AFTER_MS: u64 = 10_000;
/// The pause between two transfers to preferred leaders, in milliseconds. Each one interrupts its group for a moment.
const TRANSFER_PAUSE_MS: u64 = 1_000;
/// The time for an election beyond which leaders stay where they are: disks are slow then, and the group would
/// wait for several syncs.
const MAX_INTERRUPTION: Duration = Duration::from_secs(1);
/// The pause between two transfers to better connected nodes, in milliseconds.
const RETRY_INTERVAL_MS: u64 = 2_000;
/// The time without a lease after which a node gives its groups to others, in milliseconds.
const LEASE_PATIENCE_MS: u64 = 500;
/// The number of entries that the next leader may lag.
const MAX_LAG_ENTRIES: u64 = 256;

/// Transfers all groups that this node leads.
pub(crate) async fn transfer_all(member: &Member, running: &RunningCluster) {
    let successors = successors(member, running);
    // If a transfer fails, the caller repeats it, or an election finds the next leader.
    join_all(successors.iter().map(|(group, next)| group.transfer_leadership(*next))).await;
}

/// The groups that this node leads, each with its next leader.
fn successors(member: &Member, running: &RunningCluster) -> Vec<(Arc<Group>, NodeId)> {
    let led = running.groups.all().filter(|group| group.leads());
    led.filter_map(|group| Some((Arc::clone(group), successor(member, group)?))).collect()
}

/// The next leader of `group` after this node: the first voter in the order of the placement that serves and may acknowledge.
/// Slow leaders come last. `None` while the voters change.
fn successor(member: &Member, group: &Group) -> Option<NodeId> {
    let (members, control) = (group.members(), member.control.lock());
    let view = snapshot::view(member);
    let preferred = control.placement().of(group.id());
    let all = preferred.iter().copied().chain(members.voters.iter().copied().map(NodeId));
    let is_fit = |node: &NodeId| *node != member.node && members.voters.contains(&node.0);
    let serves =
        |node: &NodeId| control.node(*node).is_some_and(Node::is_serving) && !view.node(*node).report.lacks_lease;
    let able = all.filter(|node| !members.is_joint && is_fit(node) && serves(node));
    able.min_by_key(|node| view.node(*node).report.slowness)
}

/// Transfers groups to their preferred leaders, one at a time and not soon after an election. If another voter reaches
/// nodes that this one does not, it gets all groups at once.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    led_since: BTreeMap<ShardId, (Leadership, Tick)>,
    last_transfer: Tick,
    /// The last transfer to better connected nodes.
    last_reachability_transfer: Tick,
    /// When this node last gave its groups to others because it had no lease.
    last_handover: Tick,
}

impl LeaderBalancer {
    /// Starts the transfers that are due.
    pub(crate) fn rebalance(&mut self, member: &Member, running: &RunningCluster) {
        let now = member.clock.tick();
        self.led_since.retain(|group, _| running.groups.get(*group).is_some_and(|group| group.leads()));
        for group in running.groups.all().filter(|group| group.leads()) {
            let leadership = group.leadership();
            let since = self.led_since.entry(group.id()).or_insert((leadership, now));
            if since.0 != leadership {
                *since = (leadership, now);
            }
        }
        // A transfer that goes on must not meet another one.
        let retry_interval = RETRY_INTERVAL_MS.max(millis(running.groups.transfer_time()));
        if now.since(self.last_reachability_transfer) >= retry_interval && transfer_to_better_connected(member, running)
        {
            self.last_reachability_transfer = now;
            return;
        }
        if now.since(self.last_handover) >= retry_interval && hand_over_without_lease(member, running) {
            self.last_handover = now;
            return;
        }
        if now.since(self.last_transfer) < TRANSFER_PAUSE_MS || running.groups.election_time() > MAX_INTERRUPTION {
            return;
        }
        let stable = self.led_since.iter().filter(|(_, (_, since))| now.since(*since) >= STABLE_AFTER_MS);
        let mut groups = stable.filter_map(|(group, _)| running.groups.get(*group));
        let Some((group, next)) = groups.find_map(|group| Some((group, preferred_leader(member, group)?))) else {
            return;
        };
        self.last_transfer = now;
        self.led_since.remove(&group.id());
        start_transfer(Arc::clone(group), next);
    }
}

fn start_transfer(group: Arc<Group>, to: NodeId) {
    // If this fails, the next pass tries again.
    drop(task::spawn(async move { group.transfer_leadership(to).await }));
}

/// Whether there are any.
fn start_transfers(successors: Vec<(Arc<Group>, NodeId)>) -> bool {
    let has_any = !successors.is_empty();
    successors.into_iter().for_each(|(group, to)| start_transfer(group, to));
    has_any
}

/// A node that was refused a lease, or sends its clients away while others have theirs, is too slow, or misses others. What it leads
/// would hold up everybody. Returns whether it led anything that another node can lead.
fn hand_over_without_lease(member: &Member, running: &RunningCluster) -> bool {
    let is_known_who_has_one = member.protocol() >= REPORTED_SINCE_PROTOCOL;
    let is_refused = running.barriers.denial().is_some() && !running.barriers.had_quorum(LEASE_PATIENCE_MS);
    let is_left_out =
        member.has_lost_quorum() && snapshot::view(member).reports().any(|(_, report)| !report.lacks_lease);
    // On slow disks a candidate applies nothing for so long that the election itself costs it its lease.
    let may_be_elected = running.groups.election_time() > MAX_INTERRUPTION
        && running.barriers.had_quorum(millis(running.groups.transfer_time()));
    if !is_known_who_has_one || !(is_refused || is_left_out) || may_be_elected {
        return false;
    }
    start_transfers(successors(member, running))
}

/// A follower that the leader cannot reach gets no entries. Transfers every group that this node leads to a voter that
/// reaches more nodes, if there is one. Returns whether there was.
fn transfer_to_better_connected(member: &Member, running: &RunningCluster) -> bool {
    let view = snapshot::view(member);
    // One without a lease lags, and would lose the election or give the group back.
    let is_better = |next: &NodeId| view.reaches_more(*next) && !view.node(*next).report.lacks_lease;
    let pace = |next: &NodeId| (view.node(*next).report.slowness, view.node(*next).report.sync_ms);
    let led = running.groups.all().filter(|group| group.leads());
    let successors = led.filter_map(|group| {
        let voters = group.members().voters;
        let serving = |node: &&Node| voters.contains(&node.id().0) && node.is_serving();
        let serving: Vec<NodeId> = member.control.lock().members().filter(serving).map(Node::id).collect();
        Some((Arc::clone(group), serving.into_iter().filter(is_better).min_by_key(pace)?))
    });
    let successors: Vec<_> = successors.collect();
    if let Some((_, to)) = successors.first() {
        tracing::warn!(node = %to, groups = successors.len(), "another node reaches more nodes: transferring leadership");
    }
    start_transfers(successors)
}

/// The preferred leader of `group`, if that is another node which can lead at once.
fn preferred_leader(member: &Member, group: &Group) -> Option<NodeId> {
    let first = member.control.lock().placement().of(group.id()).first().copied()?;
    let first = successor(member, group).filter(|next| *next == first)?;
    let (_, last, _) = group.progress();
    let is_behind =
        group.lagging_followers().iter().any(|(node, index)| *node == first && index + MAX_LAG_ENTRIES < last);
    let view = snapshot::view(member);
    let was_slow = view.node(first).was_distant || view.node(first).report.slowness.is_some();
    let is_worse = view.suspects(member.node, first) || view.reaches_less(first) || was_slow;
    (!is_behind && !is_worse).then_some(first)
}
