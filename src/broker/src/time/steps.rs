//! Which deadlines have passed. Deadlines that outlive a process are in wall-clock time, which may be set. A deadline
//! that the clock has only jumped over has not passed.

use nightjar_base::{Tick, Wall, millis};
use nightjar_platform::clock::Clock;
use parking_lot::Mutex;
use std::time::Duration;

/// By how much the wall clock may get ahead of the monotonic one between two readings without counting as set, in
/// milliseconds. A process may be suspended between reading the one and the other.
const TOLERANCE_MS: u64 = 10_000;
/// A clock that was set forward is trusted after this time, which leaves time to correct it.
const BELIEVED_AFTER: Duration = Duration::from_secs(60 * 60);

/// How the wall clock was set while the process ran, seen beside the monotonic one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockSteps {
    /// Both clocks at the last look.
    wall: Wall,
    tick: Tick,
    /// By how much the wall clock was set forward and is not believed yet, in milliseconds.
    ahead: u64,
    /// Both clocks when the wall clock was seen to have been set last.
    set: (Wall, Tick),
}

impl ClockSteps {
    /// The clocks at the start of the process: nothing tells yet whether the wall clock is right.
    pub(crate) fn new(wall: Wall, tick: Tick) -> Self {
        Self { wall, tick, ahead: 0, set: (wall, tick) }
    }

    /// Records both clocks. Returns by how many milliseconds the wall clock was set forward since the last reading.
    fn observe(&mut self, wall: Wall, tick: Tick) -> Option<u64> {
        let expected = self.wall.0.saturating_add(tick.since(self.tick));
        let (forward, back) = (wall.0.saturating_sub(expected), expected.saturating_sub(wall.0));
        (self.wall, self.tick) = (wall, tick);
        if forward.max(back) > TOLERANCE_MS {
            self.ahead = self.ahead.saturating_add(forward).saturating_sub(back);
            self.set = (wall, tick);
        } else if tick.since(self.set.1) >= millis(BELIEVED_AFTER) {
            self.ahead = 0;
        }
        Some(forward).filter(|forward| *forward > TOLERANCE_MS)
    }

    /// Deadlines up to this time have certainly passed.
    pub(crate) fn expired_before(&self) -> Wall {
        Wall(self.wall.0.saturating_sub(self.ahead))
    }

    /// The time that the clock was set forward to, and the present time, while the step is not trusted yet. A deadline
    /// in between was most likely set by the new time, so for what must not be late it has passed.
    pub(crate) fn since_set(&self) -> Option<(Wall, Wall)> {
        Some((self.set.0, self.wall)).filter(|_| self.ahead > 0)
    }

    /// The time to compare with `deadline`, for what must be neither early nor late.
    fn expiry_clock(&self, deadline: Wall) -> Wall {
        if deadline <= self.set.0 { self.expired_before() } else { self.wall }
    }
}

/// The clock of a node, and how far it can be trusted.
pub(crate) struct TrustedTime {
    clock: Clock,
    steps: Mutex<ClockSteps>,
}

