//! Adapts the timeout and size of append requests to the speed of a follower's disk and link.

use std::time::Duration;

/// The initial and highest size limit of an append request.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The lowest size limit of an append request. Each timeout halves the limit, down to this value.
const MIN_REQUEST_BYTES: usize = 16 << 10;
/// The request size grows only after a response that is faster than this, because other traffic must wait while a
/// request occupies the link.
const FAST_RESPONSE_THRESHOLD: Duration = Duration::from_secs(2);
/// The maximum timeout of an append request. A lost connection ends the wait earlier.
const MAX_APPEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the next request, as a multiple of the last response time.
const TIMEOUT_PER_RESPONSE_TIME: u32 = 4;

/// The current timeout and request size for one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppendPace {
    timeout: Duration,
    max_request_bytes: usize,
}

impl Default for AppendPace {
    fn default() -> Self {
        Self { timeout: Duration::ZERO, max_request_bytes: MAX_REQUEST_BYTES }
    }
}

impl AppendPace {
    /// The timeout for the next request: `usual`, or longer if recent responses were slow.
    pub(super) fn timeout(&self, usual: Duration) -> Duration {
        self.timeout.max(usual)
    }

    /// The size limit for the entries of one request.
    pub(super) fn max_request_bytes(&self) -> usize {
        self.max_request_bytes
    }

    /// Records a response that took `elapsed`, and adapts the timeout and the request size.
    pub(super) fn record_response(&mut self, elapsed: Duration) {
        if elapsed < FAST_RESPONSE_THRESHOLD {
            self.max_request_bytes = (self.max_request_bytes * 2).min(MAX_REQUEST_BYTES);
        }
        self.timeout = (elapsed * TIMEOUT_PER_RESPONSE_TIME).min(MAX_APPEND_TIMEOUT);
    }

    /// Records a timeout and backs off, because an identical retry would only keep the link or the disk busy.
    pub(super) fn record_timeout(&mut self, timeout: Duration) {
        self.timeout = (timeout * 2).min(MAX_APPEND_TIMEOUT);
        self.max_request_bytes = (self.max_request_bytes / 2).max(MIN_REQUEST_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE_APPEND_TIMEOUT: Duration = Duration::from_millis(300);

    /// Counts the attempts until an append succeeds, for a follower with `latency` and `rate` bytes per second.
    fn count_append_attempts(pace: &mut AppendPace, latency: Duration, rate: usize) -> usize {
        for attempt in 1..20 {
            let timeout = pace.timeout(BASE_APPEND_TIMEOUT);
            let needed = latency + Duration::from_secs_f64(pace.max_request_bytes() as f64 / rate as f64);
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
        assert_eq!(count_append_attempts(&mut pace, latency, usize::MAX), 4);
        for _ in 0..5 {
            assert_eq!(count_append_attempts(&mut pace, latency, usize::MAX), 1, "nothing is sent twice any more");
        }
        assert_eq!(pace.max_request_bytes(), MAX_REQUEST_BYTES);
    }

    #[test]
    fn a_slow_link_gets_small_appends() {
        let mut pace = AppendPace::default();
        assert!(count_append_attempts(&mut pace, Duration::ZERO, 20_000) < 8);
        assert!(pace.max_request_bytes() < MAX_REQUEST_BYTES / 4);
        // The link is fast again.
        for _ in 0..10 {
            assert_eq!(count_append_attempts(&mut pace, Duration::from_millis(1), 1 << 30), 1);
        }
        assert_eq!(
            (pace.max_request_bytes(), pace.timeout(BASE_APPEND_TIMEOUT)),
            (MAX_REQUEST_BYTES, BASE_APPEND_TIMEOUT)
        );
    }
}
