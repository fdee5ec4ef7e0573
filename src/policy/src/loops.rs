//! Detects messages that go around a loop of bridged brokers, so that each is accepted once.
//!
//! Between Nightjar brokers on MQTT 5, messages carry a [`Stamp`]. Each node recognizes its own messages and those that
//! it has seen, however long a link was down, because `seen` stores stamps as ranges of numbers that do not expire.
//!
//! Without stamps (before MQTT 5, or behind a broker that strips them), only the content can be compared. A loop
//! delivers each message once per path. So within the *loop window* (the bridge setting `loop_window`, passed here as
//! `window`), each message accepted from one source permits dropping one identical message from every other source.
//! Every accepted copy counts, even a duplicate: a message that looped before the loop was detected goes around once
//! more.
//!
//! Identical messages can also be a coincidence, so copies are dropped only after a loop is detected: either several
//! messages returned soon after this node forwarded them, or one message from a local client did so twice. The first
//! message of a loop therefore reaches each broker at most three times: over two paths, and once more because its first
//! return to the origin is mistaken for a new message. The time limit for a return, the *lap*, is derived from the
//! slowest remote's round-trip time, because no loop is faster.
//!
//! After an outage, a link delivers messages that arrived over the other path long ago. They are forwarded as new
//! messages, return at once and keep circulating. The sources of a content are therefore remembered beyond the window,
//! but count only against a message that returns within a lap. The `streak` module detects messages that circulate over
//! a single bridge.

mod maps;
mod seen;
mod streak;

pub use seen::Way;

use crate::stamps::{Published, Stamp};
use maps::{ExpiringMap, RecentMap};
use nightjar_base::Tick;
use nightjar_mqtt::QoS;
use seen::SeenStamps;
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use streak::{RepetitionStreak, StreakAction, TRIAL_EXEMPTION_MS};

/// For how many topics the newest retained message is remembered. This cache covers messages that are not yet stored,
/// or were deleted.
const REMEMBERED_RETAINED_TOPICS: usize = 14_336;
/// How many messages must come back, each within the time limit for a loop and all within [`EVIDENCE_WINDOW_MS`], to
/// detect a loop.
const RETURNS_TO_CONFIRM_LOOP: usize = 3;
/// How often one message of a local client must come back, each time within the time limit for a loop, to detect a
/// loop.
const LOCAL_RETURNS_TO_CONFIRM_LOOP: u32 = 2;
/// How many times a message may come back without counting as evidence of a loop, if no other source has sent it within
/// the loop window.
const RETURNS_IGNORED_AS_EVIDENCE: u32 = 3;
/// This many equal messages within two loop windows prove a loop, even if they arrive over one-way bridges.
const COPIES_THAT_PROVE_LOOP: u32 = 1_000;
/// The minimum time limit within which a returning message counts as having looped, in milliseconds.
const MIN_LAP_MS: u64 = 1_000;
/// The time limit for a message to come back (the lap), in round trips to the slowest remote. It is enough for two
/// trips around a loop of four brokers.
const ROUND_TRIPS_PER_LAP: u64 = 4;
const EVIDENCE_WINDOW_MS: u64 = 60_000;
/// How long a detected loop is assumed to exist, in milliseconds.
const EVIDENCE_TTL_MS: u64 = 3_600_000;

/// The source of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublisherKind {
    /// A client of this broker.
    Client,
    /// The bridge with this number. It is either a bridge of this broker, or another broker's bridge that connects
    /// here.
    Bridge(u64),
}

/// The delivery guarantees of one copy of a message. A second copy is accepted only if its guarantees are better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quality {
    is_acknowledged: bool,
    retain: bool,
    /// The copy is retained, and its QoS is known to be the publisher's.
    has_publisher_qos: bool,
    /// No MQTT bridge forwards the copy from this broker, so it cannot circulate.
    ends_at_this_broker: bool,
    /// The bridge that delivered the copy carries its topic in one direction only.
    is_one_way: bool,
}

impl Quality {
    /// Records whether the bridge that delivered the copy carries its topic in one direction only.
    pub fn one_way(self, is_one_way: bool) -> Self {
        Self { is_one_way, ..self }
    }

    /// Records whether an MQTT bridge forwards the copy from this broker.
    #[must_use]
    pub fn forwarded(self, is_forwarded: bool) -> Self {
        Self { ends_at_this_broker: !is_forwarded, ..self }
    }

