//! Adapts the timeout and size of append requests to the speed of a follower's disk and link.

use std::time::Duration;

/// The upper and lower bound of an append request's size. Each timeout halves the size.
const MAX_REQUEST_BYTES: usize = 1 << 20;
const MIN_REQUEST_BYTES: usize = 16 << 10;
/// The request size grows after a response faster than this. Other traffic waits while a request occupies the link.
const FAST_RESPONSE: Duration = Duration::from_secs(2);
/// The maximum timeout. A lost connection ends the wait earlier.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the next request, as a multiple of the last response time.
const TIMEOUT_FACTOR: u32 = 4;

/// The current timeout and request size for one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppendPace {
    timeout: Duration,
    max_bytes: usize,
}

impl Default for AppendPace {
    fn default() -> Self {
        Self { timeout: Duration::ZERO, max_bytes: MAX_REQUEST_BYTES }
    }
}

impl AppendPace {
    /// The timeout for the next request: `usual`, or longer if recent responses were slow.
    pub(super) fn timeout(&self, usual: Duration) -> Duration {
        self.timeout.max(usual)
    }

    /// The size limit for the entries of one request.
    pub(super) fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Records a response that took `elapsed`, and adapts the timeout and the request size.
    pub(super) fn record_response(&mut self, elapsed: Duration) {
        if elapsed < FAST_RESPONSE {
            self.max_bytes = (self.max_bytes * 2).min(MAX_REQUEST_BYTES);
        }
        self.timeout = (elapsed * TIMEOUT_FACTOR).min(MAX_TIMEOUT);
    }

    /// Records a timeout and backs off, because an identical retry would only keep the link or the disk busy.
    pub(super) fn record_timeout(&mut self, timeout: Duration) {
        self.timeout = (timeout * 2).min(MAX_TIMEOUT);
        self.max_bytes = (self.max_bytes / 2).max(MIN_REQUEST_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL_TIMEOUT: Duration = Duration::from_millis(300);

    /// Counts the attempts until an append succeeds, for a follower with `latency` and `rate` bytes per second.
    fn count_attempts(pace: &mut AppendPace, latency: Duration, rate: usize) -> usize {
        for attempt in 1..20 {
            let timeout = pace.timeout(USUAL_TIMEOUT);
            let needed = latency + Duration::from_secs_f64(pace.max_bytes() as f64 / rate as f64);
            if needed <= timeout {
                pace.record_response(needed);
                return attempt;
            }
            pace.record_timeout(timeout);
        }
        panic!("no append succeeds: {pace:?}");
    }

    #[test]
    fn a_slow_disk_is_waited_for_and_gets_large_appends() {
        let mut pace = AppendPace::default();
        let latency = Duration::from_millis(1_500);
        assert_eq!(count_attempts(&mut pace, latency, usize::MAX), 4);
        for _ in 0..5 {
            assert_eq!(count_attempts(&mut pace, latency, usize::MAX), 1, "nothing is sent twice any more");
        }
        assert_eq!(pace.max_bytes(), MAX_REQUEST_BYTES);
    }

    #[test]
    fn a_slow_link_gets_small_appends() {
        let mut pace = AppendPace::default();
        assert!(count_attempts(&mut pace, Duration::ZERO, 20_000) < 8);
        assert!(pace.max_bytes() < MAX_REQUEST_BYTES / 4);
        // The link is fast again.
        for _ in 0..10 {
            assert_eq!(count_attempts(&mut pace, Duration::from_millis(1), 1 << 30), 1);
        }
        assert_eq!((pace.max_bytes(), pace.timeout(USUAL_TIMEOUT)), (MAX_REQUEST_BYTES, USUAL_TIMEOUT));
    }
}
