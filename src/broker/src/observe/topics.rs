//! Tracks the last publisher of each topic, and live traffic for the dashboard.
//!
//! The last publisher is always tracked: each message compares a timestamp, and writes at most once per millisecond.
//! Live traffic is collected only while an operator is viewing it, and is discarded soon afterwards.

use crate::core::names::shorten;
use crate::observe::births::{SparkplugBirths, is_sparkplug_birth_topic};
use crate::observe::topic_history::{MAX_PAYLOAD_BYTES, RecordedMessage, TopicHistory};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::{Message, QoS};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The number of slots in the table of last publishers. The table takes 3 MB if all slots are in use. If two topics map
/// to the same slot, the later message wins.
const LAST_PUBLISHER_SLOTS: usize = 1 << 17;
/// The number of slots that are allocated together, on first use.
const SLOTS_PER_CHUNK: usize = 512;
/// How many bytes of a live topic's last payload are stored.
const STORED_PAYLOAD_BYTES: usize = 1_024;
const PAYLOAD_PREVIEW_BYTES: usize = 256;
/// The maximum number of live topics.
const MAX_LIVE_TOPICS: usize = 16_384;
/// The number of locks over which the live topics are spread.
const LOCK_STRIPE_COUNT: usize = 16;
/// The maximum number of topics with a message history, per stripe.
const MAX_WATCHED_TOPICS_PER_STRIPE: usize = 4;
/// Live traffic is recorded for this many milliseconds after an operator's request. That outlasts a short visit to
/// another page or browser tab.
const TRACKING_DURATION_MS: u64 = 300_000;

/// The pseudo client ID of messages from the admin API. No connected client has an empty ID.
pub(crate) const API_CLIENT_ID: &str = "";
/// The pseudo client ID of wills. No connected client can have this ID, because MQTT strings must not contain U+0000
/// [MQTT-1.5.4-2].
pub(crate) const WILL_CLIENT_ID: &str = "\0";

/// The hashes of a topic and of the publisher's client ID, or 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TopicPublisherHashes {
    pub(crate) topic_hash: u64,
    pub(crate) client_id_hash: u64,
}

/// The publisher and time of a topic's last message. The fields are not written together atomically, so a concurrent
/// reader may mix two messages.
#[derive(Debug, Default)]
struct LastPublisherSlot {
    topic_hash: AtomicU64,
    client_id_hash: AtomicU64,
    published_at_ms: AtomicU64,
}

type SlotChunk = OnceLock<Box<[LastPublisherSlot]>>;

/// The live topics, by name.
type LiveTopics = HashMap<Arc<str>, LiveTopic>;

/// The topics that share one lock.
#[derive(Default)]
struct LiveTopicStripe {
    live_topics: LiveTopics,
    watched_histories: Vec<TopicHistory>,
}

/// The last publishers, live traffic and Sparkplug BIRTHs of all topics.
pub(crate) struct TopicActivity {
    hasher: foldhash::fast::RandomState,
    last_publisher_chunks: Box<[SlotChunk]>,
    is_tracking_traffic: AtomicBool,
    /// Whether live topics were evicted since tracking started.
    has_evicted_topics: AtomicBool,
    /// When an operator last requested live traffic.
    traffic_requested_at: Mutex<Tick>,
    live_topic_stripes: Box<[Mutex<LiveTopicStripe>]>,
    pub(crate) sparkplug_births: SparkplugBirths,
}

/// The fields of a message that live traffic shows.
pub(crate) struct MessageSample<'a> {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) payload: &'a [u8],
}

/// A topic that had traffic while tracking was on.
#[derive(Clone, Debug)]
pub(crate) struct LiveTopic {
    pub(crate) last_client_id: Arc<str>,
    pub(crate) last_message_at: Wall,
    pub(crate) first_message_at: Wall,
    pub(crate) message_count: u64,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) last_payload_bytes: usize,
    /// The beginning of the last payload.
    pub(crate) last_payload_start: Vec<u8>,
}

