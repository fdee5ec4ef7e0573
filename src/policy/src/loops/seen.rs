//! The origin stamps of the messages that a node has seen.
//!
//! The newest stamps are stored individually. Older ones are merged into ranges of numbers per origin and topic: a
//! connection delivers such messages in order, so nothing is missing between two numbers that it delivered. A range has
//! a constant size, so it survives however long another path is down and however many messages pass meanwhile.
//!
//! While a bridge is disconnected, its queue may drop messages or its rules may change. Each connection therefore has
//! its own range, and messages in the gap between two ranges are accepted from another path.

use super::Quality;
use super::maps::RecentMap;
use crate::stamps::Stamp;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

/// How many stamps are stored individually.
const MAX_RECENT_STAMPS: usize = 100_000;
/// The minimum number of (origin, topic) pairs whose ranges are kept. Seven eighths of a power of two is the most that
/// a `HashMap` holds before it grows.
const MIN_TOPICS_WITH_RANGES: usize = 57_344;
/// The maximum number of stamp ranges per origin and topic. Beyond it, the oldest range is merged into the next range
/// of the same bridge.
const MAX_RANGES_PER_TOPIC: usize = 16;

/// The path over which a message arrived: a bridge and one of its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// The number of the bridge.
    pub bridge: u64,
    /// Distinguishes this connection from the bridge's other connections.
    pub connection: u64,
}

/// The range of stamp numbers that one bridge connection has delivered for one origin and topic.
#[derive(Clone, Copy, Debug)]
struct StampRange {
    way: Way,
    quality: Quality,
    first_number: u64,
    last_number: u64,
}

/// An individually stored stamp: its hash, the hash of its origin and topic, and a range that holds only its number.
#[derive(Debug)]
struct RecentStamp {
    stamp_hash: u64,
    origin_topic_hash: u64,
    range: StampRange,
}

/// The path and quality of an accepted copy of a message.
#[derive(Clone, Copy, Debug)]
struct AcceptedCopy {
    way: Way,
    hops: u8,
    quality: Quality,
}

impl AcceptedCopy {
    /// Whether `other` may be a retransmission of this copy, which must be accepted because the first may have been
    /// refused. A copy that looped, or took another path before this bridge, has a different hop count or uses the same
    /// connection. Retained messages are also resent on the same connection.
    fn may_be_retransmitted_as(self, other: Self) -> bool {
        let is_resent = self.way.connection != other.way.connection || other.quality.retain;
        self.way.bridge == other.way.bridge && self.hops == other.hops && is_resent
    }
}

#[derive(Debug)]
pub(super) struct SeenStamps {
    hasher: RandomState,
    /// The best accepted copy of each recent message, by the hash of its stamp.
    best_copies: HashMap<u64, AcceptedCopy>,
    /// The individually stored stamps, oldest first.
    recent_stamps: VecDeque<RecentStamp>,
    max_recent_stamps: usize,
    /// The ranges of older stamp numbers, oldest first, by the hash of their origin and topic.
    ranges: RecentMap<Vec<StampRange>>,
}

impl Default for SeenStamps {
    fn default() -> Self {
        Self::new(MAX_RECENT_STAMPS)
    }
}

impl SeenStamps {
    /// Creates a set that stores the last `kept` stamps individually.
    pub(super) fn new(kept: usize) -> Self {
        let (best, recent) = (HashMap::new(), VecDeque::new());
        Self {
            hasher: RandomState::new(),
            best_copies: best,
            recent_stamps: recent,
            max_recent_stamps: kept,
            ranges: RecentMap::new(MIN_TOPICS_WITH_RANGES),
        }
    }

    /// Returns the hash of a message's origin and topic, and the hash that identifies the message itself.
    fn origin_and_stamp_hashes(&self, stamp: &Stamp, topic: &str) -> (u64, u64) {
        let source = self.hasher.hash_one((stamp.node, topic));
        (source, self.hasher.hash_one((source, stamp.number, stamp.payload_hash)))
    }

    pub(super) fn forget_stamp(&mut self, stamp: &Stamp, topic: &str) {
        self.best_copies.remove(&self.origin_and_stamp_hashes(stamp, topic).1);
    }

    /// Whether this message has already arrived over another path with at least this quality. If not, records it.
    pub(super) fn is_duplicate(&mut self, stamp: &Stamp, topic: &str, way: Way, quality: Quality) -> bool {
        let (source, key) = self.origin_and_stamp_hashes(stamp, topic);
        let copy = AcceptedCopy { way, hops: stamp.hops, quality };
        match self.best_copies.get(&key) {
            Some(first) if first.quality.covers(quality) => return !first.may_be_retransmitted_as(copy),
            None if self.is_in_other_range(source, stamp.number, way.bridge, quality) => return true,
            _ => {}
        }
        self.best_copies.insert(key, copy);
        let range = StampRange { way, quality, first_number: stamp.number, last_number: stamp.number };
        self.recent_stamps.push_back(RecentStamp { stamp_hash: key, origin_topic_hash: source, range });
        if self.recent_stamps.len() > self.max_recent_stamps
            && let Some(oldest) = self.recent_stamps.pop_front()
        {
            self.best_copies.remove(&oldest.stamp_hash);
            self.add_range(oldest.origin_topic_hash, oldest.range);
        }
        false
    }

