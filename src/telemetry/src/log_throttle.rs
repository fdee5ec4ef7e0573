//! Rate limiting for frequent log events.

use nightjar_base::{Tick, millis};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Allows one log event per period, and counts the suppressed events.
///
/// ```
/// # use nightjar_telemetry::LogThrottle;
/// # use nightjar_base::Tick;
/// # use std::time::Duration;
/// static REFUSED: LogThrottle = LogThrottle::new(Duration::from_secs(10));
/// # let now = Tick(0);
/// if let Some(held_back) = REFUSED.admit(now) {
///     tracing::warn!(held_back, "too many connections");
/// }
/// ```
#[derive(Debug)]
pub struct LogThrottle {
    period_ms: u64,
    /// The earliest tick at which the next event is allowed.
    next_allowed_at: AtomicU64,
    suppressed_count: AtomicU64,
}

impl LogThrottle {
    /// Creates a throttle that allows one event per `period`.
    #[must_use]
    pub const fn new(period: Duration) -> Self {
        Self { period_ms: millis(period), next_allowed_at: AtomicU64::new(0), suppressed_count: AtomicU64::new(0) }
    }

    /// Returns `Some` if the event may be logged, with the number of events suppressed since the last logged event.
    pub fn admit(&self, now: Tick) -> Option<u64> {
        let open_at = self.next_allowed_at.load(Ordering::Relaxed);
        let next = now.0.saturating_add(self.period_ms);
        let first = now.0 >= open_at
            && self.next_allowed_at.compare_exchange(open_at, next, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if first {
            return Some(self.suppressed_count.swap(0, Ordering::Relaxed));
        }
        self.suppressed_count.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_event_per_period_is_allowed_and_the_others_are_counted() {
        let throttle = LogThrottle::new(Duration::from_secs(1));
        let results: Vec<_> = [0, 1, 999, 1_000, 1_001, 5_000].map(|tick| throttle.admit(Tick(tick))).into();
        assert_eq!(results, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
