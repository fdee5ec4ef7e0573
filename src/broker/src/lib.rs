//! The broker: connections, sessions, and the path of every message.
//!
//! Read first: [`Broker`], the state that all threads share; `connection::Connection`, the task of one client; and
//! `outbound::client::ClientHandle`, that client as other threads see it.
//!
//! A PUBLISH goes through `connection/packets.rs` (checks), `publish/route.rs` (who receives it), `publish/mod.rs` (live
//! or queued), the store, `apply_effects.rs` (durable messages reach connected clients), and `outbound/flush.rs` (one write
//! for each client).
//!
//! | module | what it does |
//! | --- | --- |
//! | `connect` | from an accepted socket to a session: handshake, authentication, CONNACK |
//! | `connection` | reads packets, and what each of them leads to; timeouts; the end of a connection |
//! | `publish` | recipients of a topic, shared subscriptions, loops between brokers |
//! | `outbound` | outboxes, in-flight windows, queues that are read from the store, retained messages |
//! | `shared_subscription` | which member of a group gets a message, and the queues of groups |
//! | `session` | the registry of clients, wills, expiry, sessions of bridges |
//! | `cluster` | session takeover, forwarding and draining, if there are other nodes |
//! | `limits`, `access` | quotas and overload protection; access rules |
//! | `dynsec` | users, groups and roles that change at run time |
//! | `inspect`, `stats`, `sys`, `trace` | what operators see |
//! | `incidents`, `topics` | what was refused lately and why; who publishes what |
//! | `presence` | the topics that tell which clients are connected |
//! | `handle` | publishes from inside the process |

mod access;
mod apply_effects;
mod backlog_reader;
mod cluster;
mod connect;
mod connection;
mod deliver;
mod disconnect;
mod drain;
mod drop_reason;
mod dynsec;
mod groups;
mod handle;
mod ids;
mod incidents;
pub mod inspect;
mod limits;
mod listener;
mod loops;
mod message;
mod names;
mod outbound;
mod presence;
mod publish;
mod refusal;
mod registry;
mod retained;
mod rights;
mod routes;
mod session;
mod stats;
mod sys;
mod sys_topics;
mod time;
mod topics;
mod trace;
mod users;
mod worker;

pub use crate::access::{Access, DeniedPublish, ForeignSession};
#[cfg(feature = "simulation")]
pub use crate::backlog_reader::run_once as read_backlog_once;
pub use crate::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, SubscriptionScope};
pub use crate::deliver::forward::count_dropped;
pub use crate::drop_reason::DropReason;
pub use crate::dynsec::requests::Origin;
pub use crate::handle::Handle;
pub use crate::ids::LASTING;
pub use crate::limits::Limits;
pub use crate::limits::quotas::{RateLimit, Rates};
pub use crate::listener::{Listener, ListenerSettings};
pub use crate::loops::BRIDGE_PROPERTY;
pub use crate::loops::reverse_bridges::OtherWay;
pub use crate::loops::{CLOCK_PROPERTY, LoopDrops, STAMP_PROPERTY};
pub use crate::outbound::bridge_queue::{ORIGINAL_EXPIRY_PROPERTY, OVERLAPPING_IDENTIFIER, REPLAYED_IDENTIFIER};
pub use crate::outbound::flush::flush as flush_outboxes;
pub use crate::session::bridge::{
    BridgeQueue, BridgeSession, BridgeSessionState, RETAINED_WITHIN_PROPERTY, RetainedValue,
};
pub use crate::stats::Totals;
pub use crate::trace::{Event, TraceFilter, TraceStream, subscribe};
pub use crate::worker::{AdoptedSocket, Worker};
pub use nightjar_policy::{
    BRIDGE_PREFIX, bridge_of, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic, bridge_values_topic,
};
pub use nightjar_proposals::{Forwarded, Publication};

