//! Special rules for this broker's own bridges: their queues, and their replays of retained messages.

use crate::Broker;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::pace::Pace;
use crate::core::outbound::subscriber::Subscriber;
use arc_swap::ArcSwap;
use nightjar_base::{ClientId, Wall};
use nightjar_mqtt::property::{Forwarded, append_user, forwarded_in};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions, topic, without_user};
use nightjar_policy::{is_bridge, overlaps};
use nightjar_shard::{BridgeOptions, Stored};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// The approximate memory of an unqueued message, besides its content.
const UNQUEUED_OVERHEAD_BYTES: usize = 128;

/// The options and counters of a bridge's queue.
#[derive(Debug, Default)]
pub(crate) struct BridgeQueuePolicy {
    /// The age in milliseconds at which a queued message is dropped, or 0 for no limit.
    max_age_ms: AtomicU64,
    /// Whether QoS 0 messages are queued.
    queues_qos0: AtomicBool,
    /// The number of messages that were dropped because the queue was full.
    overflow_drop_count: AtomicU64,
    /// The number of QoS 0 messages that were dropped while the bridge was disconnected, and that are not yet counted
    /// in its stored session.
    pub(crate) missed_qos0_count: AtomicU64,
    /// Likewise, the number of messages that found no room while the bridge was deleted.
    pub(crate) missed_while_deleted_count: AtomicU64,
    /// The QoS 0 messages for a sink's consumer that bypass the queue.
    unqueued: Mutex<UnqueuedMessages>,
    /// Wakes a sink's consumer when a message arrives, or its session has ended.
    pub(crate) on_queued: Notify,
    /// The pace of the backlog. It outlives a connection, so that a reduced rate does too.
    pub(crate) pace: Arc<Mutex<Pace>>,
}

/// Messages in their order of arrival, each with the retain flag that its recipient gets.
#[derive(Debug, Default)]
struct UnqueuedMessages {
    messages: VecDeque<(Arc<Message>, bool)>,
    bytes: usize,
}

impl BridgeQueuePolicy {
    /// Keeps a message for the consumer. Returns false if more than `max_bytes` are waiting already.
    pub(crate) fn push_unqueued(&self, message: &Arc<Message>, retain: bool, max_bytes: usize) -> bool {
        let mut unqueued = self.unqueued.lock();
        if unqueued.bytes > max_bytes {
            return false;
        }
        unqueued.bytes += message.size() + UNQUEUED_OVERHEAD_BYTES;
        unqueued.messages.push_back((Arc::clone(message), retain));
        self.on_queued.notify_one();
        true
    }

    pub(crate) fn has_unqueued(&self) -> bool {
        !self.unqueued.lock().messages.is_empty()
    }

    pub(crate) fn pop_unqueued(&self) -> Option<(Arc<Message>, bool)> {
        let mut unqueued = self.unqueued.lock();
        let (message, retain) = unqueued.messages.pop_front()?;
        unqueued.bytes -= message.size() + UNQUEUED_OVERHEAD_BYTES;
        Some((message, retain))
    }

    /// Counts the messages that the consumer has left unread, and wakes it.
    pub(crate) fn end_consumer(&self) {
        let unread = std::mem::take(&mut *self.unqueued.lock()).messages.len();
        self.missed_qos0_count.fetch_add(unread as u64, Ordering::Relaxed);
        self.on_queued.notify_one();
    }

    /// Whether QoS 0 messages are queued. They are upgraded to QoS 1, because they would otherwise leave the queue
    /// before the remote broker has them.
    pub(crate) fn keeps_qos0(&self) -> bool {
        self.queues_qos0.load(Ordering::Relaxed)
    }

    /// When a message queued at `now` reaches the age limit, if there is one.
    pub(crate) fn age_deadline(&self, now: Wall) -> Option<Wall> {
        let age = self.max_age_ms.load(Ordering::Relaxed);
        (age > 0).then(|| Wall(now.0.saturating_add(age)))
    }

    pub(crate) fn count_overflow(&self) {
        self.overflow_drop_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn overflow_count(&self) -> u64 {
        self.overflow_drop_count.load(Ordering::Relaxed)
    }
}

/// The subscription identifier that marks a replayed retained message for one of this broker's bridges. Live messages
/// have none.
pub const REPLAYED_IDENTIFIER: u32 = 1;

/// The subscription identifier that is used instead of [`REPLAYED_IDENTIFIER`] if several of the bridge's filters match
/// the message.
pub const OVERLAPPING_IDENTIFIER: u32 = 2;

/// A bridge's filters that overlap the replayed filter, with their QoS. `None` for other clients.
#[derive(Debug, Default)]
pub(crate) struct OverlappingBridgeFilters(Option<Vec<(Arc<str>, QoS)>>);

impl OverlappingBridgeFilters {
    /// The options for sending a retained message on the topic `name`. If several filters match, each copy gets the
    /// highest QoS among them, because the bridge forwards only the first copy.
    pub(crate) fn options_for_topic(&self, options: SubscriptionOptions, name: &str) -> SubscriptionOptions {
        let Some(others) = &self.0 else { return options };
        let best = others.iter().filter(|(filter, _)| topic::matches(filter, name)).map(|(_, qos)| *qos).max();
        let identifier = Some(if best.is_some() { OVERLAPPING_IDENTIFIER } else { REPLAYED_IDENTIFIER });
        SubscriptionOptions { qos: options.qos.max(best.unwrap_or_default()), identifier, ..options }
    }
}

impl Subscriber {
    /// Returns this bridge's other filters that overlap `filter`. The result holds `None` if the subscriber is not one
    /// of this broker's bridges.
    pub(crate) fn overlapping_bridge_filters(&self, filter: &str) -> OverlappingBridgeFilters {
        if !is_bridge(&self.client_id) {
            return OverlappingBridgeFilters::default();
        }
        let filters = self.filters();
        let others = filters.iter().filter(|(other, _)| &***other != filter && overlaps(other, filter));
        OverlappingBridgeFilters(Some(others.map(|(other, options)| (Arc::clone(other), options.qos)).collect()))
    }

