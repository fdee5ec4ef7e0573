//! The shared state of a node, and the entry points for other crates.
//!
//! Each field of [`Broker`] is a component with its own methods: `broker.routes.invalidate()`. Logic that needs several
//! components is a free function in its module: `wills::publish(broker, …)`. No other module defines
//! methods of [`Broker`], and this crate calls none of them.

use crate::access::bans::{self, Bans};
use crate::access::former_users::PasswordFileChanges;
use crate::access::nested_tenants::Tenants;
use crate::access::rights;
use crate::access::rights::RightsUpdateLocks;
use crate::access::rule_warnings::CredentialChecks;
use crate::access::rules::Access;
use crate::access::users::DynamicSecurity;
use crate::bridging::loops::LoopDetection;
use crate::bridging::slow_subscribers::SlowSubscribers;
use crate::core::apply_effects::EffectApplier;
use crate::core::backlog_reader::pins::PendingPins;
use crate::core::cluster::Cluster;
use crate::core::cluster::api::ClusterHandle;
use crate::core::connection::unfinished::UnfinishedPackets;
use crate::core::drain::Drain;
use crate::core::ids::IdGenerator;
use crate::core::limits::Limits;
use crate::core::limits::counts::ConnectionCounts;
use crate::core::limits::memory_budget::MemoryBudget;
use crate::core::limits::overload::{ResourcePressure, Shortage};
use crate::core::listener::{Listener, OpenListeners};
use crate::core::outbound::bridge_queue::ExpectedBridges;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::lanes::BacklogReader;
use crate::core::outbound::local_group::LocalGroups;
use crate::core::outbound::send_state::escaping::StrictClients;
use crate::core::outbound::send_state::size_search::SizeSearches;
use crate::core::publish::delayed::DelayedMessages;
use crate::core::publish::forwarded;
use crate::core::registry::Registry;
use crate::core::routes::Routes;
use crate::core::session::shard_replacement::ReplacedShards;
use crate::core::session::{startup, stored, takeover};
use crate::core::stats::CounterRegistry;
use crate::core::time::steps::TrustedTime;
use crate::core::worker::Worker;
use crate::core::{backlog_reader, drain};
use crate::history::dead_letters::set_aside::UndeliverableEntries;
use crate::history::edits::Edits;
use crate::history::retention::status::PendingDeletions;
use crate::history::retention::{self};
use crate::history::stream_catalog::{self, StreamCatalog};
use crate::observe::event_topics::EventPublisher;
use crate::observe::events::Events;
use crate::observe::events::event::EventKinds;
use crate::observe::incidents::Incidents;
use crate::observe::notices::TopicNotices;
use crate::observe::presence::Presence;
use crate::observe::sys_topics::{PresenceTopics, SysTopics};
use crate::observe::topics::TopicActivity;
use crate::observe::{event_topics, presence};
use crate::operator::admin_data::consoles::ConsoleObservers;
use arc_swap::ArcSwap;
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_dynsec::UserRange;
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_policy::Policy;
use nightjar_proposals::Forwarded;
use nightjar_store::{EffectHandler, Store};
use std::sync::Arc;
use std::time::Duration;

/// The state that all connections of a node share.
///
/// Every event-loop thread holds an `Arc` of it. Locks are held only briefly. `docs/dev/architecture.md` gives the lock
/// order.
pub struct Broker {
    pub(crate) store: Store,
    pub(crate) clock: Clock,
    pub(crate) trusted_time: TrustedTime,
    pub(crate) ids: IdGenerator,
    pub(crate) cluster: Cluster,