impl LiveTopic {
    /// Converts the last message to a history entry with the given, possibly truncated, payload.
    fn to_recorded_message(&self, payload: &[u8]) -> RecordedMessage {
        let Self { last_message_at: at, qos, retain, last_payload_bytes: bytes, .. } = *self;
        RecordedMessage {
            client_id: Arc::clone(&self.last_client_id),
            at,
            qos,
            retain,
            full_payload_bytes: bytes,
            payload: payload.into(),
        }
    }
}

impl Default for TopicActivity {
    fn default() -> Self {
        Self {
            hasher: foldhash::fast::RandomState::default(),
            last_publisher_chunks: (0..LAST_PUBLISHER_SLOTS / SLOTS_PER_CHUNK).map(|_| SlotChunk::new()).collect(),
            is_tracking_traffic: AtomicBool::new(false),
            has_evicted_topics: AtomicBool::new(false),
            traffic_requested_at: Mutex::new(Tick(0)),
            live_topic_stripes: (0..LOCK_STRIPE_COUNT).map(|_| Mutex::default()).collect(),
            sparkplug_births: SparkplugBirths::default(),
        }
    }
}

/// Maps a hash to a slot index.
fn slot_index(hash: u64) -> usize {
    usize::try_from(hash % LAST_PUBLISHER_SLOTS as u64).unwrap_or_default()
}

impl TopicActivity {
    /// The hash of a name; never 0.
    pub(crate) fn hash(&self, name: &str) -> u64 {
        self.hasher.hash_one(name).max(1)
    }

    /// Hashes a topic and the client ID of its publisher.
    pub(crate) fn hash_topic_and_publisher(&self, topic: &str, client: &str) -> TopicPublisherHashes {
        TopicPublisherHashes { topic_hash: self.hash(topic), client_id_hash: self.hash(client) }
    }

    /// Records the publisher of an accepted message.
    #[inline]
    pub(crate) fn record_publisher(&self, publisher: TopicPublisherHashes, now: Wall) {
        let index = slot_index(publisher.topic_hash);
        let chunk = self.last_publisher_chunks[index / SLOTS_PER_CHUNK]
            .get_or_init(|| (0..SLOTS_PER_CHUNK).map(|_| LastPublisherSlot::default()).collect());
        let slot = &chunk[index % SLOTS_PER_CHUNK];
        // Write at most once per millisecond and topic, so that most messages avoid writing to shared memory.
        if slot.published_at_ms.load(Ordering::Relaxed) != now.0 {
            slot.topic_hash.store(publisher.topic_hash, Ordering::Relaxed);
            slot.client_id_hash.store(publisher.client_id_hash, Ordering::Relaxed);
            slot.published_at_ms.store(now.0, Ordering::Relaxed);
        }
    }

    /// Records an accepted message that did not come from a client connection.
    pub(crate) fn record_internal_message(&self, message: &Message, client_id: &str, now: Wall) {
        self.record_publisher(self.hash_topic_and_publisher(message.topic(), client_id), now);
        if is_sparkplug_birth_topic(message.topic()) {
            self.sparkplug_births.record(&message.topic().into(), message.payload(), now);
        }
        if self.is_tracking_traffic() {
            let sample = MessageSample { qos: message.qos, retain: message.retain, payload: message.payload() };
            self.record_traffic((&message.topic().into(), &client_id.into()), &sample, now);
        }
    }

    /// The hash of the client that published last on `topic`, and when, if that is still known.
    pub(crate) fn last_publisher(&self, topic: &str) -> Option<(u64, Wall)> {
        let hash = self.hash(topic);
        let slot = self.last_publisher_chunks[slot_index(hash) / SLOTS_PER_CHUNK]
            .get()?
            .get(slot_index(hash) % SLOTS_PER_CHUNK)?;
        let is_same = slot.topic_hash.load(Ordering::Relaxed) == hash;
        is_same
            .then(|| (slot.client_id_hash.load(Ordering::Relaxed), Wall(slot.published_at_ms.load(Ordering::Relaxed))))
    }

    /// Whether live traffic is being tracked.
    #[inline]
    pub(crate) fn is_tracking_traffic(&self) -> bool {
        self.is_tracking_traffic.load(Ordering::Relaxed)
    }

