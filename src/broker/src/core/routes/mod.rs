//! The subscriptions and their subscribers. The submodule `route` holds the recipients of one topic.

pub(crate) mod route;

use crate::Broker;
use crate::core::outbound::local_group::GroupMembers;
use crate::core::outbound::subscriber::Subscriber;
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::{SubscriptionOptions, topic};
use nightjar_router::Router;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The subscribers of one shard's sessions. Unlike a hash map, a B-tree grows without pauses, and is visited in order.
type SubscribersBySession = BTreeMap<SessionId, Arc<Subscriber>>;

/// The subscriptions of this node's connections and of all persistent sessions.
pub(crate) struct Routes {
    router: RwLock<Router<Arc<Subscriber>>>,
    /// Counts changes of the router, so that cached routes can be checked.
    version: AtomicU64,
    /// The subscribers of persistent sessions, by shard.
    subscribers_by_shard: Vec<Mutex<SubscribersBySession>>,
    /// Read-locked while a retained message is submitted and delivered. Taking the write lock guarantees that no
    /// retained message is partly delivered.
    pub(crate) retained_delivery_lock: RwLock<()>,
    /// Whether a client with a mount point or its own permissions has connected. If so, rights must be checked even if
    /// there are no access rules.
    pub(crate) has_restricted_clients: AtomicBool,
}

impl Routes {
    pub(crate) fn new(shards: u16) -> Self {
        let subscribers = (0..shards).map(|_| Mutex::default()).collect();
        Self {
            router: RwLock::new(Router::new()),
            version: AtomicU64::new(1),
            subscribers_by_shard: subscribers,
            retained_delivery_lock: RwLock::default(),
            has_restricted_clients: AtomicBool::new(false),
        }
    }

    /// Read-locks the router.
    pub(crate) fn router(&self) -> RwLockReadGuard<'_, Router<Arc<Subscriber>>> {
        self.router.read()
    }

    /// Invalidates cached routes.
    pub(crate) fn invalidate(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
    }

    /// The subscribers of the persistent sessions of `shard`.
    pub(crate) fn lock_shard_subscribers(&self, shard: ShardId) -> MutexGuard<'_, SubscribersBySession> {
        self.subscribers_by_shard[usize::from(shard.0)].lock()
    }

    /// How many persistent sessions have a subscriber.
    pub(crate) fn persistent_subscriber_count(&self) -> usize {
        self.subscribers_by_shard.iter().map(|sessions| sessions.lock().len()).sum()
    }

    /// A counter that increases whenever routes change.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// The subscriber of a persistent session.
    pub(crate) fn subscriber(&self, shard: ShardId, session: SessionId) -> Option<Arc<Subscriber>> {
        self.lock_shard_subscribers(shard).get(&session).cloned()
    }

    /// Whether this is the current subscriber of its persistent session.
    pub(crate) fn is_current_subscriber(&self, subscriber: &Subscriber) -> bool {
        let current = subscriber.session.and_then(|(shard, session)| self.subscriber(shard, session));
        current.is_some_and(|current| current.id == subscriber.id)
    }

    /// The subscribers of all persistent sessions, shard by shard. Subscribers added during the iteration may be
    /// missed.
    pub(crate) fn persistent_subscribers(&self) -> impl Iterator<Item = Arc<Subscriber>> {
        self.subscribers_by_shard.iter().flat_map(|shard| shard.lock().values().cloned().collect::<Vec<_>>())
    }

    /// All members of a group, regardless of their permissions.
    pub(crate) fn members_of(&self, share: &str) -> Option<GroupMembers> {
        let parsed = topic::parse_filter(share).ok()?;
        self.router().group(parsed.filter, parsed.share?)
    }
}

/// Returns the subscriber of a persistent session, creating it if necessary.
pub(crate) fn add_subscriber(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    client_id: &Arc<str>,
    user: Option<&Arc<str>>,
) -> Arc<Subscriber> {
    let mut sessions = broker.routes.lock_shard_subscribers(shard);
    let create = || {
        let access = broker.access.load();
        let rights = access.offline_rights(client_id, user.map(|user| &**user));
        let possible = access.widest_next_login_rights(client_id, user.map(|user| &**user), true);
        let location = Some((shard, session));
        let new =
            Subscriber::new(broker.ids.new_id(), Arc::clone(client_id), location, user.cloned(), rights, possible);
        broker.expected_bridges.apply_queue_policy(&new);
        Arc::new(new)
    };
    let subscriber = Arc::clone(sessions.entry(session).or_insert_with(create));
    drop(sessions);
    broker.dynsec.index_session_by_owner(user, &subscriber);
    subscriber
}

/// Removes the subscriber of a session that has ended, and its routes.
pub(crate) fn remove_subscriber(broker: &Broker, shard: ShardId, session: SessionId, filters: &[Arc<str>]) {
    let removed = broker.routes.lock_shard_subscribers(shard).remove(&session);
    if let Some(subscriber) = removed {
        // The newest subscriptions of its connection may not be in the store yet.
        let own = std::mem::take(&mut *subscriber.filters());
        for filter in filters.iter().chain(own.keys()) {
            remove(broker, &subscriber, filter);
        }
    }
}

/// Adds a route from `filter` (as sent, `$share/…/` included) to `subscriber`.
pub(crate) fn add(broker: &Broker, subscriber: &Arc<Subscriber>, filter: &str, options: SubscriptionOptions) {
    // This cannot fail, because only valid filters are stored.
    let Ok(parsed) = topic::parse_filter(filter) else { return };
    if broker.dynsec.directory.is_on() && subscriber.is_subscription_suspended(filter) {
        return;
    }
    let is_new =
        broker.routes.router.write().subscribe(parsed.filter, parsed.share, subscriber.id, subscriber, options);
    broker.routes.invalidate();
    // Announce only transient subscribers, because every node finds the persistent ones in its own store.
    if is_new && subscriber.session.is_none() {
        broker.cluster.announce_route_added(filter);
    }
}

/// Removes a route that [`add`] has added.
pub(crate) fn remove(broker: &Broker, subscriber: &Arc<Subscriber>, filter: &str) {
    let Ok(parsed) = topic::parse_filter(filter) else { return };
    if broker.routes.router.write().unsubscribe(parsed.filter, parsed.share, subscriber.id) {
        broker.routes.invalidate();
        if subscriber.session.is_none() {
            broker.cluster.announce_route_removed(filter);
        }
    }
}

/// The subscribers of all persistent sessions and of this node's transient sessions.
pub(crate) fn all_subscribers(broker: &Broker) -> Vec<Arc<Subscriber>> {
    let mut found: Vec<_> = broker.routes.persistent_subscribers().collect();
    broker.registry.for_each(|client| {
        found.extend(client.subscriber.upgrade().filter(|subscriber| subscriber.session.is_none()));
    });
    found
}
