//! Handles an incoming message that this broker keeps refusing with a temporary reason code. Unlike an outgoing
//! message, it cannot be skipped, because the remote decides what to send.
//!
//! A full broker refuses every message, and none of them is at fault. A broker that always refuses one message while it
//! accepts others will never accept that message. Each refusal ends the connection, so no later message arrives. After
//! enough connections, the bridge therefore *holds* the refusal: it leaves the refused message unacknowledged, and
//! keeps the connection open. The refusal becomes final if this broker then accepts another message on two consecutive
//! connections. One connection is not enough, because space may have become free between the two messages.

use nightjar_base::Tick;
use nightjar_mqtt::{PacketType, ReasonCode};

/// After one incoming message has ended this many connections, the next refusal leaves the connection open, to see
/// whether this broker accepts other messages.
const MAX_CLOSED_CONNECTIONS: u32 = 5;
/// How long the connection stays open after a refusal, waiting for this broker to answer another incoming message.
const HOLD_TIMEOUT_MS: u64 = 5_000;

/// The packet type, packet identifier and reason code of an acknowledgement.
pub(super) type Acknowledgement = (PacketType, u16, ReasonCode);

/// Tracks one incoming message that this broker refuses repeatedly. The tracker outlives connections, as the packet
/// identifiers of unacknowledged messages do.
#[derive(Debug, Default)]
pub(crate) struct RefusalTracker {
    suspect_packet_id: Option<u16>,
    closed_connection_count: u32,
    /// Whether, on the previous connection, this broker accepted another message after refusing the tracked one.
    was_other_message_accepted: bool,
    /// The refusal that is held back until this broker answers another message, with the time at which it occurred.
    held_refusal: Option<(Acknowledgement, Tick)>,
}

/// What the bridge must do after this broker has acknowledged or refused an incoming message.
#[derive(Debug, Default)]
pub(super) struct AckOutcome {
    /// The final acknowledgements to forward: the current one, and possibly a held refusal.
    pub(super) acks_to_forward: [Option<Acknowledgement>; 2],
    /// If set, the connection must then end for this reason.
    pub(super) close_reason: Option<ReasonCode>,
}

/// What happens to a refused incoming message after this broker has accepted another message.
#[derive(Debug, PartialEq, Eq)]
enum RefusalVerdict {
    /// Close the connection, so that the remote sends the refused message once more.
    RetryOnce(ReasonCode),
    /// The refusal is final, so the message is not retried.
    Permanent(Acknowledgement),
}

impl RefusalTracker {
    /// Handles this broker's answer to an incoming message. `is_temporary` says that it may accept the message later.
    pub(super) fn handle_local_answer(&mut self, answer: Acknowledgement, is_temporary: bool, now: Tick) -> AckOutcome {
        let (kind, packet_id, reason) = answer;
        if is_temporary {
            // The refusal is not forwarded, so the remote keeps the message and sends it again.
            let close_reason = (!self.record_refusal(answer, now)).then_some(reason);
            return AckOutcome { close_reason, ..AckOutcome::default() };
        }
        // PUBCOMP completes a message that was accepted before.
        let is_accepted = !reason.is_error() && kind != PacketType::PubComp;
        match is_accepted.then(|| self.record_accepted(packet_id)).flatten() {
            Some(RefusalVerdict::RetryOnce(reason)) => {
                AckOutcome { acks_to_forward: [Some(answer), None], close_reason: Some(reason) }
            }
            Some(RefusalVerdict::Permanent(refusal)) => {
                AckOutcome { acks_to_forward: [Some(answer), Some(refusal)], close_reason: None }
            }
            None => AckOutcome { acks_to_forward: [Some(answer), None], close_reason: None },
        }
    }

