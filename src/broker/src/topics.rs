//! Tracks the last publisher of each topic, and live traffic for the dashboard.
//!
//! The last publisher is always tracked: each message compares a timestamp, and writes at most once per millisecond.
//! Live traffic is collected only while an operator is viewing it, and is discarded soon afterwards.

use crate::births::{Births, is_birth};
use crate::names::shorten;
use crate::topic_history::{MAX_PAYLOAD_BYTES, RecordedMessage, TopicHistory};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::{Message, QoS};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The size of the table of last publishers: 3 MB if all slots are in use. On a collision, the later message wins.
const LAST_PUBLISHER_SLOTS: usize = 1 << 17;
/// The number of slots that are allocated together, on first use.
const SLOTS_PER_CHUNK: usize = 512;
/// How many bytes of a live topic's last payload are stored, and how many are shown in lists.
const STORED_PAYLOAD_BYTES: usize = 1_024;
const PREVIEW_BYTES: usize = 256;
/// The maximum number of live topics.
const MAX_LIVE_TOPICS: usize = 16_384;
/// The number of locks over which the live topics are spread.
const LOCK_STRIPES: usize = 16;
/// The maximum number of topics with a message history, per stripe.
const MAX_WATCHED_TOPICS_PER_STRIPE: usize = 4;
/// Recording continues for this many milliseconds after a request. It outlasts a visit to another page or browser tab.
const TRACKING_DURATION_MS: u64 = 300_000;

/// Pseudo client IDs for messages from the API and for wills. No connected client can have them [MQTT-1.5.4-2].
pub(crate) const API_CLIENT_ID: &str = "";
pub(crate) const WILL_CLIENT_ID: &str = "\0";

/// The hashes of a topic and of the publisher's client ID, or 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Publisher {
    pub(crate) topic: u64,
    pub(crate) client: u64,
}

/// The last message of a topic. The fields are not written atomically, so a concurrent reader may mix two messages.
#[derive(Debug, Default)]
struct Slot {
    topic: AtomicU64,
    client: AtomicU64,
    at: AtomicU64,
}

type Chunk = OnceLock<Box<[Slot]>>;

/// The live topics, by name.
type LiveTopics = HashMap<Arc<str>, LiveTopic>;

/// The topics that share one lock.
#[derive(Default)]
struct Stripe {
    live_topics: LiveTopics,
    watched: Vec<TopicHistory>,
}

/// The last publishers, live traffic and Sparkplug BIRTHs of all topics.
pub(crate) struct Topics {
    hasher: foldhash::fast::RandomState,
    chunks: Box<[Chunk]>,
    is_tracking: AtomicBool,
    /// Whether live topics were evicted since tracking started.
    has_evicted: AtomicBool,
    /// When an operator last requested live traffic.
    requested_at: Mutex<Tick>,
    stripes: Box<[Mutex<Stripe>]>,
    pub(crate) births: Births,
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
    pub(crate) client: Arc<str>,
    pub(crate) at: Wall,
    pub(crate) since: Wall,
    pub(crate) messages: u64,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) bytes: usize,
    /// The beginning of the last payload.
    pub(crate) payload: Vec<u8>,
}

impl LiveTopic {
    /// Converts the last message to a history entry with the given, possibly truncated, payload.
    fn to_recorded_message(&self, payload: &[u8]) -> RecordedMessage {
        let Self { at, qos, retain, bytes, .. } = *self;
        RecordedMessage { client: Arc::clone(&self.client), at, qos, retain, bytes, payload: payload.into() }
    }
}

impl Default for Topics {
    fn default() -> Self {
        Self {
            hasher: foldhash::fast::RandomState::default(),
            chunks: (0..LAST_PUBLISHER_SLOTS / SLOTS_PER_CHUNK).map(|_| Chunk::new()).collect(),
            is_tracking: AtomicBool::new(false),
            has_evicted: AtomicBool::new(false),
            requested_at: Mutex::new(Tick(0)),
            stripes: (0..LOCK_STRIPES).map(|_| Mutex::default()).collect(),
            births: Births::default(),
        }
    }
}

