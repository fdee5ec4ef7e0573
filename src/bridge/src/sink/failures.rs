//! Decides when repeated errors justify a search for a message that causes them, without I/O.

use nightjar_base::Tick;

/// The search begins when the same batch has failed this often, and for this long.
const MIN_FAILURES: usize = 3;
const MIN_DURATION_MS: u64 = 3_000;
/// The maximum number of messages that may fail on one connection.
const MAX_ATTEMPTS: usize = 64;

/// The connections in a row that have ended with an error for the same first message.
#[derive(Debug, Default)]
pub(super) struct RepeatedFailures {
    sequence: Option<u64>,
    count: usize,
    since: Tick,
}

impl RepeatedFailures {
    /// Records an error of the batch that begins with `sequence`. Returns whether to search.
    pub(super) fn record(&mut self, sequence: Option<u64>, now: Tick) -> bool {
        if sequence != self.sequence {
            *self = Self { sequence, count: 0, since: now };
        }
        self.count += 1;
        sequence.is_some() && self.count >= MIN_FAILURES && now.since(self.since) >= MIN_DURATION_MS
    }

    /// How many messages may fail before the endpoint is blamed. It grows slowly, because an outage is the usual cause.
    pub(super) fn max_attempts(&self) -> usize {
        self.count.clamp(MIN_FAILURES, MAX_ATTEMPTS)
    }
}
