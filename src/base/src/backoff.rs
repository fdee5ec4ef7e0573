//! The delay before a bridge or a webhook tries again.

/// Milliseconds to wait after consecutive `failures`. The delay doubles up to `cap`. `random` varies it by up to half,
/// so that bridges that lost the same remote do not reconnect at the same time.
#[must_use]
pub fn backoff_delay_ms(base: u64, cap: u64, failures: u32, random: u64) -> u64 {
    let wait = base.saturating_mul(1 << failures.min(20)).min(cap);
    wait / 2 + random % (wait + 1)
}

#[cfg(test)]
mod tests {
    use super::backoff_delay_ms;

    #[test]
    fn backoff_grows_to_its_cap_with_jitter() {
        for (failures, wait) in [(0, 1_000), (1, 2_000), (5, 32_000), (6, 60_000), (1_000, 60_000)] {
            assert_eq!(backoff_delay_ms(1_000, 60_000, failures, 0), wait / 2, "{failures}");
            assert_eq!(backoff_delay_ms(1_000, 60_000, failures, wait), wait / 2 + wait, "{failures}");
        }
        assert_eq!(backoff_delay_ms(u64::MAX, u64::MAX - 1, 3, 0), (u64::MAX - 1) / 2);
    }
}
