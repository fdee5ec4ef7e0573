//! Delays acknowledgements, so that one wake-up handles many of them.

use nightjar_base::Tick;
use std::time::Duration;

/// How long reading from the remote pauses: long enough for several acknowledgements to arrive, but short enough that a
/// fast remote does not wait.
const MAX_DELAY: Duration = Duration::from_micros(1_000);
const MIN_DELAY: Duration = Duration::from_micros(250);
/// Acknowledgements in one read below which the pause grows, and above which it shrinks.
const FEW_ACKS: usize = 32;
const MANY_ACKS: usize = 128;
/// How long acknowledgements for this broker may wait to be batched. The delay affects only the broker's send window,
/// of which at most an eighth is held back.
const MAX_HOLD_MS: u64 = 1;

/// Decides how long to pause reading and how long to hold back acknowledgements.
#[derive(Debug)]
pub(super) struct AckCoalescer {
    /// A pause follows before the next read.
    pause_due: bool,
    pause: Duration,
    /// Deadline for acknowledgements that are held back for this broker.
    hold_until: Option<Tick>,
    /// The size of the held acknowledgements.
    held_bytes: usize,
}

impl Default for AckCoalescer {
    fn default() -> Self {
        Self { pause_due: false, pause: MAX_DELAY, hold_until: None, held_bytes: 0 }
    }
}

impl AckCoalescer {
    /// Schedules a pause after a read that returned this many acknowledgements.
    pub(super) fn schedule_pause(&mut self, acknowledgements: usize) {
        self.pause_due = true;
        if acknowledgements > MANY_ACKS {
            self.pause = (self.pause / 2).max(MIN_DELAY);
        } else if acknowledgements < FEW_ACKS {
            self.pause = (self.pause * 2).min(MAX_DELAY);
        }
    }

    /// The pause before the next read, if one is scheduled.
    pub(super) fn take_pause(&mut self) -> Option<Duration> {
        std::mem::take(&mut self.pause_due).then_some(self.pause)
    }

    /// Deadline for acknowledgements that are held back, if there are any.
    pub(super) fn hold_until(&self) -> Option<Tick> {
        self.hold_until
    }

    /// Records output for this broker. Messages are not held back, only acknowledgements.
    pub(super) fn add(&mut self, bytes: usize, only_acks: bool, now: Tick) {
        if only_acks {
            self.hold_until.get_or_insert_with(|| now.plus_millis(MAX_HOLD_MS));
            self.held_bytes += bytes;
        } else {
            self.release();
            self.held_bytes = usize::MAX;
        }
    }

    /// Whether the pending output can wait longer: it is below `max_held` bytes and its deadline has not passed.
    pub(super) fn should_hold(&self, max_held: usize, now: Tick) -> bool {
        self.held_bytes < max_held && self.hold_until.is_some_and(|until| now < until)
    }

    /// Ends the delay.
    pub(super) fn release(&mut self) {
        (self.hold_until, self.held_bytes) = (None, 0);
    }
}
