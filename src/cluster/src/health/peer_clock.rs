//! The clocks of other nodes, as their health reports show them.

use crate::health::report::{HealthReport, SharedTime};
use nightjar_base::{NodeId, Tick, Wall};

/// The clock readings of another node. To make them comparable, each is expressed as the start time of the local
/// process according to that clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    pub(crate) node: NodeId,
    /// The node's system clock.
    pub(crate) machine: Wall,
    /// The cluster time, if the node knows it.
    pub(crate) shared: Option<SharedTime>,
}

impl PeerClock {
    /// Extracts the clock readings from a health report that arrived at `now`.
    pub(crate) fn new(node: NodeId, report: &HealthReport, now: Tick) -> Self {
        let start_time = |wall: Wall| Wall(wall.0.saturating_sub(now.0));
        let shared = report.time.map(|time| SharedTime { now: start_time(time.now), ..time });
        Self { node, machine: start_time(report.clock), shared }
    }
}
