//! Detects messages that go around a loop of bridged brokers, so that each is accepted once.
//!
//! Between Nightjars with MQTT 5, messages carry a [`Stamp`]. Each node recognises messages that it has seen, and its own,
//! however long a link was away: `seen` keeps them as ranges of numbers, which do not age.
//!
//! Without stamps (before MQTT 5, or behind a broker that drops them) only the content can be compared. A loop delivers
//! each message once by each path. So within a time window, each message accepted from one source excuses one identical
//! message from every other source. Only accepted messages count, not correct ones: a message that went around before the
//! loop was detected goes around once more.
//!
//! Identical messages can also be a coincidence, so this applies only after a loop was detected: several messages came back
//! soon after this node had passed them on, or one message of a local client did so twice. The first message of a loop
//! therefore reaches each broker at most three times: by two paths, and once more because its first return to the origin is
//! taken for another message. The time limit for a return follows from the slowest remote's round trip, since no loop is
//! faster.
//!
//! A link that was away delivers what came by the other path long ago. It is passed on as a new message, and comes back at
//! once, again and again. So the sources of a content are remembered beyond the window, but count only against a message
//! that comes back so soon. What circles by one bridge alone is found by `streak`.

mod seen;
mod streak;

pub use seen::Way;

use crate::stamps::{Published, Stamp};
use nightjar_base::Tick;
use nightjar_mqtt::QoS;
use seen::SeenStamps;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use streak::{INNOCENT_MS, Step, Streak};

/// Maximum number of contents remembered within the window. Beyond it the oldest are forgotten early.
const MAX_REMEMBERED: usize = 262_144;
/// How many of them are remembered beyond it.
const KEPT_CONTENTS: usize = 16_384;
/// Topics whose newest value is remembered, until it is in the store and beyond.
const KEPT_VALUES: usize = 14_336;
/// How many messages must come back, each within a lap and all within [`EVIDENCE_WINDOW_MS`], to detect a loop.
const REQUIRED_EVIDENCE: usize = 3;
/// How often one message of a local client must come back, each time within a lap, to detect a loop.
const REQUIRED_RETURNS: u32 = 2;
/// How often a message must come back that its other source has not sent within the window, before that counts at all.
const UNCOUNTED_RETURNS: u32 = 3;
/// This many equal messages within two windows show a loop even between one-way bridges.
const MULTIPLYING_COPIES: u32 = 1_000;
/// Lower bound for the duration of a lap, in milliseconds.
const MIN_LAP_MS: u64 = 1_000;
/// Upper bound for a lap in round trips to the slowest remote: enough for two laps around four brokers.
const ROUND_TRIPS_PER_LAP: u64 = 4;
const EVIDENCE_WINDOW_MS: u64 = 60_000;
/// How long a detected loop is assumed to exist, in milliseconds.
const EVIDENCE_TTL_MS: u64 = 3_600_000;

/// The source of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublisherKind {
    /// A client of this broker.
    Client,
    /// The bridge with this number, one of ours or an incoming one.
    Bridge(u64),
}

/// How well a copy of a message arrives. Of two ways the better one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quality {
    is_acknowledged: bool,
    retain: bool,
    /// It is retained, and its QoS is known to be the publisher's.
    has_own_qos: bool,
    /// No MQTT bridge forwards it from here, so it cannot circulate.
    ends_here: bool,
    /// The bridge that has brought it does not forward its topic.
    is_one_way: bool,
}

impl Quality {
    /// Records whether the bridge that has brought the copy carries its topic in one direction only.
    #[doc(hidden)]
    pub fn one_way(self, is_one_way: bool) -> Self {
        Self { is_one_way, ..self }
    }

    /// Records whether an MQTT bridge forwards the copy from this broker.
    #[doc(hidden)]
    #[must_use]
    pub fn forwarded(self, is_forwarded: bool) -> Self {
        Self { ends_here: !is_forwarded, ..self }
    }

    /// That of a copy with this QoS and retain flag.
    #[must_use]
    pub const fn new(qos: QoS, retain: bool) -> Self {
        Self {
            is_acknowledged: !matches!(qos, QoS::AtMostOnce),
            retain,
            has_own_qos: false,
            ends_here: false,
            is_one_way: false,
        }
    }