use crate::cluster::Cluster;
use crate::ids::Ids;
use crate::limits::counts::ConnectionCounts;
use crate::outbound::bridge_queue::ExpectedBridges;
use crate::publish::forwarded;
use crate::registry::Registry;
use crate::routes::Routes;
use crate::session::{startup, stored, takeover};
use crate::time::steps::TrustedTime;
use arc_swap::ArcSwap;
use nightjar_base::{ShardId, Wall};
use nightjar_dynsec::UserRange;
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_store::Store;
use std::sync::Arc;
use std::time::Duration;

/// What all connections of a node share: the store, the router, the registry of clients, limits and access rules.
///
/// Every event-loop thread holds an `Arc` of it. Nothing here is locked for longer than one step; the order of locks is in
/// `docs/dev/architecture.md`.
pub struct Broker {
    pub(crate) store: Store,
    pub(crate) clock: Clock,
    pub(crate) time: TrustedTime,
    pub(crate) limits: ArcSwap<Limits>,
    pub(crate) access: ArcSwap<Access>,
    pub(crate) dynsec: crate::users::DynamicSecurity,
    pub(crate) pressure: crate::limits::overload::Pressure,
    half_sent: crate::limits::half_sent::HalfSent,
    unfinished: Arc<crate::connection::unfinished::UnfinishedPackets>,
    pub(crate) counts: ConnectionCounts,
    pub(crate) routes: Routes,
    pub(crate) registry: Registry,
    pub(crate) listeners: crate::listener::OpenListeners,
    pub(crate) loops: crate::loops::LoopDetection,

    /// The shared subscriptions that have members here.
    pub(crate) groups: crate::outbound::local_group::LocalGroups,

    renewals: crate::rights::Renewals,
    pub(crate) ids: Ids,
    backlog_reader: Arc<crate::outbound::lanes::BacklogReader>,
    pub(crate) counters: stats::CounterRegistry,
    pub(crate) sys: sys_topics::SysTopics,
    pub(crate) presence_topics: sys_topics::PresenceTopics,
    pub(crate) incidents: incidents::Incidents,
    pub(crate) topics: topics::Topics,
    pub(crate) presence: presence::Presence,
    pub(crate) cluster: Cluster,
    pub(crate) expected_bridges: ExpectedBridges,
    drain: drain::Drain,
    replaced_shards: crate::session::shard_replacement::ReplacedShards,
}

impl Broker {
    /// A broker over `store`, with the sessions and routes that are stored there. Nothing listens yet.
    #[must_use]
    pub fn new(
        store: Store,
        clock: Clock,
        limits: Limits,
        access: Access,
        cluster: Option<Arc<dyn ClusterHandle>>,
    ) -> Arc<Self> {
        let routes = Routes::new(store.shard_count());
        let dynsec = crate::users::DynamicSecurity::new(&store, clock.now());
        access.auth.use_directory(dynsec.directory.clone());
        // Epochs grow over restarts too, so that nothing of an earlier process can pass for the present connection.
        // In a cluster nothing but chance keeps those of two processes apart.
        let first_epoch = if cluster.is_some() { entropy::u64() } else { clock.now().0 << 16 };
        let broker = Arc::new(Self {
            store,
            time: TrustedTime::new(clock.clone()),
            clock,
            limits: ArcSwap::from_pointee(limits),
            access: ArcSwap::from_pointee(access),
            dynsec,
            pressure: crate::limits::overload::Pressure::default(),
            half_sent: crate::limits::half_sent::HalfSent::default(),
            unfinished: Arc::default(),
            counts: ConnectionCounts::default(),
            routes,
            registry: Registry::new(),
            listeners: crate::listener::OpenListeners::default(),
            groups: crate::outbound::local_group::LocalGroups::default(),
            loops: crate::loops::LoopDetection::new(first_epoch),

            renewals: crate::rights::Renewals::default(),
            ids: Ids::new(first_epoch),
            backlog_reader: Arc::default(),
            counters: stats::CounterRegistry::default(),
            sys: sys_topics::SysTopics::default(),
            presence_topics: sys_topics::PresenceTopics::default(),
            incidents: incidents::Incidents::default(),
            topics: topics::Topics::default(),
            presence: presence::Presence::default(),
            cluster: Cluster::new(cluster),
            expected_bridges: ExpectedBridges::default(),
            drain: drain::Drain::default(),
            replaced_shards: crate::session::shard_replacement::ReplacedShards::default(),
        });
        (0..broker.store.shard_count()).for_each(|shard| stored::load(&broker, ShardId(shard)));
        broker
    }

