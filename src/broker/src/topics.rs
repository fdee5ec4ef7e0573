//! Tracks the last publisher of each topic, and live traffic for the dashboard.
//!
//! The last publisher is always tracked: each message compares a timestamp, and writes at most once per millisecond.
//! Live traffic is collected only while an operator is viewing it, and is discarded soon afterwards.

use crate::births::{Births, is_birth};
use crate::names::short;
use crate::topic_history::{MAX_PAYLOAD, Recorded, TopicHistory};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::{Message, QoS};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The size of the table of last publishers: 3 MB if all slots are in use. On a collision, the later message wins.
const PLACES: usize = 1 << 17;
/// The number of slots that are allocated together, on first use.
const PART: usize = 512;
/// How many bytes of a live topic's last payload are stored, and how many are shown in lists.
const KEPT_BYTES: usize = 1_024;
const PREVIEW_BYTES: usize = 256;
/// The maximum number of live topics.
const MAX_FOLLOWED: usize = 16_384;
/// The number of locks over which the live topics are spread.
const SHARES: usize = 16;
/// The maximum number of topics with a message history, per stripe.
const MAX_WATCHED: usize = 4;
/// Recording continues for this many milliseconds after a request. It outlasts a visit to another page or browser tab.
const FOLLOWED_MS: u64 = 300_000;

/// Pseudo client IDs for messages from the API and for wills. No connected client can have them [MQTT-1.5.4-2].
pub(crate) const BY_API: &str = "";
pub(crate) const BY_WILL: &str = "\0";

/// The hashes of a topic and of the publisher's client ID, or 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Publisher {
    pub(crate) topic: u64,
    pub(crate) client: u64,
}

/// The last message of a topic. The fields are not written atomically, so a concurrent reader may mix two messages.
#[derive(Debug, Default)]
struct Place {
    topic: AtomicU64,
    client: AtomicU64,
    at: AtomicU64,
}

type Part = OnceLock<Box<[Place]>>;

/// The live topics, by name.
type Followed = HashMap<Arc<str>, Moving>;

/// The topics that share one lock.
#[derive(Default)]
struct Share {
    followed: Followed,
    watched: Vec<TopicHistory>,
}

/// The last publishers, live traffic and Sparkplug BIRTHs of all topics.
pub(crate) struct Topics {
    hasher: foldhash::fast::RandomState,
    parts: Box<[Part]>,
    is_followed: AtomicBool,
    /// Whether live topics were evicted since tracking started.
    has_forgotten: AtomicBool,
    /// When an operator last requested live traffic.
    asked: Mutex<Tick>,
    shares: Box<[Mutex<Share>]>,
    pub(crate) births: Births,
}

/// The fields of a message that live traffic shows.
pub(crate) struct Seen<'a> {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) payload: &'a [u8],
}

/// A topic that had traffic while tracking was on.
#[derive(Clone, Debug)]
pub(crate) struct Moving {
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

impl Moving {
    /// Converts the last message to a history entry with the given, possibly truncated, payload.
    fn recorded(&self, payload: &[u8]) -> Recorded {
        let Self { at, qos, retain, bytes, .. } = *self;
        Recorded { client: Arc::clone(&self.client), at, qos, retain, bytes, payload: payload.into() }
    }
}

impl Default for Topics {
    fn default() -> Self {
        Self {
            hasher: foldhash::fast::RandomState::default(),
            parts: (0..PLACES / PART).map(|_| Part::new()).collect(),
            is_followed: AtomicBool::new(false),
            has_forgotten: AtomicBool::new(false),
            asked: Mutex::new(Tick(0)),
            shares: (0..SHARES).map(|_| Mutex::default()).collect(),
            births: Births::default(),
        }
    }
}

/// Maps a hash to a slot index.
fn index(hash: u64) -> usize {
    usize::try_from(hash % PLACES as u64).unwrap_or_default()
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
    pub(crate) fn published(&self, publisher: Publisher, now: Wall) {
        let index = index(publisher.topic);
        let part = self.parts[index / PART].get_or_init(|| (0..PART).map(|_| Place::default()).collect());
        let place = &part[index % PART];
        // Most messages share their millisecond with another one, and so avoid writing to shared memory.
        if place.at.load(Ordering::Relaxed) != now.0 {
            place.topic.store(publisher.topic, Ordering::Relaxed);
            place.client.store(publisher.client, Ordering::Relaxed);
            place.at.store(now.0, Ordering::Relaxed);
        }
    }

    /// Records an accepted message that did not come from a client connection.
    pub(crate) fn published_inside(&self, message: &Message, by: &str, now: Wall) {
        self.published(self.publisher(message.topic(), by), now);
        if is_birth(message.topic()) {
            self.births.record(&message.topic().into(), message.payload(), now);
        }
        if self.is_followed() {
            let seen = Seen { qos: message.qos, retain: message.retain, payload: message.payload() };
            self.moved((&message.topic().into(), &by.into()), &seen, now);
        }
    }

    /// The hash of the client that published last on `topic`, and when, if that is still known.
    pub(crate) fn last(&self, topic: &str) -> Option<(u64, Wall)> {
        let hash = self.hash(topic);
        let place = self.parts[index(hash) / PART].get()?.get(index(hash) % PART)?;
        let is_same = place.topic.load(Ordering::Relaxed) == hash;
        is_same.then(|| (place.client.load(Ordering::Relaxed), Wall(place.at.load(Ordering::Relaxed))))
    }

    /// Whether live traffic is being tracked.
    #[inline]
    pub(crate) fn is_followed(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed)
    }