/// Maps a hash to a slot index.
fn slot_index(hash: u64) -> usize {
    usize::try_from(hash % LAST_PUBLISHER_SLOTS as u64).unwrap_or_default()
}

impl Topics {
    /// The hash of a name; never 0.
    pub(crate) fn hash(&self, name: &str) -> u64 {
        self.hasher.hash_one(name).max(1)
    }

    /// Hashes a topic and the client ID of its publisher.
    pub(crate) fn publisher(&self, topic: &str, client: &str) -> Publisher {
        Publisher { topic: self.hash(topic), client: self.hash(client) }
    }

    /// Records the publisher of an accepted message.
    #[inline]
    pub(crate) fn record_publisher(&self, publisher: Publisher, now: Wall) {
        let index = slot_index(publisher.topic);
        let chunk = self.chunks[index / SLOTS_PER_CHUNK]
            .get_or_init(|| (0..SLOTS_PER_CHUNK).map(|_| Slot::default()).collect());
        let slot = &chunk[index % SLOTS_PER_CHUNK];
        // Write at most once per millisecond and topic, so that most messages avoid writing to shared memory.
        if slot.at.load(Ordering::Relaxed) != now.0 {
            slot.topic.store(publisher.topic, Ordering::Relaxed);
            slot.client.store(publisher.client, Ordering::Relaxed);
            slot.at.store(now.0, Ordering::Relaxed);
        }
    }

    /// Records an accepted message that did not come from a client connection.
    pub(crate) fn record_internal(&self, message: &Message, client_id: &str, now: Wall) {
        self.record_publisher(self.publisher(message.topic(), client_id), now);
        if is_birth(message.topic()) {
            self.births.record(&message.topic().into(), message.payload(), now);
        }
        if self.is_tracking() {
            let sample = MessageSample { qos: message.qos, retain: message.retain, payload: message.payload() };
            self.record_traffic((&message.topic().into(), &client_id.into()), &sample, now);
        }
    }

    /// The hash of the client that published last on `topic`, and when, if that is still known.
    pub(crate) fn last_publisher(&self, topic: &str) -> Option<(u64, Wall)> {
        let hash = self.hash(topic);
        let slot = self.chunks[slot_index(hash) / SLOTS_PER_CHUNK].get()?.get(slot_index(hash) % SLOTS_PER_CHUNK)?;
        let is_same = slot.topic.load(Ordering::Relaxed) == hash;
        is_same.then(|| (slot.client.load(Ordering::Relaxed), Wall(slot.at.load(Ordering::Relaxed))))
    }

    /// Whether live traffic is being tracked.
    #[inline]
    pub(crate) fn is_tracking(&self) -> bool {
        self.is_tracking.load(Ordering::Relaxed)
    }

    /// Starts or extends the tracking of live traffic.
    pub(crate) fn start_tracking(&self, now: Tick) {
        *self.requested_at.lock() = now;
        self.is_tracking.store(true, Ordering::Relaxed);
    }

    /// Records the messages on `topic` for a while. Returns those after the sequence number `after`.
    pub(crate) fn watch(&self, topic: &str, after: u64, now: Tick) -> Vec<(u64, RecordedMessage)> {
        self.start_tracking(now);
        let topic = &*shorten(topic);
        let Stripe { live_topics, watched } = &mut *self.stripe(topic).lock();
        let known = watched.extract_if(.., |history| *history.topic == *topic).next();
        let mut history = known.unwrap_or_else(|| {
            let mut history = TopicHistory::new(topic, now);
            // The dashboard's topic tree has already shown the last message, so start the history with it.
            live_topics.get(topic).into_iter().for_each(|live| history.push(live.to_recorded_message(&live.payload)));
            history
        });
        history.requested_at = now;
        let messages = history.after(after);
        watched.insert(0, history);
        watched.truncate(MAX_WATCHED_TOPICS_PER_STRIPE);
        messages
    }