    /// Starts or extends the tracking of live traffic.
    pub(crate) fn start_tracking(&self, now: Tick) {
        *self.traffic_requested_at.lock() = now;
        self.is_tracking_traffic.store(true, Ordering::Relaxed);
    }

    /// Starts or continues recording the messages on `topic` for a limited time. Returns the recorded messages after
    /// the sequence number `after`.
    pub(crate) fn watch(&self, topic: &str, after: u64, now: Tick) -> Vec<(u64, RecordedMessage)> {
        self.start_tracking(now);
        let topic = &*shorten(topic);
        let LiveTopicStripe { live_topics, watched_histories: watched } = &mut *self.stripe_for_topic(topic).lock();
        let known = watched.extract_if(.., |history| *history.topic == *topic).next();
        let mut history = known.unwrap_or_else(|| {
            let mut history = TopicHistory::new(topic, now);
            // The dashboard's topic tree has already shown the last message, so start the history with it.
            live_topics
                .get(topic)
                .into_iter()
                .for_each(|live| history.push(live.to_recorded_message(&live.last_payload_start)));
            history
        });
        history.requested_at = now;
        let messages = history.messages_after(after);
        watched.insert(0, history);
        watched.truncate(MAX_WATCHED_TOPICS_PER_STRIPE);
        messages
    }

    /// Returns how many milliseconds a watched topic has been recorded. Also returns the sequence number and time of
    /// the last message that was evicted from its history.
    pub(crate) fn history_coverage(&self, topic: &str, now: Tick) -> Option<(u64, Option<(u64, Wall)>)> {
        let topic = &*shorten(topic);
        let stripe = self.stripe_for_topic(topic).lock();
        let history = stripe.watched_histories.iter().find(|history| *history.topic == *topic)?;
        Some((now.since(history.started_at), history.last_evicted_message))
    }

    /// Discards the traffic that no operator has requested recently.
    pub(crate) fn discard_unrequested_traffic(&self, now: Tick) {
        if !self.is_tracking_traffic() {
            return;
        }
        if now.since(*self.traffic_requested_at.lock()) > TRACKING_DURATION_MS {
            self.is_tracking_traffic.store(false, Ordering::Relaxed);
            self.has_evicted_topics.store(false, Ordering::Relaxed);
            return self.live_topic_stripes.iter().for_each(|stripe| *stripe.lock() = LiveTopicStripe::default());
        }
        for stripe in &self.live_topic_stripes {
            stripe.lock().watched_histories.retain(|history| now.since(history.requested_at) <= TRACKING_DURATION_MS);
        }
    }

    fn stripe_for_topic(&self, topic: &str) -> &Mutex<LiveTopicStripe> {
        &self.live_topic_stripes[usize::try_from(self.hash(topic) >> 32).unwrap_or_default() % LOCK_STRIPE_COUNT]
    }

    /// Records a message for the operators who are watching.
    pub(crate) fn record_traffic(
        &self,
        (topic, client): (&Arc<str>, &Arc<str>),
        sample: &MessageSample<'_>,
        now: Wall,
    ) {
        let (topic, client) = (&*shorten_name_if_long(topic), &*shorten_name_if_long(client));
        let LiveTopicStripe { live_topics, watched_histories: watched } = &mut *self.stripe_for_topic(topic).lock();
        if live_topics.len() >= MAX_LIVE_TOPICS / LOCK_STRIPE_COUNT && !live_topics.contains_key(topic) {
            evict_older_half(live_topics);
            self.has_evicted_topics.store(true, Ordering::Relaxed);
        }
        let live = live_topics.entry(Arc::clone(topic)).or_insert_with(|| LiveTopic {
            last_client_id: Arc::clone(client),
            last_message_at: now,
            first_message_at: now,
            message_count: 0,
            qos: sample.qos,
            retain: false,
            last_payload_bytes: 0,
            last_payload_start: Vec::new(),
        });
        if !Arc::ptr_eq(&live.last_client_id, client) {
            live.last_client_id = Arc::clone(client);
        }
        (live.last_message_at, live.qos, live.retain) = (now, sample.qos, sample.retain);
        live.last_payload_bytes = sample.payload.len();
        live.message_count += 1;
        live.last_payload_start.clear();
        live.last_payload_start.extend_from_slice(&sample.payload[..sample.payload.len().min(STORED_PAYLOAD_BYTES)]);
        if let Some(history) = watched.iter_mut().find(|history| *history.topic == **topic) {
            history.push(live.to_recorded_message(&sample.payload[..sample.payload.len().min(MAX_PAYLOAD_BYTES)]));
        }
    }

