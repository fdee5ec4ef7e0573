//! Who leads a group.

use crate::health::election_schedule::candidates;
use crate::health::report::Slowness;
use crate::health::timeouts::Timeouts;
use crate::health::view::View;
use crate::raft::{Leadership, Members};
use nightjar_base::{NodeId, ShardId};
use std::collections::BTreeSet;

/// A group, and the health of its members.
pub(crate) struct GroupHealth<'a> {
    pub(crate) view: &'a View,
    pub(crate) id: ShardId,
    pub(crate) leadership: Leadership,
    pub(crate) members: Members,
    /// The voters of the placement, the preferred leader first.
    pub(crate) preferred: Vec<NodeId>,
    /// The nodes that are up, and neither join nor drain.
    pub(crate) active: BTreeSet<NodeId>,
}

impl GroupHealth<'_> {
    /// As a follower: the time after which the group needs an election, if it needs one.
    pub(crate) fn election_delay(&self, timeouts: Timeouts) -> Option<u64> {
        let (view, members, own) = (self.view, &self.members, self.view.own);
        let slowness = |node| view.node(node).report.slowness;
        match self.leadership.leader {
            _ if members.voters.len() < 2 || !members.voters.contains(&own.0) => None,
            // The schedule decides how long to wait for a running election.
            None => Some(0),
            Some(leader) if view.majority_suspects(leader, members) => Some(0),
            // A node that has just begun to lead does not report it yet.
            Some(leader) if leader == own || view.disclaims_leadership(leader, self.id) => Some(timeouts.suspect()),
            // A node that was paused suspects all others for a moment.
            Some(leader)
                if view.node(leader).is_reached && !view.can_lead(leader, members) && view.can_lead(own, members) =>
            {
                Some(timeouts.suspect())
            }
            Some(leader) if self.active.contains(&own) && slowness(own) < slowness(leader) => {
                let is_replaceable = view.can_commit(members, Some(leader)) && !view.reaches_more(leader);
                self.challenge_delay(leader, timeouts).filter(|_| is_replaceable)
            }
            Some(_) => None,
        }
    }

    /// The time after which this node campaigns against a slower leader.
    ///
    /// Without a lease it would lose by its log, or return the group at once. But the leader may be why it has none.
    fn challenge_delay(&self, leader: NodeId, timeouts: Timeouts) -> Option<u64> {
        let (view, slowness) = (self.view, self.view.node(leader).report.slowness);
        if !view.node(view.own).report.lacks_lease || slowness == Some(Slowness::Distant) {
            return Some(0);
        }
        let has_no_voter_a_lease =
            view.reports().all(|(id, report)| report.lacks_lease || !self.members.voters.contains(&id.0));
        // Otherwise each election might only choose another slow leader.
        let are_most_faster = view.is_majority(&self.members, |_, node| node.report.slowness < slowness);
        (has_no_voter_a_lease && are_most_faster).then(|| timeouts.suspect() + timeouts.transfer)
    }

    /// The voters that campaign, in order.
    pub(crate) fn candidates(&self) -> Vec<NodeId> {
        let (view, voters) = (self.view, self.members.voters.iter().copied().map(NodeId).collect());
        let leader = self.leadership.leader.filter(|leader| *leader != view.own);
        let mut nodes = candidates(&self.preferred, &voters, leader, &view.node(view.own).report.unreachable);
        nodes.sort_by_key(|node| view.node(*node).report.slowness);
        nodes
    }
}
