//! Implements the broker's [`ClusterHandle`] for [`Member`].

use crate::health::serving;
use crate::health::timeouts::{COMMIT_TIMEOUT, RETRY_INTERVAL};
use crate::health::view::NodeHealth;
use crate::identity::ClusterIdentity;
use crate::member::Member;
use crate::operator::status;
use crate::operator::user_connections::{self, RemoteUsers};
use crate::replication::barrier::BarrierScope;
use crate::requests::ClusterRequest;
use crate::rpc::ConnectionClass;
use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_broker::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, Forwarded, SubscriptionScope};
use nightjar_control::{Node, NodeSet};
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

impl Member {
    /// Waits until this node's routes are committed, and then until every node with a lease has applied the
    /// subscriptions in `scope`.
    fn wait_for_subscription_barrier(&self, scope: BarrierScope) -> BoxFuture<()> {
        let Some(running) = self.running.get() else { return Box::pin(std::future::pending()) };
        let barriers = Arc::clone(&running.barriers);
        let routes_committed = self.routes.wait_until_committed();
        Box::pin(async move {
            routes_committed.await;
            while barriers.subscription_barrier_for(scope.clone()).await.is_err() {
                task::sleep(RETRY_INTERVAL).await;
            }
        })
    }

    fn remote_users(&self) -> Option<RemoteUsers> {
        let running = self.running.get()?;
        let rpc_client = Arc::clone(&running.network) as _;
        Some(RemoteUsers { local: Arc::clone(&self.node), rpc_client, health: Arc::clone(&running.health) })
    }
}

impl ClusterHandle for Member {
    fn incarnation(&self) -> IncarnationId {
        self.node.incarnation()
    }

    fn cluster(&self) -> u64 {
        self.identity.lock().as_ref().map_or(0, ClusterIdentity::broker_id)
    }

    fn protocol(&self) -> u16 {
        self.node.cluster_protocol()
    }

    fn may_acknowledge(&self) -> bool {
        self.node.is_migrated() && self.running.get().is_some_and(|running| running.barriers.may_acknowledge())
    }

    fn has_lost_quorum(&self) -> bool {
        self.running.get().is_none_or(|running| running.health.has_lost_quorum())
    }

    fn others_have_more_room(&self) -> bool {
        serving::lack_of_room(&self.health_snapshot(), &self.node.control.lock()).is_some()
    }

    fn others_accept_publishers(&self) -> bool {
        serving::another_accepts_publishers(&self.health_snapshot(), &self.node.control.lock())
    }

    fn is_short_of_disk_space(&self) -> bool {
        let Some(running) = self.running.get() else { return false };
        let has_space = |_, node: &NodeHealth| !node.condition().is_some_and(|condition| condition.is_disk_short);
        !self.health_snapshot().is_voter_majority(&running.groups.control().members(), has_space)
    }

    fn is_witness(&self) -> bool {
        self.options().is_witness
    }

    fn is_resuming(&self) -> bool {
        self.running.get().is_some_and(|running| running.replicator_state.is_resuming_from_pause())
    }

    fn leads(&self, shard: ShardId) -> bool {
        let group = self.running.get().and_then(|running| running.groups.get(shard));
        self.node.is_migrated() && group.is_some_and(|group| group.leads())
    }

    fn route_added(&self, filter: &str) {
        self.routes.add(filter);
    }

    fn route_removed(&self, filter: &str) {
        self.routes.remove(filter);
    }

    fn subscription_barrier(&self) -> BoxFuture<()> {
        self.wait_for_subscription_barrier(BarrierScope::everything(self.node.store.shard_count()))
    }

    fn subscription_barrier_for(&self, scope: SubscriptionScope) -> BoxFuture<()> {
        self.wait_for_subscription_barrier(BarrierScope::of(scope, self.node.store.shard_count()))
    }

