//! The other nodes, if there are any. [`Cluster`] alone holds them, and answers for a standalone node too.
//!
//! | file | what it has |
//! | --- | --- |
//! | `api` | what the crate `nightjar-cluster` does for the broker |
//! | `recent_publications` | the QoS 2 messages that live subscribers have had |
//! | `pending_attaches` | the attachments whose outcome is waited for |
//! | `deferred_detaches` | detaches that wait to share a log entry |
//! | `forward_targets` | the other processes that get one message |
//! | `remote_routes` | the other nodes with subscribers for a topic |

pub(crate) mod api;
mod deferred_detaches;
pub(crate) mod forward_targets;
pub(crate) mod pending_attaches;
pub(crate) mod recent_publications;
pub(crate) mod remote_routes;

use crate::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, SubscriptionScope};
use crate::cluster::deferred_detaches::DeferredDetaches;
use crate::cluster::pending_attaches::PendingAttaches;
use crate::cluster::recent_publications::RecentPublications;
use crate::cluster::remote_routes::RemoteRoutes;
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

/// How long a connecting client waits for the cluster to commit its attachment. If this node has its lease then, commits are
/// only slow: the client waits on, up to the second time.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);
const SLOW_ATTACH_TIMEOUT: Duration = Duration::from_secs(12);
/// How often a node without a lease checks whether it has one again.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// This node among the others. A standalone node has an answer to each question too: it leads every shard, may always
/// acknowledge, and waits for nobody.
pub(crate) struct Cluster {
    others: Option<Arc<dyn ClusterHandle>>,
    pub(crate) recent_publications: RecentPublications,
    pub(crate) pending_attaches: PendingAttaches,
    pub(crate) deferred_detaches: DeferredDetaches,
    /// Whose turn it is among the nodes with members of a shared subscription.
    round_robin: AtomicUsize,
}

impl Cluster {
    pub(crate) fn new(others: Option<Arc<dyn ClusterHandle>>) -> Self {
        let (recent_publications, pending_attaches, deferred_detaches, round_robin) = Default::default();
        Self { others, recent_publications, pending_attaches, deferred_detaches, round_robin }
    }

    /// Whether there is no cluster. Whoever asks does something else then, and says why.
    #[inline]
    pub(crate) fn is_standalone(&self) -> bool {
        self.others.is_none()
    }

    /// The id of the cluster, as other brokers know it.
    pub(crate) fn id(&self) -> Option<u64> {
        self.others.as_ref().map(|others| others.cluster())
    }

    /// How large the cluster is.
    pub(crate) fn counts(&self) -> Option<ClusterCounts> {
        self.others.as_ref().map(|others| others.counts())
    }

    /// This process, as sessions and holders of messages name it. It changes if the cluster fences the process, and drops
    /// what was not committed.
    pub(crate) fn incarnation(&self) -> u64 {
        self.others.as_ref().map_or(STANDALONE, |others| others.incarnation().0)
    }

