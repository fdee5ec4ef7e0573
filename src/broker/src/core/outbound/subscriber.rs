//! Subscribers: the sessions that the router delivers to, connected or not.

use crate::core::outbound::bridge_queue::BridgeQueuePolicy;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::client_kind::SharedKind;
use crate::core::outbound::lag::LagMark;
use nightjar_auth::Identity;
use nightjar_base::{ClientId, IncarnationId, SessionId, ShardId};
use nightjar_mqtt::{QoS, SubscriptionOptions};
use nightjar_platform::collections::{FastState, HashMap};
use nightjar_policy::Rights;
use nightjar_shard::QueueOwner;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A session's subscription options, keyed by the filter as the client sent it.
pub(crate) type SubscriptionsByFilter = HashMap<Arc<str>, SubscriptionOptions, FastState>;

/// The owner of a session, and its rights.
struct OwnerRights {
    user: Option<Arc<str>>,
    rights: Rights,
    /// Whether the credentials of the last login included groups or permissions, or may have included some.
    may_have_grants: bool,
    source: RightsSource,
}

/// The origin of an owner's rights.
enum RightsSource {
    /// The rights come from a login on this node.
    Login,
    /// The rights come only from the access rules and roles, because the owner is not connected to this node.
    Stored {
        /// The widest rights that the next login could have, if they exceed the current ones.
        possible: Option<Rights>,
    },
}

impl OwnerRights {
    /// The rights that decide what is routed and queued.
    fn widest_rights(&self) -> &Rights {
        if let RightsSource::Stored { possible: Some(possible) } = &self.source { possible } else { &self.rights }
    }

    fn from_login(identity: &Identity, rights: Rights) -> Self {
        let may_have_grants = identity.grants.is_some() || !identity.groups.is_empty();
        Self { user: identity.owner().cloned(), rights, may_have_grants, source: RightsSource::Login }
    }
}

/// A session as the router knows it: the target of a route.
///
/// For a transient session it exists as long as the connection, for a persistent one as long as the session.
pub(crate) struct Subscriber {
    /// An ID that is unique in this process and never reused, so a late operation cannot affect another subscriber.
    pub(crate) id: u64,
    pub(crate) client_id: ClientId,
    /// The location of the queue, if the session is persistent.
    pub(crate) session: Option<(ShardId, SessionId)>,
    owner: Mutex<OwnerRights>,
    /// The subscriptions of the current connection. An offline persistent session has its subscriptions only in the
    /// store.
    filters: Mutex<SubscriptionsByFilter>,
    client: Mutex<Option<Arc<ClientHandle>>>,
    /// The process of another node to which the session is connected, or 0 if there is none.
    remote_incarnation: AtomicU64,
    first_unsent_sequence: AtomicU64,
    /// The queue policy, if the session belongs to one of this broker's bridges.
    bridge_queue_policy: OnceLock<Box<BridgeQueuePolicy>>,
    /// The kind of the last client, or the configured kind of one of this broker's bridges.
    pub(crate) kind: SharedKind,
    /// Whether a QoS 0 message may have been submitted to the session's queue, and not be applied yet.
    has_queued_qos0: AtomicBool,
    pub(crate) lag: LagMark,
}

impl Subscriber {
    pub(crate) fn new(
        id: u64,
        client_id: ClientId,
        session: Option<(ShardId, SessionId)>,
        user: Option<Arc<str>>,
        rights: Rights,
        possible: Option<Rights>,
    ) -> Self {
        let owner =
            Mutex::new(OwnerRights { user, rights, may_have_grants: true, source: RightsSource::Stored { possible } });
        let filters = Mutex::default();
        let client = Mutex::new(None);
        let bridge_queue = OnceLock::new();
        let incarnation = AtomicU64::new(0);
        let first_unsent = AtomicU64::new(0);
        Self {
            id,
            client_id,
            session,
            owner,
            filters,
            client,
            remote_incarnation: incarnation,
            first_unsent_sequence: first_unsent,
            bridge_queue_policy: bridge_queue,
            kind: SharedKind::default(),
            has_queued_qos0: AtomicBool::new(false),
            lag: LagMark::default(),
        }
    }

    /// The remote process to which the session is connected, if any.
    pub(crate) fn remote_incarnation(&self) -> Option<IncarnationId> {
        Some(IncarnationId(self.remote_incarnation.load(Ordering::Relaxed))).filter(|incarnation| incarnation.0 != 0)
    }

    /// Sets the remote process to which the session is connected, if any.
    pub(crate) fn set_remote_incarnation(&self, incarnation: Option<IncarnationId>) {
        self.remote_incarnation.store(incarnation.map_or(0, |incarnation| incarnation.0), Ordering::Relaxed);
    }

    /// The queue policy, if the session belongs to one of this broker's bridges.
    #[inline]
    pub(crate) fn bridge_queue_policy(&self) -> Option<&BridgeQueuePolicy> {
        self.bridge_queue_policy.get().map(|bridge_queue| &**bridge_queue)
    }

    pub(crate) fn bridge_queue_policy_or_default(&self) -> &BridgeQueuePolicy {
        self.bridge_queue_policy.get_or_init(Box::default)
    }

