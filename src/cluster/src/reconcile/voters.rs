//! Changes the members of a Raft group to match the placement.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::SINGLE_ATTEMPT_TIMEOUT;
use crate::local_node::LocalNode;
use crate::peer_addresses::is_shutting_down;
use crate::raft::{Group, GroupError, Groups};
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_control::Node;
use nightjar_platform::task;
use std::collections::BTreeSet;

/// Updates the members of a group that this node leads. Adds missing nodes as learners, and changes the voters to those
/// that the control group has chosen.
pub(super) async fn reconcile_group_members(
    local: &LocalNode,
    groups: &Groups,
    health: &HealthMonitor,
    group: &Group,
) -> Result<(), GroupError> {
    let (nodes, up, wanted_voters, shutting_down) = {
        let control = local.control.lock();
        let now = local.clock.now();
        let shutting_down: BTreeSet<NodeId> =
            control.nodes().filter(|node| is_shutting_down(node, now)).map(Node::id).collect();
        let nodes: BTreeSet<NodeId> = control.members().map(Node::id).collect();
        let up: BTreeSet<NodeId> =
            control.members().filter(|node| node.incarnation().is_some()).map(Node::id).collect();
        let wanted_voters = control.placement().of(group.id()).to_vec();
        (nodes, up, wanted_voters.into_iter().collect::<BTreeSet<_>>(), shutting_down)
    };
    if group.members().is_joint && Safeguard::FinishJoint.is_on() {
        // Finish a membership change that was interrupted by a timeout or by the death of a leader. This fails until
        // the joint configuration is committed.
        group.finish_change_of_voters().await?;
    }
    let members = group.members();
    if members.is_joint || nodes.is_empty() || !nodes.contains(&local.id) {
        return Ok(());
    }
    for node in nodes.iter().filter(|node| !members.contains(node.0) && up.contains(node)) {
        group.add_learner(*node, false).await?;
    }
    let voters: BTreeSet<NodeId> = members.voters.iter().copied().map(NodeId).collect();
    let current = members.voters.iter().chain(&members.learners).copied().map(NodeId);
    let removed: BTreeSet<NodeId> =
        current.filter(|node| !nodes.contains(node) && !shutting_down.contains(node)).collect();
    let wanted_voters = if wanted_voters.is_empty() { voters.clone() } else { wanted_voters };
    if wanted_voters == voters && removed.is_empty() {
        return Ok(());
    }
    let timeout = SINGLE_ATTEMPT_TIMEOUT + 2 * groups.replicated_write_timeout();
    for node in wanted_voters.difference(&voters) {
        // Wait for a learner to catch up before it votes. With a lagging voter, the group would tolerate one failure
        // fewer.
        let wait = Safeguard::CatchUpBeforeVoting.is_on();
        let caught_up = up.contains(node) && task::timeout(timeout, group.add_learner(*node, wait)).await == Ok(Ok(()));
        if !caught_up {
            return Ok(());
        }
    }
    // Check that the new voters are reachable, because a change cannot be undone and completes only with a majority of
    // them. The placement may still include a node that has just died.
    let view = health.health_snapshot();
    let responding = wanted_voters.iter().filter(|node| view.node(**node).is_reachable);
    if responding.count() * 2 <= wanted_voters.len() {
        return Ok(());
    }
    group.change_voters(&wanted_voters, &removed).await
}