    /// Invalidates cached routes after a change other than of subscriptions.
    pub fn routes_changed(&self) {
        self.routes.changed();
    }

    /// Replaces the limits of the node; those of listeners are replaced with their settings.
    pub fn replace_limits(&self, limits: Limits) {
        let before = self.limits.swap(Arc::new(limits));
        self.routes.changed();
        if before.queue != self.limits.load().queue && self.cluster.has_group_queues() {
            let leads = |shard: &ShardId| self.cluster.leads(*shard);
            (0..self.store.shard_count())
                .map(ShardId)
                .filter(leads)
                .for_each(|shard| stored::update_limits(self, shard));
        }
    }

    /// Tells every client that the broker stops, as [MQTT-3.1.4-2] does, and lets no new one in.
    pub fn begin_stop(&self) {
        self.drain.stop();
        for client in self.registry.clients() {
            client.close(crate::outbound::client::CloseReason::ShuttingDown);
        }
    }

    /// Connections now.
    #[must_use]
    pub fn connected(&self) -> usize {
        self.registry.connected()
    }

    /// The number of clients that are connected.
    pub fn client_count(&self) -> u32 {
        u32::try_from(self.registry.connected()).unwrap_or(u32::MAX)
    }

    /// Takes the present time of the clock as that of the cluster.
    pub fn adopt_time(&self, untrusted_ms: u64) {
        self.time.adopt(untrusted_ms);
    }

    /// By how many milliseconds the clock was set forward and is not trusted yet.
    #[must_use]
    pub fn untrusted_time(&self) -> u64 {
        self.time.untrusted()
    }

    /// Sets `host:port` of the other nodes for clients that have to go, as far as known.
    pub fn set_other_nodes(&self, other_nodes: Vec<Arc<str>>) {
        self.drain.set_other_nodes(other_nodes);
    }

    /// Starts draining: no client is let in, and [`disconnect_clients`](Self::disconnect_clients) moves the present
    /// ones.
    pub fn start_drain(&self, other_nodes: Vec<Arc<str>>) {
        self.drain.start(other_nodes);
    }

    /// Clients are let in again, and stay.
    pub fn end_drain(&self) {
        self.drain.end();
    }

    /// Whether the node is being drained, and no client is left.
    pub fn is_emptied(&self) -> bool {
        self.drain.is_emptied(&self.registry)
    }

    /// Tells up to `most` clients to use another node.
    pub fn disconnect_clients(&self, most: usize) {
        self.drain.disconnect_clients(&self.registry, most);
    }

    /// Sends clients to other nodes, because this one cannot acknowledge.
    pub fn send_elsewhere(&self, others_serve: bool) {
        drain::send_elsewhere(self, others_serve);
    }

    /// The present authentication and access rules.
    #[must_use]
    pub fn access(&self) -> Arc<Access> {
        self.access.load_full()
    }

    /// Makes a listener known before a thread accepts for it, so that the clients of one that it replaces can stay.
    pub fn note_listener(&self, listener: &Arc<Listener>) {
        self.listeners.opened(listener);
    }

    /// Replaces authentication and access rules, for connected clients too.
    pub fn replace_access(&self, access: Access) {
        rights::replace_access(self, access);
    }

    /// Disconnects clients whose certificates are no longer accepted, and those of closed listeners that no other would
    /// let in.
    pub fn drop_revoked(&self) {
        rights::drop_revoked(self);
    }

