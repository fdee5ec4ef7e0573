//! Detects an unstamped message that circulates in one direction only.
//!
//! Each broker then receives it over the same bridge again and again, just as from a client that repeats itself. A trial
//! tells them apart: the message is dropped for one lap, which ends a loop. A client continues, and is exempt for an hour
//! after its second trial.
//!
//! A trial loses messages, so it requires evidence of a cycle. A repeated retained value can provide that without loss: one
//! copy is *marked* by clearing its redundant retain flag, and only a cycle brings that copy back.

use nightjar_base::Tick;

/// How often a message has to come back, and for how many laps at least, before the trial.
const REQUIRED_RETURNS: u32 = 32;
const REQUIRED_LAPS: u64 = 2;
/// A marked copy can be lost, so marking is repeated at this interval.
const MARKING_INTERVAL_MS: u64 = 60_000;
/// For how many milliseconds there is no other trial of a message that has gone on.
pub(super) const INNOCENT_MS: u64 = 3_600_000;

/// Equal messages by one bridge, each soon after the one before.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Streak {
    returns: u32,
    since: Tick,
    /// When the last trial has ended, or will.
    trial_until: Option<Tick>,
    /// It has gone on after a trial.
    has_gone_on: bool,
    /// When a copy was last marked.
    marked_at: Option<Tick>,
}

/// What becomes of a message of a streak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Pass,
    Drop,
    /// It comes after the trial: it is no loop.
    Innocent,
}

impl Streak {
    /// Returns whether to mark this copy. Call it after [`Self::next`].
    pub(super) fn marks(&mut self, now: Tick, lap: u64) -> bool {
        let is_due = self.is_long(now, lap) && self.marked_at.is_none_or(|at| now.since(at) > MARKING_INTERVAL_MS);
        self.marked_at = if is_due { Some(now) } else { self.marked_at };
        is_due
    }

    /// Whether a copy without the retain flag is the marked one.
    pub(super) fn is_marked_copy(&mut self, now: Tick, window: u64) -> bool {
        self.marked_at.take().is_some_and(|at| now.since(at) <= window)
    }

    fn is_long(&self, now: Tick, lap: u64) -> bool {
        self.returns >= REQUIRED_RETURNS && now.since(self.since) >= REQUIRED_LAPS * lap
    }

    /// Counts a message that has come by the same bridge as the last one. `goes_on`: within the `longest` lap after that was
    /// passed on. Laps are in milliseconds.
    pub(super) fn next(
        &mut self,
        goes_on: bool,
        now: Tick,
        (lap, longest): (u64, u64),
        may_try: impl FnOnce() -> bool,
    ) -> Step {
        if self.trial_until.is_some_and(|until| now < until) {
            return Step::Drop;
        }
        let after_trial = self.trial_until.take().filter(|until| now.since(*until) <= longest);
        if !goes_on || after_trial.is_some() {
            self.returns = 0;
            // One of several equal messages may have been elsewhere all the time.
            let is_last = self.has_gone_on;
            self.has_gone_on = after_trial.is_some() && !is_last;
            return if after_trial.is_some() && is_last { Step::Innocent } else { Step::Pass };
        }
        if self.returns == 0 {
            self.since = now;
        }
        self.returns = self.returns.saturating_add(1);
        if !self.is_long(now, lap) || !may_try() {
            return Step::Pass;
        }
        self.trial_until = Some(now.plus_millis(if self.has_gone_on { longest } else { lap }));
        Step::Drop
    }
}
