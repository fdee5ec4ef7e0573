//! The recipients of a topic, and a connection's cache of routes.

use crate::access::rules::TopicPublishRights;
use crate::core::cluster::remote_routes::RemoteRoutes;
use crate::core::delays::{Delay, DelayError};
use crate::core::limits::memory_budget::{MemoryBudget, MemoryCharge, MemoryPool};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::topic_policies::TopicOptions;
use crate::observe::notices::prefixes::ForeignPrefix;
use crate::observe::topics::TopicPublisherHashes as Source;
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_router::{Recipient, Recipients};
use nightjar_shard::QueueLimits;
use smallvec::SmallVec;
use std::borrow::Borrow;
use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The maximum number of routes in one connection's cache. A full cache rejects new routes instead of being cleared.
/// Otherwise a publisher that cycles through more topics would lose each route before using it again.
const MAX_CACHED_ROUTES: usize = 1024;

/// A cache is cleared when its routes have this many receivers in total. Rejected routes count too, so that new topics
/// eventually enter a full cache.
const MAX_CACHED_RECEIVERS: u32 = 16_384;

/// The corresponding limit for the total length of the topics.
const MAX_CACHED_TOPIC_BYTES: u32 = 256 * 1024;

/// The bytes of each cache that are not charged to the memory budget.
const UNCHARGED_CACHE_BYTES: usize = 2048;

/// A topic and its recipients.
pub(crate) struct Route {
    /// The value of the routes' change counter when this route was computed.
    pub(crate) routes_version: u64,
    pub(crate) publisher_subscriber_id: u64,
    /// The hash of the publisher's client ID, if a client publishes.
    pub(crate) publisher_client_id_hash: Option<u64>,
    pub(crate) topic: Arc<str>,
    /// The topic as the publisher has sent it.
    pub(crate) topic_as_sent: Arc<str>,
    pub(crate) delay: Option<Result<Delay, DelayError>>,
    pub(crate) options: TopicOptions,
    pub(crate) has_control_characters: bool,
    pub(crate) foreign_prefix: Option<Box<ForeignPrefix>>,
    /// The shared subscription and hash key of each receiver that a hash strategy has chosen. Those receivers come last
    /// in `recipients`.
    pub(crate) hashed_member_labels: Vec<Arc<str>>,
    /// The hashes of the topic and its publisher, by which [`TopicActivity`](crate::observe::topics::TopicActivity)
    /// remembers the last publisher.
    pub(crate) publisher_hashes: Source,
    pub(crate) recipients: Recipients<Arc<Subscriber>>,
    /// The subscribed bridges that are no longer configured. They are not in `recipients`, so they cause no refusal.
    pub(crate) deleted_bridges: Box<[Recipient<Arc<Subscriber>>]>,
    /// The streams that record the topic.
    pub(crate) recording_streams: SmallVec<(ShardId, SessionId), 1>,
    /// Whether the topic is reserved, so that clients may not publish to it.
    pub(crate) is_reserved_topic: bool,
    /// Whether the topic is that of a Sparkplug BIRTH.
    pub(crate) is_sparkplug_birth: bool,
    /// The rights of the publisher on this topic.
    pub(crate) publish_rights: TopicPublishRights,
    /// For each shared subscription in `recipients`, the limits of its stored queue, if it has one.
    pub(crate) group_queue_limits: Vec<Option<QueueLimits>>,
    pub(crate) queues_offline_qos0: bool,
    /// Whether a limit can refuse a message, so that admission must check for room first.
    pub(crate) may_refuse_messages: bool,
    /// Whether a bridge is among the recipients.
    pub(crate) has_bridge_receiver: bool,
    /// Whether an MQTT bridge may forward the messages. Sinks cannot cause a loop.
    pub(crate) may_be_bridged: bool,
    /// Other nodes with transient subscribers, if there are any.
    pub(crate) remote_routes: Option<Box<RemoteRoutes>>,
}

impl Route {
    /// The number of recipients; a shared subscription counts as one.
    pub(crate) fn receiver_count(&self) -> usize {
        self.recipients.receivers.len()
            + self.deleted_bridges.len()
            + self.recipients.groups.len()
            + self.remote_routes.as_ref().map_or(0, |remote_routes| remote_routes.non_shared_nodes.len())
    }

    pub(crate) fn recipients(&self) -> &Recipients<Arc<Subscriber>> {
        &self.recipients
    }

    /// Whether a message of `qos` may go to another node as a live message.
    pub(crate) fn may_forward_live(&self, qos: QoS) -> bool {
        self.remote_routes.is_some()
            || !self.recipients.groups.is_empty()
            || !self.hashed_member_labels.is_empty()
            || qos == QoS::AtMostOnce
            || self.has_session_at_qos0()
    }

