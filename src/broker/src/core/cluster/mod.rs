//! Access to the other nodes. All calls go through [`Cluster`], which also works on a standalone node.
//!
//! | file | contents |
//! | --- | --- |
//! | `api` | the interface that `nightjar-cluster` implements |
//! | `recent_publications` | deduplicates QoS 2 messages for live subscribers |
//! | `pending_attaches` | session attachments that wait for their outcome |
//! | `deferred_detaches` | detaches that wait to share a log entry |
//! | `forward_targets` | the processes to which one message is forwarded |
//! | `remote_routes` | the other nodes with subscribers for a topic |

pub(crate) mod api;
mod deferred_detaches;
pub(crate) mod forward_targets;
pub(crate) mod pending_attaches;
pub(crate) mod recent_publications;
pub(crate) mod remote_routes;

use crate::core::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, SubscriptionScope};
use crate::core::cluster::deferred_detaches::DeferredDetaches;
use crate::core::cluster::pending_attaches::PendingAttaches;
use crate::core::cluster::recent_publications::RecentPublications;
use crate::core::cluster::remote_routes::RemoteRoutes;
use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use nightjar_proposals::Forwarded;
use nightjar_shard::{STANDALONE, Session};
use nightjar_store::Store;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How long `wait_for_lease` waits for this node to have a lease. It is also the interval at which the lease is checked
/// while a connecting client waits for the cluster to commit the attachment to its session.
const SESSION_ATTACH_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a connecting client waits for the cluster to commit the attachment to its session. The client
/// waits this long only if this node keeps its lease, which shows that commits are merely slow.
const SLOW_ATTACH_TIMEOUT: Duration = Duration::from_secs(12);
/// How often a node without a lease checks whether it has one again.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// This node's view of the cluster. A standalone node leads every shard, may always acknowledge, and never waits for
/// other nodes.
pub(crate) struct Cluster {
    handle: Option<Arc<dyn ClusterHandle>>,
    store: Store,
    pub(crate) recent_publications: RecentPublications,
    pub(crate) pending_attaches: PendingAttaches,
    pub(crate) deferred_detaches: DeferredDetaches,
    /// The counter for round-robin selection among the nodes with members of a shared subscription.
    round_robin_counter: AtomicUsize,
}

impl Cluster {
    pub(crate) fn new(handle: Option<Arc<dyn ClusterHandle>>, store: Store) -> Self {
        let (recent_publications, pending_attaches, deferred_detaches, round_robin) = Default::default();
        Self {
            handle,
            store,
            recent_publications,
            pending_attaches,
            deferred_detaches,
            round_robin_counter: round_robin,
        }
    }

    /// Whether this node runs without a cluster. Callers should explain why they need a special case.
    #[inline]
    pub(crate) fn is_standalone(&self) -> bool {
        self.handle.is_none()
    }

    /// The cluster ID that other brokers see.
    pub(crate) fn id(&self) -> Option<u64> {
        self.handle.as_ref().map(|handle| handle.cluster())
    }

    /// Counts the cluster's nodes, the nodes that are up, and the shards that this node leads.
    pub(crate) fn node_and_shard_counts(&self) -> Option<ClusterCounts> {
        self.handle.as_ref().map(|handle| handle.counts())
    }

    /// The ID that identifies this process in stored sessions and in the holders of shared-subscription messages. It
    /// changes when the cluster fences the process, which drops the process's uncommitted operations.
    pub(crate) fn incarnation(&self) -> u64 {
        self.handle.as_ref().map_or(STANDALONE, |handle| handle.incarnation().0)
    }