    fn read_barrier(&self, shard: ShardId) -> BoxFuture<bool> {
        let Some(running) = self.running.get() else { return Box::pin(std::future::ready(false)) };
        // Attach no sessions before this process is registered with the control group, because nothing would detach
        // those sessions if the process died.
        if self.node.control.lock().node(self.node.id).and_then(Node::incarnation) != Some(self.incarnation()) {
            return Box::pin(std::future::ready(false));
        }
        let barriers = Arc::clone(&running.barriers);
        Box::pin(async move { task::timeout(COMMIT_TIMEOUT, barriers.read_barrier(shard)).await.unwrap_or(false) })
    }

    fn cluster_routes(&self, topic: &str) -> ClusterRoutes {
        let control = self.node.control.lock();
        let incarnations = |set: NodeSet| {
            let others = control.nodes_in(set).filter(|node| node.id() != self.node.id);
            others.filter_map(Node::incarnation).collect::<Vec<_>>()
        };
        let mut groups = Vec::new();
        control.groups_for(topic, &mut groups);
        // Repeat each node according to its weight, which is 1 at levels 0 and 1 and doubles with each further level.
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
        let suspected = self.running.get().map(|running| running.health.suspected_nodes()).unwrap_or_default();
        suspected.into_iter().filter_map(|node| self.node.control.lock().node(node)?.incarnation()).collect()
    }

    fn forward(&self, to: IncarnationId, message: Forwarded) {
        self.forwarding.push(to, &message);
    }

    fn forwarded(&self) -> Option<BoxFuture<()>> {
        let forwarded = self.forwarding.wait_until_queues_drain()?;
        let timeout = Duration::from_millis(self.running.get()?.health.timeouts().max_forward_wait_ms());
        Some(Box::pin(async move { task::timeout(timeout, forwarded).await.unwrap_or_default() }))
    }

    fn announce_slow_filters(&self, filters: &[String]) {
        let Some(running) = self.running.get() else { return };
        // A filter cannot contain a null character [MQTT-4.7.3-2].
        let request = ClusterRequest::SlowFilters.request_for_node(filters.join("\0").into());
        let nodes: Vec<_> = self.node.control.lock().members().map(|node| node.id()).collect();
        for node in nodes.into_iter().filter(|node| *node != self.node.id) {
            running.network.notify(node, ConnectionClass::Bulk, request.clone());
        }
    }

    fn watches_slow_subscribers(&self) -> bool {
        true
    }

    fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.node.former_node_name(incarnation)
    }

    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        let control = self.node.control.lock();
        // After fencing, this process runs for a while before the cluster knows its new incarnation.
        let node = if incarnation == self.node.incarnation() {
            control.node(self.node.id)
        } else {
            control.node_of(incarnation)
        };
        node.map(|node| Arc::clone(node.name()))
    }

    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        Some(self.node.control.lock().nodes().map(|node| Arc::clone(node.name())).collect())
    }

    fn counts(&self) -> ClusterCounts {
        let groups = self.running.get().map(|running| &*running.groups);
        status::cluster_counts(&self.health_snapshot(), &self.node.control.lock(), groups)
    }

    fn is_behind(&self) -> bool {
        self.forwarding.is_any_queue_backlogged()
    }

    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> BoxFuture<bool> {
        match self.running.get() {
            Some(running) => {
                Box::pin(Arc::clone(&running.evictor).evict_remote_connection(incarnation, client_id, epoch))
            }
            None => Box::pin(std::future::ready(false)),
        }
    }

    fn user_connections(&self, users: UserRange) -> BoxFuture<Vec<(String, String)>> {
        let Some(remote) = self.remote_users() else { return Box::pin(std::future::ready(Vec::new())) };
        Box::pin(async move { remote.connections(users).await })
    }

    fn connected_users(&self) -> BoxFuture<Vec<String>> {
        let Some(member) = self.weak_self.upgrade() else { return Box::pin(std::future::ready(Vec::new())) };
        Box::pin(async move { user_connections::users_on_other_nodes(&member.node, || member.rpc_client()).await })
    }

    fn others_follow_users(&self) -> BoxFuture<bool> {
        let Some(remote) = self.remote_users() else { return Box::pin(std::future::ready(false)) };
        Box::pin(async move { remote.is_updating_rights().await })
    }
}
