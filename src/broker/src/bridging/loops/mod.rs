//! Loop detection: messages that travel in circles between bridged brokers are dropped.
//!
//! A message gets a stamp if a bridge will forward it, and a message that arrives from a bridge is checked for one. The
//! stamp also records the publication time, so an older value does not replace a newer retained one. A *bridge
//! connection* belongs to a bridge of this or another broker. Another broker identifies its bridge by the bridge flag
//! before MQTT 5, and by a user property in MQTT 5.

pub(crate) mod reverse_bridges;

use crate::Broker;
use crate::bridging::BridgingHandle;
use crate::bridging::loops::reverse_bridges::ReverseBridges;
use crate::core::drop_reason::DropReason;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes::route::Route;
use crate::core::{ids, stats};
use crate::observe::sys_topics::is_reserved_topic;
use nightjar_base::{ClientId, Tick, Wall};
use nightjar_mqtt::property::append_user;
use nightjar_mqtt::{Connect, Message, PublishRef, QoS, without_user};
use nightjar_policy::{LoopGuard, Published, PublisherKind, Quality, Stamp, Way, bridge_of, is_bridge};
use nightjar_shard::RetainedAge;
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

pub use nightjar_shard::STAMP_PROPERTY;

/// The CONNACK user property that carries the accepting broker's highest loop-detection stamp number. The connecting
/// broker stamps later messages with higher numbers, even if its clock is behind.
pub const CLOCK_PROPERTY: &str = "nightjar-clock";

/// For how many milliseconds a duplicate message is recognised by its content, if this broker has no bridges of its
/// own.
const DEFAULT_DUPLICATE_WINDOW_MS: u64 = 10_000;
/// The maximum number of bridges that a message may cross, if this broker has no bridges of its own.
const DEFAULT_MAX_HOPS: u8 = 8;

/// The minimum time between log lines about duplicates from one bridge, in milliseconds.
const REPORT_INTERVAL_MS: u64 = 3_600_000;
/// The maximum number of bridges with drop counters.
const MAX_TRACKED_BRIDGES: usize = 1_024;
/// The bits of a loop-detection stamp's number that distinguish the processes of a cluster.
const STAMP_PROCESS_MASK: u64 = 0x3f_f000;

/// Counts the messages from one bridge that were dropped because they had already arrived by another path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoopDrops {
    /// The number of dropped messages.
    pub messages: u64,
    /// The topic of the last dropped message.
    pub topic: String,
    reported_at: Option<Tick>,
}

/// The state of loop detection.
pub(crate) struct LoopDetection {
    /// Whether two of this broker's bridges have the same remote, which forms a cycle even if they only receive.
    has_parallel_bridges: AtomicBool,
    recent_messages: Mutex<LoopGuard>,
    pub(crate) reverse_bridges: ReverseBridges,
    /// The number of this broker's own bridges.
    own_bridge_count: AtomicUsize,
    /// The number of connections from other brokers' bridges.
    incoming_bridge_count: AtomicUsize,
    /// How many milliseconds a message's topic and payload are remembered to detect duplicates. 0 disables the
    /// comparison.
    duplicate_window_ms: AtomicU64,
    max_hops: AtomicU64,
    /// The number of the last loop-detection stamp that this broker created, or a higher number that it has seen from
    /// another broker.
    last_stamp_number: AtomicU64,
    process_stamp_bits: u64,
    /// The drop counters by the bridge's client ID.
    drops_by_bridge: Mutex<HashMap<ClientId, LoopDrops>>,
    /// The subscriber ID of each connected bridge, by client ID.
    bridge_connections: Mutex<HashMap<ClientId, u64>>,
}

/// The result of checking a message for a loop between bridged brokers.
pub(crate) enum LoopVerdict {
    /// Deliver the message unchanged.
    Unchanged,
    /// Deliver the message with these properties.
    Stamped(Vec<u8>),
    /// Deliver the message with these properties, but do not retain it, because the retained message is newer.
    Outdated(Vec<u8>),
    /// Drop the message, because it has already reached this broker.
    Duplicate,
}