    /// For how many milliseconds a watched topic has been recorded, and the sequence number and time of the last
    /// message that was evicted.
    pub(crate) fn history_coverage(&self, topic: &str, now: Tick) -> Option<(u64, Option<(u64, Wall)>)> {
        let topic = &*shorten(topic);
        let stripe = self.stripe(topic).lock();
        let history = stripe.watched.iter().find(|history| *history.topic == *topic)?;
        Some((now.since(history.started), history.last_evicted))
    }

    /// Discards the traffic that no operator has requested recently.
    pub(crate) fn discard_idle(&self, now: Tick) {
        if !self.is_tracking() {
            return;
        }
        if now.since(*self.requested_at.lock()) > TRACKING_DURATION_MS {
            self.is_tracking.store(false, Ordering::Relaxed);
            self.has_evicted.store(false, Ordering::Relaxed);
            return self.stripes.iter().for_each(|stripe| *stripe.lock() = Stripe::default());
        }
        for stripe in &self.stripes {
            stripe.lock().watched.retain(|history| now.since(history.requested_at) <= TRACKING_DURATION_MS);
        }
    }

    fn stripe(&self, topic: &str) -> &Mutex<Stripe> {
        &self.stripes[usize::try_from(self.hash(topic) >> 32).unwrap_or_default() % LOCK_STRIPES]
    }

    /// Records a message for the operators who are watching.
    pub(crate) fn record_traffic(
        &self,
        (topic, client): (&Arc<str>, &Arc<str>),
        sample: &MessageSample<'_>,
        now: Wall,
    ) {
        let (topic, client) = (&*shorten_arc(topic), &*shorten_arc(client));
        let Stripe { live_topics, watched } = &mut *self.stripe(topic).lock();
        if live_topics.len() >= MAX_LIVE_TOPICS / LOCK_STRIPES && !live_topics.contains_key(topic) {
            evict_older_half(live_topics);
            self.has_evicted.store(true, Ordering::Relaxed);
        }
        let live = live_topics.entry(Arc::clone(topic)).or_insert_with(|| LiveTopic {
            client: Arc::clone(client),
            at: now,
            since: now,
            messages: 0,
            qos: sample.qos,
            retain: false,
            bytes: 0,
            payload: Vec::new(),
        });
        if !Arc::ptr_eq(&live.client, client) {
            live.client = Arc::clone(client);
        }
        (live.at, live.qos, live.retain) = (now, sample.qos, sample.retain);
        live.bytes = sample.payload.len();
        live.messages += 1;
        live.payload.clear();
        live.payload.extend_from_slice(&sample.payload[..sample.payload.len().min(STORED_PAYLOAD_BYTES)]);
        if let Some(history) = watched.iter_mut().find(|history| *history.topic == **topic) {
            history.push(live.to_recorded_message(&sample.payload[..sample.payload.len().min(MAX_PAYLOAD_BYTES)]));
        }
    }

    /// Whether live topics were evicted because there were too many.
    pub(crate) fn has_evicted(&self) -> bool {
        self.has_evicted.load(Ordering::Relaxed)
    }

    /// Visits each live topic.
    pub(crate) fn for_each_live_topic(&self, mut visit: impl FnMut(&str, &LiveTopic)) {
        for stripe in &self.stripes {
            stripe.lock().live_topics.iter().for_each(|(topic, live)| visit(topic, live));
        }
    }
}

/// Shortens a long name, and borrows any other.
fn shorten_arc(name: &Arc<str>) -> Cow<'_, Arc<str>> {
    match shorten(name) {
        Cow::Borrowed(_) => Cow::Borrowed(name),
        Cow::Owned(cut) => Cow::Owned(cut.into()),
    }
}