    pub(crate) fn set_bridge_options(&self, options: BridgeOptions) {
        let policy = self.bridge_queue_policy_or_default();
        self.kind.set(if options.is_sink { ClientKind::Sink } else { ClientKind::Bridge });
        policy.max_age_ms.store(options.max_age, Ordering::Relaxed);
        policy.queues_qos0.store(options.queue_qos0, Ordering::Relaxed);
    }
}

/// The user property that preserves a message's original expiry time (Unix ms, empty if none). It is needed because a
/// bridge's queue replaces the expiry time with the queue's age limit. The bridge removes the property before sending.
pub const ORIGINAL_EXPIRY_PROPERTY: &str = "nightjar-expires";

/// Returns `message` so that it expires at `age_deadline` at the latest, for a bridge queue with an age limit.
pub(crate) fn with_queue_age(message: &Arc<Message>, age_deadline: Wall) -> Arc<Message> {
    if message.expires.is_some_and(|expires| expires <= age_deadline) {
        return Arc::clone(message);
    }
    let own = message.expires.map(|expires| expires.0.to_string()).unwrap_or_default();
    let mut properties = message.properties().to_vec();
    append_user(ORIGINAL_EXPIRY_PROPERTY, &own, &mut properties);
    let mut queued = Message::new(message.topic(), &properties, message.payload());
    (queued.qos, queued.retain, queued.expires) = (message.qos, message.retain, Some(age_deadline));
    Arc::new(queued)
}

/// Undoes [`with_queue_age`]. Returns `None` if that function has not replaced the message's expiry time.
pub(crate) fn without_queue_age(message: &Message) -> Option<Arc<Message>> {
    let own = forwarded_in(message.properties()).find_map(|property| match property {
        Forwarded::User(ORIGINAL_EXPIRY_PROPERTY, own) => Some(own),
        _ => None,
    })?;
    let mut properties = Vec::new();
    without_user(message.properties(), ORIGINAL_EXPIRY_PROPERTY, &mut properties);
    let mut original = Message::new(message.topic(), &properties, message.payload());
    (original.qos, original.retain, original.expires) = (message.qos, message.retain, own.parse().ok().map(Wall));
    Some(Arc::new(original))
}

/// This broker's bridges, by the client IDs of their sessions.
#[derive(Default)]
pub(crate) struct ExpectedBridges {
    options_by_client_id: Mutex<HashMap<ClientId, BridgeOptions>>,
    /// The options that each bridge's stored session had when it was last read. When the stored options change, they
    /// replace the options from this node's configuration.
    last_stored_options: Mutex<HashMap<ClientId, BridgeOptions>>,
    /// The bridges that have had a session, even if they are not configured.
    bridges_with_sessions: Mutex<BTreeSet<ClientId>>,
    /// The bridges that have a session, but that no node has in its configuration.
    pub(crate) deleted: ArcSwap<Vec<ClientId>>,
}

/// The total limits, raised by the backlogs of deleted bridges so that these do not count. The caller must not hold a
/// shard's lock.
pub(crate) fn effective_total_limits(broker: &Broker) -> Stored {
    let mut limits = broker.limits.load().total_storage_limits();
    for client_id in broker.expected_bridges.deleted.load().iter() {
        if let Some(session) = broker.store.lock(broker.store.shard_of(client_id)).session_by_client(client_id) {
            limits.queued = limits.queued.saturating_add(session.queued());
            limits.queued_bytes = limits.queued_bytes.saturating_add(session.queued_bytes());
        }
    }
    limits
}

impl ExpectedBridges {
    pub(crate) fn register(&self, client_id: ClientId, options: BridgeOptions) {
        self.options_by_client_id.lock().insert(client_id, options);
    }

    /// Applies the options that a bridge's session stores, if they have changed. Returns true if they have changed.
    pub(crate) fn apply_stored_options(&self, subscriber: &Subscriber, stored: Option<BridgeOptions>) -> bool {
        let client_id = || Arc::clone(&subscriber.client_id);
        let Some(options) =
            stored.filter(|options| self.last_stored_options.lock().insert(client_id(), *options) != stored)
        else {
            return false;
        };
        self.register(client_id(), options);
        subscriber.set_bridge_options(options);
        true
    }

    pub(crate) fn client_ids_with_sessions(&self) -> Vec<ClientId> {
        self.bridges_with_sessions.lock().iter().cloned().collect()
    }

    pub(crate) fn any_keeps_qos0(&self) -> bool {
        self.options_by_client_id.lock().values().any(|bridge| bridge.queue_qos0)
    }

    /// Sets the queue policy of a subscriber that is one of these bridges.
    pub(crate) fn apply_queue_policy(&self, subscriber: &Subscriber) {
        if !is_bridge(&subscriber.client_id) {
            return;
        }
        self.bridges_with_sessions.lock().insert(Arc::clone(&subscriber.client_id));
        if let Some(options) = self.options_by_client_id.lock().get(&subscriber.client_id) {
            subscriber.set_bridge_options(*options);
        }
    }
}