impl LoopDetection {
    /// Creates the initial loop-detection state. In a cluster, `process` is a random number that distinguishes this
    /// process's stamps.
    pub(crate) fn new(process: u64) -> Self {
        Self {
            has_parallel_bridges: AtomicBool::new(false),
            recent_messages: Mutex::default(),
            reverse_bridges: ReverseBridges::default(),
            own_bridge_count: AtomicUsize::new(0),
            incoming_bridge_count: AtomicUsize::new(0),
            duplicate_window_ms: AtomicU64::new(DEFAULT_DUPLICATE_WINDOW_MS),
            max_hops: AtomicU64::new(DEFAULT_MAX_HOPS.into()),
            last_stamp_number: AtomicU64::new(0),
            process_stamp_bits: process & STAMP_PROCESS_MASK,
            drops_by_bridge: Mutex::default(),
            bridge_connections: Mutex::default(),
        }
    }

    /// Sets the number of this broker's bridges, the duplicate window in milliseconds (0 disables it), and the maximum
    /// number of bridges that a message may cross.
    pub(crate) fn configure(&self, bridges: usize, window: u64, hops: u8) {
        self.own_bridge_count.store(bridges, Ordering::Relaxed);
        self.duplicate_window_ms
            .store(if bridges == 0 { DEFAULT_DUPLICATE_WINDOW_MS } else { window }, Ordering::Relaxed);
        self.max_hops.store(if bridges == 0 { DEFAULT_MAX_HOPS } else { hops }.into(), Ordering::Relaxed);
    }

