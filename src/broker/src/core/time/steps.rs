//! Decides which deadlines have passed. Deadlines that outlive the process use the wall clock, which can jump. A
//! deadline does not count as passed merely because the clock jumped over it.

use super::GRACE_PERIOD_MS;
use super::timeline::{TimeBounds, Timeline};
use nightjar_base::{Tick, Wall};
use nightjar_platform::clock::Clock;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};

/// The drift between the wall clock and the monotonic clock that does not count as a jump, in milliseconds. The process
/// may be suspended between reading the two clocks.
const JUMP_TOLERANCE_MS: u64 = 10_000;

/// Detects jumps of the wall clock by comparing it with the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockJumpDetector {
    /// The wall-clock time at the last reading.
    last_wall_time: Wall,
    /// The monotonic time at the last reading.
    last_tick: Tick,
    /// The total of the forward jumps that are not trusted yet, in milliseconds.
    untrusted_jump_ms: u64,
    /// The wall-clock time and the monotonic time at which the last jump was detected.
    last_jump: (Wall, Tick),
}

impl ClockJumpDetector {
    /// Starts from the given readings, and assumes that the wall clock is correct.
    pub(crate) fn new(wall: Wall, tick: Tick) -> Self {
        Self { last_wall_time: wall, last_tick: tick, untrusted_jump_ms: 0, last_jump: (wall, tick) }
    }

    /// Records both clocks. Returns by how many milliseconds the wall clock was set forward since the last reading.
    fn record_reading(&mut self, wall: Wall, tick: Tick) -> Option<u64> {
        let expected = self.last_wall_time.0.saturating_add(tick.since(self.last_tick));
        let (forward, back) = (wall.0.saturating_sub(expected), expected.saturating_sub(wall.0));
        (self.last_wall_time, self.last_tick) = (wall, tick);
        if forward.max(back) > JUMP_TOLERANCE_MS {
            self.untrusted_jump_ms = self.untrusted_jump_ms.saturating_add(forward).saturating_sub(back);
            self.last_jump = (wall, tick);
        } else if tick.since(self.last_jump.1) >= GRACE_PERIOD_MS {
            self.untrusted_jump_ms = 0;
        }
        Some(forward).filter(|forward| *forward > JUMP_TOLERANCE_MS)
    }

    /// Deadlines up to this time have passed, if the clock was correct at startup.
    pub(crate) fn expired_before(&self) -> Wall {
        Wall(self.last_wall_time.0.saturating_sub(self.untrusted_jump_ms))
    }

    /// Returns the range from the time that the clock jumped to until now, while the jump is not trusted yet. A
    /// deadline in this range was most likely computed after the jump, so callers that must not be late treat it as
    /// passed.
    pub(crate) fn range_since_untrusted_jump(&self) -> Option<(Wall, Wall)> {
        (self.untrusted_jump_ms > 0).then_some((self.last_jump.0, self.last_wall_time))
    }

    /// The time to compare with `deadline`, so that it expires neither early nor late.
    fn time_for_deadline(&self, deadline: Wall) -> Wall {
        if deadline <= self.last_jump.0 { self.expired_before() } else { self.last_wall_time }
    }
}

/// A node's clock, with protection against jumps.
///
/// The monotonic clock proves that a jump of a running process took no time, so the jump does not expire messages. A
/// downtime may be real, so the messages that it expires are not delivered. Neither deletes data until it is trusted.
pub(crate) struct TrustedTime {
    clock: Clock,
    jump_detector: Mutex<ClockJumpDetector>,
    timeline: Mutex<RunningTimeline>,
    /// Whether the process has started with an unset system clock, and has not seen a jump since.
    awaits_clock: AtomicBool,
}

struct RunningTimeline {
    timeline: Timeline,
    advanced_at: Tick,
    /// The number of jumps that this process has added to its timelines.
    jumps: u64,
}