    /// The quality of a copy with this QoS and retain flag.
    #[must_use]
    pub const fn new(qos: QoS, retain: bool) -> Self {
        Self {
            is_acknowledged: !matches!(qos, QoS::AtMostOnce),
            retain,
            has_publisher_qos: false,
            ends_at_this_broker: false,
            is_one_way: false,
        }
    }

    /// Records whether the copy's stamp shows that the publisher used QoS 1 or 2.
    #[must_use]
    pub fn with_stamp(self, stamp: Option<&Stamp>) -> Self {
        Self { has_publisher_qos: self.retain && stamp.is_some_and(Stamp::was_acknowledged), ..self }
    }

    /// Whether a second copy of quality `other` can be dropped without loss. A second copy is useful only if the first
    /// was sent at QoS 0 or was not retained. Bridges raise the QoS of retained messages, so a retained copy's QoS
    /// counts only if it is known to be the publisher's.
    fn covers(self, other: Self) -> bool {
        let needs_qos = other.is_acknowledged && (!other.retain || other.has_publisher_qos);
        self.is_acknowledged >= needs_qos && self.retain >= other.retain
    }

    fn merge(&mut self, other: Self) {
        self.is_acknowledged |= other.is_acknowledged;
        self.retain |= other.retain;
    }
}

/// The source and properties of an incoming copy of a message.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    source: PublisherKind,
    stamped: bool,
    is_original: bool,
    quality: Quality,
}

/// Detects looping messages by remembering recent messages and their sources.
#[derive(Debug)]
pub struct LoopGuard {
    hasher: RandomState,
    seen_stamps: SeenStamps,
    /// The publication time of each topic's newest retained message.
    newest_retained_times: RecentMap<Published>,
    content_histories: ExpiringMap<ContentHistory>,
    /// The hash of the topic and payload that were last retained, by the hash of the topic.
    last_retained_content: RecentMap<u64>,
    /// When a trial drop showed that a client, not a loop, repeats a message, by the hash of its topic and payload.
    /// Such a message is exempt from further trials.
    trial_exempt_since: RecentMap<Tick>,
    /// The topics on which a looping copy of a message was dropped.
    looping_topics: RecentMap<()>,
    evidence: LoopEvidence,
    /// Whether the last checked message must lose its retain flag as a test for a loop. See [`Self::take_marking`].
    should_clear_retain_of_last: bool,
    /// The slowest recent round trip to a remote in milliseconds, with the time at which it was measured.
    slowest_round_trip: (u64, Tick),
}

/// The evidence so far that messages go around a loop of bridges.
#[derive(Debug, Default)]
struct LoopEvidence {
    /// The recent times at which a forwarded message came back quickly enough to suggest a loop.
    return_times: VecDeque<Tick>,
    /// When the evidence last sufficed to confirm a loop.
    confirmed_at: Option<Tick>,
    /// Whether the detected loop has already been reported.
    is_reported: bool,
}

/// The history of all messages with the same topic and payload.
#[derive(Debug, Default)]
struct ContentHistory {
    source_counts: Vec<SourceCounts>,
    /// How often a message with this content came back quickly enough to suggest a loop.
    return_count: u32,
    /// The start of the loop window to which the current counts belong.
    window_start: Tick,
    /// When this node last accepted a message with this content.
    accepted_at: Option<Tick>,
    /// The best quality among the accepted copies.
    best_quality: Quality,
    /// The source of the latest copy.
    last_source: Option<PublisherKind>,
    streak: RepetitionStreak,
}

/// How many messages with one content have come from one source, in the current and the previous loop window.
#[derive(Clone, Copy, Debug)]
struct SourceCounts {
    source: PublisherKind,
    stamped: bool,
    /// How many messages were accepted.
    accepted_per_window: [u32; 2],
    /// How many messages were dropped as repetitions.
    dropped_per_window: [u32; 2],
    /// How many messages were accepted in the latest non-empty window before the current and the previous one.
    accepted_earlier: u32,
}

impl SourceCounts {
    fn new(source: PublisherKind, stamped: bool) -> Self {
        Self { source, stamped, accepted_per_window: [0; 2], dropped_per_window: [0; 2], accepted_earlier: 0 }
    }

