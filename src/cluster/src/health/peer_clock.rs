//! The clocks of other nodes, as their health reports show them.

use crate::health::report::{HealthReport, ReportedClusterTime};
use nightjar_base::{NodeId, Tick, Wall};

/// Clocks that differ by at most this many milliseconds count as equal, because a health report may take this long to
/// arrive.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// The clock readings of another node. To make them comparable, each is expressed as the start time of the local
/// process according to that clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    pub(crate) node: NodeId,
    /// The node's system clock.
    pub(crate) system_clock: Wall,
    /// The cluster time, if the node knows it.
    pub(crate) cluster_time: Option<ReportedClusterTime>,
}

impl PeerClock {
    /// Extracts the clock readings from a health report that arrived at `now`.
    pub(crate) fn new(node: NodeId, report: &HealthReport, now: Tick) -> Self {
        let start_time = |wall: Wall| Wall(wall.0.saturating_sub(now.0));
        let shared = report.cluster_time.map(|time| ReportedClusterTime { now: start_time(time.now), ..time });
        Self { node, system_clock: start_time(report.system_clock), cluster_time: shared }
    }
}
