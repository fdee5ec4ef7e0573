//! The registry of connected clients: at most one connection for each client identifier.
//!
//! New connections, delayed wills and session expiry first lock the client identifier, so only one of them changes a
//! session at a time. A connection that ends needs no lock: the owner of the lock waits until the old connection has
//! ended.

use crate::core::outbound::client::ClientHandle;
use nightjar_base::{ClientId, Tick};
use nightjar_platform::collections::{FastState, HashMap};
use nightjar_policy::Bucket;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Semaphore;

const LOCK_STRIPE_COUNT: usize = 64;

/// The connections, by client identifier.
pub(crate) struct Registry {
    client_map_stripes: Vec<Mutex<HashMap<ClientId, Arc<ClientSlot>>>>,
    hasher: FastState,
    connection_count: AtomicUsize,
    peak_connection_count: AtomicUsize,
    /// The clients whose connection was taken over in the last minute, keyed by a hash of the client ID. An entry
    /// outlives the client's connections to this node, because in a cluster the next connection is often to another
    /// node.
    takeover_limiters: Mutex<HashMap<u64, TakeoverRateLimiter, FastState>>,
}

struct ClientSlot {
    /// The lock on the client ID, implemented as a semaphore with one permit.
    lock: Semaphore,
    current_connection: Mutex<Option<Arc<ClientHandle>>>,
}

/// How many more takeovers the rate limit allows for one client ID.
struct TakeoverRateLimiter {
    token_bucket: Bucket,
    last_takeover_at: Tick,
}

/// After this time without a takeover, a client ID's takeovers are no longer counted.
const TAKEOVER_WINDOW_MS: u64 = 60_000;
/// The maximum number of clients whose takeovers are counted. At the limit, old entries are removed. If no entry is
/// old, all entries are removed.
const MAX_TAKEOVER_ENTRIES: usize = 10_000;

/// The exclusive right to change a client's session from outside its connection.
pub(crate) struct ClientLock<'a> {
    registry: &'a Registry,
    client_id: ClientId,
    slot: Arc<ClientSlot>,
    /// Whether this value has acquired the semaphore's permit, and must return it when dropped.
    is_locked: bool,
}

impl Default for ClientSlot {
    fn default() -> Self {
        Self { lock: Semaphore::new(1), current_connection: Mutex::default() }
    }
}

impl Registry {
    pub(crate) fn new() -> Self {
        Self {
            client_map_stripes: (0..LOCK_STRIPE_COUNT).map(|_| Mutex::default()).collect(),
            hasher: FastState::default(),
            connection_count: AtomicUsize::new(0),
            peak_connection_count: AtomicUsize::new(0),
            takeover_limiters: Mutex::default(),
        }
    }

    /// Counts a takeover of the client's connection. Returns false if the rate exceeds `per_minute` takeovers per minute.
    pub(crate) fn count_takeover(&self, client_id: &str, per_minute: u64, now: Tick) -> bool {
        use std::hash::BuildHasher;
        let mut takeovers = self.takeover_limiters.lock();
        if takeovers.len() >= MAX_TAKEOVER_ENTRIES {
            takeovers.retain(|_, entry| now.since(entry.last_takeover_at) < TAKEOVER_WINDOW_MS);
            if takeovers.len() >= MAX_TAKEOVER_ENTRIES {
                takeovers.clear();
            }
        }
        // The bucket refills per second, so a takeover costs 60 tokens.
        let new =
            || TakeoverRateLimiter { token_bucket: Bucket::new(per_minute, per_minute * 60), last_takeover_at: now };
        let entry = takeovers.entry(self.hasher.hash_one(client_id)).or_insert_with(new);
        if now.since(entry.last_takeover_at) >= TAKEOVER_WINDOW_MS {
            // A reload may have changed the limit.
            *entry = new();
        }
        entry.last_takeover_at = now;
        entry.token_bucket.try_take(60, now)
    }

