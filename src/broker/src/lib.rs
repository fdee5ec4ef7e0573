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
mod cluster;
mod connect;
mod connection;
mod disconnect;
mod drop_reason;
mod dynsec;
mod handle;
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
mod session;
mod shared_subscription;
mod stats;
mod sys;
mod sys_topics;
mod time;
mod topics;
mod trace;

pub use crate::access::{Access, DeniedPublish, ForeignSession};
pub use crate::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, SubscriptionScope};
pub use crate::cluster::forward::count_dropped;
pub use crate::connect::accept::{AdoptedSocket, Worker};
pub use crate::drop_reason::DropReason;
pub use crate::dynsec::requests::Origin;
pub use crate::handle::Handle;
pub use crate::limits::Limits;
pub use crate::limits::quotas::{RateLimit, Rates};
pub use crate::listener::{Listener, ListenerSettings};
pub use crate::loops::BRIDGE_PROPERTY;
pub use crate::loops::reverse_bridges::OtherWay;
pub use crate::loops::{CLOCK_PROPERTY, LoopDrops, STAMP_PROPERTY};
#[cfg(feature = "simulation")]
pub use crate::outbound::backlog::run_once as read_backlog_once;
pub use crate::outbound::bridge_queue::{ORIGINAL_EXPIRY_PROPERTY, OVERLAPPING_IDENTIFIER, REPLAYED_IDENTIFIER};
pub use crate::outbound::flush::flush as flush_outboxes;
pub use crate::session::bridge::{
    BridgeQueue, BridgeSession, BridgeSessionState, RETAINED_WITHIN_PROPERTY, RetainedValue,
};
pub use crate::stats::Totals;
pub use crate::trace::{Event, TraceFilter, TraceStream, subscribe};
pub use nightjar_policy::{
    BRIDGE_PREFIX, bridge_of, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic, bridge_values_topic,
};
pub use nightjar_proposals::{Forwarded, Publication};

use crate::cluster::Cluster;
use crate::limits::quotas::QuotaTable;
use crate::outbound::subscriber::Subscriber;
use crate::registry::Registry;
use arc_swap::ArcSwap;
use nightjar_base::{ClientId, SessionId, ShardId};
use nightjar_mqtt::{SubscriptionOptions, topic};
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_router::Router;
use nightjar_store::Store;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The part of a broker's id that stays when a standalone node becomes a cluster, and when a cluster is recovered as
/// another one. Remotes recognize our bridges by it, and keep their sessions.
pub const LASTING: u64 = 0xffff_ffff_0000_0000;

