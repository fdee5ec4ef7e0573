//! Acts on the decisions of the health model, several times a second.

use crate::failure_detector::FailureDetector;
use crate::failure_detector::monitor::{HealthMonitor, group_health};
use crate::health::leadership::GroupHealth;
use crate::health::report::LeaderSlowness;
use crate::health::slow_leader::{self, LeaderLogProgress};
use crate::health::stall::{self, StallReason};
use crate::health::view::{HealthView, NodeHealth};
use crate::raft::Group;
use crate::rpc::payload_time_allowance;
use crate::safeguard::Safeguard;
use nightjar_base::millis;
use nightjar_broker::Shortage;
use nightjar_platform::task;
use std::sync::Arc;

impl FailureDetector {
    /// Uses the health reports of all nodes to detect whether this node is stalled or is a slow leader, and whether a
    /// shard lacks a leader.
    pub(super) fn check_own_health(&self) {
        let HealthMonitor { node, groups, barriers, .. } = &*self.health;
        let view = self.health.health_snapshot();
        barriers.record_unreachable_pairs(&view.unreachable_node_pairs());
        groups.set_sync_ms(view.slowest_sync_ms());
        self.limit_publishers(&view);
        let has_leader =
            |group: &Arc<Group>| group.leader().is_some_and(|leader| view.can_lead(leader, &group.members()));
        let all_have_leaders = groups.shards().all(has_leader);
        {
            let mut since = self.health.leaderless_since.lock();
            *since = if all_have_leaders { None } else { since.or(Some(node.clock.tick())) };
        }
        if Safeguard::GiveUpWhenStalled.is_on() {
            barriers.set_stall_reason(self.find_stall(&view));
        }
        if Safeguard::ReplaceSlowLeader.is_on() {
            self.check_own_commits(&view);
        }
    }

    fn find_stall(&self, view: &HealthView) -> Option<StallReason> {
        let HealthMonitor { node, groups, replicator_state, .. } = &*self.health;
        let now = node.clock.tick();
        let lags =
            self.health.checkpoint_lag.lock().record_and_check_sustained(node.store.is_behind_with_checkpoints(), now);
        let another_keeps_up = || {
            view.reachable_peer_reports().any(|(id, report)| {
                let serves = node.control.lock().node(id).is_some_and(|other| view.accepts_clients(other));
                serves && report.condition.is_healthy() && report.condition.shortage < Shortage::Messages
            })
        };
        // If the cluster needs this node for a majority, it has to go on storing, and its consumers can free space.
        let others_keep_up = || {
            let keeps_up =
                |id, other: &NodeHealth| id != node.id && other.condition().is_some_and(|it| it.is_healthy());
            groups.all().all(|group| view.is_voter_majority(&group.members(), keeps_up)) && another_keeps_up()
        };
        if groups.trust().is_in_repair() {
            return Some(StallReason::Repair);
        }
        if lags && others_keep_up() && Safeguard::GiveUpWhenCheckpointsLag.is_on() {
            return Some(StallReason::Checkpoints);
        }
        let timeout_ms = self.health.timeouts().stalled_after_ms();
        let mut awaited = replicator_state.shards_with_pending_batches();
        // Large batches get extra time to reach the leader.
        awaited.retain(|(_, waited_ms, bytes)| *waited_ms >= timeout_ms + millis(payload_time_allowance(*bytes)));
        let mut late_groups = awaited.into_iter().filter_map(|(shard, ..)| groups.get(shard));
        late_groups
            .any(|group| stall::should_stop_renewing_lease(view, group.leader(), &group.members()))
            .then_some(StallReason::Submissions)
    }

    /// Detects whether this node is a slow leader. Groups that no other voter could lead are ignored.
    fn check_own_commits(&self, view: &HealthView) {
        let HealthMonitor { node, groups, .. } = &*self.health;
        let timeouts = self.health.timeouts();
        let now = node.clock.tick();
        // A former leader in repair sends nothing, which says nothing about its speed.
        let led = groups
            .all()
            .filter(|_| !groups.trust().is_in_repair())
            .filter(|group| group.leads() && slow_leader::can_others_commit_alone(view, &group.members(), timeouts));
        let logs: Vec<LeaderLogProgress> = led
            .map(|group| {
                let (_, last, applied) = group.progress();
                LeaderLogProgress {
                    group: group.id(),
                    last_index: last,
                    applied_index: applied,
                    has_late_proposers: slow_leader::has_late_proposers(view, group.id()),
                }
            })
            .collect();
        let mut slow_leader = self.health.slow_leader.lock();
        let before = slow_leader.slowness(now);
        slow_leader.check_log_progress(&logs, timeouts.slow_commit_ms(), now);
        if view.node(node.id).report.slowness == Some(LeaderSlowness::Distant) {
            slow_leader.record_high_latency(now);
        }
        if slow_leader.slowness(now) > before {
            tracing::warn!("replication is slow at this node: other nodes are preferred as leaders");
            self.request_heartbeat_round();
        }
    }

    /// Starts an election in every group that needs one, if it is this node's turn to be the candidate. An election
    /// that turns out to be unnecessary does no harm.
    pub(super) fn start_due_elections(&self) {
        let HealthMonitor { node, groups, .. } = &*self.health;
        let view = self.health.health_snapshot();
        let timeouts = self.health.timeouts();
        let now = node.clock.tick();
        let control = node.control.lock();
        for group in groups.all() {
            let health = group_health(&view, &control, group);
            let GroupHealth { id, leadership, .. } = health;
            let mut elections = self.elections.lock();
            let Some(delay_ms) = health.election_delay_ms(timeouts).filter(|_| !group.leads()) else {
                elections.record_leader_found(id);
                continue;
            };
            if elections.try_claim_turn(
                id,
                leadership,
                (delay_ms, timeouts.election_timeout_ms),
                &health.ranked_candidates(),
                node.id,
                now,
            ) {
                let leader = leadership.leader.and_then(|leader| control.node(leader)).map(|leader| &**leader.name());
                tracing::info!(
                    group = id.0,
                    term = leadership.term,
                    leader,
                    "leader not responding: starting an election"
                );
                let group = Arc::clone(group);
                // If the campaign fails, this node tries again in its next turn.
                drop(task::spawn(async move { group.campaign(leadership).await }));
            }
        }
    }
}
