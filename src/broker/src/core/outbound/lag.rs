//! Decides whether a subscriber's queue slows the bridges that fill it, without I/O.
//!
//! 1. Bridges wait while the queue is at least half full, so they send at the subscriber's pace.
//! 2. They do not wait for a subscriber that has stalled or is very slow, until it makes progress again.
//! 3. They stop waiting after a time limit, or if the queue grows regardless. That lasts until the queue is less than a
//!    quarter full.

use nightjar_base::Tick;
use nightjar_shard::QueueLimits;
use std::sync::atomic::{AtomicU32, Ordering};

/// The level of a full queue.
pub(crate) const FULL: u32 = 1 << 20;
/// The level at which a queue usually holds bridges back.
const HOLD_LEVEL: u32 = FULL / 2;
/// The highest level at which a queue begins to hold bridges back. The rest is room for the messages in transit.
const MAX_HOLD_LEVEL: u32 = FULL / 8 * 7;
const RECOVERED_LEVEL: u32 = FULL / 4;
/// The period over which a subscriber's progress is measured.
const PERIOD_MS: u64 = 10_000;
/// A subscriber makes progress if it acknowledges this many messages in a period, or [`MIN_PERIOD_BYTES`].
const MIN_PERIOD_MESSAGES: u32 = 50;
const MIN_PERIOD_BYTES: u64 = 2_500_000;
/// If a queue holds bridges back for this many periods without shrinking, other publishers are filling it.
const MAX_GROWING_PERIODS: u32 = 2;

/// How full a queue is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fill {
    /// The used part of the nearer limit, relative to [`FULL`].
    pub(crate) level: u32,
    messages: u64,
    bytes: u64,
}

impl Fill {
    pub(crate) fn new((messages, bytes): (u64, u64), limits: &QueueLimits) -> Self {
        let level = |used: u64, limit: u64| used.min(limit).saturating_mul(FULL.into()) / limit.max(1);
        Self { level: level(messages, limits.messages).max(level(bytes, limits.bytes)) as u32, messages, bytes }
    }
}

/// How a queue affects the bridges that fill it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LagVerdict {
    /// The bridges wait.
    Holds,
    /// The bridges wait once the queue reaches this level.
    HoldsFrom(u32),
    /// The bridges do not wait, even if the queue overflows.
    Ignored,
    /// The subscriber has caught up or is gone, so its queue need not be watched.
    Recovered,
}

/// The part of a queue's state that the message path uses.
pub(crate) struct LagMark {
    /// The level from which the queue holds bridges back, or [`Self::HOLDS`], or [`Self::IGNORED`].
    threshold: AtomicU32,
    /// The number of messages that the subscriber has acknowledged. It wraps around.
    acknowledged: AtomicU32,
}

impl Default for LagMark {
    fn default() -> Self {
        Self { threshold: AtomicU32::new(HOLD_LEVEL), acknowledged: AtomicU32::new(0) }
    }
}

impl LagMark {
    const HOLDS: u32 = u32::MAX;
    const IGNORED: u32 = u32::MAX - 1;

    /// Only the subscriber's connection calls this, so the increment need not be atomic.
    #[inline]
    pub(crate) fn record_acknowledged(&self) {
        self.acknowledged.store(self.acknowledged().wrapping_add(1), Ordering::Relaxed);
    }

    pub(crate) fn acknowledged(&self) -> u32 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Whether the queue holds bridges back.
    pub(crate) fn holds(&self) -> bool {
        self.threshold.load(Ordering::Relaxed) == Self::HOLDS
    }

    /// Begins to hold bridges back if the queue has reached its threshold. Returns whether this call did that.
    pub(crate) fn hold_if_reached(&self, fill: Fill) -> bool {
        let hold = |threshold| (fill.level >= threshold).then_some(Self::HOLDS);
        self.threshold.try_update(Ordering::Relaxed, Ordering::Relaxed, hold).is_ok()
    }

    pub(crate) fn apply(&self, verdict: LagVerdict) {
        let threshold = match verdict {
            LagVerdict::Holds => Self::HOLDS,
            LagVerdict::HoldsFrom(level) => level,
            LagVerdict::Ignored => Self::IGNORED,
            LagVerdict::Recovered => HOLD_LEVEL,
        };
        self.threshold.store(threshold, Ordering::Relaxed);
    }
}