/// What all connections of a node share: the store, the router, the registry of clients, limits and access rules.
///
/// Every event-loop thread holds an `Arc` of it. Nothing here is locked for longer than one step; the order of locks is in
/// `docs/dev/architecture.md`.
pub struct Broker {
    pub(crate) store: Store,
    pub(crate) clock: Clock,
    clock_steps: Mutex<crate::time::steps::ClockSteps>,
    pub(crate) limits: ArcSwap<Limits>,
    pub(crate) access: ArcSwap<Access>,
    pub(crate) dynsec: crate::dynsec::DynamicSecurity,
    pub(crate) pressure: crate::limits::overload::Pressure,
    half_sent: crate::limits::half_sent::HalfSent,
    unfinished: Arc<crate::connection::unfinished::UnfinishedPackets>,
    pub(crate) addresses: Arc<QuotaTable<IpAddr>>,
    pub(crate) users: Arc<QuotaTable<Arc<str>>>,
    pub(crate) router: RwLock<Router<Arc<Subscriber>>>,
    /// Counts changes of the router, so that cached routes can be checked.
    route_version: AtomicU64,
    pub(crate) registry: Registry,
    pub(crate) listeners: crate::listener::OpenListeners,
    pub(crate) loops: crate::loops::LoopDetection,
    /// Read while a retained message is submitted and delivered. Who writes it knows that none is half delivered.
    pub(crate) retained_deliveries: RwLock<()>,
    /// The shared subscriptions that have members here.
    pub(crate) groups: crate::outbound::local_group::LocalGroups,
    /// The subscribers of persistent sessions, by shard.
    subscribers: Vec<Mutex<HashMap<SessionId, Arc<Subscriber>>>>,
    renewals: crate::session::owner::Renewals,
    next_id: AtomicU64,
    next_connection_epoch: AtomicU64,
    backlog_reader: Arc<crate::outbound::backlog::BacklogReader>,
    pub(crate) counters: stats::CounterRegistry,
    pub(crate) sys: sys_topics::SysTopics,
    pub(crate) presence_topics: sys_topics::PresenceTopics,
    pub(crate) incidents: incidents::Incidents,
    pub(crate) topics: topics::Topics,
    pub(crate) presence: presence::Presence,
    pub(crate) cluster: Cluster,
    /// Bridges of our own by the client identifiers of their sessions: for how long a message waits, and whether QoS 0 does.
    expected_bridges: Mutex<HashMap<ClientId, (u64, bool)>>,
    drain_state: crate::cluster::drain::DrainState,
    replaced_shards: crate::cluster::shard_replacement::ReplacedShards,
    stopping: AtomicBool,
    /// Sockets that have not been let in yet.
    half_open: AtomicUsize,
    /// Half-open connections that wait only because the disk is full.
    waiting_for_disk: AtomicUsize,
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
        let subscribers = (0..store.shard_count()).map(|_| Mutex::default()).collect();
        let dynsec = crate::dynsec::DynamicSecurity::new(&store, clock.now());
        access.auth.use_directory(dynsec.directory.clone());
        // Epochs grow over restarts too, so that nothing of an earlier process can pass for the present connection.
        // In a cluster nothing but chance keeps those of two processes apart.
        let first_epoch = if cluster.is_some() { entropy::u64() } else { clock.now().0 << 16 };
        let broker = Arc::new(Self {
            store,
            clock_steps: Mutex::new(crate::time::steps::ClockSteps::new(clock.now(), clock.tick())),
            clock,
            limits: ArcSwap::from_pointee(limits),
            access: ArcSwap::from_pointee(access),
            dynsec,
            pressure: crate::limits::overload::Pressure::default(),
            half_sent: crate::limits::half_sent::HalfSent::default(),
            unfinished: Arc::default(),
            addresses: Arc::default(),
            users: Arc::default(),
            router: RwLock::new(Router::new()),
            route_version: AtomicU64::new(1),
            registry: Registry::new(),
            listeners: crate::listener::OpenListeners::default(),
            groups: crate::outbound::local_group::LocalGroups::default(),
            loops: crate::loops::LoopDetection::new(first_epoch),
            retained_deliveries: RwLock::default(),
            subscribers,
            renewals: crate::session::owner::Renewals::default(),
            next_id: AtomicU64::new(1),
            next_connection_epoch: AtomicU64::new(first_epoch),
            backlog_reader: Arc::default(),
            counters: stats::CounterRegistry::default(),
            sys: sys_topics::SysTopics::default(),
            presence_topics: sys_topics::PresenceTopics::default(),
            incidents: incidents::Incidents::default(),
            topics: topics::Topics::default(),
            presence: presence::Presence::default(),
            cluster: Cluster::new(cluster),
            expected_bridges: Mutex::default(),
            drain_state: crate::cluster::drain::DrainState::default(),
            replaced_shards: crate::cluster::shard_replacement::ReplacedShards::default(),
            stopping: AtomicBool::new(false),
            half_open: AtomicUsize::new(0),
            waiting_for_disk: AtomicUsize::new(0),
        });
        (0..broker.store.shard_count()).for_each(|shard| broker.load_sessions(ShardId(shard)));
        broker
    }

    /// Creates the subscribers and routes of a shard's sessions.
    fn load_sessions(&self, shard: ShardId) {
        let store = self.store.lock(shard);
        for session in store
            .sessions()
            .filter(|session| self.cluster.is_standalone() || crate::cluster::takeover::is_persistent(session))
        {
            let subscriber = self.add_subscriber(shard, session.id(), session.client_id(), session.user());
            subscriber.record_first_unsent(self.first_certainly_unsent(session));
            subscriber.set_remote_incarnation(self.cluster.elsewhere(session));
            for (filter, subscribed) in session.subscriptions() {
                self.add_route(&subscriber, filter, subscribed.options);
            }
        }
    }

    /// The subscriber of a persistent session; made if there is none yet.
    pub(crate) fn add_subscriber(
        &self,
        shard: ShardId,
        session: SessionId,
        client_id: &Arc<str>,
        user: Option<&Arc<str>>,
    ) -> Arc<Subscriber> {
        let mut sessions = self.subscribers[usize::from(shard.0)].lock();
        let make = || {
            let access = self.access.load();
            let rights = access.rights_of_absent(client_id, user.map(|user| &**user));
            let granted = access.may_be_granted_more(user.map(|user| &**user));
            let place = Some((shard, session));
            let new = Subscriber::new(self.new_id(), Arc::clone(client_id), place, user.cloned(), rights, granted);
            self.apply_queue_policy(&new);
            Arc::new(new)
        };
        let subscriber = Arc::clone(sessions.entry(session).or_insert_with(make));
        drop(sessions);
        self.dynsec.note_owner(user, &subscriber);
        subscriber
    }

    /// The subscriber of a persistent session.
    pub(crate) fn subscriber(&self, shard: ShardId, session: SessionId) -> Option<Arc<Subscriber>> {
        self.subscribers[usize::from(shard.0)].lock().get(&session).cloned()
    }

    /// Removes the subscriber of a session that has ended, and its routes.
    pub(crate) fn remove_subscriber(&self, shard: ShardId, session: SessionId, filters: &[Arc<str>]) {
        let removed = self.subscribers[usize::from(shard.0)].lock().remove(&session);
        if let Some(subscriber) = removed {
            // The newest subscriptions of its connection may not be in the store yet.
            let own = std::mem::take(&mut *subscriber.filters());
            for filter in filters.iter().chain(own.keys()) {
                self.remove_route(&subscriber, filter);
            }
        }
    }

    /// Adds a route from `filter` (as sent, `$share/…/` included) to `subscriber`.
    pub(crate) fn add_route(&self, subscriber: &Arc<Subscriber>, filter: &str, options: SubscriptionOptions) {
        // Only filters that passed this check are ever stored.
        let Ok(parsed) = topic::parse_filter(filter) else { return };
        if self.dynsec.directory.is_on() && self.mutes(subscriber, filter) {
            return;
        }
        let is_new = self.router.write().subscribe(parsed.filter, parsed.share, subscriber.id, subscriber, options);
        self.route_version.fetch_add(1, Ordering::SeqCst);
        // Every node routes to persistent sessions by its own store.
        if is_new && subscriber.session.is_none() {
            self.cluster.route_added(filter);
        }
    }

    /// Takes back [`Self::add_route`].
    pub(crate) fn remove_route(&self, subscriber: &Arc<Subscriber>, filter: &str) {
        let Ok(parsed) = topic::parse_filter(filter) else { return };
        if self.router.write().unsubscribe(parsed.filter, parsed.share, subscriber.id) {
            self.route_version.fetch_add(1, Ordering::SeqCst);
            if subscriber.session.is_none() {
                self.cluster.route_removed(filter);
            }
        }
    }

    /// Invalidates cached routes after a change other than of subscriptions.
    pub fn routes_changed(&self) {
        self.route_version.fetch_add(1, Ordering::SeqCst);
    }

    /// Replaces the limits of the node; those of listeners are replaced with their settings.
    pub fn replace_limits(&self, limits: Limits) {
        let before = self.limits.swap(Arc::new(limits));
        self.routes_changed();
        if before.queue != self.limits.load().queue && self.cluster.has_group_queues() {
            let leads = |shard: &ShardId| self.cluster.leads(*shard);
            (0..self.store.shard_count()).map(ShardId).filter(leads).for_each(|shard| self.update_limits(shard));
        }
    }

    /// The count of changes to the routes.
    #[inline]
    pub(crate) fn route_version(&self) -> u64 {
        self.route_version.load(Ordering::SeqCst)
    }

    /// A new number for a subscriber, never reused in this process.
    pub(crate) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// An epoch for a new connection.
    pub(crate) fn new_connection_epoch(&self) -> u64 {
        self.next_connection_epoch.fetch_add(1, Ordering::Relaxed)
    }

    /// The id of this broker, or of its cluster: no other broker has it. Its [`LASTING`] part is that of the first
    /// node.
    pub(crate) fn broker_id(&self) -> u64 {
        self.cluster.id().unwrap_or(self.store.node())
    }

    /// The id in hexadecimal, as others see it.
    pub(crate) fn broker_id_hex(&self) -> String {
        format!("{:016x}", self.broker_id())
    }

    /// Whether the broker is being stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Tells every client that the broker stops, as [MQTT-3.1.4-2] does, and lets no new one in.
    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Release);
        for client in self.registry.clients() {
            client.close(crate::outbound::client::CloseReason::ShuttingDown);
        }
    }

    /// Connections now.
    #[must_use]
    pub fn connected(&self) -> usize {
        self.registry.connected()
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
