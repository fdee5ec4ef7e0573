//! The stored history of the clock, which limits the true time even across restarts. This module does no I/O.
//!
//! A broker cannot tell a long downtime from a wrong clock. It therefore remembers what each former setting of the
//! clock would show now, until that setting has been replaced for a grace period of running time.

use super::GRACE_PERIOD_MS;
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};

/// A downtime or forward step of at most this many milliseconds is trusted at once.
pub(crate) const TRUSTED_DOWNTIME_MS: u64 = 3_600_000;
/// A backward step of at most this many milliseconds is ordinary skew between clocks.
const MAX_SKEW_MS: u64 = 60_000;
const MAX_FORMER_CLOCKS: usize = 32;

/// The limits of the true time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeBounds {
    /// Deadlines up to this time have certainly passed. Only they may delete data.
    pub(crate) earliest: Wall,
    /// The time that the clock shows.
    pub(crate) now: Wall,
    /// The last trusted time if the clock is behind it, and otherwise `now`.
    pub(crate) latest: Wall,
    /// No recent setting of the clock can have produced a correct timestamp after this time.
    future_after: Wall,
    /// The clock has not jumped since it showed this time.
    pub(crate) steady_since: Wall,
}

impl TimeBounds {
    /// Whether `deadline` has passed only because of a jump or a downtime that is not trusted yet.
    pub(crate) fn was_skipped(&self, deadline: Wall) -> bool {
        self.earliest < deadline && deadline <= self.steady_since
    }

    /// Whether `stamp` tells if something happened before `time`. A timestamp from the future or from an unset clock is
    /// certainly wrong, and is comparable only with a time that is wrong in the same way.
    pub(crate) fn can_compare(&self, stamp: Wall, time: Wall) -> bool {
        let is_future = |at: Wall| at > self.future_after;
        (!stamp.is_unset() || time.is_unset()) && (!is_future(stamp) || is_future(time))
    }
}

/// A setting of the clock that a jump has replaced. This is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormerClock {
    /// How far this clock would be ahead of the present one. It is negative after a forward jump.
    lead_ms: i64,
    /// The running time of the jump.
    replaced_at_ms: u64,
    was_trusted: bool,
}

impl FormerClock {
    /// Whether only skew or a short downtime separates this clock from the present one.
    fn agrees(&self) -> bool {
        (-TRUSTED_DOWNTIME_MS.cast_signed()..=MAX_SKEW_MS.cast_signed()).contains(&self.lead_ms)
    }
}

/// The last reading of the clock, and the recent jumps. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timeline {
    time: Wall,
    /// The total time for which the broker or cluster has run.
    running_ms: u64,
    /// The clocks that were in use during the last grace period, oldest first.
    former_clocks: Vec<FormerClock>,
}

impl Timeline {
    /// Begins with a trusted time.
    pub(crate) fn new(time: Wall) -> Self {
        Self { time, ..Self::default() }
    }

    pub(crate) fn time(&self) -> Wall {
        self.time
    }

    pub(crate) fn running_ms(&self) -> u64 {
        self.running_ms
    }

    /// Records that the clock shows `now` after `elapsed_ms` more of running time. Returns whether it has jumped.
    pub(crate) fn advance(&mut self, now: Wall, elapsed_ms: u64) -> bool {
        let step = now.0.cast_signed().saturating_sub_unsigned(self.time.0.saturating_add(elapsed_ms));
        (self.time, self.running_ms) = (now, self.running_ms.saturating_add(elapsed_ms));
        let clocks = &mut self.former_clocks;
        // Each jump has its own grace period, so that a host with frequent long downtimes still makes progress.
        clocks.retain(|clock| self.running_ms.saturating_sub(clock.replaced_at_ms) < GRACE_PERIOD_MS);
        let was_trusted = clocks.iter().all(FormerClock::agrees);
        clocks.iter_mut().for_each(|clock| clock.lead_ms = clock.lead_ms.saturating_sub(step));
        let replaced = FormerClock { lead_ms: step.saturating_neg(), replaced_at_ms: self.running_ms, was_trusted };
        if replaced.agrees() {
            return false;
        }
        clocks.push(replaced);
        // A return to a trusted clock shows that the untrusted clocks ahead of it were wrong.
        if clocks.iter().any(|clock| clock.was_trusted && clock.agrees()) {
            clocks.retain(|clock| clock.was_trusted || clock.lead_ms < 0);
        }
        if clocks.len() > MAX_FORMER_CLOCKS {
            let merged = clocks.remove(1);
            clocks[1].lead_ms = clocks[1].lead_ms.min(merged.lead_ms);
        }
        true
    }

