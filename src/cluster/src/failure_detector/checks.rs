//! Acts on the decisions of the health model, several times a second.

use crate::failure_detector::snapshot;
use crate::health::report::{REPORTED_SINCE_PROTOCOL, Slowness};
use crate::health::slow_leader::{self, LedLog};
use crate::health::stall::{self, Stall};
use crate::health::view::View;
use crate::member::{Member, RunningCluster};
use crate::raft::Group;
use crate::rpc::transfer_time;
use crate::safeguard::Safeguard;
use nightjar_base::millis;
use nightjar_broker::{ClusterHandle as _, Shortage};
use nightjar_platform::task;
use std::sync::Arc;

/// Updates what this node concludes about itself from the reports of all nodes.
pub(super) fn check_own_health(member: &Member) {
    let Some(running) = member.running.get() else { return };
    let view = snapshot::view(member);
    running.barriers.record_separated(&view.separated_pairs());
    running.groups.set_sync_ms(view.slowest_sync_ms());
    let is_led = |group: &Arc<Group>| group.leader().is_some_and(|leader| view.can_lead(leader, &group.members()));
    let are_led = running.groups.shards().all(is_led);
    {
        let mut since = member.failure_detector.leaderless_since.lock();
        *since = if are_led { None } else { since.or(Some(member.clock.tick())) };
    }
    if Safeguard::GiveUpWhenStalled.is_on() {
        running.barriers.set_stall(find_stall(member, running, &view));
    }
    if Safeguard::ReplaceSlowLeader.is_on() {
        check_own_commits(member, running, &view);
    }
}

fn find_stall(member: &Member, running: &RunningCluster, view: &View) -> Option<Stall> {
    let (is_reported, now) = (member.protocol() >= REPORTED_SINCE_PROTOCOL, member.clock.tick());
    let lags = member.failure_detector.checkpoint_lag.lock().observe(member.store.is_behind_with_checkpoints(), now);
    let another_keeps_up = || {
        view.reports().any(|(id, report)| {
            let serves = member.control.lock().node(id).is_some_and(|node| view.accepts_clients(node));
            serves && report.condition.is_healthy() && report.condition.shortage < Shortage::Messages
        })
    };
    if lags && is_reported && another_keeps_up() && Safeguard::GiveUpWhenCheckpointsLag.is_on() {
        return Some(Stall::Checkpoints);
    }
    let (timeout_ms, mut awaited) =
        (snapshot::timeouts(member, running).stalled(), running.replicator_state.awaited_shards());
    // Large batches have time to reach the leader.
    awaited.retain(|(_, waited_ms, bytes)| *waited_ms >= timeout_ms + millis(transfer_time(*bytes)));
    let mut groups = awaited.into_iter().filter_map(|(shard, ..)| running.groups.get(shard));
    groups
        .any(|group| stall::is_stuck(view, group.leader(), &group.members(), is_reported))
        .then_some(Stall::Submissions)
}

/// Finds out whether this node is a slow leader. It is not the cause if the other voters could not lead either.
fn check_own_commits(member: &Member, running: &RunningCluster, view: &View) {
    let (timeouts, now) = (snapshot::timeouts(member, running), member.clock.tick());
    let led = running
        .groups
        .all()
        .filter(|group| group.leads() && slow_leader::is_replaceable(view, &group.members(), timeouts));
    let logs: Vec<LedLog> = led
        .map(|group| {
            let (_, last, applied) = group.progress();
            LedLog { group: group.id(), last, applied, is_awaited: slow_leader::is_awaited(view, group.id()) }
        })
        .collect();
    let mut slow_leader = member.failure_detector.slow_leader.lock();
    let before = slow_leader.slowness(now);
    slow_leader.observe(&logs, timeouts.slow_commit(), now);
    if view.node(member.node).report.slowness == Some(Slowness::Distant) {
        slow_leader.record_distant(now);
    }
    if slow_leader.slowness(now) > before {
        tracing::warn!("replication is slow at this node: other nodes are preferred as leaders");
        member.failure_detector.check_now();
    }
}

/// Campaigns in every group that needs an election, if it is this node's turn. A needless election is harmless.
pub(super) fn check_leaders(member: &Member) {
    let Some(running) = member.running.get() else { return };
    let (view, timeouts, now) = (snapshot::view(member), snapshot::timeouts(member, running), member.clock.tick());
    let control = member.control.lock();
    for group in running.groups.all() {
        let health = snapshot::group_health(&view, &control, group);
        let (id, leadership, mut elections) = (health.id, health.leadership, member.failure_detector.elections.lock());
        let Some(delay_ms) = health.election_delay(timeouts).filter(|_| !group.leads()) else {
            elections.leader_found(id);
            continue;
        };
        if elections.is_due(id, leadership, (delay_ms, timeouts.election), &health.candidates(), member.node, now) {
            let leader = leadership.leader.and_then(|leader| control.node(leader)).map(|leader| &**leader.name());
            tracing::info!(group = id.0, term = leadership.term, leader, "leader not responding: starting an election");
            let group = Arc::clone(group);
            // If this fails, the node tries again in its next turn.
            drop(task::spawn(async move { group.campaign(leadership).await }));
        }
    }
}
