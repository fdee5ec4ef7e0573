//! A token bucket for rate limits.

use nightjar_base::Tick;

/// One token, in thousandths, so that the refill per millisecond is a whole number.
const MILLITOKENS_PER_TOKEN: u64 = 1_000;

/// A token bucket for rate limits. It has no clock: the caller passes the current time.
#[derive(Clone, Debug)]
pub struct Bucket {
    /// The refill rate in tokens per second, which equals thousandths of a token per millisecond.
    tokens_per_second: u64,
    max_millitokens: i64,
    /// The available tokens, in thousandths; negative after an overdraft.
    millitokens: i64,
    last_refill_at: Tick,
}

impl Bucket {
    /// A full bucket that gains `rate_per_second` tokens (at least 1) and holds at most `burst`.
    #[must_use]
    pub fn new(rate_per_second: u64, burst: u64) -> Self {
        let burst = i64::try_from(burst.max(1).saturating_mul(MILLITOKENS_PER_TOKEN)).unwrap_or(i64::MAX);
        Self {
            tokens_per_second: rate_per_second.max(1),
            max_millitokens: burst,
            millitokens: burst,
            last_refill_at: Tick(0),
        }
    }

    fn refill(&mut self, now: Tick) {
        let gained = now.since(self.last_refill_at).saturating_mul(self.tokens_per_second);
        self.millitokens = self.millitokens.saturating_add_unsigned(gained).min(self.max_millitokens);
        self.last_refill_at = self.last_refill_at.max(now);
    }

    /// Takes `amount` tokens, overdrawing the bucket if necessary. Returns the milliseconds until the overdraft is
    /// repaid, or 0 if there is none.
    pub fn take(&mut self, amount: u64, now: Tick) -> u64 {
        self.refill(now);
        self.millitokens = self.millitokens.saturating_sub_unsigned(amount.saturating_mul(MILLITOKENS_PER_TOKEN));
        if self.millitokens >= 0 { 0 } else { self.millitokens.unsigned_abs().div_ceil(self.tokens_per_second) }
    }

    /// Takes `amount` tokens if they are available, and returns whether it did.
    pub fn try_take(&mut self, amount: u64, now: Tick) -> bool {
        self.refill(now);
        let amount = i64::try_from(amount.saturating_mul(MILLITOKENS_PER_TOKEN)).unwrap_or(i64::MAX);
        let is_available = self.millitokens >= amount;
        if is_available {
            self.millitokens -= amount;
        }
        is_available
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_negative_balance_recovers_over_time() {
        let mut bucket = Bucket::new(10, 10);
        assert_eq!(bucket.take(10, Tick(0)), 0);
        assert_eq!(bucket.take(5, Tick(0)), 500);
        assert!(!bucket.try_take(1, Tick(500)));
        assert!(bucket.try_take(1, Tick(600)));
        assert!(!bucket.try_take(1, Tick(600)), "a refused request takes nothing");
    }

    #[test]
    fn a_clock_that_goes_back_adds_no_tokens() {
        let mut bucket = Bucket::new(1, 1);
        assert!(bucket.try_take(1, Tick(5_000)));
        assert!(!bucket.try_take(1, Tick(0)));
        assert!(!bucket.try_take(1, Tick(5_000)));
    }

    proptest! {
        #[test]
        fn rate_and_burst_are_never_exceeded(
            rate in 1_u64..1_000, burst in 1_u64..1_000,
            steps in prop::collection::vec((0_u64..2_000, 1_u64..50), 1..200),
        ) {
            let mut bucket = Bucket::new(rate, burst);
            let (mut now, mut taken) = (0, 0);
            for (pause, amount) in steps {
                now += pause;
                if bucket.try_take(amount, Tick(now)) {
                    taken += amount;
                }
                prop_assert!(taken * 1_000 <= burst * 1_000 + now * rate);
            }
        }

        #[test]
        fn waiting_for_the_returned_time_keeps_the_rate(
            rate in 1_u64..10_000, amounts in prop::collection::vec(1_u64..500, 1..100),
        ) {
            let mut bucket = Bucket::new(rate, rate);
            let (mut now, mut taken) = (0, 0);
            for amount in amounts {
                now += bucket.take(amount, Tick(now));
                taken += amount;
                prop_assert!(taken * 1_000 <= rate * 1_000 + now * rate);
            }
        }
    }
}