impl TrustedTime {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { steps: Mutex::new(ClockSteps::new(clock.now(), clock.tick())), clock }
    }

    /// Takes the present time of the clock as that of the cluster. It was not set: this process has only learned the time, which
    /// others have set forward by `untrusted_ms` lately.
    pub(crate) fn adopt(&self, untrusted_ms: u64) {
        let steps = ClockSteps::new(self.clock.now(), self.clock.tick());
        *self.steps.lock() = ClockSteps { ahead: untrusted_ms, ..steps };
    }

    /// By how many milliseconds the clock was set forward and is not trusted yet.
    pub(crate) fn untrusted(&self) -> u64 {
        self.steps().ahead
    }

    /// How the clocks stand.
    pub(crate) fn steps(&self) -> ClockSteps {
        let mut steps = self.steps.lock();
        if let Some(forward) = steps.observe(self.clock.now(), self.clock.tick()) {
            let (seconds, minutes) = (forward / 1000, BELIEVED_AFTER.as_secs() / 60);
            tracing::warn!(
                seconds,
                "the system clock jumped forward: sessions and messages that became due in the skipped time will \
                 expire in {minutes} minutes unless the clock is set back"
            );
        }
        *steps
    }

    /// `now` as it counts for a message that expires at `expires`: no message expires because the clock was set.
    #[inline]
    pub(crate) fn now_for(&self, expires: Option<Wall>, now: Wall) -> Wall {
        match expires {
            Some(expires) if expires <= now => self.steps().expiry_clock(expires),
            _ => now,
        }
    }

    /// What the wall clock says, trusted or not.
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

    /// A clock that is read every second while it is moved.
    struct Watched(Clock, ClockSteps);

    impl Watched {
        fn new() -> Self {
            let clock = Clock::manual(START);
            let steps = ClockSteps::new(clock.now(), clock.tick());
            Self(clock, steps)
        }

        fn set(&mut self, to: u64) -> Option<u64> {
            self.0.jump(Wall(to));
            self.1.observe(self.0.now(), self.0.tick())
        }

        fn pass(&mut self, time: u64) {
            for _ in 0..time / SECOND {
                self.0.advance(Duration::from_secs(1));
                assert_eq!(self.1.observe(self.0.now(), self.0.tick()), None, "a step is told once");
            }
        }

        fn past(&self) -> u64 {
            self.1.expired_before().0 - START.0
        }
    }

    #[test]
    fn a_clock_that_is_set_forward_is_believed_after_an_hour() {
        let mut clock = Watched::new();
        clock.pass(10 * SECOND);
        assert_eq!(clock.past(), 10 * SECOND);
        assert_eq!(clock.set(START.0 + 10 * SECOND + 500 * HOUR), Some(500 * HOUR));
        assert_eq!(clock.past(), 10 * SECOND);
        clock.pass(HOUR - SECOND);
        assert_eq!(clock.past(), HOUR + 9 * SECOND, "time goes on at its own pace");
        clock.pass(SECOND);
        assert_eq!(clock.past(), 501 * HOUR + 10 * SECOND);
    }

    #[test]
    fn each_step_forward_has_its_own_hour() {
        let mut clock = Watched::new();
        clock.set(START.0 + HOUR);
        clock.pass(HOUR - SECOND);
        clock.set(START.0 + 500 * HOUR);
        clock.pass(HOUR - SECOND);
        assert_eq!(clock.past(), 2 * HOUR - 2 * SECOND);
    }

    #[test]
    fn a_clock_that_is_put_right_has_done_nothing() {
        let mut clock = Watched::new();
        clock.set(START.0 + 500 * HOUR);
        clock.pass(60 * SECOND);
        assert_eq!(clock.set(START.0 + 60 * SECOND), None);
        assert_eq!((clock.past(), clock.1.since_set()), (60 * SECOND, None));
        // Back and forth, with a deadline that was set in between.
        clock.set(START.0 - 2 * HOUR);
        let deadline = Wall(START.0 - HOUR);
        assert!(clock.1.expired_before() < deadline);
        clock.set(START.0 + 60 * SECOND);
        assert!(clock.1.expired_before() < deadline);
        clock.pass(HOUR);
        assert_eq!(clock.past(), HOUR + 60 * SECOND);
    }

    #[test]
    fn what_gets_its_deadline_from_the_new_time_is_not_late() {
        let mut clock = Watched::new();
        clock.set(START.0 + 500 * HOUR);
        let (old, new) = (Wall(START.0 + 30 * SECOND), Wall(START.0 + 500 * HOUR + 30 * SECOND));
        assert!(clock.1.expiry_clock(old) < old && clock.1.expiry_clock(new) < new);
        clock.pass(30 * SECOND);
        assert_eq!((clock.1.expiry_clock(old), clock.1.expiry_clock(new)), (old, new));
        assert_eq!(clock.1.since_set(), Some((Wall(START.0 + 500 * HOUR), new)));
    }
}
