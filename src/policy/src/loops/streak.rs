//! Detects an unstamped message that circulates in one direction only.
//!
//! Each broker then receives the message over the same bridge again and again, just as from a client that repeats
//! itself. A *trial* distinguishes the two: the message is dropped for one lap, which ends a loop. A client keeps
//! publishing, and its message is exempt for an hour after the second trial.
//!
//! A trial loses messages, so it requires evidence of a cycle. A repeated retained value can provide that without loss:
//! one copy is *marked* by clearing its redundant retain flag, and only a cycle brings that copy back.

use nightjar_base::Tick;

/// How many repetitions a streak must have before its message is dropped to test for a loop.
const REPETITIONS_BEFORE_TRIAL: u32 = 32;
/// How many laps a streak must last before its message is dropped to test for a loop. A lap is the time limit for a
/// trip around a loop.
const LAPS_BEFORE_TRIAL: u64 = 2;
/// A copy whose retain flag was cleared to test for a loop can be lost, so the test is repeated at this interval.
const MARKING_INTERVAL_MS: u64 = 60_000;
/// How long a message that kept arriving despite two trial drops is exempt from further trials, in milliseconds.
pub(super) const TRIAL_EXEMPTION_MS: u64 = 3_600_000;

/// A run of equal messages that arrive over one bridge in quick succession.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RepetitionStreak {
    repetition_count: u32,
    started_at: Tick,
    /// The end of the current or latest period in which the message is dropped to test for a loop.
    trial_drop_until: Option<Tick>,
    /// Whether the message kept arriving after it was first dropped to test for a loop.
    survived_trial: bool,
    /// When a copy last had its retain flag cleared to test for a loop.
    retain_cleared_at: Option<Tick>,
}

/// What to do with the next message of a streak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreakAction {
    Pass,
    Drop,
    /// The message kept arriving despite two trial drops, so it is not looping. Pass it, and exempt it from further
    /// trials.
    Exempt,
}

impl RepetitionStreak {
    /// Returns whether to clear this copy's retain flag as a test for a loop. Call it after
    /// [`Self::record_repetition`].
    pub(super) fn should_clear_retain(&mut self, now: Tick, lap: u64) -> bool {
        let is_due = self.qualifies_for_trial(now, lap)
            && self.retain_cleared_at.is_none_or(|at| now.since(at) > MARKING_INTERVAL_MS);
        self.retain_cleared_at = if is_due { Some(now) } else { self.retain_cleared_at };
        is_due
    }

    /// Whether a copy that arrives without the retain flag is the one whose flag was cleared to test for a loop.
    pub(super) fn is_marked_copy(&mut self, now: Tick, window: u64) -> bool {
        self.retain_cleared_at.take().is_some_and(|at| now.since(at) <= window)
    }

    fn qualifies_for_trial(&self, now: Tick, lap: u64) -> bool {
        self.repetition_count >= REPETITIONS_BEFORE_TRIAL && now.since(self.started_at) >= LAPS_BEFORE_TRIAL * lap
    }

    /// Counts a message that arrived over the same bridge as the previous one. `continues` is true if it arrived within
    /// `longest` after the previous one was forwarded. `lap` and `longest` are in milliseconds.
    pub(super) fn record_repetition(
        &mut self,
        continues: bool,
        now: Tick,
        (lap, longest): (u64, u64),
        may_start_trial: impl FnOnce() -> bool,
    ) -> StreakAction {
        if self.trial_drop_until.is_some_and(|until| now < until) {
            return StreakAction::Drop;
        }
        let after_trial = self.trial_drop_until.take().filter(|until| now.since(*until) <= longest);
        if !continues || after_trial.is_some() {
            self.repetition_count = 0;
            // One trial is not conclusive: one of several circulating copies may have been elsewhere for its whole
            // duration.
            let is_last = self.survived_trial;
            self.survived_trial = after_trial.is_some() && !is_last;
            return if after_trial.is_some() && is_last { StreakAction::Exempt } else { StreakAction::Pass };
        }
        if self.repetition_count == 0 {
            self.started_at = now;
        }
        self.repetition_count = self.repetition_count.saturating_add(1);
        if !self.qualifies_for_trial(now, lap) || !may_start_trial() {
            return StreakAction::Pass;
        }
        self.trial_drop_until = Some(now.plus_millis(if self.survived_trial { longest } else { lap }));
        StreakAction::Drop
    }
}
