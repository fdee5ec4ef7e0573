//! Implements the broker's [`ClusterHandle`] for [`Member`].

use crate::bootstrap::identity::ClusterIdentity;
use crate::eviction;
use crate::failure_detector::snapshot;
use crate::health::report::BLOCKING_REPORTED_SINCE_PROTOCOL;
use crate::health::serving::{self, ServingState};
use crate::health::timeouts::{COMMIT_TIMEOUT, RETRY_INTERVAL};
use crate::member::Member;
use crate::operator::status;
use crate::operator::user_connections;
use crate::replication::barrier::BarrierScope;
use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_broker::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, Forwarded, SubscriptionScope};
use nightjar_control::{Node, NodeSet};
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Waits until the routes of this node are committed, and then for the barrier.
fn barrier(member: &Member, scope: BarrierScope) -> BoxFuture<()> {
    let Some(running) = member.running.get() else { return Box::pin(std::future::pending()) };
    let (barriers, routes_committed) = (Arc::clone(&running.barriers), member.routes.committed());
    Box::pin(async move {
        routes_committed.await;
        while barriers.subscription_barrier_for(scope.clone()).await.is_err() {
            task::sleep(RETRY_INTERVAL).await;
        }
    })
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

    fn others_accept_publishers(&self) -> bool {
        // Before this protocol, nodes do not report backpressure. All of them could become unready at once.
        self.protocol() >= BLOCKING_REPORTED_SINCE_PROTOCOL
            && serving::another_accepts_publishers(&snapshot::view(self), &self.control.lock())
    }

    fn is_witness(&self) -> bool {
        self.options().is_witness
    }

    fn is_resuming(&self) -> bool {
        let now = self.clock.tick();
        self.running.get().is_some_and(|running| running.replicator_state.pause_detector.is_resuming(now))
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.running.get().and_then(|running| running.groups.get(shard)).is_some_and(|group| group.leads())
    }

    fn route_added(&self, filter: &str) {
        self.routes.add(filter);
    }

    fn route_removed(&self, filter: &str) {
        self.routes.remove(filter);
    }

    fn subscription_barrier(&self) -> BoxFuture<()> {
        barrier(self, BarrierScope::everything(self.store.shard_count()))
    }

    fn subscription_barrier_for(&self, scope: SubscriptionScope) -> BoxFuture<()> {
        barrier(self, BarrierScope::of(scope, self.store.shard_count()))
    }

    fn read_barrier(&self, shard: ShardId) -> BoxFuture<bool> {
        let Some(running) = self.running.get() else { return Box::pin(std::future::ready(false)) };
        // A process that the control group does not know would never be fenced, so its sessions would stay attached for
        // ever.
        if self.control.lock().node(self.node).and_then(Node::incarnation) != Some(self.incarnation()) {
            return Box::pin(std::future::ready(false));
        }
        let barriers = Arc::clone(&running.barriers);
        Box::pin(async move { task::timeout(COMMIT_TIMEOUT, barriers.read_barrier(shard)).await.unwrap_or(false) })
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

    fn suspected_processes(&self) -> Vec<IncarnationId> {
        let suspected = self.failure_detector.peers.lock().suspected(self.clock.tick());
        suspected.into_iter().filter_map(|node| self.control.lock().node(node)?.incarnation()).collect()
    }

    fn forward(&self, to: IncarnationId, message: Forwarded) {
        self.forwarding.push(to, &message);
    }

    fn forwarded(&self) -> Option<BoxFuture<()>> {
        let forwarded = self.forwarding.settled()?;
        let timeout = Duration::from_millis(snapshot::timeouts(self, self.running.get()?).forwarded());
        Some(Box::pin(async move { task::timeout(timeout, forwarded).await.unwrap_or_default() }))
    }

    fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        let control = self.control.lock();
        control.nodes().find(|node| node.past_incarnations().contains(&incarnation)).map(|node| Arc::clone(node.name()))
    }

    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.control.lock().node_of(incarnation).map(|node| Arc::clone(node.name()))
    }

    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        Some(self.control.lock().nodes().map(|node| Arc::clone(node.name())).collect())
    }

    fn counts(&self) -> ClusterCounts {
        status::counts(self)
    }

    fn is_behind(&self) -> bool {
        self.forwarding.is_behind()
    }

    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> BoxFuture<bool> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(eviction::evict(member, incarnation, client_id, epoch)),
            None => Box::pin(std::future::ready(false)),
        }
    }

    fn user_connections(&self, users: UserRange) -> BoxFuture<Vec<(String, String)>> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { user_connections::connections_elsewhere(&member, users).await }),
            None => Box::pin(std::future::ready(Vec::new())),
        }
    }

    fn connected_users(&self) -> BoxFuture<Vec<String>> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { user_connections::users_elsewhere(&member).await }),
            None => Box::pin(std::future::ready(Vec::new())),
        }
    }

    fn others_follow_users(&self) -> BoxFuture<bool> {
        match self.myself.upgrade() {
            Some(member) => Box::pin(async move { user_connections::is_followed_elsewhere(&member).await }),
            None => Box::pin(std::future::ready(false)),
        }
    }
}