    /// The subscriptions of the current connection. Hold the lock only to read or change them.
    pub(crate) fn filters(&self) -> MutexGuard<'_, SubscriptionsByFilter> {
        self.filters.lock()
    }

    /// The owner's rights.
    pub(crate) fn rights(&self) -> Rights {
        self.owner.lock().rights.clone()
    }

    /// The rights that decide what is routed and queued.
    pub(crate) fn routing_rights(&self) -> Rights {
        self.owner.lock().widest_rights().clone()
    }

    /// Whether the owner may receive messages on `topic`.
    pub(crate) fn may_receive(&self, topic: &str) -> bool {
        self.owner.lock().rights.receive(topic)
    }

    /// Whether the last login had groups or permissions in its credentials, or may have had some.
    pub(crate) fn may_have_grants(&self) -> bool {
        self.owner.lock().may_have_grants
    }

    /// Whether the rights come from a login on this node.
    pub(crate) fn has_login_rights(&self) -> bool {
        matches!(self.owner.lock().source, RightsSource::Login)
    }

    /// Sets the rights of `client`, unless its connection has ended.
    pub(crate) fn set_rights_of(&self, client: &Arc<ClientHandle>, rights: Rights) {
        let current = self.client.lock();
        if current.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            self.set_owner(&client.info.identity, rights);
        }
    }

    /// Sets the owner and the rights derived from rules and roles, unless the session is connected to this node.
    pub(crate) fn set_offline_rights(&self, user: Option<Arc<str>>, rights: Rights, possible: Option<Rights>) {
        let client = self.client.lock();
        if client.is_none() {
            let mut owner = self.owner.lock();
            let source = RightsSource::Stored { possible };
            *owner = OwnerRights { user, rights, may_have_grants: owner.may_have_grants, source };
        }
    }

    /// Records a login on another node. Returns whether the rights depended on an earlier login on this node.
    pub(crate) fn forget_local_login(&self) -> bool {
        let mut owner = self.owner.lock();
        !std::mem::replace(&mut owner.may_have_grants, true) || matches!(owner.source, RightsSource::Login)
    }

    /// The owner's user name, if it has one.
    pub(crate) fn user(&self) -> Option<Arc<str>> {
        self.owner.lock().user.clone()
    }

    /// Sets the owner and rights from a login on this node.
    pub(crate) fn set_owner(&self, identity: &Identity, rights: Rights) {
        *self.owner.lock() = OwnerRights::from_login(identity, rights);
    }

    /// The current connection, if any. Hold the lock only while appending to its outbox.
    #[inline]
    pub(crate) fn client(&self) -> MutexGuard<'_, Option<Arc<ClientHandle>>> {
        self.client.lock()
    }

    /// The QoS for a delivery that would normally use `qos`. This broker's bridges get at least QoS 1 for retained
    /// messages, which are not published again, and for all messages if they queue QoS 0.
    #[inline]
    pub(crate) fn delivery_qos(&self, qos: QoS, retain: bool) -> QoS {
        let is_upgraded = self.bridge_queue_policy().is_some_and(|policy| retain || policy.keeps_qos0());
        if is_upgraded { qos.max(QoS::AtLeastOnce) } else { qos }
    }

    /// Records that queue space was reserved for a QoS 0 message.
    pub(crate) fn mark_qos0_queued(&self) {
        self.has_queued_qos0.store(true, Ordering::Relaxed);
    }

    /// Whether a QoS 0 message may have been submitted to the session's queue, and not be applied yet. Call it under
    /// the shard's lock. `is_reserved` says whether any space is reserved in the queue.
    pub(crate) fn may_have_pending_qos0(&self, is_reserved: bool) -> bool {
        self.has_queued_qos0.fetch_and(is_reserved, Ordering::Relaxed) && is_reserved
    }

    /// Describes the session as a connected or offline queue owner, for reserving space in its queue.
    pub(crate) fn as_queue_owner(&self) -> QueueOwner {
        let is_connected = self.client().is_some() || self.remote_incarnation().is_some();
        if is_connected { QueueOwner::Connected } else { QueueOwner::Absent }
    }

    pub(crate) fn set_client(&self, client: Arc<ClientHandle>) {
        *self.client.lock() = Some(client);
    }

    /// Records that the connection `client` has ended, and returns its subscriptions. `first_unsent` is the first
    /// sequence number of the queue that was never sent.
    pub(crate) fn detach_client(&self, client: &Arc<ClientHandle>, first_unsent: u64) -> SubscriptionsByFilter {
        self.record_first_unsent(first_unsent);
        let mut current = self.client.lock();
        if current.as_ref().is_none_or(|current| !Arc::ptr_eq(current, client)) {
            return SubscriptionsByFilter::default();
        }
        *current = None;
        std::mem::take(&mut *self.filters.lock())
    }

    /// The first sequence number of the queue that was never sent. Earlier messages carry DUP when they are sent again
    /// [MQTT-3.3.1-1].
    pub(crate) fn first_unsent_sequence(&self) -> u64 {
        self.first_unsent_sequence.load(Ordering::Relaxed)
    }

    pub(crate) fn record_first_unsent(&self, first_unsent: u64) {
        self.first_unsent_sequence.fetch_max(first_unsent, Ordering::Relaxed);
    }

    /// Whether a subscription is suspended, because the session's owner would not be allowed to create it now with any
    /// login.
    pub(crate) fn is_subscription_suspended(&self, filter: &str) -> bool {
        self.owner.lock().widest_rights().mutes(filter)
    }

    /// Whether to route messages on `topic` to this subscriber. An offline owner's credentials may grant more than the
    /// rules do, so the message is queued, and authorized again when it is sent.
    pub(crate) fn should_route_topic(&self, topic: &str) -> bool {
        self.owner.lock().widest_rights().receive(topic)
    }
}
