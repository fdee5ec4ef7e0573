//! Finds the nodes whose votes move to others. Every node has all data, so a vote can move as soon as the group agrees.

use crate::health::timeouts::STABLE_MS;
use nightjar_base::{NodeId, Tick};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that are down or whose disks hang, and since when. Each node counts for itself, so that no wall clock matters and a
/// new leader need not start again.
#[derive(Debug, Default)]
pub(crate) struct AbsentNodes(BTreeMap<NodeId, Tick>);

impl AbsentNodes {
    /// Records the nodes that are absent now. Returns those that stay absent.
    pub(crate) fn observe(&mut self, down: &BTreeSet<NodeId>, now: Tick) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| down.contains(node));
        for node in down {
            self.0.entry(*node).or_insert(now);
        }
        let stays_absent = |(_, since): &(&NodeId, &Tick)| now.since(**since) >= STABLE_MS;
        self.0.iter().filter(stays_absent).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_stays_absent_if_it_is_down_without_a_break() {
        let (one, two, none) = (NodeId(1), NodeId(2), BTreeSet::new());
        let mut absent = AbsentNodes::default();
        assert_eq!(absent.observe(&[one].into(), Tick(5)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(4 + STABLE_MS)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(5 + STABLE_MS)), [one].into());
        assert_eq!(absent.observe(&[two].into(), Tick(6 + STABLE_MS)), none);
        assert_eq!(absent.observe(&[one, two].into(), Tick(4 + 2 * STABLE_MS)), [two].into(), "one was back");
    }
}
