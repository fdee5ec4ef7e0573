//! Latency histograms: cheap to record, and precise enough for quantiles.

use std::sync::atomic::{AtomicU64, Ordering};

/// Upper bounds of the buckets in microseconds. One more bucket counts everything above.
pub const BUCKET_BOUNDS_MICROS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// A histogram that one thread writes.
#[derive(Default)]
pub(crate) struct Histogram {
    bucket_counts: [AtomicU64; BUCKET_BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub(crate) fn record(&self, micros: u64) {
        let bucket = BUCKET_BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.bucket_counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Latency {
        Latency {
            counts: std::array::from_fn(|bucket| self.bucket_counts[bucket].load(Ordering::Relaxed)),
            sum_micros: self.sum_micros.load(Ordering::Relaxed),
        }
    }
}

/// A snapshot of a latency histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// How many durations are in each bucket of [`BUCKET_BOUNDS_MICROS`], and above all of them.
    pub counts: [u64; BUCKET_BOUNDS_MICROS.len() + 1],
    /// The sum of all durations.
    pub sum_micros: u64,
}

impl Latency {
    /// The number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The given percentile in microseconds, interpolated within its bucket. Returns 0 for an empty histogram.
    #[must_use]
    pub fn quantile(&self, percent: u64) -> u64 {
        let total = self.count();
        let wanted = (total * percent).div_ceil(100);
        let mut below = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            if *count > 0 && below + count >= wanted {
                let low = bucket.checked_sub(1).map_or(0, |before| BUCKET_BOUNDS_MICROS[before]);
                // The last bucket has no upper bound, so use its lower bound instead.
                let high = BUCKET_BOUNDS_MICROS.get(bucket).copied().unwrap_or(low);
                return low + (high - low) * (wanted - below) / count;
            }
            below += count;
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_their_buckets() {
        let times = Histogram::default();
        assert_eq!(times.read().quantile(99), 0);
        for micros in 1..=100 {
            times.record(micros * 10);
        }
        let latency = times.read();
        assert_eq!((latency.count(), latency.sum_micros), (100, 50_500));
        assert_eq!(latency.quantile(50), 500);
        assert!((900..=1_000).contains(&latency.quantile(99)), "{}", latency.quantile(99));
        times.record(60_000_000);
        assert_eq!(times.read().quantile(100), 10_000_000);
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let times = Histogram::default();
        times.record(100);
        times.record(101);
        assert_eq!(times.read().counts[..2], [1, 1]);
    }
}
