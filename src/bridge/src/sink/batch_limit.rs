//! Adapts the size of batches to the link and the server, without I/O.

/// How many full batches must succeed before the limit doubles.
const MIN_BATCHES_BEFORE_GROWTH: u32 = 4;
/// Each failed growth quadruples that number, up to this one.
const MAX_BATCHES_BEFORE_GROWTH: u32 = 1_024;

/// A limit on the bytes of a batch, in addition to the settings.
#[derive(Debug)]
pub(super) struct BatchLimit {
    pub(super) bytes: usize,
    /// The full batches that have succeeded since the limit changed.
    successes: u32,
    successes_before_growth: u32,
    /// The last change has raised the limit.
    has_grown: bool,
}

impl BatchLimit {
    pub(super) fn new() -> Self {
        Self { bytes: usize::MAX, successes: 0, successes_before_growth: MIN_BATCHES_BEFORE_GROWTH, has_grown: false }
    }

    /// Records that a batch of several messages may have failed because of its size.
    pub(super) fn shrink(&mut self, batch_bytes: usize) {
        // After a growth, half the size is known to work.
        let divisor = if self.has_grown { 2 } else { 4 };
        if self.has_grown {
            self.successes_before_growth = (4 * self.successes_before_growth).min(MAX_BATCHES_BEFORE_GROWTH);
        }
        (self.bytes, self.successes, self.has_grown) = ((batch_bytes / divisor).clamp(1, self.bytes), 0, false);
    }

    pub(super) fn record_success(&mut self, batch_bytes: usize) {
        self.successes += u32::from(batch_bytes >= self.bytes / 3);
        if self.has_grown && self.successes >= MIN_BATCHES_BEFORE_GROWTH {
            self.successes_before_growth = MIN_BATCHES_BEFORE_GROWTH;
        }
        if self.successes >= self.successes_before_growth {
            (self.bytes, self.successes, self.has_grown) = (self.bytes.saturating_mul(2), 0, true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BatchLimit;

    #[test]
    fn the_limit_settles_below_the_servers_and_recovers() {
        let (mut limit, mut failures) = (BatchLimit::new(), 0);
        for server_limit in [10_000, usize::MAX] {
            for _ in 0..2_000 {
                let bytes = limit.bytes.min(1 << 20);
                if bytes > server_limit {
                    failures += 1;
                    limit.shrink(bytes);
                } else {
                    limit.record_success(bytes);
                }
            }
            assert!(failures < 10 && limit.bytes >= (server_limit / 2).min(1 << 20), "{failures} {limit:?}");
        }
    }
}