    /// Starts or extends the tracking of live traffic.
    pub(crate) fn follow(&self, now: Tick) {
        *self.asked.lock() = now;
        self.is_followed.store(true, Ordering::Relaxed);
    }

    /// Records the messages on `topic` for a while. Returns those after the sequence number `after`.
    pub(crate) fn watch(&self, topic: &str, after: u64, now: Tick) -> Vec<(u64, Recorded)> {
        self.follow(now);
        let topic = &*short(topic);
        let Share { followed, watched } = &mut *self.share(topic).lock();
        let known = watched.extract_if(.., |history| *history.topic == *topic).next();
        let mut history = known.unwrap_or_else(|| {
            let mut history = TopicHistory::new(topic, now);
            // The tree has shown this message, so the topic's page starts with it.
            followed.get(topic).into_iter().for_each(|moving| history.push(moving.recorded(&moving.payload)));
            history
        });
        history.asked = now;
        let messages = history.after(after);
        watched.insert(0, history);
        watched.truncate(MAX_WATCHED);
        messages
    }

    /// For how many milliseconds a watched topic has been recorded, and the sequence number and time of the last
    /// message that was evicted.
    pub(crate) fn coverage(&self, topic: &str, now: Tick) -> Option<(u64, Option<(u64, Wall)>)> {
        let topic = &*short(topic);
        let share = self.share(topic).lock();
        let history = share.watched.iter().find(|history| *history.topic == *topic)?;
        Some((now.since(history.started), history.last_evicted))
    }

    /// Discards the traffic that no operator has requested recently.
    pub(crate) fn rest(&self, now: Tick) {
        if !self.is_followed() {
            return;
        }
        if now.since(*self.asked.lock()) > FOLLOWED_MS {
            self.is_followed.store(false, Ordering::Relaxed);
            self.has_forgotten.store(false, Ordering::Relaxed);
            return self.shares.iter().for_each(|share| *share.lock() = Share::default());
        }
        for share in &self.shares {
            share.lock().watched.retain(|history| now.since(history.asked) <= FOLLOWED_MS);
        }
    }

    fn share(&self, topic: &str) -> &Mutex<Share> {
        &self.shares[usize::try_from(self.hash(topic) >> 32).unwrap_or_default() % SHARES]
    }

    /// Records a message for the operators who are watching.
    pub(crate) fn moved(&self, (topic, client): (&Arc<str>, &Arc<str>), seen: &Seen<'_>, now: Wall) {
        let (topic, client) = (&*kept(topic), &*kept(client));
        let Share { followed, watched } = &mut *self.share(topic).lock();
        if followed.len() >= MAX_FOLLOWED / SHARES && !followed.contains_key(topic) {
            forget_older_half(followed);
            self.has_forgotten.store(true, Ordering::Relaxed);
        }
        let moving = followed.entry(Arc::clone(topic)).or_insert_with(|| Moving {
            client: Arc::clone(client),
            at: now,
            since: now,
            messages: 0,
            qos: seen.qos,
            retain: false,
            bytes: 0,
            payload: Vec::new(),
        });
        if !Arc::ptr_eq(&moving.client, client) {
            moving.client = Arc::clone(client);
        }
        (moving.at, moving.qos, moving.retain) = (now, seen.qos, seen.retain);
        moving.bytes = seen.payload.len();
        moving.messages += 1;
        moving.payload.clear();
        moving.payload.extend_from_slice(&seen.payload[..seen.payload.len().min(KEPT_BYTES)]);
        if let Some(history) = watched.iter_mut().find(|history| *history.topic == **topic) {
            history.push(moving.recorded(&seen.payload[..seen.payload.len().min(MAX_PAYLOAD)]));
        }
    }

    /// Whether live topics were evicted because there were too many.
    pub(crate) fn has_forgotten(&self) -> bool {
        self.has_forgotten.load(Ordering::Relaxed)
    }

    /// Visits each live topic.
    pub(crate) fn for_each_moving(&self, mut look: impl FnMut(&str, &Moving)) {
        for share in &self.shares {
            share.lock().followed.iter().for_each(|(topic, moving)| look(topic, moving));
        }
    }
}

/// Shortens a long name, and borrows any other.
fn kept(name: &Arc<str>) -> Cow<'_, Arc<str>> {
    match short(name) {
        Cow::Borrowed(_) => Cow::Borrowed(name),
        Cow::Owned(cut) => Cow::Owned(cut.into()),
    }
}

