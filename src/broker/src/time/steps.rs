//! Decides which deadlines have passed. Deadlines that outlive the process use the wall clock, which can jump. A
//! deadline does not count as passed merely because the clock jumped over it.

use nightjar_base::{Tick, Wall, millis};
use nightjar_platform::clock::Clock;
use parking_lot::Mutex;
use std::time::Duration;

/// The drift between the wall clock and the monotonic clock that does not count as a jump, in milliseconds. The process
/// may be suspended between reading the two clocks.
const JUMP_TOLERANCE_MS: u64 = 10_000;
/// A forward jump is trusted after this time, which gives an operator time to correct the clock.
const JUMP_TRUST_DELAY: Duration = Duration::from_secs(60 * 60);

/// Detects jumps of the wall clock by comparing it with the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockSteps {
    /// Both clocks at the last reading.
    wall: Wall,
    tick: Tick,
    /// The total of the forward jumps that are not trusted yet, in milliseconds.
    ahead_ms: u64,
    /// Both clocks when the last jump was detected.
    last_jump: (Wall, Tick),
}

impl ClockSteps {
    /// Starts from the given readings, and assumes that the wall clock is correct.
    pub(crate) fn new(wall: Wall, tick: Tick) -> Self {
        Self { wall, tick, ahead_ms: 0, last_jump: (wall, tick) }
    }

    /// Records both clocks. Returns by how many milliseconds the wall clock was set forward since the last reading.
    fn observe(&mut self, wall: Wall, tick: Tick) -> Option<u64> {
        let expected = self.wall.0.saturating_add(tick.since(self.tick));
        let (forward, back) = (wall.0.saturating_sub(expected), expected.saturating_sub(wall.0));
        (self.wall, self.tick) = (wall, tick);
        if forward.max(back) > JUMP_TOLERANCE_MS {
            self.ahead_ms = self.ahead_ms.saturating_add(forward).saturating_sub(back);
            self.last_jump = (wall, tick);
        } else if tick.since(self.last_jump.1) >= millis(JUMP_TRUST_DELAY) {
            self.ahead_ms = 0;
        }
        Some(forward).filter(|forward| *forward > JUMP_TOLERANCE_MS)
    }

    /// Deadlines up to this time have certainly passed.
    pub(crate) fn expired_before(&self) -> Wall {
        Wall(self.wall.0.saturating_sub(self.ahead_ms))
    }

    /// The time that the clock jumped to and the current time, while the jump is not trusted yet. A deadline in this
    /// range was most likely computed from the new time, so callers that must not be late treat it as passed.
    pub(crate) fn untrusted_range(&self) -> Option<(Wall, Wall)> {
        Some((self.last_jump.0, self.wall)).filter(|_| self.ahead_ms > 0)
    }

    /// The time to compare with `deadline`, so that it expires neither early nor late.
    fn time_for_deadline(&self, deadline: Wall) -> Wall {
        if deadline <= self.last_jump.0 { self.expired_before() } else { self.wall }
    }
}

/// A node's clock, with protection against forward jumps.
pub(crate) struct TrustedTime {
    clock: Clock,
    steps: Mutex<ClockSteps>,
}

