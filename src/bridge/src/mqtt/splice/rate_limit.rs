//! A rate limit for remotes that drop messages when too many arrive at once.

use nightjar_base::Tick;
use nightjar_broker::{RateLimit, Rates};

/// The burst size is the rate per second divided by this number.
const RATE_TO_BURST_DIVISOR: u64 = 10;

/// Limits the rate at which one connection sends messages to the remote.
#[derive(Debug, Default)]
pub(crate) struct SendRateLimit {
    rates: Rates,
    /// The next message may be sent at this time.
    next_send_at: Tick,
}

impl SendRateLimit {
    /// Creates a limit of `messages` and `bytes` per second. A value of 0 means unlimited.
    pub(crate) fn new(messages: u64, bytes: u64) -> Self {
        Self {
            rates: Rates::with_burst(RateLimit { messages, bytes }, RATE_TO_BURST_DIVISOR),
            next_send_at: Tick::default(),
        }
    }

    /// Until when the next message must wait, or `None` if it may be sent now.
    pub(super) fn wait_until(&self, now: Tick) -> Option<Tick> {
        Some(self.next_send_at).filter(|until| now < *until)
    }

    /// Records a sent message of this size. A size of 0 means that nothing was sent.
    pub(super) fn record_sent(&mut self, bytes: usize, now: Tick) {
        if bytes > 0 {
            self.next_send_at = now.plus_millis(self.rates.take(1, bytes as u64, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_limited_to_a_tenth_of_a_second() {
        let mut limit = SendRateLimit::new(100, 0);
        let mut sent = 0;
        for now in (0..1_000).map(Tick) {
            while limit.wait_until(now).is_none() {
                limit.record_sent(1_000_000, now);
                sent += 1;
            }
        }
        assert!((100..=111).contains(&sent), "{sent}");
        let mut unlimited = SendRateLimit::default();
        unlimited.record_sent(usize::MAX, Tick(7));
        assert_eq!(unlimited.wait_until(Tick(7)), None);
    }
}
