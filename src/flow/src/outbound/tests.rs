use super::*;
use nightjar_base::{SessionId, ShardId};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn f09_an_identifier_of_the_other_direction_changes_nothing() {
    let mut out = Outbound::new(1, 1, 0);
    assert_eq!(out.offer(1, QoS::AtLeastOnce), Offer::Publish { packet_id: 1, dup: false });
    // An inbound QoS 2 exchange with the same identifier does not affect the outbound state. Neither does an
    // acknowledgement for another QoS.
    assert_eq!(out.pubrec(1), Acked::Misplaced);
    assert_eq!(out.pubrec_refused(1), Acked::Misplaced);
    assert_eq!(out.pubcomp(1), Acked::Misplaced);
    assert!(!out.has_room());
    assert_eq!(out.puback(1), Acked::Complete(1));
    assert!(out.has_room());
}

#[test]
fn f33_f35_resent_messages_respect_the_new_connections_window() {
    let mut out = Outbound::new(3, 1, 10);
    let offers: Vec<Offer> = (1..5).map(|sequence| out.offer(sequence, QoS::ExactlyOnce)).collect();
    assert_eq!(
        offers,
        [
            Offer::Publish { packet_id: 1, dup: true },
            Offer::Publish { packet_id: 2, dup: true },
            Offer::Publish { packet_id: 3, dup: true },
            Offer::Later,
        ]
    );
    assert_eq!(out.pubrec(1), Acked::Received(1));
    assert_eq!(out.offer(4, QoS::ExactlyOnce), Offer::Later);
    assert_eq!(out.released(1), Some(1));
    assert_eq!(out.pubrec(1), Acked::Again(1));
    assert_eq!(out.pubcomp(1), Acked::Complete(1));
    assert_eq!(out.offer(4, QoS::ExactlyOnce), Offer::Publish { packet_id: 4, dup: true });
}

#[test]
fn pubrel_is_sent_only_after_pubrec_is_durable() {
    let mut out = Outbound::new(5, 8, 0);
    out.offer(8, QoS::ExactlyOnce);
    assert_eq!(out.puback(8), Acked::Misplaced);
    assert_eq!(out.pubcomp(8), Acked::Misplaced);
    assert_eq!(out.pubrec(8), Acked::Received(8));
    assert_eq!(out.pubrec(8), Acked::Awaited);
    assert_eq!(out.pubcomp(8), Acked::Unknown);
    assert_eq!(out.released(8), Some(8));
    assert_eq!(out.released(8), None);
    assert_eq!(out.pubcomp(8), Acked::Complete(8));
}

#[test]
fn gaps_and_skips_advance_the_next_sequence() {
    let mut out = Outbound::new(2, 1, 0);
    assert_eq!(out.offer(6, QoS::AtLeastOnce), Offer::Publish { packet_id: 6, dup: false });
    assert_eq!(out.offer(6, QoS::AtLeastOnce), Offer::Known);
    out.skip_to(8);
    assert_eq!(out.next(), 8);
    assert_eq!(out.offer(8, QoS::ExactlyOnce), Offer::Publish { packet_id: 8, dup: false });
    assert_eq!(out.puback(6), Acked::Complete(6));
    assert_eq!(out.pubrec_refused(8), Acked::Complete(8));
    assert_eq!(out.under_way(), 0);
}

#[test]
fn a_resent_pubrel_uses_no_window_slot() {
    let mut out = Outbound::new(1, 3, 9);
    assert_eq!(out.release_again(5), 5);
    assert_eq!(out.offer(3, QoS::AtLeastOnce), Offer::Publish { packet_id: 3, dup: true });
    assert_eq!(out.offer(5, QoS::ExactlyOnce), Offer::Known);
    assert_eq!(out.release_again(7), 7);
    assert_eq!((out.pubcomp(5), out.pubcomp(7)), (Acked::Complete(5), Acked::Complete(7)));
    assert_eq!((out.under_way(), out.has_room()), (1, false));
}