impl TrustedTime {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { steps: Mutex::new(ClockSteps::new(clock.now(), clock.tick())), clock }
    }

    /// Accepts the clock's current time as the cluster time, without treating the change as a jump. `untrusted_ms` is
    /// the total of the recent forward jumps on other nodes.
    pub(crate) fn adopt(&self, untrusted_ms: u64) {
        let steps = ClockSteps::new(self.clock.now(), self.clock.tick());
        *self.steps.lock() = ClockSteps { ahead_ms: untrusted_ms, ..steps };
    }

    /// The total of the forward jumps that are not trusted yet, in milliseconds.
    pub(crate) fn untrusted_ms(&self) -> u64 {
        self.observe_clocks().ahead_ms
    }

    /// Reads the clocks, logs a forward jump, and returns the updated state.
    pub(crate) fn observe_clocks(&self) -> ClockSteps {
        let mut steps = self.steps.lock();
        if let Some(forward) = steps.observe(self.clock.now(), self.clock.tick()) {
            let (seconds, minutes) = (forward / 1000, JUMP_TRUST_DELAY.as_secs() / 60);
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

    /// The wall-clock time, including untrusted jumps.
    #[inline]
    pub(crate) fn now(&self) -> Wall {
        self.clock.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_platform::clock::Clock;

    const SECOND: u64 = 1_000;
    const HOUR: u64 = 3_600 * SECOND;
    const START: Wall = Wall(1_000 * HOUR);

    /// A manual clock that is observed after every simulated second.
    struct ObservedClock(Clock, ClockSteps);

    impl ObservedClock {
        fn new() -> Self {
            let clock = Clock::manual(START);
            let steps = ClockSteps::new(clock.now(), clock.tick());
            Self(clock, steps)
        }

        fn set(&mut self, to: u64) -> Option<u64> {
            self.0.jump(Wall(to));
            self.1.observe(self.0.now(), self.0.tick())
        }

        fn advance(&mut self, time: u64) {
            for _ in 0..time / SECOND {
                self.0.advance(Duration::from_secs(1));
                assert_eq!(self.1.observe(self.0.now(), self.0.tick()), None, "a jump is reported once");
            }
        }

        fn trusted_elapsed(&self) -> u64 {
            self.1.expired_before().0 - START.0
        }
    }

    #[test]
    fn a_forward_jump_is_trusted_after_an_hour() {
        let mut clock = ObservedClock::new();
        clock.advance(10 * SECOND);
        assert_eq!(clock.trusted_elapsed(), 10 * SECOND);
        assert_eq!(clock.set(START.0 + 10 * SECOND + 500 * HOUR), Some(500 * HOUR));
        assert_eq!(clock.trusted_elapsed(), 10 * SECOND);
        clock.advance(HOUR - SECOND);
        assert_eq!(clock.trusted_elapsed(), HOUR + 9 * SECOND, "trusted time advances at the monotonic rate");
        clock.advance(SECOND);
        assert_eq!(clock.trusted_elapsed(), 501 * HOUR + 10 * SECOND);
    }

    #[test]
    fn each_forward_jump_restarts_the_trust_delay() {
        let mut clock = ObservedClock::new();
        clock.set(START.0 + HOUR);
        clock.advance(HOUR - SECOND);
        clock.set(START.0 + 500 * HOUR);
        clock.advance(HOUR - SECOND);
        assert_eq!(clock.trusted_elapsed(), 2 * HOUR - 2 * SECOND);
    }

    #[test]
    fn a_corrected_jump_expires_nothing() {
        let mut clock = ObservedClock::new();
        clock.set(START.0 + 500 * HOUR);
        clock.advance(60 * SECOND);
        assert_eq!(clock.set(START.0 + 60 * SECOND), None);
        assert_eq!((clock.trusted_elapsed(), clock.1.untrusted_range()), (60 * SECOND, None));
        // Jump back and then forward, with a deadline computed between the jumps.
        clock.set(START.0 - 2 * HOUR);
        let deadline = Wall(START.0 - HOUR);
        assert!(clock.1.expired_before() < deadline);
        clock.set(START.0 + 60 * SECOND);
        assert!(clock.1.expired_before() < deadline);
        clock.advance(HOUR);
        assert_eq!(clock.trusted_elapsed(), HOUR + 60 * SECOND);
    }

    #[test]
    fn a_deadline_set_after_a_jump_expires_on_time() {
        let mut clock = ObservedClock::new();
        clock.set(START.0 + 500 * HOUR);
        let (old, new) = (Wall(START.0 + 30 * SECOND), Wall(START.0 + 500 * HOUR + 30 * SECOND));
        assert!(clock.1.time_for_deadline(old) < old && clock.1.time_for_deadline(new) < new);
        clock.advance(30 * SECOND);
        assert_eq!((clock.1.time_for_deadline(old), clock.1.time_for_deadline(new)), (old, new));
        assert_eq!(clock.1.untrusted_range(), Some((Wall(START.0 + 500 * HOUR), new)));
    }
}