    /// The same for a copy with this stamp.
    #[must_use]
    pub fn with_stamp(self, stamp: Option<&Stamp>) -> Self {
        Self { has_own_qos: self.retain && stamp.is_some_and(Stamp::was_acknowledged), ..self }
    }

    /// Whether nothing is lost without a copy of this `other` quality. A second copy is worth its repetition only where the
    /// first one may have been lost on the way, or was not retained. A retained message may have its QoS only from a bridge,
    /// which raises it: then that is no reason.
    fn covers(self, other: Self) -> bool {
        let needs_qos = other.is_acknowledged && (!other.retain || other.has_own_qos);
        self.is_acknowledged >= needs_qos && self.retain >= other.retain
    }

    fn add(&mut self, other: Self) {
        self.is_acknowledged |= other.is_acknowledged;
        self.retain |= other.retain;
    }
}

/// How a message has come.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    by: PublisherKind,
    stamped: bool,
    is_original: bool,
    quality: Quality,
}

/// Remembers messages and their sources.
#[derive(Debug)]
pub struct LoopGuard {
    hasher: RandomState,
    stamps: SeenStamps,
    /// The newest value of a topic.
    values: RecentMap<Published>,
    contents: ExpiringMap<Content>,
    /// The content that was last retained on a topic.
    retained: RecentMap<u64>,
    /// When a content was found to be repeated by a client, and not by a loop.
    innocent: RecentMap<Tick>,
    /// Topics on which a repetition was dropped.
    looping_topics: RecentMap<()>,
    evidence: LoopEvidence,
    /// See [`Self::take_marking`].
    marks_last: bool,
    /// The slowest recent round trip to a remote, in milliseconds, and when it was measured.
    round_trip: (u64, Tick),
}

/// Evidence of a loop.
#[derive(Debug, Default)]
struct LoopEvidence {
    /// When messages recently came back within a lap.
    returns: VecDeque<Tick>,
    /// When there was last enough evidence.
    confirmed_at: Option<Tick>,
    /// The loop was reported.
    reported: bool,
}

/// The messages with one topic and payload.
#[derive(Debug, Default)]
struct Content {
    sources: Vec<SourceCounts>,
    /// How often such a message came back within a lap.
    returns: u32,
    /// The beginning of the present window.
    since: Tick,
    /// When this node last passed one on.
    passed_at: Option<Tick>,
    /// The best of those.
    best: Quality,
    /// The source of the last one that came.
    last_by: Option<PublisherKind>,
    streak: Streak,
}

/// The messages of one source, in the present window and in the one before.
#[derive(Clone, Copy, Debug)]
struct SourceCounts {
    source: PublisherKind,
    stamped: bool,
    /// How many were accepted.
    accepted: [u32; 2],
    /// How many were dropped as repetitions.
    dropped: [u32; 2],
    /// How many were accepted in the last window of earlier times that had any.
    earlier: u32,
}

impl SourceCounts {
    fn new(source: PublisherKind, stamped: bool) -> Self {
        Self { source, stamped, accepted: [0; 2], dropped: [0; 2], earlier: 0 }
    }

    /// A window is over.
    fn next_window(&mut self) {
        if self.accepted[1] > 0 {
            self.earlier = self.accepted[1];
        }
        (self.accepted, self.dropped) = ([0, self.accepted[0]], [0, self.dropped[0]]);
    }
}

impl Content {
    /// Leaves behind what is older than `window`. Returns go on counting while it `comes_back`: a slow loop has few in a window.
    fn advance(&mut self, now: Tick, window: u64, comes_back: bool) {
        let windows = now.since(self.since) / window.max(1);
        if windows == 0 {
            return;
        }
        (self.since, self.returns) = (now, if comes_back { self.returns } else { 0 });
        for _ in 0..windows.min(2) {
            self.sources.iter_mut().for_each(SourceCounts::next_window);
        }
        if windows > 1 {
            self.best = Quality::default();
        }
    }
}