    // Limits, permissions and resource usage.
    pub(crate) limits: ArcSwap<Limits>,
    pub(crate) access: ArcSwap<Access>,
    pub(crate) password_file_changes: PasswordFileChanges,
    pub(crate) tenants: Tenants,
    pub(crate) credential_checks: CredentialChecks,
    pub(crate) pending_pins: PendingPins,
    pub(crate) dynsec: DynamicSecurity,
    pub(crate) bans: Bans,
    pub(crate) rights_update_locks: RightsUpdateLocks,
    pub(crate) edits: Edits,
    pub(crate) resource_pressure: ResourcePressure,
    pub(crate) connection_counts: ConnectionCounts,
    pub(crate) memory_budget: Arc<MemoryBudget>,
    pub(crate) unfinished_packets: Arc<UnfinishedPackets>,

    // Clients.
    pub(crate) listeners: OpenListeners,
    pub(crate) registry: Registry,
    pub(crate) drain: Drain,
    pub(crate) strict_clients: StrictClients,
    pub(crate) size_searches: SizeSearches,
    pub(crate) slow_subscribers: SlowSubscribers,

    // Message routing and delivery.
    pub(crate) routes: Routes,
    pub(crate) groups: LocalGroups,
    pub(crate) delayed_messages: DelayedMessages,
    pub(crate) stream_catalog: StreamCatalog,
    pub(crate) pending_deletions: parking_lot::Mutex<PendingDeletions>,
    pub(crate) loop_detection: LoopDetection,
    pub(crate) expected_bridges: ExpectedBridges,
    /// The access rules of the nodes whose rules differ from this node's.
    pub(crate) other_node_policies: ArcSwap<Vec<Arc<Policy>>>,
    pub(crate) undeliverable_entries: UndeliverableEntries,
    pub(crate) replaced_shards: ReplacedShards,
    pub(crate) backlog_reader: Arc<BacklogReader>,

    // Monitoring.
    pub(crate) counters: CounterRegistry,
    pub(crate) incidents: Incidents,
    pub(crate) topic_notices: TopicNotices,
    pub(crate) console_observers: ConsoleObservers,
    pub(crate) client_events: Events,
    pub(crate) event_publisher: EventPublisher,
    pub(crate) topic_activity: TopicActivity,
    pub(crate) sys_topics: SysTopics,
    pub(crate) presence: Presence,
    pub(crate) presence_topics: PresenceTopics,
}

