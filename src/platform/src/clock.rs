//! Wall-clock and monotonic time.

use nightjar_base::{Tick, Wall, millis};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The machine's clock, or a manual clock for tests. Cheap to clone. The nodes of a cluster can set its start time to
/// synchronize their wall-clock time.
#[derive(Clone, Debug)]
pub struct Clock {
    source: TimeSource,
    /// The wall-clock time of tick 0, in milliseconds since 1970; 0 if it was not set.
    start_time: Arc<AtomicU64>,
    /// Replaces `start_time` while the machine's clock is unset; 0 if there is no replacement.
    fallback_start_time: Arc<AtomicU64>,
}

#[derive(Clone, Debug)]
enum TimeSource {
    /// The machine's clock. `started` is the time since boot at tick 0.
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
        Self::from_source(TimeSource::Machine { started: time_since_boot() })
    }

    /// A clock that stays at `wall` and tick 0 until it is advanced.
    #[must_use]
    pub fn manual(wall: Wall) -> Self {
        Self::from_source(TimeSource::Manual(Arc::new(ManualClock {
            wall: AtomicU64::new(wall.0),
            tick: AtomicU64::new(0),
        })))
    }

    fn from_source(source: TimeSource) -> Self {
        Self { source, start_time: Arc::default(), fallback_start_time: Arc::default() }
    }

    /// Wall-clock time, which may jump. Use it for times that outlive the process.
    #[must_use]
    pub fn now(&self) -> Wall {
        match self.start_time.load(Ordering::Relaxed) {
            0 => Some(self.machine_wall_time()).filter(|now| !now.is_unset()).unwrap_or_else(|| self.fallback_time()),
            start_time => Wall(start_time.saturating_add(self.tick().0)),
        }
    }

    /// Makes wall-clock time continue from `last_known` for as long as the machine's clock is unset.
    pub fn continue_if_unset(&self, last_known: Wall) {
        let start_time = if last_known.is_unset() { 0 } else { last_known.0.saturating_sub(self.tick().0) };
        self.fallback_start_time.store(start_time, Ordering::Relaxed);
    }

    /// The time that replaces an unset clock: see [`Self::continue_if_unset`].
    #[cold]
    #[must_use]
    pub fn fallback_time(&self) -> Wall {
        match self.fallback_start_time.load(Ordering::Relaxed) {
            0 => self.machine_wall_time(),
            start_time => Wall(start_time.saturating_add(self.tick().0)),
        }
    }

    /// The wall-clock time of tick 0 according to the machine's clock as it is set now.
    #[must_use]
    pub fn machine_start_time(&self) -> Wall {
        Wall(self.machine_wall_time().0.saturating_sub(self.tick().0))
    }

    /// Sets the wall-clock time of tick 0. Wall-clock time is then derived from ticks, and ignores changes to the
    /// machine's clock.
    pub fn set_start_time(&self, start_time: Wall) {
        self.start_time.store(start_time.0, Ordering::Relaxed);
    }

    /// Whether [`Self::set_start_time`] was called, so that wall-clock time is derived from ticks.
    #[must_use]
    pub fn is_synchronized(&self) -> bool {
        self.start_time.load(Ordering::Relaxed) > 0
    }

    fn machine_wall_time(&self) -> Wall {
        match &self.source {
            // A system time before 1970 is treated as 1970.
            TimeSource::Machine { .. } => wall(),
            TimeSource::Manual(manual) => Wall(manual.wall.load(Ordering::SeqCst)),
        }
    }

    /// Monotonic time. Use it for all deadlines within the process.
    #[must_use]
    pub fn tick(&self) -> Tick {
        match &self.source {
            TimeSource::Machine { started } => Tick(millis(time_since_boot().saturating_sub(*started))),
            TimeSource::Manual(manual) => Tick(manual.tick.load(Ordering::SeqCst)),
        }
    }

    /// Monotonic time in microseconds since tick 0. Use it for measurements, not for deadlines.
    #[must_use]
    pub fn micros(&self) -> u64 {
        match &self.source {
            TimeSource::Machine { started } => {
                u64::try_from(time_since_boot().saturating_sub(*started).as_micros()).unwrap_or(u64::MAX)
            }
            TimeSource::Manual(manual) => manual.tick.load(Ordering::SeqCst).saturating_mul(1000),
        }
    }

    /// Moves a manual clock forward, both wall-clock time and ticks. Has no effect on the machine's clock.
    pub fn advance(&self, by: Duration) {
        if let TimeSource::Manual(manual) = &self.source {
            manual.wall.fetch_add(millis(by), Ordering::SeqCst);
            manual.tick.fetch_add(millis(by), Ordering::SeqCst);
        }
    }

    /// Sets the wall-clock time of a manual clock, as an operator or NTP does. Ticks stay as they are.
    pub fn jump(&self, to: Wall) {
        if let TimeSource::Manual(manual) = &self.source {
            manual.wall.store(to.0, Ordering::SeqCst);
        }
    }
}

/// The time since boot, including time in suspend, because the timeouts of other nodes keep running while this machine
/// is suspended. [`std::time::Instant`] does not advance during suspend.
fn time_since_boot() -> Duration {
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

/// The machine's monotonic time, for measurements where no [`Clock`] is available.
#[must_use]
pub fn uptime() -> Tick {
    Tick(millis(time_since_boot()))
}

/// The CPU time that this process has used, summed over all cores.
#[must_use]
pub fn processor_time() -> Duration {
    read_clock(rustix::time::ClockId::ProcessCPUTime)
}

/// The CPU time that the current thread has used.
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

/// How many milliseconds the machine's time zone is ahead of UTC at this time. The zone comes from the variable `TZ` or
/// from `/etc/localtime`, and is UTC without both.
#[must_use]
pub fn local_offset_ms(at: Wall) -> i64 {
    let time = i64::try_from(at.0).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or(0, |time| i64::from(time.with_timezone(&chrono::Local).offset().local_minus_utc()) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_clock_moves_only_when_advanced_or_set() {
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
