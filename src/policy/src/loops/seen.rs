//! The stamps that a node has seen.
//!
//! The newest are known one by one. Older ones become ranges of numbers, for each origin and topic: a connection brings the
//! messages of these in order, so between two numbers that it has brought nothing is missing. A range does not grow with the
//! messages in it, so it is there however long another way was away, and however much has passed meanwhile.
//!
//! While a bridge is disconnected its queue may drop messages, or its rules may be others. So each connection has a range of
//! its own, and what is between two of them is taken from another way.

use super::{Quality, RecentMap};
use crate::stamps::Stamp;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

/// Stamps that are known one by one.
const KEPT_STAMPS: usize = 100_000;
/// Topics that have ranges at least, counted for each origin. Seven eighths of a power of two, which is what a map holds before
/// it grows.
const KEPT_TOPICS: usize = 57_344;
/// Ranges of one origin and topic. Beyond it the oldest joins the next one of its bridge.
const MAX_RANGES: usize = 16;

/// The way by which a message has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// The number of the bridge.
    pub bridge: u64,
    /// What tells this connection of the bridge from its others.
    pub connection: u64,
}

/// The numbers that one connection has brought.
#[derive(Clone, Copy, Debug)]
struct Range {
    way: Way,
    quality: Quality,
    first: u64,
    last: u64,
}

/// A stamp that is known by itself: its key, that of its origin and topic, and the range of nothing but its number.
#[derive(Debug)]
struct Recent {
    key: u64,
    source: u64,
    range: Range,
}

/// How a copy of a message has come.
#[derive(Clone, Copy, Debug)]
struct Taken {
    way: Way,
    hops: u8,
    quality: Quality,
}

impl Taken {
    /// Whether the `other` one may be this copy once more, which QoS 1 allows: the first may have been refused. One that has
    /// gone round, or took another way before that bridge, has other hops or the same connection. Retained messages are sent
    /// again on the same connection too.
    fn may_be_repeated_as(self, other: Self) -> bool {
        let is_resent = self.way.connection != other.way.connection || other.quality.retain;
        self.way.bridge == other.way.bridge && self.hops == other.hops && is_resent
    }
}

#[derive(Debug)]
pub(super) struct SeenStamps {
    hasher: RandomState,
    /// The best copy of each recent stamp.
    best: HashMap<u64, Taken>,
    /// Oldest first.
    recent: VecDeque<Recent>,
    kept: usize,
    /// By origin and topic, oldest first.
    ranges: RecentMap<Vec<Range>>,
}

impl Default for SeenStamps {
    fn default() -> Self {
        Self::new(KEPT_STAMPS)
    }
}

impl SeenStamps {
    /// Knows the last `kept` stamps one by one.
    pub(super) fn new(kept: usize) -> Self {
        let (best, recent) = (HashMap::new(), VecDeque::new());
        Self { hasher: RandomState::new(), best, recent, kept, ranges: RecentMap::new(KEPT_TOPICS) }
    }

    /// The hashes of a message's origin and topic, and of the message itself.
    fn hashes(&self, stamp: &Stamp, topic: &str) -> (u64, u64) {
        let source = self.hasher.hash_one((stamp.node, topic));
        (source, self.hasher.hash_one((source, stamp.number, stamp.payload_hash)))
    }

    pub(super) fn forget(&mut self, stamp: &Stamp, topic: &str) {
        self.best.remove(&self.hashes(stamp, topic).1);
    }

    /// Whether this message has come before by another way, no worse. If not, it is seen from now on.
    pub(super) fn is_duplicate(&mut self, stamp: &Stamp, topic: &str, way: Way, quality: Quality) -> bool {
        let (source, key) = self.hashes(stamp, topic);
        let copy = Taken { way, hops: stamp.hops, quality };
        match self.best.get(&key) {
            Some(first) if first.quality.covers(quality) => return !first.may_be_repeated_as(copy),
            None if self.is_in_other_range(source, stamp.number, way.bridge, quality) => return true,
            _ => {}
        }
        self.best.insert(key, copy);
        let range = Range { way, quality, first: stamp.number, last: stamp.number };
        self.recent.push_back(Recent { key, source, range });
        if self.recent.len() > self.kept
            && let Some(oldest) = self.recent.pop_front()
        {
            self.best.remove(&oldest.key);
            self.add_range(oldest.source, oldest.range);
        }
        false
    }

