//! Nodes that stay away, so that others have their votes meanwhile. Every node has the whole data, so a vote moves as soon as a
//! group agrees.

use nightjar_base::{NodeId, Tick};
use std::collections::{BTreeMap, BTreeSet};

/// The time after which the votes of a node that is down move, in milliseconds. A process that is only restarted is back by then.
const VOTES_MOVE_AFTER_MS: u64 = 10_000;

/// The nodes that are down or whose disks hang, and since when this node knows it. Each node counts for itself, so that no clock matters that can be
/// set, and a new leader need not begin again.
#[derive(Debug, Default)]
pub(super) struct AbsentNodes(BTreeMap<NodeId, Tick>);

impl AbsentNodes {
    /// Records the nodes that are absent now. Returns those that stay away.
    pub(super) fn observe(&mut self, down: &BTreeSet<NodeId>, now: Tick) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| down.contains(node));
        for node in down {
            self.0.entry(*node).or_insert(now);
        }
        let stays_away = |(_, since): &(&NodeId, &Tick)| now.since(**since) >= VOTES_MOVE_AFTER_MS;
        self.0.iter().filter(stays_away).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_stays_away_if_it_is_down_without_a_break() {
        let (one, two, none) = (NodeId(1), NodeId(2), BTreeSet::new());
        let mut absent = AbsentNodes::default();
        assert_eq!(absent.observe(&[one].into(), Tick(5)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(4 + VOTES_MOVE_AFTER_MS)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(5 + VOTES_MOVE_AFTER_MS)), [one].into());
        assert_eq!(absent.observe(&[two].into(), Tick(6 + VOTES_MOVE_AFTER_MS)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(4 + 2 * VOTES_MOVE_AFTER_MS)), [two].into(), "one was back");
    }
}