#[test]
fn a_resumed_message_can_be_acknowledged_before_it_is_resent() {
    let mut out = Outbound::new(1, 1, 5);
    out.keep_sent(1..=5);
    assert_eq!(out.offer(1, QoS::ExactlyOnce), Offer::Publish { packet_id: 1, dup: true });
    assert_eq!((out.puback(2), out.puback(2)), (Acked::Complete(2), Acked::Unknown));
    assert_eq!((out.pubrec(3), out.released(3), out.pubcomp(3)), (Acked::Received(3), Some(3), Acked::Complete(3)));
    assert_eq!((out.puback(5), out.pubrec(5)), (Acked::Unknown, Acked::Unknown), "it was only about to be sent");
    assert_eq!((out.under_way(), out.pubrec_refused(1)), (1, Acked::Complete(1)));
    assert_eq!([2, 3].map(|sequence| out.offer(sequence, QoS::ExactlyOnce)), [Offer::Known; 2]);
    assert_eq!(out.offer(4, QoS::AtLeastOnce), Offer::Publish { packet_id: 4, dup: true });
    assert!(!out.was_acknowledged_before_resend(2) && !out.was_acknowledged_before_resend(3), "their state is dropped");
}

#[test]
fn after_a_crash_pubrel_waits_until_the_message_is_resent() {
    let mut out = Outbound::new(5, 1, 9);
    out.keep_sent(1..=2);
    assert_eq!((out.pubrec(4), out.puback(5)), (Acked::Awaited, Acked::Unknown));
    assert_eq!(out.offer(4, QoS::ExactlyOnce), Offer::Publish { packet_id: 4, dup: true });
    assert_eq!(out.pubrec(4), Acked::Received(4));
}

#[test]
fn a_duplicate_ack_of_a_shared_message_completes_no_session_message() {
    let (mut out, job) = (Outbound::new(5, 1, 9), SharedMessage { queue: SHARED_QUEUE, sequence: 7 });
    out.keep_sent(1..=5);
    out.keep_shared(3, job, QoS::AtLeastOnce, false);
    assert_eq!((out.puback(3), out.puback(3)), (Acked::CompleteShared(job), Acked::Unknown));
    assert!(!out.send_shared(3, job, QoS::AtLeastOnce, false));
}

#[test]
fn reserved_slots_are_cancelled_by_group() {
    let (mut out, job) = (Outbound::new(2, 1, 0), SharedMessage { queue: SHARED_QUEUE, sequence: 7 });
    let (one, other) = (out.reserve_shared(1), out.reserve_shared(2));
    assert!(!out.has_room() && !out.is_full());
    out.cancel_reserved(1);
    assert!(!out.send_shared(one, job, QoS::AtLeastOnce, false));
    assert!(out.send_shared(other, job, QoS::AtLeastOnce, false));
    out.assign(QoS::AtLeastOnce);
    assert!(out.is_full());
}

#[test]
fn a_slow_message_holds_only_its_slot_and_identifier() {
    let mut out = Outbound::new(10, 1, 0);
    assert_eq!(out.offer(1, QoS::AtLeastOnce), Offer::Publish { packet_id: 1, dup: false });
    for sequence in 2..200_000 {
        let packet_id = match out.offer(sequence, QoS::AtLeastOnce) {
            Offer::Publish { packet_id, .. } => packet_id,
            Offer::Taken => {
                let renamed = out.rename(sequence);
                assert_eq!(renamed.len(), 1);
                assert_eq!(
                    out.offer(sequence, QoS::AtLeastOnce),
                    Offer::Publish { packet_id: renamed[0].1, dup: false }
                );
                renamed[0].1
            }
            other => panic!("{sequence}: {other:?}"),
        };
        assert_ne!(packet_id, 1);
        assert_eq!(out.puback(packet_id), Acked::Complete(sequence));
        assert!(out.slots.len() <= MIN_COMPACTION_LEN + 1);
    }
    assert_eq!(out.puback(1), Acked::Complete(1));
    assert_eq!(out.under_way(), 0);
}