impl Broker {
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.store.shard_count()).map(ShardId)
    }

    // Startup, threads and shutdown.

    /// Creates a broker that uses `store`, and loads the stored sessions and their routes. No listener is open yet.
    #[must_use]
    pub fn new(
        store: Store,
        clock: Clock,
        limits: Limits,
        access: Access,
        cluster: Option<Arc<dyn ClusterHandle>>,
    ) -> Arc<Self> {
        let cluster = Cluster::new(cluster, store.clone());
        let routes = Routes::new(store.shard_count());
        let dynsec = DynamicSecurity::new(&store, clock.now());
        access.auth.use_directory(dynsec.directory.clone());
        // A connection of another process must not be mistaken for one of this process. A standalone node derives its
        // first connection epoch from the clock, so that epochs increase across restarts. In a cluster, a random first
        // epoch makes collisions between processes unlikely.
        let first_epoch = if cluster.is_standalone() { clock.now().0 << 16 } else { entropy::u64() };
        let events = Events::default();
        events.select_kinds(EventKinds::from_names(&limits.client_events));
        let broker = Arc::new(Self {
            store,
            trusted_time: TrustedTime::new(clock.clone()),
            clock,
            ids: IdGenerator::new(first_epoch),
            cluster,
            limits: ArcSwap::from_pointee(limits),
            access: ArcSwap::from_pointee(access),
            password_file_changes: PasswordFileChanges::default(),
            tenants: Tenants::default(),
            credential_checks: CredentialChecks::default(),
            pending_pins: PendingPins::default(),
            dynsec,
            bans: Bans::default(),
            rights_update_locks: RightsUpdateLocks::default(),
            edits: Edits::default(),
            resource_pressure: ResourcePressure::default(),
            connection_counts: ConnectionCounts::default(),
            memory_budget: Arc::default(),
            unfinished_packets: Arc::default(),
            listeners: OpenListeners::default(),
            registry: Registry::new(),
            drain: Drain::default(),
            strict_clients: StrictClients::default(),
            size_searches: SizeSearches::default(),
            slow_subscribers: SlowSubscribers::default(),
            routes,
            groups: LocalGroups::default(),
            delayed_messages: DelayedMessages::default(),
            stream_catalog: StreamCatalog::default(),
            pending_deletions: parking_lot::Mutex::default(),
            loop_detection: LoopDetection::new(first_epoch),
            expected_bridges: ExpectedBridges::default(),
            other_node_policies: ArcSwap::default(),
            undeliverable_entries: UndeliverableEntries::default(),
            replaced_shards: ReplacedShards::default(),
            backlog_reader: Arc::default(),
            counters: CounterRegistry::default(),
            incidents: Incidents::new(),
            topic_notices: TopicNotices::default(),
            console_observers: ConsoleObservers::default(),
            client_events: events,
            event_publisher: EventPublisher::default(),
            topic_activity: TopicActivity::default(),
            sys_topics: SysTopics::default(),
            presence: Presence::default(),
            presence_topics: PresenceTopics::default(),
        });
        (0..broker.store.shard_count()).for_each(|shard| stored::load_subscribers_and_routes(&broker, ShardId(shard)));
        stream_catalog::reload_catalog(&broker);
        bans::reload(&broker);
        // A host without a battery-backed clock boots in 1970. Timestamps and deadlines from that time would all be
        // overdue once the clock is set.
        broker.clock.continue_if_unset(retention::clock::load(&broker));
        broker.trusted_time.adopt_current_time(0);
        broker
    }

    /// Detaches the sessions of connections that no longer exist, so that their wills become due.
    pub async fn recover_after_restart(&self) {
        startup::recover_sessions(self).await;
    }

    /// Creates the handler that passes the effects of applied store operations on to connected clients.
    #[must_use]
    pub fn effect_applier(self: &Arc<Self>) -> Box<dyn EffectHandler> {
        Box::new(EffectApplier::new(Arc::clone(self)))
    }

    /// Starts the tasks of an event-loop thread, on the runtime of this thread. The first thread also handles expiry
    /// and `$SYS`.
    pub fn start_thread(self: &Arc<Self>, first: bool, sys_interval: Option<Duration>) -> Worker {
        Worker::start(self, first, sys_interval)
    }

    /// Runs the backlog reader on the calling thread. Returns when the broker stops.
    pub fn run_backlog_reader(&self) {
        backlog_reader::run(self);
    }

    /// Ends the backlog reader's threads.
    pub fn stop_backlog_reader(&self) {
        self.backlog_reader.stop();
    }

    /// Enables or disables presence topics. Call it before accepting the first client.
    pub fn publish_presence(&self, is_on: bool) {
        self.presence.set_enabled(is_on);
    }

    /// Publishes presence topics on the calling thread. Returns when the broker has stopped, or if presence is
    /// disabled.
    pub fn run_presence(&self) {
        presence::run(self);
    }

    /// Stops the presence thread after it has published the pending changes.
    pub fn stop_presence(&self) {
        self.presence.stop();
    }

    /// Publishes the client events that are still queued. Call it after the event loops have stopped, and before the
    /// store closes.
    pub fn flush_events(&self) {
        event_topics::publish_remaining_events(self);
    }

    /// Starts a shutdown: disconnects every client, and refuses new connections.
    pub fn begin_stop(&self) {
        crate::bridging::bridge_sessions::sync_options_and_drop_counts(self);
        self.drain.stop();
        for client in self.registry.clients() {
            client.close(CloseReason::ShuttingDown);
        }
    }

    /// The current number of connections.
    #[must_use]
    pub fn connected(&self) -> usize {
        self.registry.connection_count()
    }

    // Configuration reload.

    /// Replaces the node's limits. The limits of a listener are replaced together with its settings.
    pub fn replace_limits(&self, limits: Limits) {
        // Select the events before invalidating the routes, because enabling events reserves `$events`, and a route
        // records whether its topic is reserved.
        self.client_events.select_kinds(EventKinds::from_names(&limits.client_events));
        let before = self.limits.swap(Arc::new(limits));
        stream_catalog::reload_catalog(self);
        self.routes.invalidate();
        if before.queue != self.limits.load().queue {
            let leads = |shard: &ShardId| self.cluster.leads_shard(*shard);
            (0..self.store.shard_count())
                .map(ShardId)
                .filter(leads)
                .for_each(|shard| stored::update_queue_limits(self, shard));
        }
    }

    /// The current authentication and access rules.
    #[must_use]
    pub fn access(&self) -> Arc<Access> {
        self.access.load_full()
    }

    /// Replaces authentication and access rules, for connected clients too.
    pub fn replace_access(&self, access: Access) {
        let old = self.access();
        rights::replace_access(self, access);
        self.password_file_changes.record_differences(&old, &self.access());
    }

    /// Warnings about the stored data that password-file users would lose if `new` replaced the current access
    /// settings.
    #[must_use]
    pub fn removal_warnings(&self, new: &Access) -> Vec<String> {
        new.auth.use_directory(self.dynsec.directory.clone());
        let effects = crate::access::former_users::preview_reload_effects(self, new)
            .into_iter()
            .take(crate::access::rule_warnings::MAX_WARNINGS);
        let effects = effects.map(|(user, effect)| format!("auth.password_file: user {user} {effect}"));
        effects.chain(crate::access::former_users::history_warnings(self, new)).collect()
    }

    /// Warnings about likely mistakes in the dynamic-security roles, given the current rules file and settings.
    #[must_use]
    pub fn role_warnings(&self) -> Vec<String> {
        crate::access::rule_warnings::all_role_warnings(self)
    }

    /// Sets the access rules of the nodes whose rules differ from this node's.
    pub fn set_other_policies(&self, policies: Vec<Arc<Policy>>) {
        self.other_node_policies.store(Arc::new(policies));
        self.routes.invalidate();
    }

    /// Registers a listener before any thread accepts connections on it. If it replaces another listener, that
    /// listener's clients can then stay connected.
    pub fn note_listener(&self, listener: &Arc<Listener>) {
        self.listeners.register(listener);
    }

    /// Disconnects clients whose certificates are no longer accepted, and clients of closed listeners that no other
    /// listener would accept.
    pub fn drop_revoked(&self) {
        rights::disconnect_revoked_clients(self);
    }

    /// Disconnects clients whose credentials are no longer valid, for example after a JWT signing key was removed.
    pub fn recheck_credentials(&self) {
        self.registry.clients().iter().for_each(|client| rights::recheck_credentials(self, client));
    }

    // Calls from the cluster.

    /// Invalidates cached routes after a change that is not a subscription change.
    pub fn routes_changed(&self) {
        self.routes.invalidate();
    }

    /// Delivers a message that another node has forwarded to this node's connections.
    pub fn deliver_forwarded(&self, forwarded: &Forwarded, now: Wall) {
        forwarded::deliver_forwarded_message(self, forwarded, now);
    }

    /// Handles a [`ClusterHandle::announce_slow_filters`] of another node.
    pub fn set_slow_filters(&self, node: NodeId, filters: Vec<String>) {
        self.slow_subscribers.set_remote_filters(node, filters, self.clock.tick());
    }

    /// Watches the queues that slow incoming bridges, until the future is dropped. A cluster must run this on the thread
    /// that answers other nodes. They would otherwise keep sending while a stalled thread fails to announce a full queue.
    pub async fn watch_slow_subscribers(self: Arc<Self>) {
        crate::bridging::slow_subscribers::run(self).await;
    }

    /// Closes a client's local connection with this `epoch`, because the client is connecting to another node.
    pub async fn evict_client(&self, client_id: &str, epoch: u64) {
        takeover::evict_client(self, client_id, epoch).await;
    }

    /// Closes the connections that wait for an acknowledgement that this node cannot send. If `all`, closes every
    /// connection.
    pub fn close_unacknowledged(&self, all: bool) {
        takeover::close_connections_awaiting_acks(self, all);
    }

    /// Accepts the clock's current time as the cluster's time. `untrusted_ms` is the size of the recent forward clock
    /// jumps that are not trusted yet, as observed by this node or by another node.
    pub fn adopt_time(&self, untrusted_ms: u64) {
        self.trusted_time.adopt_current_time(untrusted_ms);
        retention::clock::load(self);
    }

    /// Whether this node's disk is so full that streams and dead letters should stop growing.
    #[must_use]
    pub fn is_disk_short(&self) -> bool {
        self.resource_pressure.is_disk_short()
    }

    /// The size of the forward clock jump that is not trusted yet, in milliseconds.
    #[must_use]
    pub fn untrusted_time(&self) -> u64 {
        self.trusted_time.untrusted_jump_ms()
    }

    /// Whether this node has yet to enforce a change to users, groups or roles. The node that received the request
    /// acknowledges it only after the change is enforced.
    #[must_use]
    pub fn is_following_users(&self) -> bool {
        self.dynsec.change_backlog.has_pending()
    }

    /// Lists the connections of these users to this node, as pairs of user name and address.
    #[must_use]
    pub fn user_connections_here(&self, users: UserRange) -> Vec<(String, String)> {
        self.dynsec.connections_of(&self.registry, users)
    }

    /// The number of clients that are connected.
    pub fn client_count(&self) -> u32 {
        u32::try_from(self.registry.connection_count()).unwrap_or(u32::MAX)
    }

    /// An injected fault that the simulation must detect: removes a shard's routes as soon as a snapshot has emptied
    /// the shard.
    #[cfg(feature = "simulation")]
    pub fn drop_routes_too_early(&self) {
        crate::core::session::shard_replacement::drop_routes_too_early(self);
    }

    // Moving clients to other nodes.

    /// The kind of work that this node refuses for lack of memory or disk space.
    pub fn shortage(&self) -> Shortage {
        self.resource_pressure.shortage()
    }

    /// Why a client was recently refused for a nested mount point, if one was.
    #[must_use]
    pub fn nested_mount_point_warning(&self) -> Option<String> {
        crate::access::nested_tenants::recent_refusal(self)
    }

    /// Whether backpressure has kept publishers waiting for seconds without interruption.
    #[must_use]
    pub fn blocks_publishers(&self) -> bool {
        crate::core::limits::overload::has_prolonged_backpressure(self)
    }

    /// Sets the known `host:port` addresses of the other nodes, to which clients are redirected.
    pub fn set_other_nodes(&self, other_nodes: Vec<Arc<str>>) {
        self.drain.set_other_nodes(other_nodes);
    }

    /// Starts draining: refuses new clients. [`disconnect_clients`](Self::disconnect_clients) moves the connected ones.
    pub fn start_drain(&self, other_nodes: Vec<Arc<str>>) {
        self.drain.start(other_nodes);
    }

    /// Stops draining, and accepts clients again.
    pub fn end_drain(&self) {
        self.drain.stop_draining();
    }

    /// Whether the node is being drained, and no client is left.
    pub fn is_emptied(&self) -> bool {
        self.drain.is_drained(&self.registry)
    }

    /// Disconnects up to `most` clients, and redirects them to another node.
    pub fn disconnect_clients(&self, most: usize) {
        self.drain.disconnect_clients(&self.registry, most);
    }

    /// Disconnects clients so that they move to other nodes, because this node cannot acknowledge messages. Unless
    /// `others_serve`, it keeps the clients that need no acknowledgements.
    pub fn send_elsewhere(&self, others_serve: bool) {
        drain::disconnect_unservable_clients(self, others_serve);
    }
}
