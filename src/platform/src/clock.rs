//! What time it is.

use nightjar_base::{Tick, Wall, millis};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A clock, cheap to clone: the machine's, or a manual one for tests. The nodes of a cluster can set its start time, so that
/// they all have the same time.
#[derive(Clone, Debug)]
pub struct Clock {
    source: Source,
    /// The wall-clock time of tick 0, in milliseconds since 1970; 0 if it was not set.
    start_time: Arc<AtomicU64>,
}

#[derive(Clone, Debug)]
enum Source {
    /// The time since boot at which the ticks began.
    Machine {
        started: Duration,
    },
    Manual(Arc<ManualClock>),
}

#[derive(Debug)]
struct ManualClock {
    wall: AtomicU64,
    tick: AtomicU64,
}

impl Clock {
    /// The machine's clock. Ticks count from this call.
    #[must_use]
    pub fn machine() -> Self {
        Self::of(Source::Machine { started: since_boot() })
    }

    /// A clock that stays at `wall` and tick 0 until it is moved.
    #[must_use]
    pub fn manual(wall: Wall) -> Self {
        Self::of(Source::Manual(Arc::new(ManualClock { wall: AtomicU64::new(wall.0), tick: AtomicU64::new(0) })))
    }

    fn of(source: Source) -> Self {
        Self { source, start_time: Arc::default() }
    }

    /// Wall-clock time. It may jump. For times that outlive the process.
    #[must_use]
    pub fn now(&self) -> Wall {
        match self.start_time.load(Ordering::Relaxed) {
            0 => self.machine_time(),
            start_time => Wall(start_time.saturating_add(self.tick().0)),
        }
    }

    /// The wall-clock time of tick 0 according to the machine's clock as it is set now.
    #[must_use]
    pub fn machine_start_time(&self) -> Wall {
        Wall(self.machine_time().0.saturating_sub(self.tick().0))
    }

    /// Sets the wall-clock time of tick 0. From now on the time follows from the ticks, even if the machine's clock is
    /// changed.
    pub fn set_start_time(&self, start_time: Wall) {
        self.start_time.store(start_time.0, Ordering::Relaxed);
    }

    /// Whether the start time was set.
    #[must_use]
    pub fn is_synchronized(&self) -> bool {
        self.start_time.load(Ordering::Relaxed) > 0
    }

    fn machine_time(&self) -> Wall {
        match &self.source {
            // A machine's clock that is set before 1970 counts as 1970.
            Source::Machine { .. } => wall(),
            Source::Manual(manual) => Wall(manual.wall.load(Ordering::SeqCst)),
        }
    }

    /// Monotonic time. For all deadlines within the process.
    #[must_use]
    pub fn tick(&self) -> Tick {
        match &self.source {
            Source::Machine { started } => Tick(millis(since_boot().saturating_sub(*started))),
            Source::Manual(manual) => Tick(manual.tick.load(Ordering::SeqCst)),
        }
    }

    /// Monotonic time in microseconds, counted as ticks are. For measuring, not for deadlines.
    #[must_use]
    pub fn micros(&self) -> u64 {
        match &self.source {
            Source::Machine { started } => {
                u64::try_from(since_boot().saturating_sub(*started).as_micros()).unwrap_or(u64::MAX)
            }
            Source::Manual(manual) => manual.tick.load(Ordering::SeqCst).saturating_mul(1000),
        }
    }

    /// Moves a manual clock forward, both wall-clock time and ticks. Has no effect on the machine's clock.
    pub fn advance(&self, by: Duration) {
        if let Source::Manual(manual) = &self.source {
            manual.wall.fetch_add(millis(by), Ordering::SeqCst);
            manual.tick.fetch_add(millis(by), Ordering::SeqCst);
        }
    }

    /// Sets the wall-clock time of a manual clock, as an operator or NTP does. Ticks stay as they are.
    pub fn jump(&self, to: Wall) {
        if let Source::Manual(manual) = &self.source {
            manual.wall.store(to.0, Ordering::SeqCst);
        }
    }
}

/// The time since boot, in which a suspended machine counts too: what others may do when this node was silent for some time
/// does not wait for it to wake. [`std::time::Instant`] stands still meanwhile.
fn since_boot() -> Duration {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return crate::simulation::elapsed();
    }
    #[cfg(target_os = "linux")]
    if crate::os::is_linux() {
        return read_clock(rustix::time::ClockId::Boottime);
    }
    // On macOS this clock includes the time asleep: see clock_gettime(3).
    read_clock(rustix::time::ClockId::Monotonic)
}

/// The machine's monotonic time, for measuring where no [`Clock`] is at hand.
#[must_use]
pub fn uptime() -> Tick {
    Tick(millis(since_boot()))
}

/// The time that this process has had of all cores together.
#[must_use]
pub fn processor_time() -> Duration {
    read_clock(rustix::time::ClockId::ProcessCPUTime)
}

/// The processor time of the current thread, which other threads and processes do not add to.
#[must_use]
pub fn thread_processor_time() -> Duration {
    read_clock(rustix::time::ClockId::ThreadCPUTime)
}

#[inline]
fn read_clock(clock: rustix::time::ClockId) -> Duration {
    let time = rustix::time::clock_gettime(clock);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The machine's wall-clock time, only for display.
#[must_use]
pub fn wall() -> Wall {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return Wall(millis(crate::simulation::elapsed()));
    }
    Wall(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_clock_only_moves_by_hand() {
        let clock = Clock::manual(Wall(1_000));
        let same = clock.clone();
        clock.advance(Duration::from_millis(250));
        assert_eq!((same.now(), same.tick()), (Wall(1_250), Tick(250)));
        clock.jump(Wall(10));
        assert_eq!((same.now(), same.tick()), (Wall(10), Tick(250)));
    }

    #[test]
    fn a_synchronized_clock_follows_its_ticks() {
        let clock = Clock::manual(Wall(1_000));
        clock.advance(Duration::from_millis(100));
        assert!(clock.machine_start_time() == Wall(1_000) && !clock.is_synchronized());
        clock.clone().set_start_time(Wall(5_000));
        clock.jump(Wall(9_000));
        assert_eq!((clock.now(), clock.machine_start_time()), (Wall(5_100), Wall(8_900)));
    }

    #[test]
    fn the_machine_clock_never_ticks_backwards() {
        let clock = Clock::machine();
        let first = clock.tick();
        assert!(clock.tick() >= first);
        assert!(clock.now() > Wall(1_600_000_000_000));
    }
}