    /// Whether live topics were evicted because there were too many.
    pub(crate) fn has_evicted_topics(&self) -> bool {
        self.has_evicted_topics.load(Ordering::Relaxed)
    }

    /// Visits each live topic.
    pub(crate) fn for_each_live_topic(&self, mut visit: impl FnMut(&str, &LiveTopic)) {
        for stripe in &self.live_topic_stripes {
            stripe.lock().live_topics.iter().for_each(|(topic, live)| visit(topic, live));
        }
    }
}

/// Shortens a name that is too long to store. Any other name is returned without a copy.
fn shorten_name_if_long(name: &Arc<str>) -> Cow<'_, Arc<str>> {
    match shorten(name) {
        Cow::Borrowed(_) => Cow::Borrowed(name),
        Cow::Owned(cut) => Cow::Owned(cut.into()),
    }
}

/// Evicts the least recently active half of the topics. Evicting in bulk amortizes the cost.
#[cold]
fn evict_older_half(live_topics: &mut LiveTopics) {
    let mut times: Vec<Wall> = live_topics.values().map(|live| live.last_message_at).collect();
    let half = times.len() / 2;
    let (older, median, _) = times.select_nth_unstable(half);
    let median = *median;
    // Many topics may share the median timestamp.
    let mut ties_to_evict = older.iter().filter(|at| **at == median).count();
    live_topics.retain(|_, live| {
        let is_evicted = live.last_message_at == median && ties_to_evict > 0;
        ties_to_evict -= usize::from(is_evicted);
        live.last_message_at >= median && !is_evicted
    });
}

/// The start of the last payload, if it is text.
pub(crate) fn payload_preview(live: &LiveTopic) -> Option<String> {
    payload_as_text(
        &live.last_payload_start[..live.last_payload_start.len().min(PAYLOAD_PREVIEW_BYTES)],
        live.last_payload_bytes <= PAYLOAD_PREVIEW_BYTES,
    )
}

/// Returns the child of `under` that contains `topic`, as a full path, and whether that child is the topic itself.
pub(crate) fn child_level_containing<'t>(under: Option<&str>, topic: &'t str) -> Option<(&'t str, bool)> {
    let rest = match under {
        None => topic,
        Some(under) => topic.strip_prefix(under)?.strip_prefix('/')?,
    };
    let begin = topic.len() - rest.len();
    match rest.find('/') {
        Some(end) => Some((&topic[..begin + end], false)),
        None => Some((topic, true)),
    }
}

