//! Decides how much the cluster accepts: what a majority of each group's voters can store.

use crate::health::view::HealthView;
use crate::raft::Members;
use nightjar_base::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The lowest limit within the majority of a group that can store the most. `None` if no majority is reachable.
///
/// A node that lags behind counts only if the majority needs it, because its free space says nothing about the entries
/// that it lacks.
pub(crate) fn limit_of_majority<L: Ord + Copy>(
    view: &HealthView,
    members: &Members,
    limit_of: impl Fn(NodeId) -> L,
) -> Option<L> {
    let limit_of_set = |voters: &BTreeSet<u64>| {
        let reachable = voters.iter().copied().map(NodeId).filter(|id| view.node(*id).is_reachable);
        let mut ranked: Vec<_> =
            reachable.map(|id| (view.node(id).report.condition.lacks_quorum, Reverse(limit_of(id)))).collect();
        ranked.sort_unstable();
        ranked.get(..=voters.len() / 2)?.iter().map(|(_, limit)| limit.0).min()
    };
    members.voter_sets.iter().filter_map(limit_of_set).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::view::NodeHealth;

    /// The limit of three voters that can store 10, 20 and 30 bytes.
    fn limit(change: impl Fn(&mut HealthView)) -> Option<u64> {
        let node = |id| (NodeId(id), NodeHealth { is_reachable: true, ..NodeHealth::default() });
        let mut view = HealthView::new(NodeId(1), (1..=3).map(node).collect());
        change(&mut view);
        limit_of_majority(&view, &Members::of_voters(1..=3), |id| 10 * id.0)
    }

    #[test]
    fn one_short_node_limits_the_cluster_only_while_the_majority_needs_it() {
        assert_eq!(limit(|_| {}), Some(20));
        assert_eq!(limit(|view| view.node_mut(NodeId(3)).is_reachable = false), Some(10));
        assert_eq!(limit(|view| view.node_mut(NodeId(3)).report.condition.lacks_quorum = true), Some(10));
        assert_eq!(
            limit(|view| [2, 3].into_iter().for_each(|id| view.node_mut(NodeId(id)).is_reachable = false)),
            None
        );
    }
}
