//! Special rules for this broker's own bridges: their queues, and their replays of retained messages.

use crate::outbound::subscriber::Subscriber;
use nightjar_base::{ClientId, Wall};
use nightjar_mqtt::property::{Forwarded, append_user, forwarded_in};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions, topic, without_user};
use nightjar_policy::{is_bridge, overlaps};
use nightjar_shard::internal::BridgeOptions;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// The options and counters of a bridge's queue.
#[derive(Debug, Default)]
pub(crate) struct BridgeQueuePolicy {
    /// Milliseconds after which a queued message is dropped; 0 for never.
    max_age: AtomicU64,
    /// Whether QoS 0 messages are queued.
    qos0: AtomicBool,
    is_sink: AtomicBool,
    /// The number of messages that were dropped because the queue was full.
    overflowed: AtomicU64,
    /// The QoS 0 messages that were dropped for the disconnected bridge, and that its session does not count yet.
    pub(crate) missed_qos0_count: AtomicU64,
    /// Wakes the consumer of a sink.
    pub(crate) on_queued: Notify,
}

impl BridgeQueuePolicy {
    /// Whether QoS 0 messages are queued. They are upgraded to QoS 1, because they would otherwise leave the queue
    /// before the remote broker has them.
    pub(crate) fn keeps_qos0(&self) -> bool {
        self.qos0.load(Ordering::Relaxed)
    }

    pub(crate) fn is_sink(&self) -> bool {
        self.is_sink.load(Ordering::Relaxed)
    }

    /// When a message queued at `now` reaches the age limit, if there is one.
    pub(crate) fn age_deadline(&self, now: Wall) -> Option<Wall> {
        let age = self.max_age.load(Ordering::Relaxed);
        (age > 0).then(|| Wall(now.0.saturating_add(age)))
    }

    pub(crate) fn count_overflow(&self) {
        self.overflowed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn overflow_count(&self) -> u64 {
        self.overflowed.load(Ordering::Relaxed)
    }
}

/// The subscription identifier that marks a replayed retained message for one of this broker's bridges. Live messages
/// have none.
pub const REPLAYED_IDENTIFIER: u32 = 1;

/// Replaces [`REPLAYED_IDENTIFIER`] if several of the bridge's filters match the message.
pub const OVERLAPPING_IDENTIFIER: u32 = 2;

/// A bridge's filters that overlap the replayed filter, with their QoS. `None` for other clients.
#[derive(Debug, Default)]
pub(crate) struct OverlappingRules(Option<Vec<(Arc<str>, QoS)>>);

impl OverlappingRules {
    /// The options for sending a retained message on the topic `name`. If several filters match, each copy gets the
    /// highest QoS among them, because the bridge forwards only the first copy.
    pub(crate) fn options(&self, options: SubscriptionOptions, name: &str) -> SubscriptionOptions {
        let Some(others) = &self.0 else { return options };
        let best = others.iter().filter(|(filter, _)| topic::matches(filter, name)).map(|(_, qos)| *qos).max();
        let identifier = Some(if best.is_some() { OVERLAPPING_IDENTIFIER } else { REPLAYED_IDENTIFIER });
        SubscriptionOptions { qos: options.qos.max(best.unwrap_or_default()), identifier, ..options }
    }
}

impl Subscriber {
    /// The other filters that overlap `filter`, if this is one of this broker's bridges.
    pub(crate) fn overlapping_rules(&self, filter: &str) -> OverlappingRules {
        if !is_bridge(&self.client_id) {
            return OverlappingRules::default();
        }
        let filters = self.filters();
        let others = filters.iter().filter(|(other, _)| &***other != filter && overlaps(other, filter));
        OverlappingRules(Some(others.map(|(other, options)| (Arc::clone(other), options.qos)).collect()))
    }

    pub(crate) fn set_bridge_options(&self, options: BridgeOptions) {
        let policy = self.bridge_queue_policy_or_default();
        self.set_bridge_connection(true);
        policy.max_age.store(options.max_age, Ordering::Relaxed);
        policy.qos0.store(options.queue_qos0, Ordering::Relaxed);
        policy.is_sink.store(options.is_sink, Ordering::Relaxed);
    }
}

/// The user property with a message's own expiry time (Unix ms, empty if none). In a bridge's queue, the message's
/// expiry is replaced by the queue's age limit. The bridge removes the property again.
pub const ORIGINAL_EXPIRY_PROPERTY: &str = "nightjar-expires";

/// `message` with `age_deadline` as its expiry time, for a queue with an age limit.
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

/// Undoes [`with_queue_age`]. Returns `None` if the message has its own expiry time.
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
    options: Mutex<HashMap<ClientId, BridgeOptions>>,
    /// The options that each bridge's stored session had when it was last read. When they change, they replace the
    /// options from this node's configuration.
    stored: Mutex<HashMap<ClientId, BridgeOptions>>,
    /// The bridges that have had a session, even if they are not configured.
    sessions: Mutex<BTreeSet<ClientId>>,
}

impl ExpectedBridges {
    pub(crate) fn register(&self, client_id: ClientId, options: BridgeOptions) {
        self.options.lock().insert(client_id, options);
    }

    /// Applies the options that a bridge's session stores, if they have changed. Returns whether they have.
    pub(crate) fn apply_stored_options(&self, subscriber: &Subscriber, stored: Option<BridgeOptions>) -> bool {
        let client_id = || Arc::clone(&subscriber.client_id);
        let Some(options) = stored.filter(|options| self.stored.lock().insert(client_id(), *options) != stored) else {
            return false;
        };
        self.register(client_id(), options);
        subscriber.set_bridge_options(options);
        true
    }

    pub(crate) fn client_ids_with_sessions(&self) -> Vec<ClientId> {
        self.sessions.lock().iter().cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.options.lock().is_empty()
    }

    pub(crate) fn any_keeps_qos0(&self) -> bool {
        self.options.lock().values().any(|bridge| bridge.queue_qos0)
    }

    /// Sets the queue policy of a subscriber that is one of these bridges.
    pub(crate) fn apply_queue_policy(&self, subscriber: &Subscriber) {
        if !is_bridge(&subscriber.client_id) {
            return;
        }
        self.sessions.lock().insert(Arc::clone(&subscriber.client_id));
        if let Some(options) = self.options.lock().get(&subscriber.client_id) {
            subscriber.set_bridge_options(*options);
        }
    }
}
