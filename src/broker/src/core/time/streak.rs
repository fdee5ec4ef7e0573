//! Counts a recurring event, and estimates when it has stopped.

use crate::core::time::timestamp::Time;
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};

/// A pause of this many milliseconds ends a streak.
pub(crate) const STREAK_TIMEOUT_MS: u64 = 600_000;
/// A recurring event counts as ongoing for at least this many milliseconds after its last occurrence.
const MIN_ONGOING_MS: u64 = 120_000;

/// A series of occurrences of an event, with pauses of less than ten minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Streak {
    /// The number of occurrences.
    pub count: u64,
    /// The time of the first occurrence.
    pub since: Time,
    /// The time of the last occurrence.
    pub last: Time,
    /// The longest pause between two occurrences.
    longest_pause_ms: u64,
}

impl Streak {
    /// Creates a streak of `count` occurrences at the time `at`.
    #[must_use]
    pub fn new(count: u64, at: Wall) -> Self {
        Self { count, since: Time(at), last: Time(at), longest_pause_ms: 0 }
    }

    /// Whether an occurrence at the time `at` would continue this streak.
    #[must_use]
    pub(crate) fn reaches(&self, at: Wall) -> bool {
        at.0 < self.last.0.0 + STREAK_TIMEOUT_MS
    }

    /// Appends later occurrences. After a long pause, they replace this streak.
    pub fn add(&mut self, more: Self) {
        if !self.reaches(more.since.0) {
            *self = more;
            return;
        }
        let pause = more.since.0.0.saturating_sub(self.last.0.0);
        self.join(more);
        self.longest_pause_ms = self.longest_pause_ms.max(pause);
    }

    /// Merges a streak that was counted elsewhere over the same period.
    pub fn join(&mut self, other: Self) {
        self.count += other.count;
        (self.since, self.last) = (self.since.min(other.since), self.last.max(other.last));
        self.longest_pause_ms = self.longest_pause_ms.max(other.longest_pause_ms);
    }

    /// Whether the event is likely to recur, judging by its past intervals. A burst ends after two minutes, but a
    /// device that retries every five minutes does not count as fixed between its attempts.
    #[must_use]
    pub fn goes_on(&self, now: Wall) -> bool {
        let mean_interval = self.last.0.0.saturating_sub(self.since.0.0) / self.count.saturating_sub(1).max(1);
        let quiet_period =
            self.longest_pause_ms.max(mean_interval).saturating_mul(3).clamp(MIN_ONGOING_MS, STREAK_TIMEOUT_MS);
        now.0 < self.last.0.0 + quiet_period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streak_from_seconds(seconds: &[u64]) -> Streak {
        let mut streak = Streak::new(1, Wall(seconds[0] * 1_000));
        seconds[1..].iter().for_each(|second| streak.add(Streak::new(1, Wall(second * 1_000))));
        streak
    }

    #[test]
    fn a_streak_ends_according_to_its_intervals() {
        for (seconds, over_at) in [(&[0, 1, 2][..], 122), (&[0, 60, 120], 300), (&[0, 300, 600], 1_200)] {
            let streak = streak_from_seconds(seconds);
            assert!(streak.goes_on(Wall(over_at * 1_000 - 1)) && !streak.goes_on(Wall(over_at * 1_000)), "{seconds:?}");
        }
        assert_eq!(streak_from_seconds(&[0, 1, 601, 602]), streak_from_seconds(&[601, 602]));
    }
}