impl Default for LoopGuard {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            stamps: SeenStamps::default(),
            values: RecentMap::new(KEPT_VALUES),
            contents: ExpiringMap::default(),
            retained: RecentMap::new(KEPT_VALUES),
            innocent: RecentMap::new(KEPT_VALUES),
            looping_topics: RecentMap::new(KEPT_VALUES),
            evidence: LoopEvidence::default(),
            marks_last: false,
            round_trip: (0, Tick::default()),
        }
    }
}

impl LoopGuard {
    /// A guard that knows only the last `kept` stamps one by one, and the others by their ranges.
    #[must_use]
    pub fn with_recent_stamps(kept: usize) -> Self {
        Self { stamps: SeenStamps::new(kept), ..Self::default() }
    }

    /// Whether this stamped message has come before, by another way, under the same topic and no worse.
    pub fn is_duplicate(&mut self, stamp: &Stamp, topic: &str, way: Way, quality: Quality) -> bool {
        self.stamps.is_duplicate(stamp, topic, way, quality)
    }

    /// Whether a newer value than this one of `topic` has been here: the `stored` one, or one that is on its way to the
    /// store or was deleted since. If not, this is the newest from now on.
    pub fn is_outdated(&mut self, topic: &str, value: Published, stored: Option<Published>) -> bool {
        let key = self.hasher.hash_one(topic);
        let newest = self.values.get(key).copied().max(stored);
        let is_outdated = newest.is_some_and(|newest| newest > value);
        if !is_outdated {
            self.values.insert(key, value);
        }
        is_outdated
    }

    /// Whether it is known when the newest value of `topic` was published.
    #[must_use]
    pub fn knows_value(&self, topic: &str) -> bool {
        self.values.get(self.hasher.hash_one(topic)).is_some()
    }

    /// Whether a message has already arrived by another path, no worse than this one. Stamped messages are compared with
    /// unstamped ones only, since stamps distinguish them from each other. Always false until a loop is detected.
    pub fn is_repetition(
        &mut self,
        content: (&str, &[u8]),
        (by, stamped): (PublisherKind, bool),
        quality: Quality,
        now: Tick,
        window: u64,
    ) -> bool {
        self.compare(content, Arrival { by, stamped, is_original: false, quality }, now, window)
    }

    /// The same for a message whose stamp has the time of publishing. It has had it since then, at another broker, so it is not
    /// that of a client here.
    pub fn is_repetition_of_original(
        &mut self,
        content: (&str, &[u8]),
        by: PublisherKind,
        quality: Quality,
        now: Tick,
        window: u64,
    ) -> bool {
        self.compare(content, Arrival { by, stamped: true, is_original: true, quality }, now, window)
    }

    /// Whether such a message has come from this source before. If not, one with the DUP flag is new here: its first copy was
    /// lost on the way.
    #[must_use]
    pub fn has_come_by(&self, content: (&str, &[u8]), by: PublisherKind) -> bool {
        let known = self.contents.values.get(&self.hasher.hash_one(content)).and_then(Option::as_ref);
        known.is_some_and(|content| content.sources.iter().any(|counts| counts.source == by))
    }

