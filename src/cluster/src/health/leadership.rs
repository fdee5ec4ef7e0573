//! Chooses the leader of a group. The same ranking orders election candidates and selects the target of a transfer.

use crate::health::report::LeaderSlowness;
use crate::health::timeouts::{STABLE_AFTER_MS, Timeouts, UNREADY_AFTER_MS};
use crate::health::view::HealthView;
use crate::raft::{Leadership, Members};
use nightjar_base::{NodeId, ShardId};
use nightjar_control::{Control, Node, Stage};

/// A node's drawbacks as a leader, most important first. The node with the lowest rank should lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LeaderRank {
    is_draining: bool,
    is_unready: bool,
    /// The number of nodes that a majority reaches but this candidate does not. Those nodes would receive no entries
    /// from it.
    unreachable_node_count: usize,
    /// Whether the candidate is a witness, which ranks worse because it may be a weak machine. A witness must still be
    /// electable, because it may have the only copy of the newest entries.
    is_witness: bool,
    slowness: Option<LeaderSlowness>,
    /// The candidate's position in the group's list of preferred voters. These lists spread the leaders over the nodes.
    preference_position: usize,
}

/// A leadership transfer that this node, the group's leader, should make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeadershipTransfer {
    pub(crate) to: NodeId,
    /// Whether the target is healthier than the leader. If not, the transfer only balances leaders across nodes.
    pub(crate) is_urgent: bool,
}

impl LeadershipTransfer {
    /// How many milliseconds the target must remain the better leader before the transfer starts. The delay is needed
    /// because, on slow disks, an election briefly costs the winner its lease.
    pub(crate) fn delay_ms(self, timeouts: Timeouts) -> u64 {
        if self.is_urgent { timeouts.leadership_transfer_timeout_ms } else { STABLE_AFTER_MS }
    }
}

/// A Raft group's leadership and members, with the health of those members.
pub(crate) struct GroupHealth<'a> {
    pub(crate) view: &'a HealthView,
    pub(crate) control: &'a Control,
    pub(crate) id: ShardId,
    pub(crate) leadership: Leadership,
    pub(crate) members: Members,
}

