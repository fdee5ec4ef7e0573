//! A histogram of latencies.

use std::time::Duration;

/// The histogram has 2⁶ buckets for each doubling of the latency, so a quantile is off by less than 1 %.
const PRECISION_BITS: u32 = 6;
const BUCKET_COUNT: usize = 64 << PRECISION_BITS;

pub(super) struct LatencyHistogram(Vec<u64>);

impl LatencyHistogram {
    pub(super) fn new() -> Self {
        Self(vec![0; BUCKET_COUNT])
    }

    pub(super) fn add(&mut self, latency: Duration) {
        let nanoseconds = latency.as_nanos() as u64;
        let shift = (nanoseconds | 1).ilog2().saturating_sub(PRECISION_BITS);
        self.0[((shift as usize) << PRECISION_BITS) + (nanoseconds >> shift) as usize] += 1;
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The latency, in seconds, that the fraction `share` of the samples did not exceed.
    pub(super) fn quantile(&self, share: f64) -> Option<f64> {
        let (rank, mut below) = (((self.count() as f64 * share).ceil() as u64).max(1), 0);
        let bucket = self.0.iter().position(|count| {
            below += count;
            below >= rank
        })?;
        let shift = (bucket >> PRECISION_BITS).saturating_sub(1);
        let middle = (bucket - (shift << PRECISION_BITS)) as f64 + 0.5;
        Some(middle * (1_u64 << shift) as f64 / 1e9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_one_percent() {
        let mut latencies = LatencyHistogram::new();
        assert_eq!(latencies.quantile(0.5), None);
        (1..=10_000).for_each(|micros| latencies.add(Duration::from_micros(micros)));
        for (share, seconds) in [(0.0001, 1e-6), (0.5, 5e-3), (0.99, 9.9e-3), (1.0, 1e-2)] {
            let quantile = latencies.quantile(share).expect("there are latencies");
            assert!((quantile / seconds - 1.0).abs() < 0.01, "{share}: {quantile}");
        }
    }
}