    fn stripe_for_client(&self, client_id: &str) -> &Mutex<HashMap<ClientId, Arc<ClientSlot>>> {
        use std::hash::BuildHasher;
        let hash = usize::try_from(self.hasher.hash_one(client_id) % LOCK_STRIPE_COUNT as u64).unwrap_or_default();
        &self.client_map_stripes[hash]
    }

    /// Waits for the exclusive lock on a client ID.
    pub(crate) async fn lock_client(&self, client_id: &ClientId) -> ClientLock<'_> {
        let slot = Arc::clone(self.stripe_for_client(client_id).lock().entry(Arc::clone(client_id)).or_default());
        let mut client_lock = ClientLock { registry: self, client_id: Arc::clone(client_id), slot, is_locked: false };
        // The permit is returned when the lock is dropped. The semaphore is never closed.
        if let Ok(permit) = client_lock.slot.lock.acquire().await {
            permit.forget();
        }
        client_lock.is_locked = true;
        client_lock
    }

    /// Unregisters `client`, unless another connection has replaced it.
    pub(crate) fn unregister(&self, client: &Arc<ClientHandle>) {
        let mut stripe = self.stripe_for_client(&client.client_id).lock();
        let Some(slot) = stripe.get(&client.client_id) else { return };
        let mut current = slot.current_connection.lock();
        if !current.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            return;
        }
        *current = None;
        drop(current);
        self.connection_count.fetch_sub(1, Ordering::Relaxed);
        // No task waits for the client lock, and none can start waiting while the stripe is locked.
        if Arc::strong_count(slot) == 1 {
            stripe.remove(&client.client_id);
        }
    }

    /// The current number of connections.
    pub(crate) fn connection_count(&self) -> usize {
        self.connection_count.load(Ordering::Relaxed)
    }

    /// The peak number of concurrent connections.
    pub(crate) fn peak_connection_count(&self) -> usize {
        self.peak_connection_count.load(Ordering::Relaxed)
    }

    /// Returns the current connection with this client ID, if any.
    pub(crate) fn find(&self, client_id: &str) -> Option<Arc<ClientHandle>> {
        self.stripe_for_client(client_id).lock().get(client_id).and_then(|slot| slot.current_connection.lock().clone())
    }

    /// Calls `visit` for every connection. The callback must not take any lock.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(&Arc<ClientHandle>)) {
        for stripe in &self.client_map_stripes {
            for slot in stripe.lock().values() {
                if let Some(client) = &*slot.current_connection.lock() {
                    visit(client);
                }
            }
        }
    }

    /// A snapshot of all connections.
    pub(crate) fn clients(&self) -> Vec<Arc<ClientHandle>> {
        let clients_in = |stripe: &Mutex<HashMap<ClientId, Arc<ClientSlot>>>| -> Vec<_> {
            stripe.lock().values().filter_map(|slot| slot.current_connection.lock().clone()).collect()
        };
        self.client_map_stripes.iter().flat_map(clients_in).collect()
    }
}

impl ClientLock<'_> {
    /// Returns the current connection with the locked client ID, if any.
    pub(crate) fn current_connection(&self) -> Option<Arc<ClientHandle>> {
        self.slot.current_connection.lock().clone()
    }

    /// Registers `client` as the current connection with the locked client ID. The previous connection must have ended.
    pub(crate) fn register_connection(&self, client: &Arc<ClientHandle>) {
        let before = self.slot.current_connection.lock().replace(Arc::clone(client));
        if before.is_none() {
            let now = self.registry.connection_count.fetch_add(1, Ordering::Relaxed) + 1;
            self.registry.peak_connection_count.fetch_max(now, Ordering::Relaxed);
        }
    }
}

impl Drop for ClientLock<'_> {
    fn drop(&mut self) {
        if self.is_locked {
            self.slot.lock.add_permits(1);
        }
        let mut stripe = self.registry.stripe_for_client(&self.client_id).lock();
        // The only references are the map's and this one: there is no connection, and no task waits for the lock.
        if self.slot.current_connection.lock().is_none() && Arc::strong_count(&self.slot) == 2 {
            stripe.remove(&self.client_id);
        }
    }
}
