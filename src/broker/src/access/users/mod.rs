//! The shared state of dynamic security: users, groups, roles and pending changes. The module `dynsec` changes it.

pub(crate) mod backlog;
pub(crate) mod owners;

use crate::access::users::backlog::UserChangeBacklog;
use crate::access::users::owners::SessionOwnerIndex;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::registry::Registry;
use nightjar_base::{ShardId, Wall};
use nightjar_dynsec::{Applied, Directory, UserRange, is_control_topic};
use nightjar_policy::is_bridge;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

/// The shard that holds users, groups and roles.
pub(crate) const USERS_SHARD: ShardId = ShardId(0);

/// The maximum number of operator requests that are handled concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// Users, groups and roles, and the changes to them that are in progress.
pub(crate) struct DynamicSecurity {
    pub(crate) directory: Directory,
    pub(crate) requests: Mutex<UnansweredRequests>,
    pub(crate) request_permits: Arc<Semaphore>,
    pub(crate) change_backlog: UserChangeBacklog,
    pub(crate) sessions_by_owner: SessionOwnerIndex,
}

/// The requests of this node that have no answer yet.
#[derive(Default)]
pub(crate) struct UnansweredRequests {
    /// The requests that are proposed but not yet applied, each with the requesting connection.
    pub(crate) unapplied_requests: HashMap<u64, (Option<u64>, oneshot::Sender<Applied>)>,
    /// The connections that await the response to an applied request, each with the reason to close it afterwards, if
    /// any.
    pub(crate) connections_awaiting_response: HashMap<u64, Option<CloseReason>>,
}

impl DynamicSecurity {
    pub(crate) fn new(store: &Store, now: Wall) -> Self {
        Self {
            directory: store.lock(USERS_SHARD).directory().clone(),
            requests: Mutex::default(),
            request_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
            change_backlog: UserChangeBacklog::new(now),
            sessions_by_owner: SessionOwnerIndex::default(),
        }
    }

    /// Whether `topic` is a reserved control topic. Such a topic stays reserved after dynamic security is disabled,
    /// because tools may keep sending passwords to it.
    #[inline]
    pub(crate) fn is_reserved_control_topic(&self, topic: &str) -> bool {
        self.directory.has_been_on() && is_control_topic(topic)
    }

    /// Indexes a session by its owner, so that a change to that user can find it.
    pub(crate) fn index_session_by_owner(&self, user: Option<&Arc<str>>, subscriber: &Arc<Subscriber>) {
        if let Some(user) = user.filter(|_| self.directory.has_been_on()) {
            self.sessions_by_owner.insert(user, subscriber);
        }
    }

    /// Closes a connection. If the client's own request has changed its rights, the close is deferred until the client
    /// has the response.
    pub(crate) fn close_after_response(&self, client: &ClientHandle, reason: CloseReason) {
        let deferred = self
            .requests
            .lock()
            .connections_awaiting_response
            .get_mut(&client.id)
            .map(|later| *later.get_or_insert(reason));
        if deferred.is_none() {
            client.close(reason);
        }
    }

    /// Records that a connection has its response, and performs any deferred close.
    pub(crate) fn on_response_sent(&self, client: &ClientHandle) {
        let reason = self.requests.lock().connections_awaiting_response.remove(&client.id).flatten();
        reason.into_iter().for_each(|reason| client.close(reason));
    }

    /// Lists the connections of these users to this node, as pairs of user name and address.
    pub(crate) fn connections_of(&self, registry: &Registry, users: UserRange) -> Vec<(String, String)> {
        if self.directory.has_been_on() {
            return self.connections_from_owner_index(users);
        }
        let connections = registry.clients().into_iter().filter_map(|client| {
            let user =
                client.info.identity.owner().filter(|user| users.contains(*user) && !is_bridge(&client.client_id))?;
            Some((user.to_string(), client.info.ingress.client_address.to_string()))
        });
        connections.collect()
    }

    /// Lists the connections of these users to this node by using the owner index. That index is empty until dynamic
    /// security is first enabled.
    pub(crate) fn connections_from_owner_index(&self, users: UserRange) -> Vec<(String, String)> {
        let sessions = self.sessions_by_owner.sessions_in_user_range(users.clone(), usize::MAX).into_iter();
        let connections = sessions.filter_map(|subscriber| {
            let user = subscriber.user().filter(|user| users.contains(user))?;
            Some((user.to_string(), subscriber.client().as_ref()?.info.ingress.client_address.to_string()))
        });
        connections.collect()
    }
}