#[test]
fn a_transient_session_skips_identifiers_in_use() {
    let mut out = Outbound::new(3, 1, 0);
    let held = out.reserve_shared(1);
    assert_eq!(out.assign(QoS::AtLeastOnce), (1, 1));
    for _ in 0..200_000 {
        let (sequence, packet_id) = out.assign(QoS::AtLeastOnce);
        assert!(packet_id != 1 && packet_id != held);
        assert_eq!(out.puback(packet_id), Acked::Complete(sequence));
    }
    assert_eq!(out.puback(1), Acked::Complete(1));
}

#[derive(Clone, Debug)]
enum Step {
    /// Offers the next queued message, after skipping `gap` sequences.
    Offer {
        gap: u64,
        qos2: bool,
    },
    Shared {
        qos2: bool,
    },
    /// Acknowledges a message, usually a recent one, so that some older messages stay in flight for a long time.
    Ack {
        age: usize,
        refuses: bool,
    },
    /// Reconnects with a new send window.
    Resume {
        window: u16,
    },
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let gap = prop_oneof![20 => 0..3u64, 1 => 0..1_000u64, 1 => 10_000..70_000u64];
    prop_oneof![
        8 => (gap, any::<bool>()).prop_map(|(gap, qos2)| Step::Offer { gap, qos2 }),
        2 => any::<bool>().prop_map(|qos2| Step::Shared { qos2 }),
        9 => (prop_oneof![9 => 0..4usize, 1 => 0..64usize], any::<bool>())
            .prop_map(|(age, refuses)| Step::Ack { age, refuses }),
        1 => (1..20u16).prop_map(|window| Step::Resume { window }),
    ]
}

/// A message that is in flight on this connection or an earlier one.
#[derive(Clone, Copy, Debug, PartialEq)]
struct InFlightMessage {
    /// The sequence in the session's or the group's queue.
    sequence: u64,
    is_from_shared_subscription: bool,
    state: DeliveryState,
    /// Whether this connection sent the message, which then occupies a slot in the send window.
    uses_slot: bool,
    /// Whether the message still has to be resent.
    needs_resend: bool,
}

/// A model of the client and the store. It tracks which message has each packet identifier.
#[derive(Default)]
struct Model {
    by_id: BTreeMap<u16, InFlightMessage>,
    /// The packet identifiers in sending order.
    send_order: Vec<u16>,
    reassigned_packet_ids: BTreeMap<u64, u16>,
    next_sequence: u64,
    next_shared_sequence: u64,
    window: usize,
}

const SHARED_QUEUE: (ShardId, SessionId) = (ShardId(1), SessionId(1));

impl Model {
    fn used_slots(&self) -> usize {
        self.by_id.values().filter(|message_state| message_state.uses_slot).count()
    }

    fn record_sent(&mut self, packet_id: u16, sequence: u64, shared: bool, qos: QoS) {
        let exchange = InFlightMessage {
            sequence,
            is_from_shared_subscription: shared,
            state: DeliveryState::Sent(qos),
            uses_slot: true,
            needs_resend: false,
        };
        let before = self.by_id.insert(packet_id, exchange);
        assert!(
            before.is_none_or(|message_state| message_state.needs_resend
                && message_state.sequence == sequence
                && message_state.is_from_shared_subscription == shared),
            "{before:?}"
        );
        assert!(self.used_slots() <= self.window, "beyond the window");
        self.send_order.retain(|id| *id != packet_id);
        self.send_order.push(packet_id);
    }

    /// Offers a queued message as the broker does. Returns whether it was sent.
    fn offer(&mut self, out: &mut Outbound, sequence: u64, qos: QoS) -> bool {
        let offer = match out.offer(sequence, qos) {
            Offer::Taken => {
                self.reassigned_packet_ids.extend(out.rename(sequence));
                out.offer(sequence, qos)
            }
            offer => offer,
        };
        assert_eq!(offer == Offer::Later, self.used_slots() >= self.window, "a slow message blocks no other");
        let Offer::Publish { packet_id, .. } = offer else { return false };
        assert_eq!(packet_id, self.reassigned_packet_ids.get(&sequence).copied().unwrap_or(super::packet_id(sequence)));
        self.record_sent(packet_id, sequence, false, qos);
        true
    }

