//! Decides when repeated errors justify a search for a message that causes them, without I/O.

use nightjar_base::{Tick, millis};
use nightjar_sink::{Interruption, slow_transit_time};

/// How many times the same batch must fail before the search for a message that causes errors begins.
const MIN_FAILURES_BEFORE_SEARCH: usize = 3;
/// How long the same batch must keep failing before the search for a message that causes errors begins.
const MIN_FAILING_MS_BEFORE_SEARCH: u64 = 3_000;
/// The upper limit on the messages that may fail on one connection before the endpoint is blamed.
const MAX_FAILED_MESSAGES: usize = 64;

/// Counts consecutive connections that failed on a batch with the same first message.
#[derive(Debug, Default)]
pub(super) struct RepeatedFailures {
    first_sequence: Option<u64>,
    failure_count: usize,
    first_failure_at: Tick,
}

impl RepeatedFailures {
    /// Records an error of the batch whose first message has this `sequence` number. Returns whether to start searching
    /// for a message that causes the error.
    pub(super) fn record_failure(&mut self, sequence: Option<u64>, now: Tick) -> bool {
        if sequence != self.first_sequence {
            *self = Self { first_sequence: sequence, failure_count: 0, first_failure_at: now };
        }
        self.failure_count += 1;
        sequence.is_some()
            && self.failure_count >= MIN_FAILURES_BEFORE_SEARCH
            && now.since(self.first_failure_at) >= MIN_FAILING_MS_BEFORE_SEARCH
    }

    /// How many messages may fail before the endpoint is blamed. The limit grows slowly, because an outage is the usual
    /// cause.
    pub(super) fn max_failed_messages(&self) -> usize {
        self.failure_count.clamp(MIN_FAILURES_BEFORE_SEARCH, MAX_FAILED_MESSAGES)
    }
}

/// The [`evidence_against_message`] at which a series of unanswered requests counts as an error response.
pub(super) const SUFFICIENT_EVIDENCE: u32 = 8;

/// How strongly an unanswered request points to its message rather than to the network. The request has failed after
/// `request_ms`, on a connection that took `connect_ms` to open and test. `None` if the network explains it.
pub(super) fn evidence_against_message(
    interruption: Interruption,
    bytes: usize,
    request_ms: u64,
    connect_ms: u64,
) -> Option<u32> {
    // A server enforces a size limit within a few round trips. The last term allows for encoding the message.
    let is_prompt = request_ms <= 100 + 3 * connect_ms + bytes as u64 / 10_000;
    // An unreliable link interrupts long transfers far more often than the short exchanges that test it.
    let may_be_in_transit = !is_prompt && request_ms < millis(slow_transit_time(bytes));
    let attempts = match (interruption, may_be_in_transit) {
        (Interruption::TimedOut, false) => 4,
        (Interruption::TimedOut, true) | (Interruption::Closed, false) => 8,
        (Interruption::Closed, true) => return None,
    };
    Some(SUFFICIENT_EVIDENCE / attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_ends_during_a_transfer_is_no_evidence() {
        let evidence = |request_ms| evidence_against_message(Interruption::Closed, 200_000, request_ms, 10);
        assert_eq!([20, 600].map(evidence), [Some(1), None]);
    }
}