impl GroupHealth<'_> {
    fn rank_as_leader(&self, id: NodeId) -> LeaderRank {
        let (view, node) = (self.view, self.view.node(id));
        LeaderRank {
            is_draining: self.control.node(id).is_some_and(|node| node.stage() == Stage::Draining),
            is_unready: !node.is_reachable || node.report.condition.lacks_quorum || node.has_hung_disk(),
            unreachable_node_count: view
                .unreachable_from(id)
                .filter(|other| !view.majority_suspects(*other, &self.members))
                .count(),
            is_witness: node.report.is_witness,
            slowness: node.report.slowness,
            preference_position: self
                .control
                .placement()
                .of(self.id)
                .iter()
                .position(|voter| *voter == id)
                .unwrap_or(usize::MAX),
        }
    }

    /// The voters that could replace the leader, the best first.
    pub(crate) fn ranked_candidates(&self) -> Vec<NodeId> {
        let is_candidate = |id: &NodeId| {
            *id == self.view.own_id || Some(*id) != self.leadership.leader && !self.view.suspects(self.view.own_id, *id)
        };
        let mut voters: Vec<NodeId> = self.members.voters.iter().copied().map(NodeId).filter(is_candidate).collect();
        voters.sort_by_cached_key(|id| self.rank_as_leader(*id));
        voters
    }

    /// Returns the best other voter that can take over from this node, the leader, at once. Voters without a lease are
    /// skipped, because they may lack entries.
    pub(crate) fn best_successor(&self) -> Option<NodeId> {
        let can_take_over = |id: &NodeId| {
            let is_active = self.control.node(*id).is_some_and(Node::is_serving);
            *id != self.view.own_id && is_active && !self.view.node(*id).report.lacks_lease
        };
        self.ranked_candidates().into_iter().find(can_take_over).filter(|_| !self.members.is_joint)
    }

    /// Returns the transfer that this node, the leader, should make if another voter would be a better leader.
    pub(crate) fn wanted_transfer(&self, timeouts: Timeouts) -> Option<LeadershipTransfer> {
        let to = self.best_successor()?;
        let (own, other) = (self.rank_as_leader(self.view.own_id), self.rank_as_leader(to));
        let is_urgent = LeaderRank { preference_position: own.preference_position, ..other } < own;
        // Do not transfer merely to balance leaders if the election would take so long that clients notice it.
        let is_preferred = other.preference_position == 0
            && other.slowness.is_none()
            && timeouts.election_timeout_ms < UNREADY_AFTER_MS;
        (is_urgent || other < own && is_preferred).then_some(LeadershipTransfer { to, is_urgent })
    }

    /// Returns the milliseconds after which this follower should start an election, or `None` if the group needs none.
    pub(crate) fn election_delay_ms(&self, timeouts: Timeouts) -> Option<u64> {
        let (view, members, own) = (self.view, &self.members, self.view.own_id);
        if members.voters.len() < 2 || !members.voters.contains(&own.0) {
            return None;
        }
        let Some(leader) = self.leadership.leader.filter(|leader| !view.majority_suspects(*leader, members)) else {
            return Some(0);
        };
        let claims_group = leader != own && view.node(leader).report.led_groups.contains(&self.id);
        let lacks_majority = !view.can_lead(leader, members) && view.can_lead(own, members);
        if view.node(leader).is_reachable && (!claims_group || lacks_majority) {
            // Wait before replacing a reachable leader: a newly elected one does not report its group yet, and one that
            // was paused briefly reports all nodes as unreachable.
            return Some(timeouts.suspect_after_ms());
        }
        // Challenge a slow leader, which may be unable to transfer its leadership. Ignore readiness in the comparison,
        // because that leader may be why this node is not ready.
        let (challenger, incumbent) = (self.rank_as_leader(own), self.rank_as_leader(leader));
        let is_better = challenger.slowness < incumbent.slowness
            && LeaderRank { is_unready: incumbent.is_unready, ..challenger } < incumbent;
        self.challenge_delay_ms(leader, timeouts).filter(|_| is_better && view.can_commit(members, Some(leader)))
    }

    /// Returns the milliseconds after which this node starts an election against a slower leader, or `None` if it
    /// should not.
    ///
    /// A node without a lease normally does not try: it would lose because of its shorter log, or transfer the group
    /// back at once. The exception is when the slow leader is the likely reason why it has no lease.
    fn challenge_delay_ms(&self, leader: NodeId, timeouts: Timeouts) -> Option<u64> {
        let view = self.view;
        let slowness = self.view.node(leader).report.slowness;
        if !view.node(view.own_id).report.lacks_lease || slowness == Some(LeaderSlowness::Distant) {
            return Some(0);
        }
        let no_voter_has_lease = view
            .reachable_peer_reports()
            .all(|(id, report)| report.lacks_lease || !self.members.voters.contains(&id.0));
        // Require that most voters are faster than the leader. Otherwise each election might only choose another slow
        // one.
        let are_most_faster = view.is_voter_majority(&self.members, |_, node| node.report.slowness < slowness);
        (no_voter_has_lease && are_most_faster)
            .then(|| timeouts.suspect_after_ms() + timeouts.leadership_transfer_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::view::NodeHealth;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_control::ControlOp;

    const SHARD: ShardId = ShardId(0);

    /// Creates a group of three healthy nodes, applies `change` to their health, and calls `check`. The nodes are in
    /// the order of preference, and the one at index `own` leads.
    fn with_three_node_group(
        own: usize,
        change: impl Fn(&mut HealthView, [NodeId; 3]),
        check: impl Fn(GroupHealth<'_>, [NodeId; 3]),
    ) {
        let mut control = formed_control(3);
        let placement = control.plan(&[].into(), &[].into());
        let ids: [NodeId; 3] = placement.of(SHARD).try_into().expect("three nodes vote");
        apply_control_op(&mut control, ControlOp::PlacementSet { placement });
        let mut view = HealthView::new(
            ids[own],
            ids.map(|id| (id, NodeHealth { is_reachable: true, ..NodeHealth::default() })).into(),
        );
        change(&mut view, ids);
        let leadership = Leadership { term: 1, leader: Some(ids[own]) };
        let members = Members::of_voters([1, 2, 3]);
        check(GroupHealth { view: &view, control: &control, id: SHARD, leadership, members }, ids);
    }

    fn transfer_target_and_urgency(group: &GroupHealth<'_>) -> Option<(NodeId, bool)> {
        group.wanted_transfer(Timeouts::default()).map(|transfer| (transfer.to, transfer.is_urgent))
    }

    #[test]
    fn the_placement_decides_between_healthy_nodes() {
        with_three_node_group(
            0,
            |_, _| {},
            |group, ids| {
                assert_eq!((group.ranked_candidates(), transfer_target_and_urgency(&group)), (ids.to_vec(), None))
            },
        );
        with_three_node_group(
            2,
            |_, _| {},
            |group, ids| assert_eq!(transfer_target_and_urgency(&group), Some((ids[0], false))),
        );
    }

    #[test]
    fn health_comes_before_the_placement() {
        let slow = |view: &mut HealthView, ids: [NodeId; 3]| {
            view.node_mut(ids[0]).report.slowness = Some(LeaderSlowness::Commits)
        };
        with_three_node_group(1, slow, |group, [a, b, c]| {
            assert_eq!((group.ranked_candidates(), transfer_target_and_urgency(&group)), (vec![b, c, a], None))
        });
        let unready =
            |view: &mut HealthView, ids: [NodeId; 3]| view.node_mut(ids[0]).report.condition.lacks_quorum = true;
        with_three_node_group(0, unready, |group, ids| {
            assert_eq!(transfer_target_and_urgency(&group), Some((ids[1], true)))
        });
    }

    #[test]
    fn a_witness_leads_only_while_no_server_can() {
        let witness = |view: &mut HealthView, [w, a, _]: [NodeId; 3]| {
            view.node_mut(w).report.is_witness = true;
            view.node_mut(a).report.slowness = Some(LeaderSlowness::Commits);
        };
        with_three_node_group(0, witness, |group, [w, a, b]| {
            assert_eq!(
                (group.ranked_candidates(), transfer_target_and_urgency(&group)),
                (vec![b, a, w], Some((b, true)))
            );
        });
        let servers_lag = |view: &mut HealthView, ids: [NodeId; 3]| {
            witness(view, ids);
            ids[1..].iter().for_each(|id| view.node_mut(*id).report.lacks_lease = true);
        };
        with_three_node_group(0, servers_lag, |group, _| assert_eq!(transfer_target_and_urgency(&group), None));
        with_three_node_group(2, witness, |group, _| assert_eq!(transfer_target_and_urgency(&group), None));
    }

    #[test]
    fn an_unreachable_node_lowers_the_rank_only_if_a_majority_reaches_it() {
        let cut = |view: &mut HealthView, [a, b, _]: [NodeId; 3]| view.node_mut(a).report.suspected_nodes = [b].into();
        with_three_node_group(0, cut, |group, ids| {
            assert_eq!(transfer_target_and_urgency(&group), Some((ids[2], true)))
        });
        let dead = |view: &mut HealthView, [a, b, c]: [NodeId; 3]| {
            [a, c].into_iter().for_each(|id| view.node_mut(id).report.suspected_nodes = [b].into());
        };
        with_three_node_group(0, dead, |group, [a, _, c]| {
            assert_eq!((group.ranked_candidates(), transfer_target_and_urgency(&group)), (vec![a, c], None))
        });
    }

    #[test]
    fn a_node_without_a_lease_is_no_successor() {
        let lags = |view: &mut HealthView, ids: [NodeId; 3]| view.node_mut(ids[1]).report.lacks_lease = true;
        with_three_node_group(0, lags, |group, ids| assert_eq!(group.best_successor(), Some(ids[2])));
    }
}