/// Evicts the least recently active half of the topics. Evicting in bulk amortizes the cost.
#[cold]
fn evict_older_half(live_topics: &mut LiveTopics) {
    let mut times: Vec<Wall> = live_topics.values().map(|live| live.at).collect();
    let half = times.len() / 2;
    let (older, median, _) = times.select_nth_unstable(half);
    let median = *median;
    // Many topics may share the median timestamp.
    let mut ties_to_evict = older.iter().filter(|at| **at == median).count();
    live_topics.retain(|_, live| {
        let is_evicted = live.at == median && ties_to_evict > 0;
        ties_to_evict -= usize::from(is_evicted);
        live.at >= median && !is_evicted
    });
}

/// The start of the last payload, if it is text.
pub(crate) fn preview(live: &LiveTopic) -> Option<String> {
    text_of(&live.payload[..live.payload.len().min(PREVIEW_BYTES)], live.bytes <= PREVIEW_BYTES)
}

/// Returns the child of `under` that contains `topic`, as a full path, and whether that child is the topic itself.
pub(crate) fn level_below<'t>(under: Option<&str>, topic: &'t str) -> Option<(&'t str, bool)> {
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
pub(crate) fn text_of(payload: &[u8], is_whole: bool) -> Option<String> {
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
        let topics = Topics::default();
        assert_eq!(topics.last_publisher("a/b"), None);
        for (client, now) in [("one", 1), ("two", 2), ("three", 2)] {
            topics.record_publisher(topics.publisher("a/b", client), Wall(now));
        }
        topics.record_publisher(topics.publisher("a/c", "four"), Wall(9));
        // Within one millisecond, the first publisher is kept.
        assert_eq!(topics.last_publisher("a/b"), Some((topics.hash("two"), Wall(2))));
        assert_eq!(topics.last_publisher("a"), None);
    }

    #[test]
    fn tracking_stops_without_requests() {
        let topics = Topics::default();
        let client = Arc::from("c");
        let sample = MessageSample { qos: QoS::AtMostOnce, retain: false, payload: b"x" };
        topics.start_tracking(Tick(1_000));
        for number in 0..3 {
            topics.record_traffic((&Arc::from("a/b"), &client), &sample, Wall(number));
        }
        let count = |topics: &Topics| {
            let mut count = 0;
            topics.for_each_live_topic(|_, live| count += live.messages);
            count
        };
        topics.discard_idle(Tick(1_000 + TRACKING_DURATION_MS));
        assert_eq!((topics.is_tracking(), count(&topics)), (true, 3));
        topics.discard_idle(Tick(1_001 + TRACKING_DURATION_MS));
        assert_eq!((topics.is_tracking(), count(&topics)), (false, 0));
    }

    #[test]
    fn a_history_is_recorded_only_while_its_topic_is_watched() {
        let topics = Topics::default();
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
        topics.discard_idle(Tick(TRACKING_DURATION_MS + 2));
        ["5", "6"].iter().for_each(|payload| publish(payload, 3));
        assert_eq!(watch(TRACKING_DURATION_MS + 3), b"6");
    }

    #[test]
    fn active_topics_evict_the_least_recently_active() {
        let topics = Topics::default();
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
            hall += if topic == "hall/temp" { live.messages } else { 0 };
            longest = longest.max(topic.len()).max(live.client.len());
        });
        assert!(topics.has_evicted() && (MAX_LIVE_TOPICS / 2..=MAX_LIVE_TOPICS).contains(&count), "{count}");
        assert!(hall == 3 * MAX_LIVE_TOPICS as u64 && (100..=256).contains(&longest), "{hall} {longest}");
    }

    #[test]
    fn level_below_returns_the_child_containing_the_topic() {
        assert_eq!(level_below(None, "a/b/c"), Some(("a", false)));
        assert_eq!(level_below(Some("a"), "a/b/c"), Some(("a/b", false)));
        assert_eq!(level_below(Some("a/b"), "a/b/c"), Some(("a/b/c", true)));
        assert_eq!(level_below(Some("a/b/c"), "a/b/c"), None);
        assert_eq!(level_below(Some("a"), "ab/c"), None);
        assert_eq!(level_below(None, "/x"), Some(("", false)));
        assert_eq!(level_below(Some(""), "/x"), Some(("/x", true)));
    }
}
