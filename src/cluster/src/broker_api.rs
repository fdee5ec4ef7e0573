//! Implements the broker's [`ClusterHandle`] for [`Member`].

use crate::bootstrap::identity::ClusterIdentity;
use crate::failure_detector::snapshot;
use crate::health::serving::{self, ServingState};
use crate::member::{Member, RETRY_INTERVAL, SLOW_COMMIT_TIMEOUT};
use crate::operator::status;
use crate::replication::barrier::BarrierScope;
use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_broker::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, Forwarded, SubscriptionScope};
use nightjar_control::{Node, NodeSet};
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Member {
    /// Waits until the routes of this node are committed, and then for the barrier.
    fn barrier(&self, scope: BarrierScope) -> BoxFuture<()> {
        let Some(running) = self.running.get() else { return Box::pin(std::future::pending()) };
        let (barriers, mut published) = (Arc::clone(&running.barriers), self.published_version.subscribe());
        let version = self.local_routes.lock().version();
        Box::pin(async move {
            if published.wait_for(|published| *published >= version).await.is_err() {
                return std::future::pending().await;
            }
            while barriers.subscription_barrier_for(scope.clone()).await.is_err() {
                task::sleep(RETRY_INTERVAL).await;
            }
        })
    }
}

impl ClusterHandle for Member {
    fn incarnation(&self) -> IncarnationId {
        self.running.get().map_or(IncarnationId(self.incarnation.load(Ordering::Relaxed)), |running| {
            running.replicator_state.incarnation()
        })
    }

    fn cluster(&self) -> u64 {
        self.identity.lock().as_ref().map_or(0, ClusterIdentity::broker_id)
    }

    fn protocol(&self) -> u16 {
        self.control.lock().protocol()
    }

    fn may_acknowledge(&self) -> bool {
        self.running.get().is_some_and(|running| running.barriers.may_acknowledge())
    }

    fn has_lost_quorum(&self) -> bool {
        snapshot::serving_state(self) == ServingState::Redirecting
    }

    fn others_have_more_room(&self) -> bool {
        serving::lack_of_room(&snapshot::view(self), &self.control.lock()).is_some()
    }

    fn is_resuming(&self) -> bool {
        let now = self.clock.tick();
        self.running.get().is_some_and(|running| running.replicator_state.pause_detector.is_resuming(now))
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.running.get().and_then(|running| running.groups.get(shard)).is_some_and(|group| group.leads())
    }

    fn route_added(&self, filter: &str) {
        if self.local_routes.lock().added(filter) {
            self.local_routes_changed.notify_one();
        }
    }

    fn route_removed(&self, filter: &str) {
        if self.local_routes.lock().removed(filter) {
            self.local_routes_changed.notify_one();
        }
    }

    fn subscription_barrier(&self) -> BoxFuture<()> {
        self.barrier(BarrierScope::everything(self.store.shard_count()))
    }

    fn subscription_barrier_for(&self, scope: SubscriptionScope) -> BoxFuture<()> {
        self.barrier(BarrierScope::of(scope, self.store.shard_count()))
    }

    fn read_barrier(&self, shard: ShardId) -> BoxFuture<bool> {
        let Some(running) = self.running.get() else { return Box::pin(std::future::ready(false)) };
        // A process that the control group does not know would never be fenced, so its sessions would stay attached for
        // ever.
        if self.control.lock().node(self.node).and_then(Node::incarnation) != Some(self.incarnation()) {
            return Box::pin(std::future::ready(false));
        }
        let barriers = Arc::clone(&running.barriers);
        Box::pin(async move { task::timeout(SLOW_COMMIT_TIMEOUT, barriers.read_barrier(shard)).await.unwrap_or(false) })
    }

    fn cluster_routes(&self, topic: &str) -> ClusterRoutes {
        let control = self.control.lock();
        let incarnations = |set: NodeSet| {
            let others = control.nodes_in(set).filter(|node| node.id() != self.node);
            others.filter_map(Node::incarnation).collect::<Vec<_>>()
        };
        let mut groups = Vec::new();
        control.groups_for(topic, &mut groups);
        // Each level but the first doubles the weight of a node.
        let members = |(level, nodes): (usize, NodeSet)| incarnations(nodes).repeat(((1 << level) / 2).max(1));
        let groups = groups.into_iter().map(|group| {
            let incarnations: Vec<IncarnationId> = group.levels.into_iter().enumerate().flat_map(members).collect();
            (group.key, incarnations)
        });
        ClusterRoutes {
            plain: incarnations(control.nodes_for(topic)),
            groups: groups.filter(|(_, incarnations)| !incarnations.is_empty()).collect(),
        }
    }

    fn forward(&self, to: IncarnationId, message: Forwarded) {
        let peer = self.forward_peers.lock().get(&to).map(|(peer, _)| Arc::clone(peer));
        let queued = peer.is_some_and(|peer| {
            let queued = peer.queue.lock().push(&message);
            peer.wake.notify_one();
            queued
        });
        if !queued {
            nightjar_broker::count_dropped();
        }
    }

    fn forwarded(&self) -> Option<BoxFuture<()>> {
        let forwarded = self.wait_until_forwarded()?;
        Some(Box::pin(async { task::timeout(SLOW_COMMIT_TIMEOUT, forwarded).await.unwrap_or_default() }))
    }

    fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        let control = self.control.lock();
        control.nodes().find(|node| node.past_incarnations().contains(&incarnation)).map(|node| Arc::clone(node.name()))
    }

    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.control.lock().node_of(incarnation).map(|node| Arc::clone(node.name()))
    }

    fn counts(&self) -> ClusterCounts {
        status::counts(self)
    }

    fn is_behind(&self) -> bool {
        self.forward_peers.lock().values().any(|(peer, _)| peer.queue.lock().is_behind())
    }

    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> BoxFuture<bool> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(member.evict_from(incarnation, client_id, epoch)),
            None => Box::pin(std::future::ready(false)),
        }
    }

    fn user_connections(&self, users: UserRange) -> BoxFuture<Vec<(String, String)>> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { member.connections_elsewhere(users).await }),
            None => Box::pin(std::future::ready(Vec::new())),
        }
    }

    fn connected_users(&self) -> BoxFuture<Vec<String>> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { member.users_elsewhere().await }),
            None => Box::pin(std::future::ready(Vec::new())),
        }
    }

    fn others_follow_users(&self) -> BoxFuture<bool> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { member.is_followed_elsewhere().await }),
            None => Box::pin(std::future::ready(false)),
        }
    }
}