    /// Ages the counts when a `loop_window` period has elapsed. The counts of that period move to index 1, and those of
    /// the new period start at zero.
    fn start_next_window(&mut self) {
        if self.accepted_per_window[1] > 0 {
            self.accepted_earlier = self.accepted_per_window[1];
        }
        (self.accepted_per_window, self.dropped_per_window) =
            ([0, self.accepted_per_window[0]], [0, self.dropped_per_window[0]]);
    }
}

impl ContentHistory {
    /// Ages the counts by the number of loop windows that have elapsed. If the message still `comes_back`, the count of
    /// its returns is kept, because a slow loop has few returns per window.
    fn advance_windows(&mut self, now: Tick, window: u64, comes_back: bool) {
        let windows = now.since(self.window_start) / window.max(1);
        if windows == 0 {
            return;
        }
        (self.window_start, self.return_count) = (now, if comes_back { self.return_count } else { 0 });
        for _ in 0..windows.min(2) {
            self.source_counts.iter_mut().for_each(SourceCounts::start_next_window);
        }
        if windows > 1 {
            self.best_quality = Quality::default();
        }
    }
}

impl Default for LoopGuard {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            seen_stamps: SeenStamps::default(),
            newest_retained_times: RecentMap::new(REMEMBERED_RETAINED_TOPICS),
            content_histories: ExpiringMap::default(),
            last_retained_content: RecentMap::new(REMEMBERED_RETAINED_TOPICS),
            trial_exempt_since: RecentMap::new(REMEMBERED_RETAINED_TOPICS),
            looping_topics: RecentMap::new(REMEMBERED_RETAINED_TOPICS),
            evidence: LoopEvidence::default(),
            should_clear_retain_of_last: false,
            slowest_round_trip: (0, Tick::default()),
        }
    }
}

impl LoopGuard {
    /// Creates a guard that stores the last `kept` stamps individually, and older ones as ranges.
    #[must_use]
    pub fn with_recent_stamps(kept: usize) -> Self {
        Self { seen_stamps: SeenStamps::new(kept), ..Self::default() }
    }

    /// Whether this stamped message has already arrived over another path, on the same topic and with at least this
    /// quality.
    pub fn is_duplicate(&mut self, stamp: &Stamp, topic: &str, way: Way, quality: Quality) -> bool {
        self.seen_stamps.is_duplicate(stamp, topic, way, quality)
    }

    /// Whether this node has seen a newer retained message on `topic`: the `stored` one, or one that is not yet stored
    /// or was deleted. If not, records `value` as the newest publication time.
    pub fn is_outdated(&mut self, topic: &str, value: Published, stored: Option<Published>) -> bool {
        let key = self.hasher.hash_one(topic);
        let newest = self.newest_retained_times.get(key).copied().max(stored);
        let is_outdated = newest.is_some_and(|newest| newest > value);
        if !is_outdated {
            self.newest_retained_times.insert(key, value);
        }
        is_outdated
    }

    /// Whether the publication time of the newest retained message on `topic` is known.
    #[must_use]
    pub fn knows_value(&self, topic: &str) -> bool {
        self.newest_retained_times.get(self.hasher.hash_one(topic)).is_some()
    }

    /// Whether a message has already arrived over another path with at least this quality. Stamped messages are
    /// compared with unstamped ones only, since stamps distinguish them from each other. Always false until a loop is
    /// detected.
    pub fn is_repetition(
        &mut self,
        content: (&str, &[u8]),
        (by, stamped): (PublisherKind, bool),
        quality: Quality,
        now: Tick,
        window: u64,
    ) -> bool {
        self.record_and_check_repetition(
            content,
            Arrival { source: by, stamped, is_original: false, quality },
            now,
            window,
        )
    }

    /// Like [`Self::is_repetition`], for a message whose stamp contains the publication time. Another broker stamped it
    /// on publication, so it cannot be a copy of a local client's message.
    pub fn is_repetition_of_original(
        &mut self,
        content: (&str, &[u8]),
        by: PublisherKind,
        quality: Quality,
        now: Tick,
        window: u64,
    ) -> bool {
        self.record_and_check_repetition(
            content,
            Arrival { source: by, stamped: true, is_original: true, quality },
            now,
            window,
        )
    }