    /// Resumes the session on a new connection.
    fn resume(&mut self, window: u16) -> Outbound {
        self.window = window.into();
        let own = |shared: bool| {
            self.by_id.values().filter(move |message_state| message_state.is_from_shared_subscription == shared)
        };
        let head = own(false).map(|message_state| message_state.sequence).min().unwrap_or(self.next_sequence);
        let mut out = Outbound::new(window, head, self.next_sequence);
        self.reassigned_packet_ids.iter().for_each(|(&sequence, &packet_id)| out.keep(sequence, packet_id));
        // The store treats all messages that fit in the window as sent.
        let mut sent: Vec<u64> = own(false)
            .map(|message_state| message_state.sequence)
            .chain(self.next_sequence..self.next_sequence + 40)
            .collect();
        sent.sort_unstable();
        out.keep_sent(sent.into_iter());
        for (&packet_id, message_state) in &mut self.by_id {
            message_state.needs_resend = message_state.state != DeliveryState::Released;
            message_state.uses_slot = false;
            let message = SharedMessage { queue: SHARED_QUEUE, sequence: message_state.sequence };
            match (message_state.is_from_shared_subscription, message_state.state) {
                (true, DeliveryState::Sent(qos)) => out.keep_shared(packet_id, message, qos, false),
                (true, _) => out.keep_shared(packet_id, message, QoS::ExactlyOnce, true),
                (false, DeliveryState::Sent(_)) => {}
                (false, _) => assert_eq!(out.release_again(message_state.sequence), packet_id),
            }
        }
        out
    }

    /// Resends pending messages while the window has room. Returns whether all were sent.
    fn resend_pending(&mut self, out: &mut Outbound) -> bool {
        let mut needs_resend: Vec<(u16, InFlightMessage)> = self
            .by_id
            .iter()
            .filter(|(_, message_state)| message_state.needs_resend)
            .map(|(id, message_state)| (*id, *message_state))
            .collect();
        needs_resend
            .sort_by_key(|(_, message_state)| (message_state.is_from_shared_subscription, message_state.sequence));
        for (packet_id, message_state) in needs_resend {
            let DeliveryState::Sent(qos) = message_state.state else {
                panic!("only unacknowledged messages are resent")
            };
            if !message_state.is_from_shared_subscription {
                if !self.offer(out, message_state.sequence, qos) {
                    return false;
                }
            } else if out.has_room() {
                let message = SharedMessage { queue: SHARED_QUEUE, sequence: message_state.sequence };
                assert!(out.send_shared(packet_id, message, qos, false));
                self.record_sent(packet_id, message_state.sequence, true, qos);
            } else {
                return false;
            }
        }
        true
    }