    /// Delivers a message that another node has forwarded to the connections of this one.
    pub fn deliver_forwarded(&self, forwarded: &Forwarded, now: Wall) {
        forwarded::deliver(self, forwarded, now);
    }

    /// Has the presence of clients published, or not. Called before the first client is let in.
    pub fn publish_presence(&self, is_on: bool) {
        self.presence.turn(is_on);
    }

    /// Ends that thread, once it has told what has ended until now.
    pub fn stop_presence(&self) {
        self.presence.stop();
    }

    /// Whether the task has yet to follow a change. Another node asks that before it answers one.
    #[must_use]
    pub fn is_following_users(&self) -> bool {
        self.dynsec.backlog.has_some()
    }

    /// The user and the address of each connection that these users have to this node, for another one.
    #[must_use]
    pub fn user_connections_here(&self, users: UserRange) -> Vec<(String, String)> {
        self.dynsec.connections_here(users)
    }

    /// The body of the backlog reader's thread. Returns when the broker stops.
    pub fn run_backlog_reader(&self) {
        crate::backlog_reader::run(self);
    }

    /// Handles the effects of applied operations.
    #[must_use]
    pub fn effect_handler(self: &Arc<Self>) -> Box<dyn nightjar_store::EffectHandler> {
        Box::new(crate::apply_effects::EffectApplier::new(Arc::clone(self)))
    }

    /// Ends the backlog reader's thread.
    pub fn stop_backlog_reader(&self) {
        self.backlog_reader.stop();
    }

    /// The earlier name of [`Self::effect_handler`].
    #[doc(hidden)]
    #[must_use]
    pub fn sink(self: &Arc<Self>) -> Box<dyn nightjar_store::EffectHandler> {
        self.effect_handler()
    }

    /// Detaches the sessions of connections that no longer exist, so that their wills become due.
    pub async fn recover_after_restart(&self) {
        startup::recover(self).await;
    }

    /// Closes the connection that a client has here since `epoch`, because it connects to another node.
    pub async fn evict_client(&self, client_id: &str, epoch: u64) {
        takeover::evict_client(self, client_id, epoch).await;
    }

    /// Ends the connections that wait for an acknowledgement which this node cannot give, or all of them.
    pub fn close_unacknowledged(&self, all: bool) {
        takeover::close_unacknowledged(self, all);
    }

    /// A fault that the simulation has to find: the routes to the sessions of a shard go as soon as a snapshot has
    /// emptied it.
    #[cfg(feature = "simulation")]
    pub fn drop_routes_too_early(&self) {
        crate::session::shard_replacement::drop_routes_too_early(self);
    }

    /// The body of the thread that publishes it.
    pub fn run_presence(&self) {
        presence::run(self);
    }

    /// Starts the tasks of an event-loop thread, on the runtime of this thread.
    pub fn start_thread(self: &Arc<Self>, first: bool, sys_interval: Option<Duration>) -> Worker {
        Worker::start(self, first, sys_interval)
    }
}

#[cfg(test)]
mod tests {
    /// The size of an idle connection besides its socket: the design allows 2 KiB with all the bookkeeping around it.
    /// Eight bytes of the socket are tokio's, whose multi-threaded scheduler openraft enables. Eight more in each of
    /// the two distinguish sessions of a cluster, and eight are for shared subscriptions. Eight keep the order of jobs,
    /// sixteen count packets that have arrived in part, and forty say how far the client lags and what it waits for. Eight
    /// are for requests to change users.
    #[test]
    fn an_idle_connection_is_small() {
        assert!(size_of::<super::connection::Connection>() <= 488, "{}", size_of::<super::connection::Connection>());
        assert!(
            size_of::<super::outbound::client::ClientHandle>() <= 696,
            "{}",
            size_of::<super::outbound::client::ClientHandle>()
        );
        assert!(super::connect::accept::task_size() <= 200, "{}", super::connect::accept::task_size());
    }
}
