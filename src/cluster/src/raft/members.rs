//! The members of a group.

use super::types::StoredMembers;
use std::collections::BTreeSet;

/// The membership of a group, according to its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// The voters. During joint consensus, this is the union of the old and the new voters.
    pub voters: BTreeSet<u64>,
    /// The members that replicate and do not vote.
    pub learners: BTreeSet<u64>,
    /// Whether the group is in joint consensus. A change of voters skips it if all old and new majorities overlap.
    pub is_joint: bool,
    /// The voter sets that each need a majority: two during joint consensus, otherwise one.
    pub(crate) voter_sets: Vec<BTreeSet<u64>>,
}

impl Members {
    pub(super) fn from_stored(stored: &StoredMembers) -> Self {
        let members = stored.membership();
        Self {
            voters: members.voter_ids().collect(),
            learners: members.non_write_voter_ids().collect(),
            is_joint: members.get_joint_config().len() > 1,
            voter_sets: members.get_joint_config().clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn of_voters(voters: impl IntoIterator<Item = u64>) -> Self {
        let voters: BTreeSet<u64> = voters.into_iter().collect();
        Self { voter_sets: vec![voters.clone()], voters, ..Self::default() }
    }

    /// Whether `agrees` is true for a majority of the voters. During joint consensus, this must hold for both the
    /// old and the new voters.
    pub(crate) fn is_majority(&self, agrees: impl Fn(u64) -> bool) -> bool {
        let most_agree = |set: &BTreeSet<u64>| set.iter().filter(|voter| agrees(**voter)).count() * 2 > set.len();
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(most_agree)
    }

    /// Whether `node` is a voter or a learner.
    #[must_use]
    pub(crate) fn contains(&self, node: u64) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}