    /// Records that a bridge has connected. `own` is true if the bridge belongs to this broker.
    pub(crate) fn record_bridge_connected(&self, client_id: &ClientId, subscriber: u64, own: bool) {
        self.bridge_connections.lock().insert(Arc::clone(client_id), subscriber);
        if !own {
            self.incoming_bridge_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of this broker's own bridges that are connected. They do not count as clients.
    pub(crate) fn own_connected_bridge_count(&self) -> usize {
        self.bridge_connections.lock().keys().filter(|client_id| is_bridge(client_id)).count()
    }

    pub(crate) fn record_bridge_disconnected(&self, client_id: &ClientId, subscriber: u64, own: bool) {
        let mut ids = self.bridge_connections.lock();
        if ids.get(client_id) == Some(&subscriber) {
            ids.remove(client_id);
            // If two opposite bridges shared the messages, the remaining one must carry all of them again.
            self.reverse_bridges.remove_pairs_of(client_id);
        }
        if !own {
            self.incoming_bridge_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn bridge_count(&self) -> usize {
        self.own_bridge_count.load(Ordering::Relaxed) + self.incoming_bridge_count.load(Ordering::Relaxed)
    }

    fn duplicate_window_ms(&self) -> u64 {
        self.duplicate_window_ms.load(Ordering::Relaxed)
    }

    fn new_stamp(&self, node: u64, payload: &[u8], qos: QoS, now: Wall) -> Stamp {
        let first = Stamp::first_number(now) | self.process_stamp_bits;
        let next = |last: u64| first.max((last | 1).saturating_add(1)) | u64::from(qos > QoS::AtMostOnce);
        let last = self.last_stamp_number.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        let number = next(last.unwrap_or_else(|last| last));
        Stamp { node, number, hops: 0, payload_hash: Stamp::hash_payload(payload), is_timed: true }
    }

    /// Advances the logical clock, so that later stamps are newer than `number`.
    fn advance_clock_past(&self, number: u64) {
        self.last_stamp_number.fetch_max(number, Ordering::Relaxed);
    }

    /// The highest stamp number so far, as the value of [`CLOCK_PROPERTY`].
    pub(crate) fn clock_property_value(&self, now: Wall) -> String {
        format!("{:x}", self.last_stamp_number.load(Ordering::Relaxed).max(Stamp::first_number(now)))
    }

    /// Counts a message from the bridge `client` that was dropped because it had already arrived by another path.
    fn count_drop(&self, client: &ClientId, topic: &str, now: Tick) {
        let mut drops = self.drops_by_bridge.lock();
        if drops.len() >= MAX_TRACKED_BRIDGES && !drops.contains_key(client) {
            drops.retain(|client, _| is_bridge(client));
        }
        let counters = drops.entry(Arc::clone(client)).or_default();
        counters.messages += 1;
        counters.topic.clear();
        counters.topic.push_str(topic);
        if counters.reported_at.is_none_or(|at| now.since(at) >= REPORT_INTERVAL_MS) {
            counters.reported_at = Some(now);
            tracing::info!(
                client = %escape(client), topic = %escape(topic),
                "dropping duplicate messages from this bridge: they already arrived by another route"
            );
        }
    }

    /// Compares a message's topic and payload with recent messages. Returns whether it has already arrived by another
    /// path, and whether to clear its retain flag. With one bridge connection there is no other path.
    fn compare_with_recent_messages(
        &self,
        content: (&str, &[u8]),
        (publisher, stamp): (PublisherKind, Option<&Stamp>),
        (quality, is_repeated): (Quality, bool),
        now: Tick,
    ) -> (bool, bool) {
        let window = self.duplicate_window_ms();
        if window == 0 || self.bridge_count() <= 1 {
            return (false, false);
        }
        let mut guard = self.recent_messages.lock();
        let known = match stamp {
            // A retransmission over the same connection does not indicate a loop.
            _ if is_repeated && guard.has_come_by(content, publisher) => false,
            Some(stamp) if stamp.is_timed => guard.is_repetition_of_original(content, publisher, quality, now, window),
            _ => guard.is_repetition(content, (publisher, stamp.is_some()), quality, now, window),
        };
        if guard.first_report() {
            tracing::warn!(
                topic = %escape(content.0),
                "bridge loop detected: messages arrive by several routes; messages without a Nightjar stamp are now \
                 deduplicated by topic and payload"
            );
        }
        (known, guard.take_marking())
    }
}

/// Whether a CONNECT is that of another broker's bridge. In MQTT 5, a mosquitto bridge is recognized only by its will,
/// whose topic is that of the bridge's connection state.
pub(crate) fn connects_as_bridge(connect: &Connect) -> bool {
    let has_state_will = connect.will.as_ref().is_some_and(|will| bridge_of(&will.topic).is_some());
    connect.bridge || has_state_will || is_nightjar_bridge(connect)
}

impl BridgingHandle {
    /// Records whether two of this broker's MQTT bridges have the same remote.
    pub fn set_parallel_bridges(&self, are_parallel: bool) {
        self.broker.loop_detection.has_parallel_bridges.store(are_parallel, Ordering::Relaxed);
    }

    /// The messages from a bridge that were dropped because they had already arrived by another path.
    #[must_use]
    pub fn loop_drops(&self, client_id: &str) -> LoopDrops {
        self.broker.loop_detection.drops_by_bridge.lock().get(client_id).cloned().unwrap_or_default()
    }

    /// Whether there are several bridges, counting those of other brokers, so that a message can arrive by two paths.
    #[must_use]
    pub fn has_several_bridges(&self) -> bool {
        self.broker.loop_detection.bridge_count() > 1
    }

    /// Advances the logical clock to the value of a remote's [`CLOCK_PROPERTY`].
    pub fn observe_clock(&self, value: &str) {
        let node = ids::broker_id(&self.broker);
        let now = self.broker.clock.now();
        let number = u64::from_str_radix(value, 16).unwrap_or_default();
        let stamp = Stamp { node, number, hops: 0, payload_hash: 0, is_timed: true };
        if stamp.published(now).is_some() {
            self.broker.loop_detection.advance_clock_past(number);
        }
    }

    /// Records a remote broker's response time, in milliseconds.
    pub fn record_round_trip(&self, time: u64) {
        self.broker.loop_detection.recent_messages.lock().record_round_trip(time, self.broker.clock.tick());
    }
}

/// The loop-detection stamp of a stored message.
pub(crate) fn stamp_of(message: &Message) -> Option<Stamp> {
    nightjar_shard::stamp_of(message)?.parse().ok()
}

/// Returns the loop-detection stamp of the retained message of `topic`, and the time at which the message was retained.
/// This never reads from disk.
fn retained_message_stamp(broker: &Broker, topic: &str, now: Wall) -> Option<(Option<Stamp>, Wall)> {
    let shard = broker.store.lock(broker.store.shard_of(topic));
    let RetainedAge { at, expires, stamp } = shard.retained_age(topic)?;
    let stamp = stamp.and_then(|stamp| stamp.parse().ok());
    drop(shard);
    expires.is_none_or(|end| broker.trusted_time.now_for_expiry(expires, now) < end).then_some((stamp, at))
}

/// Whether this broker stamped the message, so that it has crossed no bridge yet.
pub(crate) fn has_new_stamp(message: &Message) -> bool {
    stamp_of(message).is_some_and(|stamp| stamp.hops == 0)
}

/// Advances the logical clock past the stamp of the retained message of `topic`. A clock that ran ahead may have
/// stamped that message before this process started.
fn advance_clock_past_retained(broker: &Broker, topic: &str, now: Wall) {
    let stamp = retained_message_stamp(broker, topic, now).and_then(|(stamp, _)| stamp);
    if let Some(stamp) = stamp.filter(|stamp| stamp.published(now).is_some()) {
        broker.loop_detection.advance_clock_past(stamp.number);
    }
}

/// The publication time of the retained message of `topic`.
fn retained_publication_time(broker: &Broker, topic: &str, now: Wall) -> Option<Published> {
    let (stamp, at) = retained_message_stamp(broker, topic, now)?;
    publication_time(broker, topic, stamp, at, now)
}

/// The publication time of a message that was retained at the time `at`. An unstamped message came from a local client.
pub(crate) fn publication_time(
    broker: &Broker,
    topic: &str,
    stamp: Option<Stamp>,
    at: Wall,
    now: Wall,
) -> Option<Published> {
    // The publication time does not depend on the payload, so pass an empty one.
    stamp.unwrap_or_else(|| Stamp::of_retained(ids::broker_id(broker), at, topic, &[])).published(now)
}

/// Adds a loop-detection stamp to a message that was retained at the time `at`, so that a bridge can tell the remote
/// broker the message's age.
pub(crate) fn stamp_retained_for_bridge(broker: &Broker, message: &Arc<Message>, at: Wall) -> Arc<Message> {
    if stamp_of(message).is_some() || is_reserved_topic(message.topic()) {
        return Arc::clone(message);
    }
    let stamp = Stamp::of_retained(ids::broker_id(broker), at, message.topic(), message.payload());
    with_stamp(message, &stamp)
}

/// Stamps an internal message, such as a will or an operator's message, if bridges may forward it.
pub(crate) fn stamp_if_needed(broker: &Broker, message: &Arc<Message>) -> Arc<Message> {
    if broker.loop_detection.bridge_count() == 0 || is_reserved_topic(message.topic()) {
        return Arc::clone(message);
    }
    with_new_stamp(broker, message)
}

/// Returns a copy of the message with a loop-detection stamp that says that this broker has published it now.
pub(crate) fn with_new_stamp(broker: &Broker, message: &Message) -> Arc<Message> {
    with_stamp(
        message,
        &broker.loop_detection.new_stamp(ids::broker_id(broker), message.payload(), message.qos, broker.clock.now()),
    )
}

pub(crate) fn with_stamp(message: &Message, stamp: &Stamp) -> Arc<Message> {
    let mut properties = Vec::new();
    without_user(message.properties(), STAMP_PROPERTY, &mut properties);
    append_user(STAMP_PROPERTY, &stamp.text(), &mut properties);
    let mut stamped = Message::new(message.topic(), &properties, message.payload());
    (stamped.qos, stamped.retain, stamped.expires) = (message.qos, message.retain, message.expires);
    Arc::new(stamped)
}

/// The user property by which Nightjar brokers recognize each other's bridges. In CONNECT and CONNACK, it carries the
/// broker ID.
pub const BRIDGE_PROPERTY: &str = "nightjar-bridge";

/// Whether the client identifies itself as a bridge of another Nightjar broker.
pub(crate) fn is_nightjar_bridge(connect: &Connect) -> bool {
    connect.properties.user_properties.iter().any(|(name, _)| name == BRIDGE_PROPERTY)
}

/// The connection on which a message arrived.
pub(crate) struct SendingConnection<'a> {
    pub(crate) subscriber: &'a Subscriber,
    pub(crate) kind: ClientKind,
    /// When the connection was established.
    pub(crate) connected_at: Wall,
    /// When the message was read.
    pub(crate) now: Wall,
}

/// Checks a message for a loop if it arrived from a bridge, will be forwarded by a bridge, or has a loop-detection
/// stamp. The check may clear the retain flag of a repeated value.
pub(crate) fn check_for_loop(
    broker: &Broker,
    from: &SendingConnection<'_>,
    publish: &mut PublishRef<'_>,
    route: &Route,
) -> LoopVerdict {
    let loops = &broker.loop_detection;
    let now = broker.clock.tick();
    let topic = &*route.topic;
    let content = (&*route.topic, publish.payload);
    let publisher =
        if from.kind.is_bridge() { PublisherKind::Bridge(from.subscriber.id) } else { PublisherKind::Client };
    // A stamp is trusted only if it comes from a bridge and matches the payload.
    let carried = if from.kind.is_bridge() { publish.properties.user(STAMP_PROPERTY) } else { None };
    let stamp = carried.and_then(|text| text.parse::<Stamp>().ok());
    let stamp = stamp.filter(|stamp| stamp.payload_hash == Stamp::hash_payload(publish.payload));
    let quality = Quality::new(publish.qos, publish.retain).with_stamp(stamp.as_ref());
    if from.kind.is_bridge() && loops.reverse_bridges.record_arrival(from.subscriber.id, content) {
        broker.routes.invalidate();
    }
    let known = match &stamp {
        Some(stamp) => {
            // A stamp with this broker's ID means that the message has looped back.
            stamp.node == ids::broker_id(broker) || u64::from(stamp.hops) >= loops.max_hops.load(Ordering::Relaxed) || {
                let way = Way { bridge: from.subscriber.id, connection: from.connected_at.0 };
                loops.recent_messages.lock().is_duplicate(stamp, topic, way, quality)
            }
        }
        None => false,
    };
    let can_loop = from.kind.is_bridge() || route.may_be_bridged;
    let is_one_way = || !from.subscriber.filters().keys().any(|filter| nightjar_mqtt::topic::matches(filter, topic));
    let quality = match loops.has_parallel_bridges.load(Ordering::Relaxed) {
        true => quality,
        false => quality
            .forwarded(route.may_be_bridged)
            .one_way(route.may_be_bridged && from.kind.is_bridge() && is_one_way()),
    };
    let (is_duplicate, is_marked) = match can_loop && !known {
        true => loops.compare_with_recent_messages(content, (publisher, stamp.as_ref()), (quality, publish.dup), now),
        false => (known, false),
    };
    publish.retain &= !is_marked;
    if is_duplicate {
        stats::count_dropped(DropReason::Loop);
        loops.count_drop(&from.subscriber.client_id, topic, now);
        return LoopVerdict::Duplicate;
    }
    let stamp = match stamp {
        Some(stamp) => Stamp { hops: stamp.hops.saturating_add(1), ..stamp },
        None if route.has_bridge_receiver || (publish.retain && from.kind.is_bridge()) => {
            // The publication time of an unstamped message from a remote broker is unknown, because it may have been
            // queued there.
            let is_timed = !from.kind.is_bridge();
            if is_timed && publish.retain && !loops.recent_messages.lock().knows_value(topic) {
                advance_clock_past_retained(broker, topic, from.now);
            }
            Stamp { is_timed, ..loops.new_stamp(ids::broker_id(broker), publish.payload, publish.qos, from.now) }
        }
        None => return LoopVerdict::Unchanged,
    };
    let mut properties = Vec::new();
    publish.properties.forwarded_with(STAMP_PROPERTY, &stamp.text(), &mut properties);
    let Some(published) = stamp.published(from.now) else { return LoopVerdict::Stamped(properties) };
    loops.advance_clock_past(stamp.number);
    if !publish.retain {
        return LoopVerdict::Stamped(properties);
    }
    // A message from a local client is always the newest value.
    let stored = if carried.is_some() { retained_publication_time(broker, topic, from.now) } else { None };
    let is_outdated = loops.recent_messages.lock().is_outdated(topic, published, stored);
    if is_outdated && carried.is_some() { LoopVerdict::Outdated(properties) } else { LoopVerdict::Stamped(properties) }
}

/// Undoes [`check_for_loop`] for a message that a limit has refused, because the bridge will send that message again.
#[cold]
pub(crate) fn forget_refused_message(broker: &Broker, publish: &PublishRef<'_>, topic: &str) {
    if let Some(stamp) = publish.properties.user(STAMP_PROPERTY).and_then(|text| text.parse().ok()) {
        broker.loop_detection.recent_messages.lock().forget_refused(&stamp, topic);
    }
}