    fn compare(&mut self, content: (&str, &[u8]), arrival: Arrival, now: Tick, window: u64) -> bool {
        let (Arrival { by, stamped, is_original, quality }, name) = (arrival, content.0);
        let topic = || self.hasher.hash_one(name);
        let (key, max_lap) = (self.hasher.hash_one(content), self.max_lap().min(window));
        self.contents.remove_expired(now, window);
        let content = self.contents.entry(key, now).get_or_insert_with(|| Content { since: now, ..Content::default() });
        // No message comes back that was not passed on.
        let comes_back = content.passed_at.is_some_and(|at| now.since(at) <= max_lap);
        content.advance(now, window, comes_back);
        let (mut accepted_elsewhere, mut earlier, mut from_client) = (0_u32, 0_u32, false);
        let is_other_message =
            |other: &SourceCounts| (stamped && other.stamped) || (is_original && other.source == PublisherKind::Client);
        for other in content.sources.iter().filter(|other| other.source != by && !is_other_message(other)) {
            accepted_elsewhere = accepted_elsewhere.saturating_add(other.accepted[0]).saturating_add(other.accepted[1]);
            earlier = earlier.saturating_add(other.earlier);
            from_client |= other.source == PublisherKind::Client;
        }
        let index = content.sources.iter().position(|known| known.source == by).unwrap_or_else(|| {
            content.sources.push(SourceCounts::new(by, stamped));
            content.sources.len() - 1
        });
        let source = &mut content.sources[index];
        source.stamped &= stamped;
        let dropped = source.dropped[0].saturating_add(source.dropped[1]);
        let is_recent = dropped < accepted_elsewhere;
        let is_equal = by != PublisherKind::Client
            && (is_recent || (comes_back && dropped < accepted_elsewhere.saturating_add(earlier)));
        // Equal messages that no bridge forwards may be those of two sites, so they are no first sign of a loop.
        if is_equal && comes_back && (!quality.ends_here || self.evidence.is_valid(now)) {
            content.returns = content.returns.saturating_add(1);
            let uncounted = if is_recent { 0 } else { UNCOUNTED_RETURNS };
            // Sites that feed a hub may send equal messages. If this is a loop, a streak ends it, unless it multiplies.
            if quality.is_one_way && !from_client && accepted_elsewhere < MULTIPLYING_COPIES {
                self.evidence.suspect(now);
            } else if content.returns > uncounted {
                let is_sufficient = from_client && content.returns >= REQUIRED_RETURNS + uncounted;
                self.evidence.add_return(is_sufficient, now);
            }
        }
        let is_dropped = is_equal && self.evidence.is_valid(now) && content.best.covers(quality);
        let is_same_source = content.last_by.replace(by) == Some(by);
        if is_dropped {
            self.looping_topics.insert(topic(), ());
        } else if !stamped && by != PublisherKind::Client && is_same_source && !quality.ends_here {
            // Many messages that circle make the lap longer.
            let is_looping = self.evidence.is_valid(now) && self.looping_topics.get(topic()).is_some();
            let longest = if is_looping { window } else { max_lap };
            let goes_on = content.passed_at.is_some_and(|at| now.since(at) <= longest);
            if !quality.retain && content.streak.is_marked_copy(now, window) {
                self.evidence.suspect(now);
            }
            let has_reason = self.evidence.has_any(now);
            let may_try = || has_reason && self.innocent.get(key).is_none_or(|at| now.since(*at) > INNOCENT_MS);
            match content.streak.next(goes_on, now, (max_lap, longest), may_try) {
                Step::Drop if has_reason => return true,
                Step::Pass | Step::Drop => {}
                Step::Innocent => self.innocent.insert(key, now),
            }
            let repeats_value = quality.retain && self.retained.get(topic()) == Some(&key);
            self.marks_last = !has_reason && repeats_value && content.streak.marks(now, max_lap);
        }
        if !is_same_source {
            content.streak = Streak::default();
        }
        if is_dropped {
            source.dropped[0] = source.dropped[0].saturating_add(1);
        } else {
            source.accepted[0] = source.accepted[0].saturating_add(1);
            content.passed_at = Some(now);
            content.best.add(quality);
            if quality.retain {
                self.retained.insert(topic(), key);
            }
        }
        is_dropped
    }

    /// Whether the message that was just compared must be passed on without its retain flag, as a test for a loop.
    #[doc(hidden)]
    pub fn take_marking(&mut self) -> bool {
        std::mem::take(&mut self.marks_last)
    }

    /// Forgets a message that was refused, so that its next attempt is not a duplicate.
    #[doc(hidden)]
    pub fn forget_refused(&mut self, stamp: &Stamp, topic: &str) {
        self.stamps.forget(stamp, topic);
    }

    /// Records that a loop was detected in another way.
    pub fn confirm_loop(&mut self, now: Tick) {
        self.evidence.confirm(now);
    }

    /// Whether a loop was detected and not reported yet. True only once.
    pub fn first_report(&mut self) -> bool {
        self.evidence.confirmed_at.is_some() && !std::mem::replace(&mut self.evidence.reported, true)
    }

