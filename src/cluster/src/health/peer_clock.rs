//! The clocks of other nodes, as their health reports show them.

use crate::health::report::{HealthReport, SharedTime};
use nightjar_base::{NodeId, Tick, Wall};

/// The clocks of another node. Each value is the time at which this process started, according to that clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    pub(crate) node: NodeId,
    /// The node's system clock.
    pub(crate) machine: Wall,
    /// The cluster time, if the node knows it.
    pub(crate) shared: Option<SharedTime>,
}

impl PeerClock {
    /// The clocks in a report that arrived at `now`.
    pub(crate) fn new(node: NodeId, report: &HealthReport, now: Tick) -> Self {
        let start_time = |wall: Wall| Wall(wall.0.saturating_sub(now.0));
        let shared = report.time.map(|time| SharedTime { now: start_time(time.now), ..time });
        Self { node, machine: start_time(report.clock), shared }
    }
}
