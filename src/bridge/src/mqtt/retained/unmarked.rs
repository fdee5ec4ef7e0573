//! Recognizes *unmarked* replays of retained messages, which have no subscription identifier.
//!
//! Only its position identifies such a replay: it follows SUBSCRIBE without a long pause, and delivers each topic once
//! for each matching filter.

use super::{MAX_REPLAY_PAUSE_MS, RetainedReconciler};
use nightjar_base::{Tick, fnv1a};
use nightjar_mqtt::topic;
use std::collections::{HashMap, HashSet};

/// How many topics are remembered to recognise a replay.
const MAX_REPLAYED_TOPICS: usize = 1_000_000;
/// The number of remembered filters at which a new request for a replay discards the state of all earlier replays.
const MAX_EXPECTED_FILTERS: usize = 1_024;

/// The requested replays of retained messages that have no subscription identifier. An interrupted replay continues on
/// the next connection.
#[derive(Debug, Default)]
pub(crate) struct UnmarkedReplays {
    filters: Vec<String>,
    /// How often a retained message has been replayed on each topic, by the topic's hash.
    delivery_counts: HashMap<u64, usize>,
    /// Some replays were requested on an earlier connection, so their messages may be in the middle of the remote's
    /// backlog.
    pub(super) is_carried_over: bool,
    /// Hashes of the topics on which retained messages were sent to the remote after these replays were requested.
    pub(super) sent_topics: HashSet<u64>,
}

impl UnmarkedReplays {
    pub(crate) fn expect_replay_of<'a>(&mut self, filters: impl Iterator<Item = &'a String>) {
        if self.filters.len() >= MAX_EXPECTED_FILTERS {
            *self = Self::default();
        }
        self.filters.extend(filters.cloned());
    }

    pub(super) fn is_expected(&self) -> bool {
        !self.filters.is_empty()
    }
}

impl RetainedReconciler {
    /// Whether a retained message may belong to a replay that has no subscription identifier. A message with the `dup`
    /// flag may have been counted already.
    pub(super) fn may_be_unmarked_replay(&mut self, name: &str, dup: bool, now: Tick) -> bool {
        let UnmarkedReplays { filters, delivery_counts: deliveries, .. } = &self.unmarked_replays;
        if filters.is_empty() {
            return false;
        }
        let has_ended = !self.backlog.is_watched() && now.since(self.last_replay_message_at) >= MAX_REPLAY_PAUSE_MS;
        if has_ended || deliveries.len() >= MAX_REPLAYED_TOPICS {
            self.unmarked_replays = UnmarkedReplays::default();
            return false;
        }
        let count = deliveries.get(&fnv1a(name.as_bytes())).copied().unwrap_or(0);
        (dup && count > 0) || count < filters.iter().filter(|filter| topic::matches(filter, name)).count()
    }

    /// Counts a retained message as replayed. A payload that `is_new` is not counted in a resumed session, because it
    /// may come from the backlog, ahead of the replay.
    pub(super) fn count_unmarked_replay_message(&mut self, name: &str, is_new: bool) {
        if !(is_new && self.session_present) {
            *self.unmarked_replays.delivery_counts.entry(fnv1a(name.as_bytes())).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mqtt::retained::RetainedTracker;
    use nightjar_base::Wall;

    fn reconciler_expecting(filters: &[&str], session_present: bool) -> RetainedReconciler {
        let tracker = RetainedTracker::new(Box::new(|_| None), 1, Default::default());
        let mut reconciler = RetainedReconciler::new(tracker, Default::default(), false, Tick(0));
        if session_present {
            reconciler.resume(Wall(0), UnmarkedReplays::default(), None);
        }
        let filters: Vec<String> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        reconciler.unmarked_replays.expect_replay_of(filters.iter());
        reconciler
    }

    /// Simulates the arrival of a retained message. Returns whether it counts as part of a replay.
    fn receive_and_check_replayed(reconciler: &mut RetainedReconciler, name: &str, is_new: bool, now: u64) -> bool {
        reconciler.may_be_unmarked_replay(name, false, Tick(now)) && {
            reconciler.count_unmarked_replay_message(name, is_new);
            true
        }
    }

    #[test]
    fn an_unmarked_replay_delivers_each_topic_once_for_each_filter() {
        assert!(!receive_and_check_replayed(&mut reconciler_expecting(&[], false), "a", true, 0));
        let mut reconciler = reconciler_expecting(&["#", "a"], false);
        assert_eq!(
            [1, 2, 3].map(|now| receive_and_check_replayed(&mut reconciler, "a", true, now)),
            [true, true, false]
        );
        assert_eq!([4, 5].map(|now| receive_and_check_replayed(&mut reconciler, "b", true, now)), [true, false]);
        assert!(receive_and_check_replayed(&mut reconciler, "c", true, MAX_REPLAY_PAUSE_MS), "the network may be slow");
        reconciler.backlog.stop_watching();
        assert!(!receive_and_check_replayed(&mut reconciler, "d", true, MAX_REPLAY_PAUSE_MS));
    }

    #[test]
    fn backlog_messages_do_not_use_up_the_replay() {
        let mut reconciler = reconciler_expecting(&["#"], true);
        assert!(
            receive_and_check_replayed(&mut reconciler, "a", true, 1)
                && receive_and_check_replayed(&mut reconciler, "a", true, 2)
        );
        assert!(
            receive_and_check_replayed(&mut reconciler, "a", false, 3)
                && !receive_and_check_replayed(&mut reconciler, "a", false, 4)
        );
    }
}
