//! Recognizes *unmarked* replays, which have no subscription identifier.
//!
//! Only its position identifies such a replay: it follows SUBSCRIBE without a long pause, and delivers each topic once
//! for each matching filter.

use super::{REPLAY_PAUSE_MS, Reconciler};
use nightjar_base::{Tick, fnv1a};
use nightjar_mqtt::topic;
use std::collections::{HashMap, HashSet};

/// Limits of the topics and filters that are remembered.
const MAX_TOPICS: usize = 1_000_000;
const MAX_FILTERS: usize = 1_024;

/// The unmarked replays that are expected. An interrupted replay continues on the next connection.
#[derive(Debug, Default)]
pub(crate) struct UnmarkedReplays {
    filters: Vec<String>,
    /// How often each topic has been replayed, by its hash.
    deliveries: HashMap<u64, usize>,
    /// Some replays were requested on an earlier connection, so they are not behind the whole backlog.
    pub(super) is_carried_over: bool,
    /// Hashes of the topics whose values were sent to the remote after those requests.
    pub(super) sent: HashSet<u64>,
}

impl UnmarkedReplays {
    pub(crate) fn expect<'a>(&mut self, filters: impl Iterator<Item = &'a String>) {
        if self.filters.len() >= MAX_FILTERS {
            *self = Self::default();
        }
        self.filters.extend(filters.cloned());
    }

    pub(super) fn is_expected(&self) -> bool {
        !self.filters.is_empty()
    }
}

impl Reconciler {
    /// Whether a retained message may belong to an unmarked replay. A message with the `dup` flag may already be
    /// counted.
    pub(super) fn may_be_unmarked(&mut self, name: &str, dup: bool, now: Tick) -> bool {
        let UnmarkedReplays { filters, deliveries, .. } = &self.unmarked;
        if filters.is_empty() {
            return false;
        }
        let has_ended = !self.backlog.is_watched() && now.since(self.replayed_at) >= REPLAY_PAUSE_MS;
        if has_ended || deliveries.len() >= MAX_TOPICS {
            self.unmarked = UnmarkedReplays::default();
            return false;
        }
        let count = deliveries.get(&fnv1a(name.as_bytes())).copied().unwrap_or(0);
        (dup && count > 0) || count < filters.iter().filter(|filter| topic::matches(filter, name)).count()
    }

    /// Counts such a message, unless its value `is_new` and may come from the backlog, with the replay still behind it.
    pub(super) fn record_unmarked(&mut self, name: &str, is_new: bool) {
        if !(is_new && self.session_present) {
            *self.unmarked.deliveries.entry(fnv1a(name.as_bytes())).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mqtt::retained::ValueTracker;
    use nightjar_base::Wall;

    fn reconciler_expecting(filters: &[&str], session_present: bool) -> Reconciler {
        let tracker = ValueTracker::new(Box::new(|_| None), 1, Default::default());
        let mut reconciler = Reconciler::new(tracker, Default::default(), false, Tick(0));
        if session_present {
            reconciler.resume(Wall(0), UnmarkedReplays::default(), None);
        }
        let filters: Vec<String> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        reconciler.unmarked.expect(filters.iter());
        reconciler
    }

    /// Receives a message. Returns whether it counts as part of a replay.
    fn receive(reconciler: &mut Reconciler, name: &str, is_new: bool, now: u64) -> bool {
        reconciler.may_be_unmarked(name, false, Tick(now)) && {
            reconciler.record_unmarked(name, is_new);
            true
        }
    }

    #[test]
    fn an_unmarked_replay_delivers_each_topic_once_for_each_filter() {
        assert!(!receive(&mut reconciler_expecting(&[], false), "a", true, 0));
        let mut reconciler = reconciler_expecting(&["#", "a"], false);
        assert_eq!([1, 2, 3].map(|now| receive(&mut reconciler, "a", true, now)), [true, true, false]);
        assert_eq!([4, 5].map(|now| receive(&mut reconciler, "b", true, now)), [true, false]);
        assert!(receive(&mut reconciler, "c", true, REPLAY_PAUSE_MS), "the network may be slow");
        reconciler.backlog.stop();
        assert!(!receive(&mut reconciler, "d", true, REPLAY_PAUSE_MS));
    }

    #[test]
    fn backlog_messages_do_not_use_up_the_replay() {
        let mut reconciler = reconciler_expecting(&["#"], true);
        assert!(receive(&mut reconciler, "a", true, 1) && receive(&mut reconciler, "a", true, 2));
        assert!(receive(&mut reconciler, "a", false, 3) && !receive(&mut reconciler, "a", false, 4));
    }
}
