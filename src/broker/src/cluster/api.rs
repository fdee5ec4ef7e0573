//! The interface to the other nodes.
//!
//! Every node stores every persistent session, queue and retained message, and routes to all of them. It does not have
//! the connections of other nodes. Live messages (QoS 0, and all for transient sessions) are forwarded to these through
//! this interface.

use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_dynsec::UserRange;
use nightjar_proposals::Forwarded;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// A future of any kind.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The other nodes.
pub trait ClusterHandle: Send + Sync {
    /// This process in the cluster. It changes if the cluster fences the process.
    fn incarnation(&self) -> IncarnationId;

    /// The cluster as a whole, as other brokers know it.
    fn cluster(&self) -> u64;

    /// The version of the protocol that all nodes speak: newer operations are used from their version on.
    fn protocol(&self) -> u16;

    /// Whether this node may acknowledge: it knows every subscription that any client was told of.
    fn may_acknowledge(&self) -> bool;

    /// Whether it was long ago that this node could acknowledge, so that clients are refused instead of held back.
    fn has_lost_quorum(&self) -> bool;

    /// Whether this node is short of memory or disk, and another one that serves is less so.
    fn others_have_more_room(&self) -> bool {
        false
    }

    /// Whether another serving node applies no backpressure.
    #[doc(hidden)]
    fn others_accept_publishers(&self) -> bool {
        false
    }

    /// Whether this node is a witness, which accepts no clients.
    fn is_witness(&self) -> bool {
        false
    }

    /// Whether this process has only just continued after a pause, so that others may have its clients.
    fn is_resuming(&self) -> bool;

    /// Whether this node leads `shard`, and so handles its wills and expired sessions.
    fn leads(&self, shard: ShardId) -> bool;

    /// A transient subscriber of this node has subscribed to `filter` (as sent, `$share/…/` included).
    fn route_added(&self, filter: &str);

    /// A transient subscriber of this node has unsubscribed from `filter`.
    fn route_removed(&self, filter: &str);

    /// Returns when every node that may acknowledge routes to all present subscriptions of this node, and this node has
    /// applied everything that any client was told of before.
    fn subscription_barrier(&self) -> BoxFuture<()>;

    /// The same for a single SUBSCRIBE: only what it concerns is waited for.
    fn subscription_barrier_for(&self, _: SubscriptionScope) -> BoxFuture<()> {
        self.subscription_barrier()
    }

    /// Returns when this node has applied everything in `shard` that any client was told of. Returns false if that
    /// cannot be found out soon.
    fn read_barrier(&self, shard: ShardId) -> BoxFuture<bool>;

    /// The other nodes with transient subscribers for `topic`.
    fn cluster_routes(&self, topic: &str) -> ClusterRoutes;

    /// The processes that do not respond to this node, but have not been fenced.
    ///
    /// Unstable: not part of the public API.
    #[doc(hidden)]
    fn suspected_processes(&self) -> Vec<IncarnationId> {
        Vec::new()
    }

    /// Forwards `message` to the process `to`. Messages for one process arrive in order and once, as long as it lives.
    fn forward(&self, to: IncarnationId, message: Forwarded);

    /// Returns when the other processes have what was forwarded to them until now, or have ended, or after a timeout.
    /// `None` if nothing is in transit.
    fn forwarded(&self) -> Option<BoxFuture<()>> {
        None
    }

    /// The name of the node that runs this process; `None` if the process has ended.
    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>>;

    /// The names of all members, including those that are down.
    #[doc(hidden)]
    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        None
    }

    /// The name of the node that ran this process, which has ended.
    fn former_node_name(&self, _incarnation: IncarnationId) -> Option<Arc<str>> {
        None
    }

    /// How large the cluster is.
    fn counts(&self) -> ClusterCounts;

    /// Whether so much waits to be forwarded that publishers are not to be read.
    fn is_behind(&self) -> bool;

    /// Makes the process `incarnation` close the connection that `client_id` has there since `epoch`. Returns when
    /// nothing of it can arrive any more; false after a timeout.
    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> BoxFuture<bool>;

    /// The user and the address of each connection that these users have to other nodes. A node that does not answer soon is
    /// left out.
    fn user_connections(&self, _: UserRange) -> BoxFuture<Vec<(String, String)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The users connected to other nodes. Unlike [`Self::user_connections`], this waits several seconds for every node.
    fn connected_users(&self) -> BoxFuture<Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether another node is still giving its sessions the rights that a change of users has brought.
    fn others_follow_users(&self) -> BoxFuture<bool> {
        Box::pin(std::future::ready(false))
    }
}

/// What a SUBSCRIBE concerns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionScope {
    /// The shard that stores the subscriptions; `None` if the other nodes know them only as routes.
    pub session: Option<ShardId>,
    /// The shards that may have retained messages for them.
    pub retained: BTreeSet<ShardId>,
}

/// A few figures of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounts {
    /// Nodes that belong to it.
    pub nodes: usize,
    /// The number of nodes that are up.
    pub up: usize,
    /// Shards that this node leads.
    pub leads: usize,
}

/// The processes of other nodes that have transient subscribers for a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterRoutes {
    /// By subscriptions that are not shared.
    pub plain: Vec<IncarnationId>,
    /// By shared subscriptions: `$share/group/filter`, and the processes with members. A process is listed about as
    /// often as it has members.
    pub groups: Vec<(Arc<str>, Vec<IncarnationId>)>,
}