impl TrustedTime {
    pub(crate) fn new(clock: Clock) -> Self {
        let (now, tick) = (clock.now(), clock.tick());
        let timeline = Mutex::new(RunningTimeline { timeline: Timeline::new(now), advanced_at: tick, jumps: 0 });
        let awaits_clock = clock.machine_start_time().is_unset().into();
        Self { jump_detector: Mutex::new(ClockJumpDetector::new(now, tick)), timeline, awaits_clock, clock }
    }

    /// Continues from a stored timeline. The time since it was stored counts as downtime.
    pub(crate) fn resume(&self, timeline: Timeline) {
        let mut running = self.timeline.lock();
        (running.timeline, running.advanced_at) = (timeline, self.clock.tick());
    }

    fn advance_timeline(&self) -> MutexGuard<'_, RunningTimeline> {
        let mut running = self.timeline.lock();
        let tick = self.clock.tick();
        let elapsed_ms = tick.since(std::mem::replace(&mut running.advanced_at, tick));
        running.jumps += u64::from(running.timeline.advance(self.clock.now(), elapsed_ms));
        running
    }

    /// The current timeline, and a number that changes with each jump in it.
    pub(crate) fn timeline(&self) -> (Timeline, u64) {
        let running = self.advance_timeline();
        (running.timeline.clone(), running.jumps)
    }

    /// The total time for which the broker or cluster has run. A grace period is a stored deadline on this clock.
    pub(crate) fn running_ms(&self) -> u64 {
        self.advance_timeline().timeline.running_ms()
    }

    /// The limits of the true time.
    pub(crate) fn bounds(&self) -> TimeBounds {
        let mut bounds = self.advance_timeline().timeline.bounds();
        bounds.earliest = bounds.earliest.min(self.observe_clocks().expired_before());
        bounds
    }

    /// Accepts the clock's current time as the cluster time, without treating the change as a jump. `untrusted_ms` is
    /// the total of the recent forward jumps on other nodes.
    pub(crate) fn adopt_current_time(&self, untrusted_ms: u64) {
        let steps = ClockJumpDetector::new(self.clock.now(), self.clock.tick());
        *self.jump_detector.lock() = ClockJumpDetector { untrusted_jump_ms: untrusted_ms, ..steps };
    }

    /// The total of the forward jumps that are not trusted yet, in milliseconds.
    pub(crate) fn untrusted_jump_ms(&self) -> u64 {
        self.observe_clocks().untrusted_jump_ms
    }

    /// Reads the clocks, logs a forward jump, and returns the updated state.
    pub(crate) fn observe_clocks(&self) -> ClockJumpDetector {
        let mut steps = self.jump_detector.lock();
        let before = steps.last_wall_time;
        let jump = steps.record_reading(self.clock.now(), self.clock.tick());
        if jump.is_some() && self.awaits_clock.swap(false, Ordering::Relaxed) && !before.is_unset() {
            // The process has continued from its stored time, so this jump is the downtime before its start.
            *steps = ClockJumpDetector::new(steps.last_wall_time, steps.last_tick);
        } else if let Some(forward) = jump {
            let (seconds, minutes) = (forward / 1000, GRACE_PERIOD_MS / 60_000);
            tracing::warn!(
                seconds,
                "the system clock jumped forward: sessions and messages that became due in the skipped time will \
                 expire in {minutes} minutes unless the clock is set back"
            );
        }
        *steps
    }

    /// The time to compare with a message's `expires`, so that a clock jump does not expire the message.
    #[inline]
    pub(crate) fn now_for_expiry(&self, expires: Option<Wall>, now: Wall) -> Wall {
        match expires {
            Some(expires) if expires <= now => self.observe_clocks().time_for_deadline(expires),
            _ => now,
        }
    }

    /// The raw wall-clock time. Unlike `ClockJumpDetector::expired_before`, it follows a forward jump at once.
    #[inline]
    pub(crate) fn now(&self) -> Wall {
        self.clock.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_platform::clock::Clock;
    use std::time::Duration;

    const SECOND: u64 = 1_000;
    const HOUR: u64 = 3_600 * SECOND;
    const START_TIME: Wall = Wall(1_000 * HOUR);

    /// A manual clock that is observed after every simulated second.
    struct ObservedClock(Clock, ClockJumpDetector);

    impl ObservedClock {
        fn new() -> Self {
            let clock = Clock::manual(START_TIME);
            let steps = ClockJumpDetector::new(clock.now(), clock.tick());
            Self(clock, steps)
        }

        fn jump_to(&mut self, to: u64) -> Option<u64> {
            self.0.jump(Wall(to));
            self.1.record_reading(self.0.now(), self.0.tick())
        }

        fn advance(&mut self, time: u64) {
            for _ in 0..time / SECOND {
                self.0.advance(Duration::from_secs(1));
                assert_eq!(self.1.record_reading(self.0.now(), self.0.tick()), None, "a jump is reported once");
            }
        }

        fn trusted_elapsed_time(&self) -> u64 {
            self.1.expired_before().0 - START_TIME.0
        }
    }

    #[test]
    fn a_forward_jump_is_trusted_after_an_hour() {
        let mut clock = ObservedClock::new();
        clock.advance(10 * SECOND);
        assert_eq!(clock.trusted_elapsed_time(), 10 * SECOND);
        assert_eq!(clock.jump_to(START_TIME.0 + 10 * SECOND + 500 * HOUR), Some(500 * HOUR));
        assert_eq!(clock.trusted_elapsed_time(), 10 * SECOND);
        clock.advance(HOUR - SECOND);
        assert_eq!(clock.trusted_elapsed_time(), HOUR + 9 * SECOND, "trusted time advances at the monotonic rate");
        clock.advance(SECOND);
        assert_eq!(clock.trusted_elapsed_time(), 501 * HOUR + 10 * SECOND);
    }

    #[test]
    fn each_forward_jump_restarts_the_trust_delay() {
        let mut clock = ObservedClock::new();
        clock.jump_to(START_TIME.0 + HOUR);
        clock.advance(HOUR - SECOND);
        clock.jump_to(START_TIME.0 + 500 * HOUR);
        clock.advance(HOUR - SECOND);
        assert_eq!(clock.trusted_elapsed_time(), 2 * HOUR - 2 * SECOND);
    }

    #[test]
    fn a_corrected_jump_expires_nothing() {
        let mut clock = ObservedClock::new();
        clock.jump_to(START_TIME.0 + 500 * HOUR);
        clock.advance(60 * SECOND);
        assert_eq!(clock.jump_to(START_TIME.0 + 60 * SECOND), None);
        assert_eq!((clock.trusted_elapsed_time(), clock.1.range_since_untrusted_jump()), (60 * SECOND, None));
        // Jump back and then forward, with a deadline computed between the jumps.
        clock.jump_to(START_TIME.0 - 2 * HOUR);
        let deadline = Wall(START_TIME.0 - HOUR);
        assert!(clock.1.expired_before() < deadline);
        clock.jump_to(START_TIME.0 + 60 * SECOND);
        assert!(clock.1.expired_before() < deadline);
        clock.advance(HOUR);
        assert_eq!(clock.trusted_elapsed_time(), HOUR + 60 * SECOND);
    }

    #[test]
    fn a_deadline_set_after_a_jump_expires_on_time() {
        let mut clock = ObservedClock::new();
        clock.jump_to(START_TIME.0 + 500 * HOUR);
        let (old, new) = (Wall(START_TIME.0 + 30 * SECOND), Wall(START_TIME.0 + 500 * HOUR + 30 * SECOND));
        assert!(clock.1.time_for_deadline(old) < old && clock.1.time_for_deadline(new) < new);
        clock.advance(30 * SECOND);
        assert_eq!((clock.1.time_for_deadline(old), clock.1.time_for_deadline(new)), (old, new));
        assert_eq!(clock.1.range_since_untrusted_jump(), Some((Wall(START_TIME.0 + 500 * HOUR), new)));
    }
}