    /// Records how long a remote took to answer. A loop is not faster, so the limit for a lap is derived from it.
    pub fn record_round_trip(&mut self, time: u64, now: Tick) {
        let (slowest, at) = self.round_trip;
        if time >= slowest || now.since(at) > EVIDENCE_WINDOW_MS {
            self.round_trip = (time, now);
        }
    }

    /// How many milliseconds a message may need to come back and count as evidence.
    fn max_lap(&self) -> u64 {
        MIN_LAP_MS.max(self.round_trip.0.saturating_mul(ROUND_TRIPS_PER_LAP))
    }
}

impl LoopEvidence {
    /// Records a sign that allows the trial of a streak, but never confirms a loop by itself.
    fn suspect(&mut self, now: Tick) {
        self.returns.pop_back();
        self.returns.push_back(now);
    }

    /// Records that a message came back within a lap. `is_sufficient`: this is sufficient evidence by itself.
    fn add_return(&mut self, is_sufficient: bool, now: Tick) {
        self.returns.push_back(now);
        if self.returns.len() > REQUIRED_EVIDENCE {
            self.returns.pop_front();
        }
        if is_sufficient
            || (self.returns.len() == REQUIRED_EVIDENCE && now.since(self.returns[0]) <= EVIDENCE_WINDOW_MS)
        {
            self.confirm(now);
        }
    }

    fn confirm(&mut self, now: Tick) {
        self.reported &= self.is_valid(now);
        self.confirmed_at = Some(now);
    }

    /// Whether a message has come back at all, even if that is not enough.
    fn has_any(&self, now: Tick) -> bool {
        self.is_valid(now) || self.returns.back().is_some_and(|at| now.since(*at) <= EVIDENCE_TTL_MS)
    }

    fn is_valid(&self, now: Tick) -> bool {
        self.confirmed_at.is_some_and(|since| now.since(since) <= EVIDENCE_TTL_MS)
    }
}

/// A map that forgets its oldest entries when it is full. It holds at least the last `kept`, and at most twice as many.
#[derive(Debug)]
struct RecentMap<T> {
    newer: HashMap<u64, T>,
    older: HashMap<u64, T>,
    kept: usize,
}

impl<T> RecentMap<T> {
    fn new(kept: usize) -> Self {
        Self { newer: HashMap::new(), older: HashMap::new(), kept }
    }

    fn get(&self, key: u64) -> Option<&T> {
        self.newer.get(&key).or_else(|| self.older.get(&key))
    }

    fn insert(&mut self, key: u64, value: T) {
        self.make_room();
        self.newer.insert(key, value);
    }

    /// The value of `key`, which is among the newer ones from now on.
    fn entry(&mut self, key: u64) -> &mut T
    where
        T: Default,
    {
        self.make_room();
        self.newer.entry(key).or_insert_with(|| self.older.remove(&key).unwrap_or_default())
    }

    fn make_room(&mut self) {
        if self.newer.len() >= self.kept {
            self.older = std::mem::take(&mut self.newer);
        }
    }
}

/// A map whose values expire, except for the last [`KEPT_CONTENTS`].
#[derive(Debug)]
struct ExpiringMap<T> {
    values: HashMap<u64, Option<T>>,
    order: VecDeque<(Tick, u64)>,
}

impl<T> Default for ExpiringMap<T> {
    fn default() -> Self {
        Self { values: HashMap::new(), order: VecDeque::new() }
    }
}

impl<T> ExpiringMap<T> {
    fn entry(&mut self, key: u64, now: Tick) -> &mut Option<T> {
        self.values.entry(key).or_insert_with(|| {
            self.order.push_back((now, key));
            None
        })
    }

    fn remove_expired(&mut self, now: Tick, window: u64) {
        while let Some((at, key)) = self.order.front().copied() {
            let is_kept = now.since(at) < window || self.order.len() < KEPT_CONTENTS;
            if is_kept && self.order.len() < MAX_REMEMBERED {
                break;
            }
            self.order.pop_front();
            self.values.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests;
