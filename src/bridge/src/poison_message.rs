//! Who is at fault if the remote closes the connection at a message, refuses it "at present", or never acknowledges it: the
//! message, or the remote?
//!
//! Before MQTT 5 a remote that does not want a message has no other word for it, and some close in MQTT 5 too. The message
//! would be sent again at each connection, for ever, and nothing behind it would ever arrive. But a remote that takes nothing
//! at all, because of its policy or its disk, is no reason to give up a message. So who is suspected is
//!
//! 1. sent alone, so that no other message is blamed,
//! 2. after closes, sent without what the remote may not know: QoS 2, retain flags,
//! 3. held back while the remote is offered another message, and if it takes that one,
//! 4. sent alone once more. If that fails too, it is the message.
//!
//! A link that merely fails convicts nobody: it would have to end just behind the same message each time.

use crate::splice::{DeadLetterReason, Treatment};
use nightjar_mqtt::ReasonCode;
use std::collections::HashSet;

/// Closes without a reason after which the suspect is compared with others.
const MAX_UNEXPLAINED_CLOSES: u32 = 5;
/// The same for closes with a reason.
const MAX_EXPLAINED_CLOSES: u32 = 3;
/// The same for refusals with a code that says "at present".
const MAX_REFUSALS: u32 = 5;
/// The same for connections on which the remote did not acknowledge it, nor anything behind it.
const MAX_SILENCES: u32 = 3;
/// Failures after which the message is sent alone, and named.
const SEND_ALONE_AFTER: u32 = 2;
/// Topics that are remembered to have been offered in vain. Then all are tried again.
const MAX_FAILED_TOPICS: usize = 4_096;

/// How a connection has failed at a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The remote has closed it. `explained`: with a reason that blames a packet.
    Closed { explained: bool },
    /// The remote has refused the message with a code that may pass.
    Refused(ReasonCode),
    /// The remote has not acknowledged the message. `is_overtaken`: but others that were sent after it, which no bad link does.
    Silent { is_overtaken: bool },
}

/// What the next connection does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It sends all messages.
    All,
    /// It sends one message at a time, the suspect first.
    Alone,
    /// It treats the suspect in a special way.
    Treat(u16, Treatment),
    /// It holds the suspect back and offers another message.
    Others(u16),
}

/// The message that is suspected.
#[derive(Debug, Default)]
pub(super) struct PoisonMessage {
    /// Its packet identifier.
    suspect: Option<u16>,
    failures: u32,
    /// The last of them.
    last: Option<Failure>,
    /// How many treatments it has had.
    treatments: u32,
    /// The remote takes others.
    others_taken: bool,
    /// It has been refused once after that already.
    was_compared: bool,
    /// It has failed alone after that.
    is_convicted: bool,
    /// Hashes of the topics that were offered in its place in vain, or in that of the suspects just before it.
    failed_topics: HashSet<u64>,
}

impl PoisonMessage {
    /// Records how a connection has ended. `oldest` is the oldest message that the remote had not acknowledged.
    pub(super) fn record_failure(&mut self, oldest: Option<u16>, failure: Failure) {
        let step = self.next();
        if let Step::Others(_) = step {
            // It does not take the other one either: everything stays. The suspect goes first again.
            self.record_no_others();
            return;
        }
        if oldest.is_none() || oldest != self.suspect {
            *self = Self { suspect: oldest, failed_topics: std::mem::take(&mut self.failed_topics), ..Self::default() };
        }
        self.failures += u32::from(oldest.is_some());
        self.last = Some(failure);
        match step {
            Step::Treat(..) => self.treatments += 1,
            // Space may have come between the two messages, and gone again.
            Step::Alone if self.others_taken && matches!(failure, Failure::Refused(_)) && !self.was_compared => {
                (self.others_taken, self.was_compared) = (false, true);
            }
            Step::Alone if self.others_taken => self.is_convicted = true,
            _ => self.others_taken |= failure == Failure::Silent { is_overtaken: true },
        }
    }

    /// The remote has taken another message than the suspect.
    pub(super) fn record_others_taken(&mut self) {
        self.others_taken = true;
    }

    /// It has not taken a message of the topic with this hash either.
    pub(super) fn record_failed_topic(&mut self, topic: u64) {
        if self.failed_topics.len() >= MAX_FAILED_TOPICS {
            self.failed_topics.clear();
        }
        self.failed_topics.insert(topic);
    }

    pub(super) fn failed_topics(&self) -> HashSet<u64> {
        self.failed_topics.clone()
    }

    /// Nothing else is in the queue: the suspect is tried again.
    pub(super) fn record_no_others(&mut self) {
        (self.failures, self.treatments, self.was_compared) = (SEND_ALONE_AFTER, 0, false);
    }

    /// The suspect, if it has failed more than once.
    pub(super) fn named(&self) -> Option<(u16, u32)> {
        self.suspect.filter(|_| self.failures >= SEND_ALONE_AFTER).map(|suspect| (suspect, self.failures))
    }