    /// Whether a stream records the topic, or a recipient has a queue in the store.
    pub(crate) fn has_stored_queues(&self) -> bool {
        let has_session = |receiver: &Recipient<Arc<Subscriber>>| receiver.handle.session.is_some();
        !self.recording_streams.is_empty()
            || self.recipients.receivers.iter().any(has_session)
            || self.recipients.groups.iter().any(|group| group.members.iter().any(has_session))
    }

    /// Whether a recipient gets QoS 0 messages with QoS 1.
    pub(crate) fn upgrades_qos0(&self) -> bool {
        self.recipients
            .receivers
            .iter()
            .any(|receiver| receiver.handle.delivery_qos(QoS::AtMostOnce, false) > QoS::AtMostOnce)
    }

    /// Whether a persistent session has subscribed with QoS 0.
    pub(crate) fn has_session_at_qos0(&self) -> bool {
        self.recipients
            .receivers
            .iter()
            .any(|receiver| receiver.qos == QoS::AtMostOnce && receiver.handle.session.is_some())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.recipients.is_empty()
            && self.deleted_bridges.is_empty()
            && self.remote_routes.is_none()
            && self.recording_streams.is_empty()
    }
}

/// The cached routes of one publisher, valid as long as no subscription changes.
#[derive(Default)]
pub(crate) struct RouteCache {
    routes_version: u64,
    last_used_route: Option<Arc<Route>>,
    /// The total number of receivers in the cached and rejected routes.
    receiver_count: u32,
    /// The total length of their topics.
    topic_bytes: u32,
    memory_charge: Option<Box<MemoryCharge>>,
    /// Allocated only for a publisher with several topics.
    #[allow(clippy::box_collection, reason = "rarely allocated")]
    routes: Option<Box<HashSet<RouteKeyedByTopic, foldhash::fast::RandomState>>>,
}

/// A route that is hashed and compared by its topic as sent.
struct RouteKeyedByTopic(Arc<Route>);

impl Borrow<[u8]> for RouteKeyedByTopic {
    fn borrow(&self) -> &[u8] {
        self.0.topic_as_sent.as_bytes()
    }
}

impl Hash for RouteKeyedByTopic {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.topic_as_sent.as_bytes().hash(state);
    }
}

impl PartialEq for RouteKeyedByTopic {
    fn eq(&self, other: &Self) -> bool {
        self.0.topic_as_sent == other.0.topic_as_sent
    }
}

impl Eq for RouteKeyedByTopic {}

impl RouteCache {
    /// Clears this cache if the route caches of all connections together use too much memory. Each publisher has its
    /// own copy of a topic's recipients.
    #[inline]
    pub(crate) fn enforce_memory_budget(&mut self, memory: &Arc<MemoryBudget>, memory_watermark: u64) {
        let bytes = self.receiver_count as usize * size_of::<Recipient<Arc<Subscriber>>>()
            + self.topic_bytes as usize
            + self.routes.as_ref().map_or(0, |routes| routes.len() * size_of::<Route>());
        if bytes <= UNCHARGED_CACHE_BYTES {
            self.memory_charge = None;
            return;
        }
        let charge = self.memory_charge.get_or_insert_with(|| Box::new(memory.new_charge(MemoryPool::RouteCaches)));
        if charge.set_bytes((bytes - UNCHARGED_CACHE_BYTES) as u64) && charge.is_pool_exceeded(memory_watermark) {
            self.clear();
            self.routes = None;
            self.memory_charge = None;
        }
    }

    /// Clears the cache if `version` shows that routes have changed since the last call. Returns true if they have
    /// changed.
    #[inline]
    pub(crate) fn clear_if_outdated(&mut self, version: u64) -> bool {
        let changed = self.routes_version != version;
        if changed {
            self.routes_version = version;
            self.clear();
        }
        changed
    }

    fn clear(&mut self) {
        self.last_used_route = None;
        self.receiver_count = 0;
        self.topic_bytes = 0;
        self.routes.iter_mut().for_each(|routes| routes.clear());
    }

    /// The route that was used last.
    pub(crate) fn last_used_route(&self) -> Option<&Route> {
        self.last_used_route.as_deref()
    }

