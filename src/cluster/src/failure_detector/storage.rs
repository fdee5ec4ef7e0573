//! Exchanges the state of the stores with every heartbeat. The reports limit the publishers at this node, and reveal
//! that it runs from an older copy of its data.

use crate::failure_detector::FailureDetector;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::report::StorageReport;
use crate::health::space;
use crate::health::view::HealthView;
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_store::{ProgressMark, WriteLimit};

/// An allowance that publishers cannot use up between two periodic checks.
const AMPLE_ALLOWANCE_BYTES: u64 = 4 << 30;

impl FailureDetector {
    pub(super) fn storage_report_for(&self, peer: NodeId) -> StorageReport {
        let (store, trust) = (&self.health.node.store, self.health.groups.trust());
        let (allowance, data_bytes) = store.last_measurement();
        StorageReport {
            allowance,
            data_bytes,
            progress: if trust.may_report_to(peer) { store.progress() } else { ProgressMark::default() },
            receiver_progress: store.progress_of_peer(peer.0),
        }
    }

    pub(super) fn record_storage_report(&self, peer: NodeId, report: StorageReport) {
        let HealthMonitor { node, groups, .. } = &*self.health;
        node.store.record_progress_of_peer(peer.0, report.progress);
        if groups.trust().check(peer, report.receiver_progress, node.store.progress()) {
            groups.all().for_each(|group| group.allow_elections(false));
            tracing::error!(%peer, "this node runs from an older copy of its data: another node has seen a newer one");
        }
        let previous = self.write_limits.lock().insert(peer, node.store.limit_after(report.allowance));
        // With ample space, the periodic check is soon enough.
        if previous.is_none() || report.allowance.bytes < AMPLE_ALLOWANCE_BYTES {
            self.limit_publishers(&self.health.health_snapshot());
        }
    }

    /// Sets the limit of this node's publishers to what a majority of every group can store.
    pub(super) fn limit_publishers(&self, view: &HealthView) {
        let HealthMonitor { node, groups, .. } = &*self.health;
        let own = node.store.limit_after(node.store.last_measurement().0);
        let limits = self.write_limits.lock();
        let limit_of = |id| match id == node.id || !Safeguard::LimitByMajority.is_on() {
            true => own,
            false => limits.get(&id).copied().unwrap_or(WriteLimit::NONE),
        };
        let of_groups = groups.all().filter_map(|group| space::limit_of_majority(view, &group.members(), limit_of));
        node.store.set_write_limit(of_groups.min().unwrap_or(own), view.reachable_peer_reports().count());
    }
}