    /// What to do on the next connection.
    pub(super) fn next(&self) -> Step {
        let Some(suspect) = self.suspect else { return Step::All };
        let (max_failures, why) = match self.last {
            Some(Failure::Closed { explained: true }) => (MAX_EXPLAINED_CLOSES, DeadLetterReason::ClosedAt),
            Some(Failure::Closed { explained: false }) | None => (MAX_UNEXPLAINED_CLOSES, DeadLetterReason::ClosedAt),
            Some(Failure::Refused(reason)) => (MAX_REFUSALS, DeadLetterReason::Refused(reason)),
            Some(Failure::Silent { .. }) => (MAX_SILENCES, DeadLetterReason::ClosedAt),
        };
        if self.is_convicted {
            return Step::Treat(suspect, Treatment::GiveUp(why));
        }
        if self.others_taken {
            return Step::Alone;
        }
        let is_closed = matches!(self.last, Some(Failure::Closed { .. }));
        match (self.failures >= max_failures, self.treatments) {
            // First without QoS 2, then without the retain flag.
            (true, 0 | 1) if is_closed => Step::Treat(suspect, Treatment::Simplify),
            (true, _) => Step::Others(suspect),
            (false, _) if self.failures >= SEND_ALONE_AFTER => Step::Alone,
            (false, _) => Step::All,
        }
    }

    /// The suspect was given up. Those that have failed beside it may be the next.
    pub(super) fn record_given_up(&mut self) {
        *self = Self { failed_topics: std::mem::take(&mut self.failed_topics), ..Self::default() };
    }

    /// Forgets the suspicion: the message was acknowledged.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOSED: Failure = Failure::Closed { explained: false };

    const GIVE_UP: Step = Step::Treat(7, Treatment::GiveUp(DeadLetterReason::ClosedAt));
    const REFUSED: Failure = Failure::Refused(ReasonCode::QuotaExceeded);
    const SILENT: Failure = Failure::Silent { is_overtaken: false };

    /// A remote that fails in this way at each message that it does not take. Returns the steps until the first message
    /// is given up, or until `most` connections have ended.
    fn steps(failure: Failure, takes: impl Fn(u16) -> bool, most: usize) -> Vec<Step> {
        let (mut poison, mut steps) = (PoisonMessage::default(), Vec::new());
        while steps.len() < most {
            let step = poison.next();
            steps.push(step);
            match step {
                Step::Treat(_, Treatment::GiveUp(_)) => break,
                Step::Others(_) if takes(8) => poison.record_others_taken(),
                _ if takes(7) => poison.clear(),
                _ => poison.record_failure(Some(7), failure),
            }
        }
        steps
    }

    #[test]
    fn a_message_is_given_up_if_the_remote_takes_others() {
        let simplify = Step::Treat(7, Treatment::Simplify);
        let all = [Step::All, Step::All, Step::Alone, Step::Alone, Step::Alone, simplify, simplify];
        let end = [Step::Others(7), Step::Alone, GIVE_UP];
        assert_eq!(steps(CLOSED, |message| message != 7, 20), [&all[..], &end].concat());
        assert_eq!(steps(SILENT, |message| message != 7, 20), [&all[..3], &end].concat());
        let refused = Step::Treat(7, Treatment::GiveUp(DeadLetterReason::Refused(ReasonCode::QuotaExceeded)));
        assert_eq!(steps(REFUSED, |message| message != 7, 20), [&all[..5], &end[..2], &end[..2], &[refused]].concat());
    }

    #[test]
    fn a_remote_that_takes_nothing_is_no_reason_to_give_up_a_message() {
        for failure in [CLOSED, REFUSED, SILENT] {
            assert_eq!(steps(failure, |_| false, 100).len(), 100, "{failure:?}");
        }
    }

    #[test]
    fn a_close_at_another_message_resets_the_count() {
        let mut poison = PoisonMessage::default();
        (0..4).for_each(|_| poison.record_failure(Some(7), CLOSED));
        assert_eq!((poison.next(), poison.named()), (Step::Alone, Some((7, 4))));
        poison.record_failure(Some(8), CLOSED);
        assert_eq!((poison.next(), poison.named()), (Step::All, None));
        poison.record_failure(None, CLOSED);
        poison.record_failure(None, CLOSED);
        assert_eq!(poison.next(), Step::All);
    }

    #[test]
    fn a_message_that_is_never_acknowledged_is_tried_alone_once() {
        let mut poison = PoisonMessage::default();
        poison.record_failure(Some(7), Failure::Silent { is_overtaken: true });
        assert_eq!(poison.next(), Step::Alone);
        poison.record_failure(Some(7), Failure::Silent { is_overtaken: true });
        assert_eq!(poison.next(), GIVE_UP);
    }
}