    /// The cached route for a topic as sent.
    #[inline(always)]
    pub(crate) fn get(&mut self, topic: &[u8]) -> Option<Arc<Route>> {
        if let Some(last) = &self.last_used_route
            && last.topic_as_sent.as_bytes() == topic
        {
            return Some(Arc::clone(last));
        }
        let RouteKeyedByTopic(route) = self.routes.as_ref()?.get(topic)?;
        self.last_used_route = Some(Arc::clone(route));
        Some(Arc::clone(route))
    }

    pub(crate) fn insert(&mut self, route: &Arc<Route>) {
        let saturating_u32 = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        let topic = saturating_u32(route.topic.len().max(route.topic_as_sent.len()));
        if self.receiver_count >= MAX_CACHED_RECEIVERS
            || self.topic_bytes.saturating_add(topic) > MAX_CACHED_TOPIC_BYTES
        {
            self.clear();
        }
        self.topic_bytes = self.topic_bytes.saturating_add(topic);
        self.receiver_count = self.receiver_count.saturating_add(saturating_u32(route.recipients.receivers.len()));
        if let Some(before) = self.last_used_route.replace(Arc::clone(route)) {
            let routes = self.routes.get_or_insert_default();
            if routes.is_empty() {
                routes.insert(RouteKeyedByTopic(before));
            }
            if routes.len() < MAX_CACHED_ROUTES {
                routes.insert(RouteKeyedByTopic(Arc::clone(route)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(topic: &str) -> Arc<Route> {
        Arc::new(Route {
            routes_version: 0,
            publisher_subscriber_id: 0,
            publisher_client_id_hash: None,
            topic: topic.into(),
            topic_as_sent: topic.into(),
            delay: None,
            options: TopicOptions::default(),
            has_control_characters: false,
            foreign_prefix: None,
            hashed_member_labels: Vec::new(),
            publisher_hashes: Source::default(),
            recipients: Recipients { receivers: Vec::new(), groups: Vec::new() },
            deleted_bridges: Box::default(),
            recording_streams: SmallVec::new(),
            is_reserved_topic: false,
            is_sparkplug_birth: false,
            publish_rights: TopicPublishRights::ALL,
            group_queue_limits: Vec::new(),
            queues_offline_qos0: false,
            may_refuse_messages: false,
            has_bridge_receiver: false,
            may_be_bridged: false,
            remote_routes: None,
        })
    }

    #[test]
    fn each_route_is_remembered_until_routes_change() {
        let mut cache = RouteCache::default();
        let topics = ["a", "b", "c"];
        for (at, topic) in topics.iter().enumerate() {
            assert!(cache.get(topic.as_bytes()).is_none());
            cache.insert(&route(topic));
            assert_eq!(cache.routes.is_some(), at > 0, "one topic needs no table");
            assert!(
                topics[..=at]
                    .iter()
                    .all(|known| cache.get(known.as_bytes()).is_some_and(|route| &*route.topic == *known))
            );
        }
        cache.clear_if_outdated(1);
        assert!(topics.iter().all(|topic| cache.get(topic.as_bytes()).is_none()));
    }

    #[test]
    fn a_large_cache_is_kept_only_where_memory_allows() {
        for (topic, memory_watermark, is_kept) in [(10_000, u64::MAX, true), (10_000, 1 << 10, false), (10, 0, true)] {
            let mut cache = RouteCache::default();
            let topic = "t".repeat(topic);
            cache.insert(&route(&topic));
            cache.enforce_memory_budget(&Arc::default(), memory_watermark);
            assert_eq!(cache.get(topic.as_bytes()).is_some(), is_kept);
        }
    }

    #[test]
    fn a_full_cache_keeps_its_routes_until_many_others_were_offered() {
        let mut cache = RouteCache::default();
        let mut count_hits = |numbers: std::ops::Range<usize>| {
            let is_hit =
                |topic: &String| cache.get(topic.as_bytes()).ok_or_else(|| cache.insert(&route(topic))).is_ok();
            numbers.map(|number| format!("{number:032}")).filter(is_hit).count()
        };
        assert_eq!([count_hits(0..2_000), count_hits(0..2_000)], [0, MAX_CACHED_ROUTES]);
        assert!((0..20).any(|_| count_hits(5_000..5_500) == 500), "new topics never enter the cache");
    }

    #[test]
    fn long_topics_do_not_exceed_the_cache_limit() {
        let mut cache = RouteCache::default();
        for number in 0..MAX_CACHED_ROUTES {
            cache.insert(&route(&format!("{number}/{}", "t".repeat(60_000))));
            let held: usize = cache.routes.iter().flat_map(|all| all.iter()).map(|route| route.0.topic.len()).sum();
            assert!(held <= MAX_CACHED_TOPIC_BYTES as usize, "{held}");
        }
    }
}
