//! Finds the nodes that should be replaced as voters. Every node stores all data, so any node can become a voter.

use crate::health::timeouts::STABLE_AFTER_MS;
use nightjar_base::{NodeId, Tick};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that are down or have a hung disk, each with the time at which its absence began. Every node tracks these
/// times on its own monotonic clock, so a new leader does not restart the wait.
#[derive(Debug, Default)]
pub(crate) struct AbsentNodes(BTreeMap<NodeId, Tick>);

impl AbsentNodes {
    /// Records the currently absent nodes. Returns the nodes that have been absent for at least `STABLE_AFTER_MS`.
    pub(crate) fn track_long_absences(&mut self, down: &BTreeSet<NodeId>, now: Tick) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| down.contains(node));
        for node in down {
            self.0.entry(*node).or_insert(now);
        }
        let stays_absent = |(_, since): &(&NodeId, &Tick)| now.since(**since) >= STABLE_AFTER_MS;
        self.0.iter().filter(stays_absent).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuous_downtime_counts_as_absence() {
        let (one, two, none) = (NodeId(1), NodeId(2), BTreeSet::new());
        let mut absent = AbsentNodes::default();
        assert_eq!(absent.track_long_absences(&[one].into(), Tick(5)), none);
        assert_eq!(absent.track_long_absences(&[one, two].into(), Tick(4 + STABLE_AFTER_MS)), none);
        assert_eq!(absent.track_long_absences(&[one, two].into(), Tick(5 + STABLE_AFTER_MS)), [one].into());
        assert_eq!(absent.track_long_absences(&[two].into(), Tick(6 + STABLE_AFTER_MS)), none);
        assert_eq!(
            absent.track_long_absences(&[one, two].into(), Tick(4 + 2 * STABLE_AFTER_MS)),
            [two].into(),
            "node 1 recovered in between"
        );
    }
}
