//! Tells the other nodes which filters the transient subscribers of this one have.

use crate::member::{Member, RETRY_INTERVAL};
use crate::safeguard::Safeguard;
use nightjar_broker::ClusterHandle as _;
use nightjar_platform::task;
use std::sync::Arc;

impl Member {
    /// Publishes the filters of this node's transient subscribers, until the task is dropped.
    pub(super) async fn publish_local_routes(self: Arc<Self>) {
        loop {
            let incarnation = self.incarnation();
            let (op, now) = {
                let local = self.local_routes.lock();
                (local.next_op(incarnation), local.version())
            };
            let Some((op, version)) = op else {
                self.published_version.send_replace(now);
                self.local_routes_changed.notified().await;
                continue;
            };
            // The control group refuses the routes of a process that it does not know. A fenced process registers its
            // new incarnation first.
            if self.control.lock().node_of(incarnation).is_none() {
                task::sleep(RETRY_INTERVAL).await;
                continue;
            }
            let is_current = || self.incarnation() == incarnation && self.control.lock().node_of(incarnation).is_some();
            let mut is_committed = self.commit_control_op(&op).await;
            // It may still be committed, and the next one would not undo it.
            while !is_committed && is_current() && Safeguard::RepeatRoutes.is_on() {
                task::sleep(RETRY_INTERVAL).await;
                is_committed = self.commit_control_op(&op).await;
            }
            if is_committed && is_current() {
                self.local_routes.lock().committed(&op);
                if let Some(version) = version {
                    self.published_version.send_replace(version);
                }
            }
        }
    }
}