/// Evicts the least recently active half of the topics. Evicting in bulk amortizes the cost.
#[cold]
fn forget_older_half(followed: &mut Followed) {
    let mut times: Vec<Wall> = followed.values().map(|moving| moving.at).collect();
    let half = times.len() / 2;
    let (older, middle, _) = times.select_nth_unstable(half);
    let middle = *middle;
    // Many topics may share the median timestamp.
    let mut of_middle = older.iter().filter(|at| **at == middle).count();
    followed.retain(|_, moving| {
        let goes = moving.at == middle && of_middle > 0;
        of_middle -= usize::from(goes);
        moving.at >= middle && !goes
    });
}

/// The start of the last payload, if it is text.
pub(crate) fn preview(moving: &Moving) -> Option<String> {
    text_of(&moving.payload[..moving.payload.len().min(PREVIEW_BYTES)], moving.bytes <= PREVIEW_BYTES)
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
    fn the_last_publisher_is_known() {
        let topics = Topics::default();
        assert_eq!(topics.last("a/b"), None);
        for (client, now) in [("one", 1), ("two", 2), ("three", 2)] {
            topics.published(topics.publisher("a/b", client), Wall(now));
        }
        topics.published(topics.publisher("a/c", "four"), Wall(9));
        // Within one millisecond, the first publisher is kept.
        assert_eq!(topics.last("a/b"), Some((topics.hash("two"), Wall(2))));
        assert_eq!(topics.last("a"), None);
    }

    #[test]
    fn topics_are_followed_only_while_somebody_looks() {
        let (topics, client) = (Topics::default(), Arc::from("c"));
        let seen = Seen { qos: QoS::AtMostOnce, retain: false, payload: b"x" };
        topics.follow(Tick(1_000));
        for number in 0..3 {
            topics.moved((&Arc::from("a/b"), &client), &seen, Wall(number));
        }
        let count = |topics: &Topics| {
            let mut count = 0;
            topics.for_each_moving(|_, moving| count += moving.messages);
            count
        };
        topics.rest(Tick(1_000 + FOLLOWED_MS));
        assert_eq!((topics.is_followed(), count(&topics)), (true, 3));
        topics.rest(Tick(1_001 + FOLLOWED_MS));
        assert_eq!((topics.is_followed(), count(&topics)), (false, 0));
    }

    #[test]
    fn a_history_is_recorded_only_while_its_topic_is_watched() {
        let topics = Topics::default();
        let publish = |payload: &str, now| {
            let seen = Seen { qos: QoS::AtMostOnce, retain: false, payload: payload.as_bytes() };
            topics.moved((&"a/b".into(), &"c".into()), &seen, Wall(now));
        };
        let watch =
            |now| -> Vec<u8> { topics.watch("a/b", 0, Tick(now)).iter().map(|(_, of)| of.payload[0]).collect() };
        topics.follow(Tick(0));
        ["1", "2"].iter().for_each(|payload| publish(payload, 1));
        assert_eq!(watch(0), b"2");
        ["3", "4"].iter().for_each(|payload| publish(payload, 2));
        assert_eq!(watch(1), b"234");
        topics.follow(Tick(FOLLOWED_MS));
        topics.rest(Tick(FOLLOWED_MS + 2));
        ["5", "6"].iter().for_each(|payload| publish(payload, 3));
        assert_eq!(watch(FOLLOWED_MS + 3), b"6");
    }

    #[test]
    fn what_moves_now_takes_the_place_of_what_was_quiet_longest() {
        let (topics, long) = (Topics::default(), Arc::from("x".repeat(60_000)));
        let seen = Seen { qos: QoS::AtMostOnce, retain: false, payload: b"x" };
        let moved = |topic: &str, now| topics.moved((&topic.into(), &"c".into()), &seen, Wall(now));
        for number in 0..3 * MAX_FOLLOWED {
            moved(&format!("once/{number}"), 1);
            moved("hall/temp", 2);
        }
        topics.moved((&long, &long), &seen, Wall(3));
        let (mut count, mut hall, mut longest) = (0, 0, 0);
        topics.for_each_moving(|topic, moving| {
            count += 1;
            hall += if topic == "hall/temp" { moving.messages } else { 0 };
            longest = longest.max(topic.len()).max(moving.client.len());
        });
        assert!(topics.has_forgotten() && (MAX_FOLLOWED / 2..=MAX_FOLLOWED).contains(&count), "{count}");
        assert!(hall == 3 * MAX_FOLLOWED as u64 && (100..=256).contains(&longest), "{hall} {longest}");
    }

    #[test]
    fn a_topic_lies_in_one_level_below_each_of_its_parts() {
        assert_eq!(level_below(None, "a/b/c"), Some(("a", false)));
        assert_eq!(level_below(Some("a"), "a/b/c"), Some(("a/b", false)));
        assert_eq!(level_below(Some("a/b"), "a/b/c"), Some(("a/b/c", true)));
        assert_eq!(level_below(Some("a/b/c"), "a/b/c"), None);
        assert_eq!(level_below(Some("a"), "ab/c"), None);
        assert_eq!(level_below(None, "/x"), Some(("", false)));
        assert_eq!(level_below(Some(""), "/x"), Some(("/x", true)));
    }
}
