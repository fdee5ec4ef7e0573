//! Caches the node reports from which alerts are computed. Health probes are frequent, so the reports are reused for a
//! short time.

use crate::diagnostics::cluster_alerts::Report;
use crate::diagnostics::trends::Trends;
use crate::model::Missing;
use nightjar_base::Tick;
use tokio::sync::watch;

/// The reports of the other nodes, and the nodes that sent none.
#[derive(Debug)]
pub(super) struct PeerReports {
    pub(super) at: Tick,
    pub(super) reports: Vec<Report>,
    pub(super) missing: Vec<Missing>,
}

#[derive(Default)]
pub(crate) struct AlertCache {
    pub(super) trends: Trends,
    pub(super) own: Option<(Tick, Report)>,
    pub(super) peers: watch::Sender<Option<PeerReports>>,
    /// Whether a query for the other nodes' reports is running. Concurrent requests share that query.
    pub(super) is_querying: bool,
}