    /// Records a temporary refusal. Returns false if the connection has to end.
    fn record_refusal(&mut self, answer: Acknowledgement, now: Tick) -> bool {
        if self.held_refusal.is_some() {
            // Other messages are refused too, so this broker is out of space.
            self.was_other_message_accepted = false;
            return false;
        }
        if self.suspect_packet_id != Some(answer.1) {
            *self = Self { suspect_packet_id: Some(answer.1), ..Self::default() };
        }
        self.closed_connection_count = self.closed_connection_count.saturating_add(1);
        let waits = self.closed_connection_count > MAX_CLOSED_CONNECTIONS;
        self.held_refusal = waits.then_some((answer, now));
        waits
    }

    /// Records that this broker has accepted an incoming message. Returns what to do with a held refusal, if there is
    /// one.
    fn record_accepted(&mut self, packet_id: u16) -> Option<RefusalVerdict> {
        if self.suspect_packet_id == Some(packet_id) {
            *self = Self::default();
        }
        let (answer, _) = self.held_refusal.take()?;
        if std::mem::replace(&mut self.was_other_message_accepted, true) {
            *self = Self::default();
            return Some(RefusalVerdict::Permanent(answer));
        }
        Some(RefusalVerdict::RetryOnce(answer.2))
    }

    /// The reason to end the connection, if a refusal has waited too long without an answer to another message.
    pub(crate) fn timed_out_refusal(&self, now: Tick) -> Option<ReasonCode> {
        self.held_refusal.filter(|(_, since)| now.since(*since) >= HOLD_TIMEOUT_MS).map(|(answer, _)| answer.2)
    }

    /// Discards the refusal that was still held back when the previous connection ended.
    pub(crate) fn clear_held_refusal(&mut self) {
        self.held_refusal = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal_ack(packet_id: u16) -> Acknowledgement {
        (PacketType::PubAck, packet_id, ReasonCode::QuotaExceeded)
    }

    /// A tracker after this many connections have ended because packet identifier 7 was refused.
    fn tracker_after_refusals(connections: u32) -> RefusalTracker {
        let mut tracker = RefusalTracker::default();
        for _ in 0..connections {
            assert!(!tracker.record_refusal(refusal_ack(7), Tick(0)));
            tracker.clear_held_refusal();
        }
        tracker
    }

    #[test]
    fn a_message_refused_while_others_are_accepted_is_refused_permanently() {
        let mut tracker = tracker_after_refusals(MAX_CLOSED_CONNECTIONS);
        assert!(tracker.record_refusal(refusal_ack(7), Tick(0)));
        assert_eq!(tracker.record_accepted(8), Some(RefusalVerdict::RetryOnce(ReasonCode::QuotaExceeded)));
        tracker.clear_held_refusal();
        assert!(tracker.record_refusal(refusal_ack(7), Tick(0)));
        assert_eq!(tracker.record_accepted(9), Some(RefusalVerdict::Permanent(refusal_ack(7))));
        assert_eq!(tracker.record_accepted(10), None);
    }

    #[test]
    fn a_message_refused_like_all_others_stays_in_the_queue() {
        let mut tracker = tracker_after_refusals(MAX_CLOSED_CONNECTIONS);
        for _ in 0..10 {
            assert!(tracker.record_refusal(refusal_ack(7), Tick(0)));
            assert!(!tracker.record_refusal(refusal_ack(8), Tick(0)), "every message is refused");
            tracker.clear_held_refusal();
        }
        assert!(tracker.record_refusal(refusal_ack(7), Tick(0)));
        assert_eq!(tracker.timed_out_refusal(Tick(HOLD_TIMEOUT_MS - 1)), None);
        assert!(
            tracker.timed_out_refusal(Tick(HOLD_TIMEOUT_MS)).is_some(),
            "without another message, the refused one is retried"
        );
    }

    #[test]
    fn accepting_the_message_resets_its_tracker() {
        let mut tracker = tracker_after_refusals(MAX_CLOSED_CONNECTIONS);
        assert_eq!(tracker.record_accepted(7), None);
        assert!(!tracker.record_refusal(refusal_ack(7), Tick(0)));
    }
}
