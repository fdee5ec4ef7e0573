//! The shared state of dynamic security: users, groups, roles and pending changes. The module `dynsec` changes it.

pub(crate) mod backlog;
pub(crate) mod owners;

use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::subscriber::Subscriber;
use crate::registry::Registry;
use crate::users::backlog::ChangeBacklog;
use crate::users::owners::Owners;
use nightjar_base::{ShardId, Wall};
use nightjar_dynsec::{Applied, Directory, UserRange, is_control_topic};
use nightjar_policy::is_bridge;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

/// The shard that holds users, groups and roles.
pub(crate) const SHARD: ShardId = ShardId(0);

/// The maximum number of operator requests that are handled concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// Users, groups and roles, and the changes to them that are in progress.
pub(crate) struct DynamicSecurity {
    pub(crate) directory: Directory,
    pub(crate) requests: Mutex<Requests>,
    pub(crate) request_permits: Arc<Semaphore>,
    pub(crate) backlog: ChangeBacklog,
    pub(crate) owners: Owners,
}

/// The requests of this node that have no answer yet.
#[derive(Default)]
pub(crate) struct Requests {
    /// The requests that are proposed but not yet applied, each with the requesting connection.
    pub(crate) pending: HashMap<u64, (Option<u64>, oneshot::Sender<Applied>)>,
    /// The connections that await the response to an applied request, each with the reason to close it afterwards, if
    /// any.
    pub(crate) awaiting_response: HashMap<u64, Option<CloseReason>>,
}

impl DynamicSecurity {
    pub(crate) fn new(store: &Store, now: Wall) -> Self {
        Self {
            directory: store.lock(SHARD).directory().clone(),
            requests: Mutex::default(),
            request_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
            backlog: ChangeBacklog::new(now),
            owners: Owners::default(),
        }
    }

    /// Whether `topic` is a reserved control topic. It stays reserved after dynamic security is disabled, because tools
    /// may keep sending passwords to it.
    #[inline]
    pub(crate) fn is_reserved(&self, topic: &str) -> bool {
        self.directory.has_been_on() && is_control_topic(topic)
    }

    /// Indexes a session by its owner, so that a change to that user can find it.
    pub(crate) fn index_owner(&self, user: Option<&Arc<str>>, subscriber: &Arc<Subscriber>) {
        if let Some(user) = user.filter(|_| self.directory.has_been_on()) {
            self.owners.insert(user, subscriber);
        }
    }

    /// Closes a connection. If it has changed its own rights, the close is deferred until it has the response.
    pub(crate) fn close_after_response(&self, client: &ClientHandle, reason: CloseReason) {
        let deferred =
            self.requests.lock().awaiting_response.get_mut(&client.id).map(|later| *later.get_or_insert(reason));
        if deferred.is_none() {
            client.close(reason);
        }
    }

    /// Records that a connection has its response, and performs any deferred close.
    pub(crate) fn on_response_sent(&self, client: &ClientHandle) {
        let reason = self.requests.lock().awaiting_response.remove(&client.id).flatten();
        reason.into_iter().for_each(|reason| client.close(reason));
    }

    /// The user and the address of each connection that these users have to this node.
    pub(crate) fn connections_of(&self, registry: &Registry, users: UserRange) -> Vec<(String, String)> {
        if self.directory.has_been_on() {
            return self.connections_here(users);
        }
        let connections = registry.clients().into_iter().filter_map(|client| {
            let user =
                client.info.identity.owner().filter(|user| users.contains(*user) && !is_bridge(&client.client_id))?;
            Some((user.to_string(), client.info.ingress.client_address.to_string()))
        });
        connections.collect()
    }

    /// Looks the connections up in the owner index, which is empty until dynamic security is first enabled.
    pub(crate) fn connections_here(&self, users: UserRange) -> Vec<(String, String)> {
        let sessions = self.owners.in_range(users.clone(), usize::MAX).into_iter();
        let connections = sessions.filter_map(|subscriber| {
            let user = subscriber.user().filter(|user| users.contains(user))?;
            Some((user.to_string(), subscriber.client().as_ref()?.info.ingress.client_address.to_string()))
        });
        connections.collect()
    }
}
