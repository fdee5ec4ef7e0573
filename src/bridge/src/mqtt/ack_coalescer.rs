//! Delays acknowledgements, so that one wake-up handles many of them.

use nightjar_base::Tick;
use std::time::Duration;

/// The longest pause between reads from the remote. It is short enough that a fast remote does not wait.
const MAX_READ_PAUSE: Duration = Duration::from_micros(1_000);
/// The shortest pause between reads from the remote. It is long enough for several acknowledgements to arrive.
const MIN_READ_PAUSE: Duration = Duration::from_micros(250);
/// The pause doubles after a read with fewer acknowledgements than this.
const FEW_ACKS_PER_READ: usize = 32;
/// The pause halves after a read with more acknowledgements than this.
const MANY_ACKS_PER_READ: usize = 128;
/// How long acknowledgements for this broker may wait to be batched. The delay affects only the broker's send window,
/// of which at most an eighth is held back.
const MAX_ACK_HOLD_MS: u64 = 1;

/// Decides how long to pause reading and how long to hold back acknowledgements.
#[derive(Debug)]
pub(super) struct AckCoalescer {
    /// Whether to pause before the next read from the remote.
    is_pause_due: bool,
    read_pause: Duration,
    /// Deadline for acknowledgements that are held back for this broker.
    hold_acks_until: Option<Tick>,
    /// The size of the acknowledgements that are held back, in bytes.
    held_ack_bytes: usize,
}

impl Default for AckCoalescer {
    fn default() -> Self {
        Self { is_pause_due: false, read_pause: MAX_READ_PAUSE, hold_acks_until: None, held_ack_bytes: 0 }
    }
}

impl AckCoalescer {
    /// Schedules a pause before the next read from the remote, after a read that returned this many acknowledgements.
    pub(super) fn schedule_read_pause(&mut self, acknowledgements: usize) {
        self.is_pause_due = true;
        if acknowledgements > MANY_ACKS_PER_READ {
            self.read_pause = (self.read_pause / 2).max(MIN_READ_PAUSE);
        } else if acknowledgements < FEW_ACKS_PER_READ {
            self.read_pause = (self.read_pause * 2).min(MAX_READ_PAUSE);
        }
    }

    /// The pause before the next read, if one is scheduled.
    pub(super) fn take_read_pause(&mut self) -> Option<Duration> {
        std::mem::take(&mut self.is_pause_due).then_some(self.read_pause)
    }

    /// Deadline for acknowledgements that are held back, if there are any.
    pub(super) fn hold_acks_until(&self) -> Option<Tick> {
        self.hold_acks_until
    }

    /// Records `bytes` of new output for this broker. The output is held back only if it consists of acknowledgements.
    pub(super) fn record_output(&mut self, bytes: usize, only_acks: bool, now: Tick) {
        if only_acks {
            self.hold_acks_until.get_or_insert_with(|| now.plus_millis(MAX_ACK_HOLD_MS));
            self.held_ack_bytes += bytes;
        } else {
            self.release_held_acks();
            self.held_ack_bytes = usize::MAX;
        }
    }

    /// Whether the pending output can wait longer: it is below `max_held` bytes and its deadline has not passed.
    pub(super) fn should_hold_acks(&self, max_held: usize, now: Tick) -> bool {
        self.held_ack_bytes < max_held && self.hold_acks_until.is_some_and(|until| now < until)
    }

    /// Stops holding back acknowledgements.
    pub(super) fn release_held_acks(&mut self) {
        (self.hold_acks_until, self.held_ack_bytes) = (None, 0);
    }
}
