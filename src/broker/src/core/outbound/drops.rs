//! Records which messages were recently dropped for one client, and why, for operators to inspect.

use crate::core::drop_reason::DropReason;
use crate::core::stats;
use crate::core::time::streak::Streak;
use nightjar_base::Wall;
use nightjar_platform::clock;
use std::collections::VecDeque;

/// The maximum number of [`DropRun`]s that are remembered per connection.
const MAX_DROP_RUNS: usize = 8;

/// Consecutive drops with the same topic and reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DropRun {
    /// The time of the first drop.
    pub(crate) first_dropped_at: Wall,
    /// The topic of the dropped messages. It is empty if the topic is unknown.
    pub(crate) topic: String,
    pub(crate) reason: DropReason,
    pub(crate) count: u64,
    /// The drops that are not yet reported to [incidents](crate::observe::incidents).
    pub(crate) unreported_drops: Option<Streak>,
}

/// The recently dropped messages of one connection. Nothing is allocated until the first drop.
#[derive(Debug, Default)]
pub(crate) struct RecentDrops(Option<Box<DropRuns>>);

#[derive(Debug, Default)]
struct DropRuns {
    total: u64,
    recent_runs: VecDeque<DropRun>,
    /// The unreported drops that were evicted from `recent_runs`. There is one entry per reason, without a topic.
    evicted_unreported_runs: Vec<DropRun>,
}

impl DropRun {
    fn add_unreported(&mut self, more: Streak) {
        match &mut self.unreported_drops {
            Some(unreported) => unreported.add(more),
            None => self.unreported_drops = Some(more),
        }
    }
}

impl RecentDrops {
    /// Counts and records one dropped message. A slow client loses many messages in a row, so a repeated drop costs
    /// only a comparison and takes no shared lock.
    pub(crate) fn record(&mut self, reason: DropReason, topic: &[u8]) {
        stats::count_dropped(reason);
        let runs = self.0.get_or_insert_default();
        runs.total += 1;
        let now = clock::wall();
        if !runs.recent_runs.back().is_some_and(|last| last.reason == reason && last.topic.as_bytes() == topic) {
            let mut text = runs.evict_oldest_if_full();
            text.push_str(std::str::from_utf8(topic).unwrap_or_default());
            runs.recent_runs.push_back(DropRun {
                first_dropped_at: now,
                topic: text,
                reason,
                count: 0,
                unreported_drops: None,
            });
        }
        let Some(run) = runs.recent_runs.back_mut() else { return };
        run.count += 1;
        // Only stored queues drop messages without a topic, and those drops are reported when they are applied.
        if !topic.is_empty() {
            run.add_unreported(Streak::new(1, now));
        }
    }

    /// Whether nothing was ever dropped.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The number of all drops on this connection.
    pub(crate) fn total(&self) -> u64 {
        self.0.as_ref().map_or(0, |runs| runs.total)
    }

    /// The recent series of drops, oldest first.
    pub(crate) fn recent_runs(&self) -> Vec<DropRun> {
        self.0.as_ref().map(|runs| runs.recent_runs.iter().cloned().collect()).unwrap_or_default()
    }

    /// Returns the series that contain unreported drops, and marks them as reported.
    pub(crate) fn take_unreported(&mut self) -> Vec<DropRun> {
        let Some(runs) = &mut self.0 else { return Vec::new() };
        let mut found = std::mem::take(&mut runs.evicted_unreported_runs);
        for run in runs.recent_runs.iter_mut().filter(|run| run.unreported_drops.is_some()) {
            found.push(run.clone());
            run.unreported_drops = None;
        }
        found
    }
}

impl DropRuns {
    /// Evicts the oldest series of drops if the list is full. Returns its topic buffer for reuse.
    fn evict_oldest_if_full(&mut self) -> String {
        let is_full = self.recent_runs.len() >= MAX_DROP_RUNS;
        let Some(mut oldest) = self.recent_runs.pop_front_if(|_| is_full) else { return String::new() };
        let mut text = std::mem::take(&mut oldest.topic);
        text.clear();
        match (oldest.unreported_drops, self.evicted_unreported_runs.iter_mut().find(|run| run.reason == oldest.reason))
        {
            (Some(unreported), Some(older)) => older.add_unreported(unreported),
            (Some(_), None) => self.evicted_unreported_runs.push(oldest),
            (None, _) => {}
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_runs_are_remembered() {
        let mut drops = RecentDrops::default();
        assert!(drops.recent_runs().is_empty());
        for number in 0..20 {
            let topic = format!("t/{}", number / 2);
            drops.record(DropReason::Slow, topic.as_bytes());
        }
        drops.record(DropReason::Expired, b"t/9");
        let runs = drops.recent_runs();
        assert_eq!(runs.len(), MAX_DROP_RUNS);
        assert_eq!((runs[0].topic.as_str(), runs[0].count), ("t/3", 2));
        assert_eq!((runs[7].reason, runs[7].topic.as_str(), runs[7].count), (DropReason::Expired, "t/9", 1));
        let unreported = |drops: &mut RecentDrops| {
            drops
                .take_unreported()
                .iter()
                .filter_map(|run| run.unreported_drops)
                .map(|unreported| unreported.count)
                .sum::<u64>()
        };
        assert_eq!(
            (unreported(&mut drops), unreported(&mut drops)),
            (21, 0),
            "each drop is reported once, even from evicted runs"
        );
    }
}
