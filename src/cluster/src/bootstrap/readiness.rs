//! Tells the broker whether this node can serve clients. This last stage of startup runs until the node stops.

use crate::bootstrap::NODE_REMOVED_MESSAGE;
use crate::cluster_time::ClusterTime;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::stall::StallReason;
use crate::health::timeouts::{PERIODIC_CHECK_INTERVAL, POLL_INTERVAL};
use crate::local_node::LocalNode;
use crate::replication::barrier::Barriers;
use nightjar_broker::Broker;
use nightjar_control::{Node, Stage};
use nightjar_platform::task;
use std::io;
use tokio::sync::watch;

/// The components that the loop in [`Self::run`] reads to decide whether this node is ready for clients.
pub(crate) struct ReadinessLoop<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) is_witness: bool,
    pub(crate) broker: &'a Broker,
    pub(crate) barriers: &'a Barriers,
    pub(crate) health: &'a HealthMonitor,
    pub(crate) time: &'a ClusterTime,
}

impl ReadinessLoop<'_> {
    /// Keeps `ready` up to date, and redirects clients after a long loss of quorum. Returns only when this node is removed.
    pub(crate) async fn run(&self, ready: &watch::Sender<bool>) -> io::Result<()> {
        let mut had_quorum = false;
        let mut has_served = false;
        loop {
            let stage = self.own_membership_stage();
            let has_joined = stage.is_some_and(|stage| stage != Stage::Joining);
            // Serving clients requires the cluster time, because replicated operations carry timestamps.
            let has_quorum = has_joined
                && self.node.is_migrated()
                && self.time.is_known()
                && if had_quorum { self.health.has_quorum() } else { self.barriers.may_acknowledge() };
            if has_quorum && !had_quorum {
                let activity = if self.is_witness { "acting as a witness" } else { "serving clients" };
                tracing::info!("gained quorum: {activity}");
                // Sessions may still be marked as connected from when this node last ran standalone.
                self.broker.recover_after_restart().await;
            }
            if had_quorum && !has_quorum {
                tracing::warn!(
                    "lost quorum: QoS 1 and 2 messages are delayed; if this continues, clients are redirected to other nodes"
                );
            }
            had_quorum = has_quorum;
            if has_quorum {
                has_served = true;
                self.time.record_clients_served();
            }
            ready.send_replace(has_quorum && stage != Some(Stage::Draining));
            if has_served && self.health.has_lost_quorum() {
                let others_serve = self.barriers.lease_denial_reason().is_some()
                    || self.barriers.stall_reason() == Some(StallReason::Checkpoints);
                self.broker.send_elsewhere(others_serve);
            }
            if self.own_membership_stage() == Some(Stage::Gone) {
                return Err(io::Error::other(NODE_REMOVED_MESSAGE));
            }
            task::sleep(if has_served { PERIODIC_CHECK_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    fn own_membership_stage(&self) -> Option<Stage> {
        self.node.control.lock().node(self.node.id).map(Node::stage)
    }
}