    /// The limits of the true time at the last reading.
    pub(crate) fn bounds(&self) -> TimeBounds {
        let shown = |lead_ms: i64| Wall(self.time.0.saturating_add_signed(lead_ms));
        let clocks = || self.former_clocks.iter().filter(|clock| !clock.agrees());
        let max_lead = |is_included: fn(&&FormerClock) -> bool| {
            clocks().filter(is_included).map(|clock| clock.lead_ms).fold(0, i64::max)
        };
        let steady_ms = self.former_clocks.last().map(|clock| self.running_ms.saturating_sub(clock.replaced_at_ms));
        TimeBounds {
            earliest: shown(clocks().map(|clock| clock.lead_ms).fold(0, i64::min)),
            now: self.time,
            latest: shown(max_lead(|clock| clock.was_trusted)),
            future_after: shown(max_lead(|_| true).saturating_add_unsigned(MAX_SKEW_MS)),
            steady_since: steady_ms.map_or(Wall(0), |steady_ms| Wall(self.time.0.saturating_sub(steady_ms))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;
    const DAY: u64 = 1_440 * MINUTE;
    const START: u64 = 20_000 * DAY;

    /// Restarts with the clock at `time`, and runs for `minutes`. Returns the earliest and the latest time.
    fn run(timeline: &mut Timeline, time: u64, minutes: u64) -> (u64, u64) {
        timeline.advance(Wall(time), 0);
        assert!(!timeline.advance(Wall(time + minutes * MINUTE), minutes * MINUTE));
        (timeline.bounds().earliest.0, timeline.bounds().latest.0)
    }

    #[test]
    fn a_short_downtime_is_trusted() {
        let now = START + TRUSTED_DOWNTIME_MS;
        assert_eq!(run(&mut Timeline::new(Wall(START)), now, 0), (now, now));
    }

    #[test]
    fn a_long_downtime_is_trusted_after_an_hour_of_running_time() {
        let mut timeline = Timeline::new(Wall(START));
        let monday = START + 3 * DAY;
        assert_eq!(run(&mut timeline, monday, 40).0, START + 40 * MINUTE);
        assert!(timeline.bounds().was_skipped(Wall(monday)) && !timeline.bounds().was_skipped(Wall(monday + 1)));
        assert!(run(&mut timeline, monday + 70 * MINUTE, 19).0 < START + DAY);
        assert_eq!(run(&mut timeline, monday + 89 * MINUTE, 1).0, monday + 90 * MINUTE);
    }

    #[test]
    fn a_host_that_runs_briefly_each_day_makes_progress() {
        let mut timeline = Timeline::new(Wall(START));
        let earliest = (1..=10).map(|day| run(&mut timeline, START + day * DAY, 25).0).last();
        assert_eq!(earliest.map(|earliest| (earliest - START) / DAY), Some(8));
    }

    #[test]
    fn a_corrected_clock_that_was_ahead_leaves_no_trace() {
        let mut timeline = Timeline::new(Wall(START));
        run(&mut timeline, START + 365 * DAY, 5);
        run(&mut timeline, START + 730 * DAY, 5);
        for minute in 12..100 {
            let now = START + (minute + 1) * MINUTE;
            assert_eq!(run(&mut timeline, now - MINUTE, 1), (now, now));
        }
    }

    #[test]
    fn deadlines_from_a_clock_that_was_behind_wait_after_its_correction() {
        let mut timeline = Timeline::new(Wall(START));
        let behind = START - 40 * DAY;
        assert_eq!(run(&mut timeline, behind, 10), (behind + 10 * MINUTE, START + 10 * MINUTE));
        assert_eq!(run(&mut timeline, START + 10 * MINUTE, 59), (behind + 69 * MINUTE, START + 69 * MINUTE));
        assert_eq!(run(&mut timeline, START + 69 * MINUTE, 1).0, START + 70 * MINUTE);
    }

    #[test]
    fn timestamps_from_an_untrusted_clock_count_unless_the_trusted_time_returns() {
        for (time, is_comparable) in [(START - 40 * DAY, true), (START + 10 * MINUTE, false)] {
            let mut timeline = Timeline::new(Wall(START));
            run(&mut timeline, START + 3 * DAY, 5);
            run(&mut timeline, time, 0);
            assert_eq!(timeline.bounds().can_compare(Wall(START + 3 * DAY), Wall(time)), is_comparable);
        }
    }

    #[test]
    fn many_jumps_need_bounded_space_and_shorten_no_grace_period() {
        let mut timeline = Timeline::new(Wall(START));
        (1..1_000).for_each(|day| assert_eq!(run(&mut timeline, START + day * DAY, 0).0, START));
        assert_eq!(timeline.former_clocks.len(), MAX_FORMER_CLOCKS);
    }
}