    /// Whether this topic and payload have arrived from this source before. If not, a message with the DUP flag is new,
    /// because its first transmission was lost.
    #[must_use]
    pub fn has_come_by(&self, content: (&str, &[u8]), by: PublisherKind) -> bool {
        let known = self.content_histories.values.get(&self.hasher.hash_one(content)).and_then(Option::as_ref);
        known.is_some_and(|content| content.source_counts.iter().any(|counts| counts.source == by))
    }

    fn record_and_check_repetition(
        &mut self,
        content: (&str, &[u8]),
        arrival: Arrival,
        now: Tick,
        window: u64,
    ) -> bool {
        let (Arrival { source: by, stamped, is_original, quality }, name) = (arrival, content.0);
        let topic = || self.hasher.hash_one(name);
        let (key, max_lap_ms) = (self.hasher.hash_one(content), self.max_lap_ms().min(window));
        self.content_histories.remove_expired(now, window);
        let content = self
            .content_histories
            .entry(key, now)
            .get_or_insert_with(|| ContentHistory { window_start: now, ..ContentHistory::default() });
        // A message can have come back around a loop only if this node has recently accepted and forwarded it.
        let comes_back = content.accepted_at.is_some_and(|at| now.since(at) <= max_lap_ms);
        content.advance_windows(now, window, comes_back);
        let (mut accepted_elsewhere, mut earlier, mut from_client) = (0_u32, 0_u32, false);
        let is_other_message =
            |other: &SourceCounts| (stamped && other.stamped) || (is_original && other.source == PublisherKind::Client);
        for other in content.source_counts.iter().filter(|other| other.source != by && !is_other_message(other)) {
            accepted_elsewhere = accepted_elsewhere
                .saturating_add(other.accepted_per_window[0])
                .saturating_add(other.accepted_per_window[1]);
            earlier = earlier.saturating_add(other.accepted_earlier);
            from_client |= other.source == PublisherKind::Client;
        }
        let index = content.source_counts.iter().position(|known| known.source == by).unwrap_or_else(|| {
            content.source_counts.push(SourceCounts::new(by, stamped));
            content.source_counts.len() - 1
        });
        let source = &mut content.source_counts[index];
        source.stamped &= stamped;
        let dropped = source.dropped_per_window[0].saturating_add(source.dropped_per_window[1]);
        let is_recent = dropped < accepted_elsewhere;
        let is_equal = by != PublisherKind::Client
            && (is_recent || (comes_back && dropped < accepted_elsewhere.saturating_add(earlier)));
        // Equal messages that no bridge forwards may come from two sites, so they never count as first evidence of a
        // loop.
        if is_equal && comes_back && (!quality.ends_at_this_broker || self.evidence.is_loop_confirmed(now)) {
            content.return_count = content.return_count.saturating_add(1);
            let uncounted = if is_recent { 0 } else { RETURNS_IGNORED_AS_EVIDENCE };
            // Sites that feed a hub may send equal messages, so this is only weak evidence unless the copies multiply.
            // If it is a loop, the `streak` module ends it with a trial drop.
            if quality.is_one_way && !from_client && accepted_elsewhere < COPIES_THAT_PROVE_LOOP {
                self.evidence.record_weak_evidence(now);
            } else if content.return_count > uncounted {
                let is_sufficient = from_client && content.return_count >= LOCAL_RETURNS_TO_CONFIRM_LOOP + uncounted;
                self.evidence.record_return(is_sufficient, now);
            }
        }
        let is_dropped = is_equal && self.evidence.is_loop_confirmed(now) && content.best_quality.covers(quality);
        let is_same_source = content.last_source.replace(by) == Some(by);
        if is_dropped {
            self.looping_topics.insert(topic(), ());
        } else if !stamped && by != PublisherKind::Client && is_same_source && !quality.ends_at_this_broker {
            // A trip around the loop takes longer when many messages circulate, so a known loop gets the whole window.
            let is_looping = self.evidence.is_loop_confirmed(now) && self.looping_topics.get(topic()).is_some();
            let longest = if is_looping { window } else { max_lap_ms };
            let continues = content.accepted_at.is_some_and(|at| now.since(at) <= longest);
            if !quality.retain && content.streak.is_marked_copy(now, window) {
                self.evidence.record_weak_evidence(now);
            }
            let has_evidence = self.evidence.is_loop_suspected(now);
            let may_start_trial = || {
                has_evidence && self.trial_exempt_since.get(key).is_none_or(|at| now.since(*at) > TRIAL_EXEMPTION_MS)
            };
            match content.streak.record_repetition(continues, now, (max_lap_ms, longest), may_start_trial) {
                StreakAction::Drop if has_evidence => return true,
                StreakAction::Pass | StreakAction::Drop => {}
                StreakAction::Exempt => self.trial_exempt_since.insert(key, now),
            }
            let repeats_value = quality.retain && self.last_retained_content.get(topic()) == Some(&key);
            self.should_clear_retain_of_last =
                !has_evidence && repeats_value && content.streak.should_clear_retain(now, max_lap_ms);
        }
        if !is_same_source {
            content.streak = RepetitionStreak::default();
        }
        if is_dropped {
            source.dropped_per_window[0] = source.dropped_per_window[0].saturating_add(1);
        } else {
            source.accepted_per_window[0] = source.accepted_per_window[0].saturating_add(1);
            content.accepted_at = Some(now);
            content.best_quality.merge(quality);
            if quality.retain {
                self.last_retained_content.insert(topic(), key);
            }
        }
        is_dropped
    }