    /// The name of the node that runs `incarnation`, or `None` if the process has ended or there is no cluster.
    pub(crate) fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.handle.as_ref()?.node_name(incarnation)
    }

    /// The name of this node in its cluster.
    pub(crate) fn own_node_name(&self) -> Option<Arc<str>> {
        self.node_name(IncarnationId(self.incarnation()))
    }

    /// Returns this node's name and the names of all cluster members, once they are known. A standalone node has an
    /// empty name.
    pub(crate) fn own_and_member_names(&self) -> Option<(Arc<str>, Vec<Arc<str>>)> {
        match &self.handle {
            Some(handle) => self.own_node_name().zip(handle.member_names()),
            None => Some(Default::default()),
        }
    }

    /// The name of the node that ran `incarnation`, a process that has ended.
    pub(crate) fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.handle.as_ref()?.former_node_name(incarnation)
    }

    /// The process to which `session` is attached, if that is another process than this one.
    pub(crate) fn remote_incarnation(&self, session: &Session) -> Option<IncarnationId> {
        let handle = self.handle.as_ref()?;
        (session.attached() && session.incarnation() != handle.incarnation().0)
            .then(|| IncarnationId(session.incarnation()))
    }

    /// Whether `session` is attached to this process's connection with `epoch`.
    pub(crate) fn is_attached_here(&self, session: &Session, epoch: u64) -> bool {
        let is_own = self.handle.as_ref().is_none_or(|handle| session.incarnation() == handle.incarnation().0);
        session.attached() && session.epoch() == epoch && is_own
    }

    /// Whether this node leads `shard`, and so handles its wills and expired sessions.
    pub(crate) fn leads_shard(&self, shard: ShardId) -> bool {
        self.handle.as_ref().is_none_or(|handle| handle.leads(shard))
    }

    /// Whether this node has its lease, and so knows every acknowledged subscription.
    pub(crate) fn may_acknowledge(&self) -> bool {
        self.handle.as_ref().is_none_or(|handle| handle.may_acknowledge())
    }

    /// Whether this node has temporarily lost its lease. Other nodes may then have acknowledged subscriptions that this
    /// node does not know.
    #[inline]
    pub(crate) fn is_lease_suspended(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| !handle.may_acknowledge() && !handle.has_lost_quorum())
    }

    /// Whether this node has had no quorum for so long that clients are refused.
    #[inline]
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.has_lost_quorum())
    }

    /// See [`ClusterHandle::others_accept_publishers`].
    pub(crate) fn others_accept_publishers(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.others_accept_publishers())
    }

    /// See [`ClusterHandle::others_have_more_room`].
    pub(crate) fn others_have_more_room(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.others_have_more_room())
    }

    /// See [`ClusterHandle::is_short_of_disk_space`]. A standalone node has only its own disk.
    pub(crate) fn is_short_of_disk_space(&self, is_own_disk_short: bool) -> bool {
        self.handle.as_ref().map_or(is_own_disk_short, |handle| handle.is_short_of_disk_space())
    }

    /// See [`ClusterHandle::is_witness`].
    pub(crate) fn is_witness(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.is_witness())
    }

    /// Whether clients must wait after a pause of this process, because other nodes may have taken over their sessions.
    #[inline]
    pub(crate) fn is_resuming(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.is_resuming())
    }

    /// Returns a closure that evaluates [`Self::is_resuming`] without borrowing `self`, or `None` on a standalone node.
    pub(crate) fn is_resuming_closure(&self) -> Option<impl Fn() -> bool + Send + Sync + use<>> {
        self.handle.clone().map(|handle| move || handle.is_resuming())
    }

    /// Whether publishers must be paused because forwarding to other nodes is congested.
    pub(crate) fn is_forwarding_congested(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.is_behind())
    }

    /// Waits briefly for the lease, which may be missing only because of a leader change. Returns false on timeout.
    pub(crate) async fn wait_for_lease(&self) -> bool {
        let Some(handle) = &self.handle else { return true };
        let lease = async {
            while !handle.may_acknowledge() {
                task::sleep(LEASE_POLL_INTERVAL).await;
            }
        };
        task::timeout(SESSION_ATTACH_TIMEOUT, lease).await.is_ok()
    }

    /// Waits for the future `applied`. Returns false if that takes longer than a client should wait. A standalone node
    /// never times out.
    pub(crate) async fn wait_until_applied_or_timeout(&self, applied: impl Future<Output = ()>) -> bool {
        let mut applied = pin!(applied);
        let Some(handle) = &self.handle else {
            applied.await;
            return true;
        };
        let is_applied = async {
            while task::timeout(SESSION_ATTACH_TIMEOUT, &mut applied).await.is_err() {
                if !handle.may_acknowledge() {
                    return false;
                }
            }
            true
        };
        task::timeout(SLOW_ATTACH_TIMEOUT, is_applied).await.unwrap_or(false)
    }

    /// See [`ClusterHandle::read_barrier`].
    pub(crate) async fn read_barrier(&self, shard: ShardId) -> bool {
        match &self.handle {
            Some(handle) => handle.read_barrier(shard).await,
            None => true,
        }
    }

    /// See [`ClusterHandle::subscription_barrier`]. A standalone node waits for its own `store`.
    pub(crate) async fn subscription_barrier(&self, store: &Store) {
        match &self.handle {
            Some(handle) => handle.subscription_barrier().await,
            #[expect(clippy::disallowed_methods, reason = "a standalone node is never fenced")]
            None => store.wait(store.submitted()).await,
        }
    }

    /// See [`ClusterHandle::subscription_barrier_for`].
    pub(crate) async fn subscription_barrier_for(&self, scope: SubscriptionScope) {
        if let Some(handle) = &self.handle {
            handle.subscription_barrier_for(scope).await;
        }
    }

    /// See [`ClusterHandle::evict`].
    pub(crate) async fn evict_remote_connection(
        &self,
        incarnation: IncarnationId,
        client_id: ClientId,
        epoch: u64,
    ) -> bool {
        match &self.handle {
            Some(handle) => handle.evict(incarnation, client_id, epoch).await,
            None => true,
        }
    }

    /// Announces that a transient subscriber of this node has subscribed to `filter`.
    pub(crate) fn announce_route_added(&self, filter: &str) {
        if let Some(handle) = &self.handle {
            handle.route_added(filter);
        }
    }

    /// Announces that a transient subscriber of this node has unsubscribed from `filter`.
    pub(crate) fn announce_route_removed(&self, filter: &str) {
        if let Some(handle) = &self.handle {
            handle.route_removed(filter);
        }
    }

    /// The other nodes with transient subscribers for `topic`.
    pub(crate) fn remote_routes(&self, topic: &str) -> Option<Box<RemoteRoutes>> {
        let handle = self.handle.as_ref()?;
        let routes = handle.cluster_routes(topic);
        let suspected = if routes.groups.is_empty() { Vec::new() } else { handle.suspected_processes() };
        let routes = RemoteRoutes::new(routes, &suspected);
        (!routes.is_empty()).then(|| Box::new(routes))
    }

    /// Picks one of the processes with members of a shared subscription, round robin.
    pub(crate) fn pick_node_round_robin(&self, incarnations: &[IncarnationId]) -> Option<IncarnationId> {
        let turn = self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
        incarnations.get(turn % incarnations.len().max(1)).copied()
    }

    /// See [`ClusterHandle::forward`].
    pub(crate) fn forward(&self, to: IncarnationId, message: Forwarded) {
        if let Some(handle) = &self.handle {
            handle.forward(to, message);
        }
    }

    /// See [`ClusterHandle::watches_slow_subscribers`].
    pub(crate) fn watches_slow_subscribers(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.watches_slow_subscribers())
    }

    /// See [`ClusterHandle::announce_slow_filters`].
    pub(crate) fn announce_slow_filters(&self, filters: impl FnOnce() -> Vec<String>) {
        if let Some(handle) = &self.handle {
            handle.announce_slow_filters(&filters());
        }
    }

    /// See [`ClusterHandle::forwarded`].
    pub(crate) fn wait_for_forwarded(&self) -> Option<BoxFuture<()>> {
        self.handle.as_ref()?.forwarded()
    }

    /// See [`ClusterHandle::user_connections`].
    pub(crate) async fn user_connections(&self, users: UserRange) -> Vec<(String, String)> {
        match &self.handle {
            Some(handle) => handle.user_connections(users).await,
            None => Vec::new(),
        }
    }

    /// See [`ClusterHandle::connected_users`].
    pub(crate) async fn connected_users(&self) -> Vec<String> {
        match &self.handle {
            Some(handle) => handle.connected_users().await,
            None => Vec::new(),
        }
    }

    /// See [`ClusterHandle::others_follow_users`].
    pub(crate) async fn others_are_enforcing_user_change(&self) -> bool {
        match &self.handle {
            Some(handle) => handle.others_follow_users().await,
            None => false,
        }
    }

    /// The active protocol version.
    #[inline]
    pub(crate) fn protocol(&self) -> u16 {
        self.handle.as_ref().map_or_else(|| self.store.active_protocol(), |handle| handle.protocol())
    }
}