    /// Whether only other bridges have a range with this number. One that brings a number of its own range had a gap after all:
    /// the message has waited at a broker before it.
    fn is_in_other_range(&self, source: u64, number: u64, bridge: u64, quality: Quality) -> bool {
        let Some(ranges) = self.ranges.get(source) else { return false };
        // Retained messages are sent again by themselves, so their ranges say nothing about the others. One of QoS 0 has gaps.
        let is_as_good = |range: &&Range| {
            range.quality.retain == quality.retain && range.quality.is_acknowledged >= quality.is_acknowledged
        };
        let mut found = ranges.iter().filter(is_as_good).filter(|range| (range.first..=range.last).contains(&number));
        found.next().is_some_and(|first| first.way.bridge != bridge && found.all(|range| range.way.bridge != bridge))
    }

    fn add_range(&mut self, source: u64, new: Range) {
        let ranges = self.ranges.entry(source);
        if let Some(range) = ranges.iter_mut().find(|range| (range.way, range.quality) == (new.way, new.quality)) {
            return range.join(new);
        }
        ranges.reserve_exact(1);
        ranges.push(new);
        if ranges.len() > MAX_RANGES {
            let oldest = ranges.remove(0);
            let is_next = |range: &&mut Range| range.way.bridge == oldest.way.bridge && range.quality == oldest.quality;
            ranges.iter_mut().find(is_next).into_iter().for_each(|next| next.join(oldest));
        }
    }
}

impl Range {
    fn join(&mut self, other: Self) {
        (self.first, self.last) = (self.first.min(other.first), self.last.max(other.last));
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

    /// Stamps that know none one by one, after a connection has brought these numbers on the topic `a`.
    fn after(numbers: impl IntoIterator<Item = u64>, quality: Quality) -> SeenStamps {
        let mut seen = SeenStamps::new(0);
        numbers.into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 1), quality)));
        seen
    }

    #[test]
    fn what_a_way_brings_that_was_away_is_known_however_much_has_passed() {
        let (mut seen, count) = (SeenStamps::default(), 3 * KEPT_STAMPS as u64);
        let topic = |number: u64| ["a", "b", "c"][number as usize % 3];
        assert!((0..count).all(|number| !seen.is_duplicate(&stamp(number), topic(number), way(1, 1), AT_QOS_1)));
        assert!((0..count).all(|number| seen.is_duplicate(&stamp(number), topic(number), way(2, 1), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(count), "a", way(2, 1), AT_QOS_1), "a new one");
        assert!(seen.best.len() <= KEPT_STAMPS && seen.recent.len() <= KEPT_STAMPS);
    }

    #[test]
    fn a_range_is_of_one_origin_and_topic_and_of_copies_as_good() {
        let is_known =
            |first, stamp, topic, second| after([10, 20], first).is_duplicate(&stamp, topic, way(2, 1), second);
        let (at_qos_0, retained) = (Quality::new(QoS::AtMostOnce, false), Quality::new(QoS::AtLeastOnce, true));
        assert!(is_known(AT_QOS_1, stamp(15), "a", AT_QOS_1) && is_known(AT_QOS_1, stamp(15), "a", at_qos_0));
        assert!(!is_known(AT_QOS_1, stamp(9), "a", AT_QOS_1) && !is_known(AT_QOS_1, stamp(21), "a", AT_QOS_1));
        assert!(!is_known(AT_QOS_1, stamp(15), "b", AT_QOS_1));
        assert!(!is_known(AT_QOS_1, Stamp { node: 2, ..stamp(15) }, "a", AT_QOS_1));
        assert!(!is_known(at_qos_0, stamp(15), "a", AT_QOS_1));
        assert!(!is_known(retained, stamp(15), "a", AT_QOS_1) && !is_known(AT_QOS_1, stamp(15), "a", retained));
    }

    #[test]
    fn what_a_way_has_missed_is_taken_from_another() {
        let mut seen = after([10, 20], AT_QOS_1);
        [40, 50].into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 2), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(30), "a", way(2, 1), AT_QOS_1), "it is between two connections");
        assert!(seen.is_duplicate(&stamp(45), "a", way(2, 1), AT_QOS_1));
        assert!(!seen.is_duplicate(&stamp(45), "a", way(1, 2), AT_QOS_1), "it comes late by the same way");
        let mut seen = SeenStamps::new(2);
        [10, 20].into_iter().for_each(|number| assert!(!seen.is_duplicate(&stamp(number), "a", way(1, 1), AT_QOS_1)));
        assert!(!seen.is_duplicate(&stamp(15), "a", way(2, 1), AT_QOS_1), "of the newest each gap is known");
    }

    #[test]
    fn a_way_that_fails_often_has_few_ranges_and_forgets_nothing() {
        let mut seen = SeenStamps::new(0);
        assert!((0..100).all(|number| !seen.is_duplicate(&stamp(number), "a", way(1, number), AT_QOS_1)));
        assert!(seen.ranges.newer.values().all(|ranges| ranges.len() == MAX_RANGES));
        assert!((0..100).all(|number| seen.is_duplicate(&stamp(number), "a", way(2, 1), AT_QOS_1)));
    }
}