    /// Whether the message that was just compared must be passed on without its retain flag, as a test for a loop.
    pub fn take_marking(&mut self) -> bool {
        std::mem::take(&mut self.should_clear_retain_of_last)
    }

    /// Forgets a message that was refused, so that its next attempt is not a duplicate.
    pub fn forget_refused(&mut self, stamp: &Stamp, topic: &str) {
        self.seen_stamps.forget_stamp(stamp, topic);
    }

    /// Records a loop that the caller has detected by other means.
    pub fn confirm_loop(&mut self, now: Tick) {
        self.evidence.confirm_loop(now);
    }

    /// Returns true once for each detected loop, so that the caller reports it only once.
    pub fn first_report(&mut self) -> bool {
        self.evidence.confirmed_at.is_some() && !std::mem::replace(&mut self.evidence.is_reported, true)
    }

    /// Records a remote's round-trip time in milliseconds. The time limit within which a returning message suggests a
    /// loop is derived from it, because no loop is faster.
    pub fn record_round_trip(&mut self, time: u64, now: Tick) {
        let (slowest, at) = self.slowest_round_trip;
        if time >= slowest || now.since(at) > EVIDENCE_WINDOW_MS {
            self.slowest_round_trip = (time, now);
        }
    }

    /// Within how many milliseconds a forwarded message must come back to count as evidence of a loop.
    fn max_lap_ms(&self) -> u64 {
        MIN_LAP_MS.max(self.slowest_round_trip.0.saturating_mul(ROUND_TRIPS_PER_LAP))
    }
}

impl LoopEvidence {
    /// Records weak evidence of a loop, which permits a trial drop of a repeated message but never confirms a loop by
    /// itself.
    fn record_weak_evidence(&mut self, now: Tick) {
        self.return_times.pop_back();
        self.return_times.push_back(now);
    }

    /// Records that a forwarded message came back in time to suggest a loop. With `is_sufficient`, this alone confirms
    /// the loop.
    fn record_return(&mut self, is_sufficient: bool, now: Tick) {
        self.return_times.push_back(now);
        if self.return_times.len() > RETURNS_TO_CONFIRM_LOOP {
            self.return_times.pop_front();
        }
        if is_sufficient
            || (self.return_times.len() == RETURNS_TO_CONFIRM_LOOP
                && now.since(self.return_times[0]) <= EVIDENCE_WINDOW_MS)
        {
            self.confirm_loop(now);
        }
    }

    fn confirm_loop(&mut self, now: Tick) {
        self.is_reported &= self.is_loop_confirmed(now);
        self.confirmed_at = Some(now);
    }

    /// Whether there is any recent evidence, even if it is too weak to confirm a loop.
    fn is_loop_suspected(&self, now: Tick) -> bool {
        self.is_loop_confirmed(now) || self.return_times.back().is_some_and(|at| now.since(*at) <= EVIDENCE_TTL_MS)
    }

    fn is_loop_confirmed(&self, now: Tick) -> bool {
        self.confirmed_at.is_some_and(|since| now.since(since) <= EVIDENCE_TTL_MS)
    }
}

#[cfg(test)]
mod tests;