    fn acknowledge_message(&mut self, out: &mut Outbound, age: usize, refuses: bool) {
        let Some(&packet_id) = self.send_order.iter().rev().nth(age) else { return };
        let Some(message_state) = self.by_id.get_mut(&packet_id) else { return };
        // After an identifier collision, the broker cannot tell which message an early acknowledgement is for.
        if message_state.needs_resend
            && !message_state.is_from_shared_subscription
            && !out.has_unsent_explicit_id(message_state.sequence)
            && message_state.sequence >= out.resumed_before_sequence
        {
            return assert_eq!(out.puback(packet_id), Acked::Unknown);
        }
        let is_early = std::mem::take(&mut message_state.needs_resend) && !message_state.is_from_shared_subscription;
        let shared = SharedMessage { queue: SHARED_QUEUE, sequence: message_state.sequence };
        let received = if message_state.is_from_shared_subscription {
            Acked::ReceivedShared(shared)
        } else {
            Acked::Received(message_state.sequence)
        };
        let complete = if message_state.is_from_shared_subscription {
            Acked::CompleteShared(shared)
        } else {
            Acked::Complete(message_state.sequence)
        };
        match message_state.state {
            DeliveryState::Sent(QoS::ExactlyOnce) if refuses => assert_eq!(out.pubrec_refused(packet_id), complete),
            DeliveryState::Sent(QoS::ExactlyOnce) => {
                assert_eq!(out.pubrec(packet_id), received);
                assert_eq!(out.puback(packet_id), Acked::Misplaced);
                assert_eq!(out.pubrec(packet_id), Acked::Awaited);
                let released = if message_state.is_from_shared_subscription {
                    out.released_shared(packet_id)
                } else {
                    out.released(message_state.sequence).is_some()
                };
                assert!(released);
                message_state.state = DeliveryState::Released;
                return;
            }
            DeliveryState::Released => assert_eq!(out.pubcomp(packet_id), complete),
            _ => assert_eq!(out.puback(packet_id), complete),
        }
        if !message_state.is_from_shared_subscription {
            let sequence = message_state.sequence;
            assert!(!is_early || out.offer(sequence, QoS::AtLeastOnce) == Offer::Known);
            self.reassigned_packet_ids.remove(&sequence);
        }
        self.by_id.remove(&packet_id);
        self.send_order.retain(|id| *id != packet_id);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Despite slow acknowledgements and reconnects, packet identifiers are unique, each message keeps its identifier
    /// until it completes, and the window is enforced exactly.
    #[test]
    fn each_message_keeps_one_identifier_and_one_slot(start in 1..200_000u64, steps in prop::collection::vec(step_strategy(), 1..300)) {
        let mut model = Model { next_sequence: start, window: 10, ..Model::default() };
        let mut out = Outbound::new(10, start, 0);
        for step in steps {
            match step {
                Step::Offer { gap, qos2 } => {
                    let qos = if qos2 { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
                    if model.resend_pending(&mut out) && model.offer(&mut out, model.next_sequence + gap, qos) {
                        model.next_sequence += gap + 1;
                        prop_assert_eq!(out.next(), model.next_sequence);
                    }
                }
                Step::Shared { qos2 } if out.has_room() => {
                    let qos = if qos2 { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
                    let packet_id = out.reserve_shared(1);
                    model.next_shared_sequence += 1;
                    let message = SharedMessage { queue: SHARED_QUEUE, sequence: model.next_shared_sequence };
                    prop_assert!(out.send_shared(packet_id, message, qos, false));
                    model.record_sent(packet_id, model.next_shared_sequence, true, qos);
                }
                Step::Shared { .. } => {}
                Step::Ack { age, refuses } => model.acknowledge_message(&mut out, age, refuses),
                Step::Resume { window } => out = model.resume(window),
            }
            prop_assert_eq!(out.under_way(), model.used_slots());
            prop_assert_eq!(out.has_room(), model.used_slots() < model.window);
            let shared: BTreeSet<u64> = out.shared().map(|message| message.sequence).collect();
            let held = model.by_id.values().filter(|message_state| message_state.is_from_shared_subscription).map(|message_state| message_state.sequence);
            prop_assert_eq!(shared, held.collect());
        }
    }
}

#[test]
fn a_freed_identifier_is_not_reused_before_its_release_is_durable() {
    let mut out = Outbound::new(5, 1, 0);
    let (job, packet_id) = (SharedMessage { queue: (ShardId(0), SessionId(9)), sequence: 1 }, out.reserve_shared(0));
    assert!(out.send_shared(packet_id, job, QoS::AtLeastOnce, false));
    let sequence = sequence_of(packet_id, 1).expect("it is not 0");
    out.skip_to(sequence);
    assert_eq!(out.puback(packet_id), Acked::CompleteShared(job));
    assert_eq!(out.offer(sequence, QoS::ExactlyOnce), Offer::Taken);
    let renamed = out.rename(sequence);
    assert_eq!(out.offer(sequence, QoS::ExactlyOnce), Offer::Publish { packet_id: renamed[0].1, dup: false });
}

#[test]
fn a_pubrec_before_the_resend_counts_outside_the_window() {
    let mut out = Outbound::new(1, 1, 4);
    out.keep_sent(2..4);
    out.release_again(1);
    assert_eq!((out.pubrec(3), out.window_beside(3)), (Acked::Received(3), Some(3)));
    assert_eq!(out.offer(2, QoS::ExactlyOnce), Offer::Publish { packet_id: 2, dup: true });
    assert_eq!((out.pubrec(2), out.window_beside(2)), (Acked::Received(2), None));
}