/// The history of a queue since it became half full.
pub(crate) struct Lag {
    began_at: Tick,
    hold_level: u32,
    /// The time, the level and the subscriber's acknowledgements at the start of the current period.
    period: (Tick, u32, u32),
    growing_periods: u32,
    has_released: bool,
    is_stalled: bool,
}

impl Lag {
    pub(crate) fn new(fill: Fill, acknowledged: u32, now: Tick) -> Self {
        Self {
            began_at: now,
            // A subscriber that connects with a long queue slows bridges only enough to keep the queue from growing.
            hold_level: fill.level.clamp(HOLD_LEVEL, MAX_HOLD_LEVEL),
            period: (now, fill.level, acknowledged),
            growing_periods: 0,
            has_released: false,
            is_stalled: false,
        }
    }

    /// Records the queue's current state. `max_ms` is the time limit.
    pub(crate) fn update(&mut self, fill: Fill, acknowledged: u32, max_ms: u64, now: Tick) -> LagVerdict {
        if fill.level < RECOVERED_LEVEL {
            return LagVerdict::Recovered;
        }
        if now.since(self.began_at) >= max_ms || self.growing_periods >= MAX_GROWING_PERIODS {
            return LagVerdict::Ignored;
        }
        let (started_at, start_level, start_acknowledged) = self.period;
        let messages = acknowledged.wrapping_sub(start_acknowledged);
        let bytes = u64::from(messages) * (fill.bytes / fill.messages.max(1));
        let lacks_progress = messages < MIN_PERIOD_MESSAGES && bytes < MIN_PERIOD_BYTES;
        self.is_stalled &= lacks_progress;
        if now.since(started_at) >= PERIOD_MS {
            self.is_stalled = lacks_progress;
            let has_grown = !std::mem::take(&mut self.has_released) && fill.level >= start_level;
            self.growing_periods = if has_grown { self.growing_periods + 1 } else { 0 };
            self.period = (now, fill.level, acknowledged);
        }
        if !self.is_stalled && fill.level >= self.hold_level {
            return LagVerdict::Holds;
        }
        self.has_released = true;
        if self.is_stalled { LagVerdict::Ignored } else { LagVerdict::HoldsFrom(self.hold_level) }
    }
}

#[cfg(test)]
mod tests {
    use super::LagVerdict::{Holds, HoldsFrom, Ignored, Recovered};
    use super::*;

    /// Checks the verdict after each period, given the queue's length in percent and the acknowledged messages.
    fn check(first_percent: u64, message_bytes: u64, periods: &[(u64, u32, LagVerdict)]) {
        let limits = QueueLimits { messages: 100, ..QueueLimits::UNLIMITED };
        let fill = |percent| Fill::new((percent, percent * message_bytes), &limits);
        let (mut acknowledged, mut now) = (u32::MAX - 10, Tick(0));
        let mut lag = Lag::new(fill(first_percent), acknowledged, now);
        for &(percent, messages, verdict) in periods {
            (acknowledged, now) = (acknowledged.wrapping_add(messages), now.plus_millis(PERIOD_MS));
            assert_eq!(lag.update(fill(percent), acknowledged, 5 * PERIOD_MS, now), verdict, "{now:?}");
        }
    }

    #[test]
    fn a_subscriber_that_makes_progress_slows_bridges_until_the_time_limit() {
        let (held, released) = ((55, 100, Holds), (49, 100, HoldsFrom(HOLD_LEVEL)));
        check(50, 100, &[held, released, held, released, (55, 100, Ignored), (24, 100, Recovered)]);
    }

    #[test]
    fn a_stalled_or_very_slow_subscriber_is_ignored_until_it_makes_progress() {
        check(50, 100, &[(50, 0, Ignored), (100, 49, Ignored), (100, 50, Holds), (99, 50, Holds)]);
    }

    #[test]
    fn a_few_large_messages_are_progress() {
        check(50, 1 << 20, &[(50, 3, Holds)]);
    }

    #[test]
    fn a_queue_that_other_publishers_fill_is_ignored() {
        check(50, 100, &[(60, 100, Holds), (70, 100, Holds), (80, 100, Ignored), (60, 100, Ignored)]);
    }

    #[test]
    fn a_long_queue_that_shrinks_slows_no_bridge() {
        check(75, 100, &[(74, 100, HoldsFrom(FULL / 4 * 3))]);
    }
}
