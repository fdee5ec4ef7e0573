//! Advertises the topic filters of this node's transient subscribers to the other nodes.

use crate::control_group::ControlClient;
use crate::health::timeouts::RETRY_INTERVAL;
use crate::local_node::LocalNode;
use crate::safeguard::Safeguard;
use nightjar_mqtt::topic::is_shared;
use nightjar_platform::task;
use nightjar_proposals::LocalRoutes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long the removal of a route is delayed, so that it can share a log entry with another change. A stale route only
/// costs traffic.
const ROUTE_REMOVAL_DELAY: Duration = Duration::from_millis(250);

/// The topic filters of this node's transient subscribers, and the progress of committing their changes to the control
/// group.
#[derive(Default)]
pub(super) struct RoutePublisher {
    filters: Mutex<LocalRoutes>,
    publish_now: Notify,
    route_removed: Notify,
    /// The latest version of `filters` whose changes are all committed to the control group.
    committed_version: watch::Sender<u64>,
}

impl RoutePublisher {
    pub(super) fn add(&self, filter: &str) {
        if self.filters.lock().added(filter) {
            self.publish_now.notify_one();
        }
    }

    pub(super) fn remove(&self, filter: &str) {
        if self.filters.lock().removed(filter) {
            // Remove the routes of shared subscriptions at once, because a stale route would send their messages to a
            // node without members.
            if is_shared(filter) { self.publish_now.notify_one() } else { self.route_removed.notify_one() }
        }
    }

    /// Schedules all filters to be published again, because this process continues under a new incarnation ID.
    pub(super) fn republish_all(&self) {
        self.filters.lock().reset_published();
        self.publish_now.notify_one();
    }

    async fn wait_for_change(&self) {
        let removal_is_due = async {
            self.route_removed.notified().await;
            task::sleep(ROUTE_REMOVAL_DELAY).await;
        };
        tokio::select! {
            () = self.publish_now.notified() => {}
            () = removal_is_due => {}
        }
    }

    /// Completes when all changes made so far are committed.
    pub(super) fn wait_until_committed(&self) -> impl Future<Output = ()> + use<> {
        let mut published = self.committed_version.subscribe();
        let version = self.filters.lock().version();
        if *published.borrow() < version {
            self.publish_now.notify_one();
        }
        async move {
            if published.wait_for(|published| *published >= version).await.is_err() {
                std::future::pending().await
            }
        }
    }
}

/// Publishes the filters of this node's transient subscribers, until the task is dropped.
pub(super) async fn run_route_publisher(
    routes: Arc<RoutePublisher>,
    node: Arc<LocalNode>,
    control: Arc<ControlClient>,
) {
    loop {
        let incarnation = node.incarnation();
        let (op, now) = {
            let local = routes.filters.lock();
            (local.next_op(incarnation), local.version())
        };
        let Some((op, version)) = op else {
            routes.committed_version.send_replace(now);
            routes.wait_for_change().await;
            continue;
        };
        // Wait until this process is registered, because the control group refuses the routes of an unknown process.
        // After being fenced, a process must register its new incarnation.
        if control.state().node_of(incarnation).is_none() {
            task::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let is_current = || node.incarnation() == incarnation && control.state().node_of(incarnation).is_some();
        let mut is_committed = control.commit(&op).await;
        // Retry until the operation is known to be committed. An operation that timed out may still be committed later,
        // and the next operation would not undo it.
        while !is_committed && is_current() && Safeguard::RepeatRoutes.is_on() {
            task::sleep(RETRY_INTERVAL).await;
            is_committed = control.commit(&op).await;
        }
        if is_committed && is_current() {
            routes.filters.lock().committed(&op);
            if let Some(version) = version {
                routes.committed_version.send_replace(version);
            }
        }
    }
}