    /// Whether only ranges of other bridges contain `number`. If a bridge delivers a number within its own range, that
    /// range had a gap: the message was delayed at an upstream broker.
    fn is_in_other_range(&self, source: u64, number: u64, bridge: u64, quality: Quality) -> bool {
        let Some(ranges) = self.ranges.get(source) else { return false };
        // Retained messages are resent separately, so their ranges say nothing about other messages. A range of QoS 0
        // messages may have gaps, because such messages can be lost.
        let is_as_good = |range: &&StampRange| {
            range.quality.retain == quality.retain && range.quality.is_acknowledged >= quality.is_acknowledged
        };
        let mut found =
            ranges.iter().filter(is_as_good).filter(|range| (range.first_number..=range.last_number).contains(&number));
        found.next().is_some_and(|first| first.way.bridge != bridge && found.all(|range| range.way.bridge != bridge))
    }

    fn add_range(&mut self, source: u64, new: StampRange) {
        let ranges = self.ranges.entry(source);
        if let Some(range) = ranges.iter_mut().find(|range| (range.way, range.quality) == (new.way, new.quality)) {
            return range.extend_to_cover(new);
        }
        ranges.reserve_exact(1);
        ranges.push(new);
        if ranges.len() > MAX_RANGES_PER_TOPIC {
            let oldest = ranges.remove(0);
            let is_next =
                |range: &&mut StampRange| range.way.bridge == oldest.way.bridge && range.quality == oldest.quality;
            ranges.iter_mut().find(is_next).into_iter().for_each(|next| next.extend_to_cover(oldest));
        }
    }
}

impl StampRange {
    fn extend_to_cover(&mut self, other: Self) {
        (self.first_number, self.last_number) =
            (self.first_number.min(other.first_number), self.last_number.max(other.last_number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_mqtt::QoS;

    const AT_QOS_1: Quality = Quality::new(QoS::AtLeastOnce, false);

    fn stamp(number: u64) -> Stamp {
        Stamp { node: 1, number, hops: 0, payload_hash: 0, is_timed: true }
    }

    fn way(bridge: u64, connection: u64) -> Way {
        Way { bridge, connection }
    }

    /// A set with only ranges, after one connection has delivered these numbers on topic `a`.
    fn seen_after_delivering(numbers: impl IntoIterator<Item = u64>, quality: Quality) -> SeenStamps {
        let mut seen = SeenStamps::new(0);
        numbers.into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 1), quality)));
        seen
    }

    #[test]
    fn a_late_backlog_is_recognized_after_its_stamps_became_ranges() {
        let (mut seen, count) = (SeenStamps::default(), 3 * MAX_RECENT_STAMPS as u64);
        let topic = |number: u64| ["a", "b", "c"][number as usize % 3];
        assert!((0..count).all(|number| !seen.is_duplicate(&stamp(number), topic(number), way(1, 1), AT_QOS_1)));
        assert!((0..count).all(|number| seen.is_duplicate(&stamp(number), topic(number), way(2, 1), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(count), "a", way(2, 1), AT_QOS_1), "a new one");
        assert!(seen.best_copies.len() <= MAX_RECENT_STAMPS && seen.recent_stamps.len() <= MAX_RECENT_STAMPS);
    }

    #[test]
    fn a_range_covers_only_its_origin_topic_and_quality() {
        let is_known = |first, stamp, topic, second| {
            seen_after_delivering([10, 20], first).is_duplicate(&stamp, topic, way(2, 1), second)
        };
        let (at_qos_0, retained) = (Quality::new(QoS::AtMostOnce, false), Quality::new(QoS::AtLeastOnce, true));
        assert!(is_known(AT_QOS_1, stamp(15), "a", AT_QOS_1) && is_known(AT_QOS_1, stamp(15), "a", at_qos_0));
        assert!(!is_known(AT_QOS_1, stamp(9), "a", AT_QOS_1) && !is_known(AT_QOS_1, stamp(21), "a", AT_QOS_1));
        assert!(!is_known(AT_QOS_1, stamp(15), "b", AT_QOS_1));
        assert!(!is_known(AT_QOS_1, Stamp { node: 2, ..stamp(15) }, "a", AT_QOS_1));
        assert!(!is_known(at_qos_0, stamp(15), "a", AT_QOS_1));
        assert!(!is_known(retained, stamp(15), "a", AT_QOS_1) && !is_known(AT_QOS_1, stamp(15), "a", retained));
    }

    #[test]
    fn messages_that_one_path_missed_are_accepted_from_another() {
        let mut seen = seen_after_delivering([10, 20], AT_QOS_1);
        [40, 50].into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 2), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(30), "a", way(2, 1), AT_QOS_1), "it is between two connections");
        assert!(seen.is_duplicate(&stamp(45), "a", way(2, 1), AT_QOS_1));
        assert!(!seen.is_duplicate(&stamp(45), "a", way(1, 2), AT_QOS_1), "a late message on the same bridge");
        let mut seen = SeenStamps::new(2);
        [10, 20].into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 1), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(15), "a", way(2, 1), AT_QOS_1), "gaps between recent stamps are known");
    }

    #[test]
    fn frequent_reconnects_merge_ranges_without_forgetting_stamps() {
        let mut seen = SeenStamps::new(0);
        assert!((0..100).all(|number| !seen.is_duplicate(&stamp(number), "a", way(1, number), AT_QOS_1)));
        assert!(seen.ranges.newer_generation.values().all(|ranges| ranges.len() == MAX_RANGES_PER_TOPIC));
        assert!((0..100).all(|number| seen.is_duplicate(&stamp(number), "a", way(2, 1), AT_QOS_1)));
    }
}