    /// The name of the node that runs this process; `None` if the process has ended, or there is no cluster.
    pub(crate) fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.others.as_ref()?.node_name(incarnation)
    }

    /// The name of this node in its cluster.
    pub(crate) fn own_name(&self) -> Option<Arc<str>> {
        self.node_name(IncarnationId(self.incarnation()))
    }

    /// This node's name and those of all members, once they are known. A standalone node has an empty name.
    pub(crate) fn own_and_member_names(&self) -> Option<(Arc<str>, Vec<Arc<str>>)> {
        match &self.others {
            Some(others) => self.own_name().zip(others.member_names()),
            None => Some(Default::default()),
        }
    }

    /// The name of the node that ran this process, which has ended.
    pub(crate) fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.others.as_ref()?.former_node_name(incarnation)
    }

    /// The other process that has the connection of `session`.
    pub(crate) fn elsewhere(&self, session: &Session) -> Option<IncarnationId> {
        let others = self.others.as_ref()?;
        (session.attached() && session.incarnation() != others.incarnation().0)
            .then(|| IncarnationId(session.incarnation()))
    }

    /// Whether a session is at the connection `epoch` of this run of the node.
    pub(crate) fn is_at(&self, session: &Session, epoch: u64) -> bool {
        let is_own = self.others.as_ref().is_none_or(|others| session.incarnation() == others.incarnation().0);
        session.attached() && session.epoch() == epoch && is_own
    }

    /// Whether this node leads `shard`, and so handles its wills and expired sessions.
    pub(crate) fn leads(&self, shard: ShardId) -> bool {
        self.others.as_ref().is_none_or(|others| others.leads(shard))
    }

    /// Whether this node has its lease: it knows every subscription that any client was told of.
    pub(crate) fn may_acknowledge(&self) -> bool {
        self.others.as_ref().is_none_or(|others| others.may_acknowledge())
    }

    /// Whether this node may not acknowledge for the moment: clients of other nodes may have been told of subscriptions
    /// that it does not know.
    #[inline]
    pub(crate) fn lacks_quorum_for_now(&self) -> bool {
        self.others.as_ref().is_some_and(|others| !others.may_acknowledge() && !others.has_lost_quorum())
    }

    /// Whether this node has had no quorum for so long that clients are refused.
    #[inline]
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.has_lost_quorum())
    }

    /// See [`ClusterHandle::others_accept_publishers`].
    pub(crate) fn others_accept_publishers(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.others_accept_publishers())
    }

    /// See [`ClusterHandle::others_have_more_room`].
    pub(crate) fn others_have_more_room(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.others_have_more_room())
    }

    /// See [`ClusterHandle::is_witness`].
    pub(crate) fn is_witness(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.is_witness())
    }

    /// Whether clients must wait because others may have them, after a pause of this process.
    #[inline]
    pub(crate) fn is_resuming(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.is_resuming())
    }

    /// [`Self::is_resuming`] as a function of its own; `None` on a standalone node.
    pub(crate) fn resuming_check(&self) -> Option<impl Fn() -> bool + Send + Sync + use<>> {
        self.others.clone().map(|others| move || others.is_resuming())
    }

    /// Whether publishers must not be read for the sake of other nodes.
    pub(crate) fn is_behind(&self) -> bool {
        self.others.as_ref().is_some_and(|others| others.is_behind())
    }

    /// Whether this node may acknowledge, or may do so again within a moment: another node may just begin to lead the cluster.
    pub(crate) async fn has_lease_soon(&self) -> bool {
        let Some(others) = &self.others else { return true };
        let lease = async {
            while !others.may_acknowledge() {
                task::sleep(LEASE_POLL_INTERVAL).await;
            }
        };
        task::timeout(ATTACH_TIMEOUT, lease).await.is_ok()
    }

    /// The incarnation of this process, if it [has its lease soon](Self::has_lease_soon). What it submits next is not dropped
    /// unless [`incarnation`](Self::incarnation) changes.
    pub(crate) async fn leased_incarnation(&self) -> Option<u64> {
        // Before the lease is looked at: a new incarnation has none until the operations of the old one are dropped.
        let incarnation = self.incarnation();
        (self.has_lease_soon().await && incarnation == self.incarnation()).then_some(incarnation)
    }

    /// Waits until something is `applied`. False if that takes too long for a client, which it may only in a cluster.
    pub(crate) async fn is_applied_in_time(&self, applied: impl Future<Output = ()>) -> bool {
        let mut applied = pin!(applied);
        let Some(others) = &self.others else {
            applied.await;
            return true;
        };
        let is_applied = async {
            while task::timeout(ATTACH_TIMEOUT, &mut applied).await.is_err() {
                if !others.may_acknowledge() {
                    return false;
                }
            }
            true
        };
        task::timeout(SLOW_ATTACH_TIMEOUT, is_applied).await.unwrap_or(false)
    }

    /// See [`ClusterHandle::read_barrier`].
    pub(crate) async fn read_barrier(&self, shard: ShardId) -> bool {
        match &self.others {
            Some(others) => others.read_barrier(shard).await,
            None => true,
        }
    }

    /// See [`ClusterHandle::subscription_barrier`]. A standalone node waits for its own `store`.
    pub(crate) async fn subscription_barrier(&self, store: &Store) {
        match &self.others {
            Some(others) => others.subscription_barrier().await,
            None => store.wait(store.submitted()).await,
        }
    }

    /// See [`ClusterHandle::subscription_barrier_for`].
    pub(crate) async fn subscription_barrier_for(&self, scope: SubscriptionScope) {
        if let Some(others) = &self.others {
            others.subscription_barrier_for(scope).await;
        }
    }

    /// See [`ClusterHandle::evict`].
    pub(crate) async fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> bool {
        match &self.others {
            Some(others) => others.evict(incarnation, client_id, epoch).await,
            None => true,
        }
    }

    /// A transient subscriber of this node has subscribed to `filter`.
    pub(crate) fn route_added(&self, filter: &str) {
        if let Some(others) = &self.others {
            others.route_added(filter);
        }
    }

    /// A transient subscriber of this node has unsubscribed from `filter`.
    pub(crate) fn route_removed(&self, filter: &str) {
        if let Some(others) = &self.others {
            others.route_removed(filter);
        }
    }

    /// The other nodes with transient subscribers for `topic`.
    pub(crate) fn remote_routes(&self, topic: &str) -> Option<Box<RemoteRoutes>> {
        let others = self.others.as_ref()?;
        let routes = others.cluster_routes(topic);
        let suspected = if routes.groups.is_empty() { Vec::new() } else { others.suspected_processes() };
        let routes = RemoteRoutes::new(routes, &suspected);
        (!routes.is_empty()).then(|| Box::new(routes))
    }

    /// One of the processes with members of a shared subscription, in rotation.
    pub(crate) fn in_turn(&self, incarnations: &[IncarnationId]) -> Option<IncarnationId> {
        let turn = self.round_robin.fetch_add(1, Ordering::Relaxed);
        incarnations.get(turn % incarnations.len().max(1)).copied()
    }

    /// See [`ClusterHandle::forward`].
    pub(crate) fn forward(&self, to: IncarnationId, message: Forwarded) {
        if let Some(others) = &self.others {
            others.forward(to, message);
        }
    }

    /// See [`ClusterHandle::forwarded`].
    pub(crate) fn forwarded(&self) -> Option<BoxFuture<()>> {
        self.others.as_ref()?.forwarded()
    }

    /// See [`ClusterHandle::user_connections`].
    pub(crate) async fn user_connections(&self, users: UserRange) -> Vec<(String, String)> {
        match &self.others {
            Some(others) => others.user_connections(users).await,
            None => Vec::new(),
        }
    }

    /// See [`ClusterHandle::connected_users`].
    pub(crate) async fn connected_users(&self) -> Vec<String> {
        match &self.others {
            Some(others) => others.connected_users().await,
            None => Vec::new(),
        }
    }

    /// See [`ClusterHandle::others_follow_users`].
    pub(crate) async fn others_follow_users(&self) -> bool {
        match &self.others {
            Some(others) => others.others_follow_users().await,
            None => false,
        }
    }

    /// Whether shared subscriptions have queues of their own: all nodes of a cluster must know them.
    pub(crate) fn has_group_queues(&self) -> bool {
        const SINCE: u16 = 2;
        self.speaks(SINCE)
    }

    /// Whether sessions store digests and packet identifiers of messages, and queues replace their oldest message: all
    /// nodes of a cluster must know that.
    pub(crate) fn knows_identifiers(&self) -> bool {
        const SINCE: u16 = 3;
        self.speaks(SINCE)
    }

    /// Whether all nodes of a cluster know [`HANDED_OVER`](crate::cluster::forward_targets::HANDED_OVER), and keep the queue of a group
    /// without persistent members until it is empty.
    pub(crate) fn knows_handing_over(&self) -> bool {
        const SINCE: u16 = 3;
        self.speaks(SINCE)
    }

    /// Whether users, groups and roles can be changed: all nodes of a cluster must know them.
    pub(crate) fn knows_users(&self) -> bool {
        const SINCE: u16 = 3;
        self.speaks(SINCE)
    }

    /// Whether all nodes of a cluster know delayed messages and the hash strategies of shared subscriptions.
    pub(crate) fn knows_delays_and_keys(&self) -> bool {
        const SINCE: u16 = 4;
        self.speaks(SINCE)
    }

    /// Whether all nodes of a cluster know dead letters and arrival times.
    pub(crate) fn knows_dead_letters(&self) -> bool {
        const SINCE: u16 = 5;
        self.speaks(SINCE)
    }

    /// Whether all nodes speak `version` of the cluster's protocol.
    fn speaks(&self, version: u16) -> bool {
        self.others.as_ref().is_none_or(|others| others.protocol() >= version)
    }
}
