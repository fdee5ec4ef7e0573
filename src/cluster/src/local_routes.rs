//! Tells the other nodes which filters the transient subscribers of this one have.

use crate::control_group;
use crate::health::timeouts::RETRY_INTERVAL;
use crate::member::Member;
use crate::safeguard::Safeguard;
use nightjar_broker::ClusterHandle as _;
use nightjar_platform::task;
use nightjar_proposals::LocalRoutes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// The filters of this node, and how many of their changes are committed.
#[derive(Default)]
pub(super) struct RoutePublisher {
    filters: Mutex<LocalRoutes>,
    changed: Notify,
    /// The version of `filters` up to which everything is committed.
    published: watch::Sender<u64>,
}

impl RoutePublisher {
    pub(super) fn add(&self, filter: &str) {
        if self.filters.lock().added(filter) {
            self.changed.notify_one();
        }
    }

    pub(super) fn remove(&self, filter: &str) {
        if self.filters.lock().removed(filter) {
            self.changed.notify_one();
        }
    }

    pub(super) fn contains(&self, filter: &str) -> bool {
        self.filters.lock().contains(filter)
    }

    /// Publishes all filters again, because this process has a new incarnation.
    pub(super) fn reset(&self) {
        self.filters.lock().reset_published();
        self.changed.notify_one();
    }

    /// Completes when all changes until now are committed.
    pub(super) fn committed(&self) -> impl Future<Output = ()> + use<> {
        let (mut published, version) = (self.published.subscribe(), self.filters.lock().version());
        async move {
            if published.wait_for(|published| *published >= version).await.is_err() {
                std::future::pending().await
            }
        }
    }
}

/// Publishes the filters of this node's transient subscribers, until the task is dropped.
pub(super) async fn publish(member: Arc<Member>) {
    loop {
        let incarnation = member.incarnation();
        let (op, now) = {
            let local = member.routes.filters.lock();
            (local.next_op(incarnation), local.version())
        };
        let Some((op, version)) = op else {
            member.routes.published.send_replace(now);
            member.routes.changed.notified().await;
            continue;
        };
        // The control group refuses the routes of a process that it does not know. A fenced process registers its
        // new incarnation first.
        if member.control.lock().node_of(incarnation).is_none() {
            task::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let is_current = || member.incarnation() == incarnation && member.control.lock().node_of(incarnation).is_some();
        let mut is_committed = control_group::commit(&member, &op).await;
        // It may still be committed, and the next one would not undo it.
        while !is_committed && is_current() && Safeguard::RepeatRoutes.is_on() {
            task::sleep(RETRY_INTERVAL).await;
            is_committed = control_group::commit(&member, &op).await;
        }
        if is_committed && is_current() {
            member.routes.filters.lock().committed(&op);
            if let Some(version) = version {
                member.routes.published.send_replace(version);
            }
        }
    }
}