/// Decodes the start of a payload as UTF-8, if possible. A character split by truncation is omitted.
pub(crate) fn payload_as_text(payload: &[u8], is_whole: bool) -> Option<String> {
    match std::str::from_utf8(payload) {
        Ok(text) => Some(text.to_owned()),
        Err(error) if error.error_len().is_none() && !is_whole => {
            std::str::from_utf8(&payload[..error.valid_up_to()]).ok().map(str::to_owned)
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_publisher_is_recorded() {
        let topics = TopicActivity::default();
        assert_eq!(topics.last_publisher("a/b"), None);
        for (client, now) in [("one", 1), ("two", 2), ("three", 2)] {
            topics.record_publisher(topics.hash_topic_and_publisher("a/b", client), Wall(now));
        }
        topics.record_publisher(topics.hash_topic_and_publisher("a/c", "four"), Wall(9));
        // Within one millisecond, the first publisher is kept.
        assert_eq!(topics.last_publisher("a/b"), Some((topics.hash("two"), Wall(2))));
        assert_eq!(topics.last_publisher("a"), None);
    }

    #[test]
    fn tracking_stops_without_requests() {
        let topics = TopicActivity::default();
        let client = Arc::from("c");
        let sample = MessageSample { qos: QoS::AtMostOnce, retain: false, payload: b"x" };
        topics.start_tracking(Tick(1_000));
        for number in 0..3 {
            topics.record_traffic((&Arc::from("a/b"), &client), &sample, Wall(number));
        }
        let count = |topics: &TopicActivity| {
            let mut count = 0;
            topics.for_each_live_topic(|_, live| count += live.message_count);
            count
        };
        topics.discard_unrequested_traffic(Tick(1_000 + TRACKING_DURATION_MS));
        assert_eq!((topics.is_tracking_traffic(), count(&topics)), (true, 3));
        topics.discard_unrequested_traffic(Tick(1_001 + TRACKING_DURATION_MS));
        assert_eq!((topics.is_tracking_traffic(), count(&topics)), (false, 0));
    }

    #[test]
    fn a_history_is_recorded_only_while_its_topic_is_watched() {
        let topics = TopicActivity::default();
        let publish = |payload: &str, now| {
            let sample = MessageSample { qos: QoS::AtMostOnce, retain: false, payload: payload.as_bytes() };
            topics.record_traffic((&"a/b".into(), &"c".into()), &sample, Wall(now));
        };
        let watch = |now| -> Vec<u8> {
            topics.watch("a/b", 0, Tick(now)).iter().map(|(_, recorded)| recorded.payload[0]).collect()
        };
        topics.start_tracking(Tick(0));
        ["1", "2"].iter().for_each(|payload| publish(payload, 1));
        assert_eq!(watch(0), b"2");
        ["3", "4"].iter().for_each(|payload| publish(payload, 2));
        assert_eq!(watch(1), b"234");
        topics.start_tracking(Tick(TRACKING_DURATION_MS));
        topics.discard_unrequested_traffic(Tick(TRACKING_DURATION_MS + 2));
        ["5", "6"].iter().for_each(|payload| publish(payload, 3));
        assert_eq!(watch(TRACKING_DURATION_MS + 3), b"6");
    }

    #[test]
    fn active_topics_evict_the_least_recently_active() {
        let topics = TopicActivity::default();
        let long = Arc::from("x".repeat(60_000));
        let sample = MessageSample { qos: QoS::AtMostOnce, retain: false, payload: b"x" };
        let record_traffic = |topic: &str, now| topics.record_traffic((&topic.into(), &"c".into()), &sample, Wall(now));
        for number in 0..3 * MAX_LIVE_TOPICS {
            record_traffic(&format!("once/{number}"), 1);
            record_traffic("hall/temp", 2);
        }
        topics.record_traffic((&long, &long), &sample, Wall(3));
        let (mut count, mut hall, mut longest) = (0, 0, 0);
        topics.for_each_live_topic(|topic, live| {
            count += 1;
            hall += if topic == "hall/temp" { live.message_count } else { 0 };
            longest = longest.max(topic.len()).max(live.last_client_id.len());
        });
        assert!(topics.has_evicted_topics() && (MAX_LIVE_TOPICS / 2..=MAX_LIVE_TOPICS).contains(&count), "{count}");
        assert!(hall == 3 * MAX_LIVE_TOPICS as u64 && (100..=256).contains(&longest), "{hall} {longest}");
    }

    #[test]
    fn level_below_returns_the_child_containing_the_topic() {
        assert_eq!(child_level_containing(None, "a/b/c"), Some(("a", false)));
        assert_eq!(child_level_containing(Some("a"), "a/b/c"), Some(("a/b", false)));
        assert_eq!(child_level_containing(Some("a/b"), "a/b/c"), Some(("a/b/c", true)));
        assert_eq!(child_level_containing(Some("a/b/c"), "a/b/c"), None);
        assert_eq!(child_level_containing(Some("a"), "ab/c"), None);
        assert_eq!(child_level_containing(None, "/x"), Some(("", false)));
        assert_eq!(child_level_containing(Some(""), "/x"), Some(("/x", true)));
    }
}
