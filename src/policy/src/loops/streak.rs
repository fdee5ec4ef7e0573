//! A message without a stamp that circles in one direction only.
//!
//! Where its twin in the other direction was dropped, or never existed, as with a retained message that a bridge sends again, each
//! node gets it by the same bridge again and again. So does a client that repeats itself. Only a trial tells them apart: for one lap
//! it is not passed on. A loop is over then. A client goes on, and after a second trial is left alone for an hour.

use nightjar_base::Tick;

/// How often a message has to come back, and for how many laps at least, before the trial.
const REQUIRED_RETURNS: u32 = 32;
const REQUIRED_LAPS: u64 = 2;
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
        if self.returns < REQUIRED_RETURNS || now.since(self.since) < REQUIRED_LAPS * lap || !may_try() {
            return Step::Pass;
        }
        self.trial_until = Some(now.plus_millis(if self.has_gone_on { longest } else { lap }));
        Step::Drop
    }
}
