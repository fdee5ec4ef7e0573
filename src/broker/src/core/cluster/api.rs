//! The interface to the other nodes.
//!
//! Every node stores every persistent session, queue and retained message, and routes to all of them. Connections,
//! however, are local to one node. This interface forwards live messages (QoS 0, and all messages for transient
//! sessions) to the connections of other nodes.

use nightjar_base::{ClientId, IncarnationId, ShardId};
use nightjar_dynsec::UserRange;
use nightjar_proposals::Forwarded;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// A boxed future that can be sent between threads.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The cluster operations that the broker needs.
pub trait ClusterHandle: Send + Sync {
    /// The ID of this process in the cluster. It changes if the cluster fences the process.
    fn incarnation(&self) -> IncarnationId;

    /// The cluster ID that other brokers see.
    fn cluster(&self) -> u64;

    /// The cluster protocol version that all nodes support. An operation is used only once all nodes support the
    /// version that introduced it.
    fn protocol(&self) -> u16;

    /// Whether this node may acknowledge messages, because it knows every acknowledged subscription.
    fn may_acknowledge(&self) -> bool;

    /// Whether this node has been unable to acknowledge for so long that clients are refused instead of paused.
    fn has_lost_quorum(&self) -> bool;

    /// Whether this node is low on memory or disk space, and another serving node has more.
    fn others_have_more_room(&self) -> bool {
        false
    }

    /// Whether another serving node applies no backpressure.
    fn others_accept_publishers(&self) -> bool {
        false
    }

    /// Whether so many voters are short of disk space that the others are no majority.
    fn is_short_of_disk_space(&self) -> bool {
        false
    }

    /// Whether this node is a witness, which accepts no clients.
    fn is_witness(&self) -> bool {
        false
    }

    /// Whether this process has just resumed after a pause, so that other nodes may have taken over its sessions.
    fn is_resuming(&self) -> bool;

    /// Whether this node leads `shard`, and so handles its wills and expired sessions.
    fn leads(&self, shard: ShardId) -> bool;

    /// Announces that a transient subscriber of this node has subscribed to `filter`, including any `$share/…/` prefix.
    fn route_added(&self, filter: &str);

    /// Announces that a transient subscriber of this node has unsubscribed from `filter`.
    fn route_removed(&self, filter: &str);

    /// Completes when every node with a lease routes to all current subscriptions of this node, and this node has
    /// applied everything that was acknowledged to any client before the call.
    fn subscription_barrier(&self) -> BoxFuture<()>;

    /// Like [`Self::subscription_barrier`], but waits only for the shards that one SUBSCRIBE affects.
    fn subscription_barrier_for(&self, _: SubscriptionScope) -> BoxFuture<()> {
        self.subscription_barrier()
    }

    /// Completes when this node has applied everything in `shard` that was acknowledged to any client. Yields false if
    /// that cannot be confirmed in time.
    fn read_barrier(&self, shard: ShardId) -> BoxFuture<bool>;

    /// The other nodes with transient subscribers for `topic`.
    fn cluster_routes(&self, topic: &str) -> ClusterRoutes;

    /// The processes that do not respond to this node, but have not been fenced.
    ///
    /// Unstable: not part of the public API.
    fn suspected_processes(&self) -> Vec<IncarnationId> {
        Vec::new()
    }

    /// Forwards `message` to the process `to`. As long as that process runs, it receives each message once and in
    /// order.
    fn forward(&self, to: IncarnationId, message: Forwarded);

    /// Returns a future that completes when every other process has either received the messages forwarded so far or
    /// ended. The future also completes after a timeout. Returns `None` if no forwarded message is in transit.
    fn forwarded(&self) -> Option<BoxFuture<()>> {
        None
    }

    /// Tells the other nodes to slow the incoming bridges whose messages match `filters`. The announcement replaces the
    /// previous one, and may be lost.
    fn announce_slow_filters(&self, _filters: &[String]) {}

    /// Whether the cluster runs `Broker::watch_slow_subscribers`. Otherwise an event loop does.
    fn watches_slow_subscribers(&self) -> bool {
        false
    }

    /// The name of the node that runs `incarnation`, or `None` if the process has ended.
    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>>;

    /// The names of all members, including those that are down.
    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        None
    }

    /// The name of the node that ran the given process, which has ended.
    fn former_node_name(&self, _incarnation: IncarnationId) -> Option<Arc<str>> {
        None
    }

    /// Counts the cluster's nodes, the nodes that are up, and the shards that this node leads.
    fn counts(&self) -> ClusterCounts;

    /// Whether the forwarding backlog is so large that publishers must be paused.
    fn is_behind(&self) -> bool;

    /// Asks the process `incarnation` to close the connection of `client_id` with `epoch`. Completes when no more
    /// operations of that connection can arrive. Yields false on timeout.
    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> BoxFuture<bool>;

    /// Lists the connections of these users to other nodes, as pairs of user name and address. Nodes that answer slowly
    /// are omitted.
    fn user_connections(&self, _: UserRange) -> BoxFuture<Vec<(String, String)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The users connected to other nodes. Unlike [`Self::user_connections`], this waits several seconds for every node.
    fn connected_users(&self) -> BoxFuture<Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether another node is still updating its sessions' rights after a change to users, groups or roles.
    fn others_follow_users(&self) -> BoxFuture<bool> {
        Box::pin(std::future::ready(false))
    }
}

/// The shards that a SUBSCRIBE affects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionScope {
    /// The shard that stores the subscriptions. `None` for a transient session, whose subscriptions are announced to
    /// the other nodes instead.
    pub session: Option<ShardId>,
    /// The shards that may have matching retained messages.
    pub retained: BTreeSet<ShardId>,
}

/// Summary counts for the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounts {
    /// The number of member nodes.
    pub nodes: usize,
    /// The number of nodes that are up.
    pub up: usize,
    /// The number of shards that this node leads.
    pub leads: usize,
}

/// The processes of other nodes that have transient subscribers for a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterRoutes {
    /// The processes with non-shared subscriptions.
    pub plain: Vec<IncarnationId>,
    /// Each shared subscription (`$share/group/filter`), with the processes to which its members are connected. A
    /// process is listed about once per member.
    pub groups: Vec<(Arc<str>, Vec<IncarnationId>)>,
}
