use super::*;
use nightjar_base::{SessionId, ShardId};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn f09_an_identifier_of_the_other_direction_changes_nothing() {
    let mut out = Outbound::new(1, 1, 0);
    assert_eq!(out.offer(1, QoS::AtLeastOnce), Offer::Publish { packet_id: 1, dup: false });
    // The client's own QoS 2 exchange with the same number ends in PUBREL, which is no business of this half; nor does
    // an acknowledgement of another QoS touch the message.
    assert_eq!(out.pubrec(1), Acked::Misplaced);
    assert_eq!(out.pubrec_refused(1), Acked::Misplaced);
    assert_eq!(out.pubcomp(1), Acked::Misplaced);
    assert!(!out.has_room());
    assert_eq!(out.puback(1), Acked::Complete(1));
    assert!(out.has_room());
}

#[test]
fn f33_f35_the_window_is_the_connections_own() {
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
fn a_release_is_sent_only_after_the_mark_is_durable() {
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
fn gaps_and_skips_move_the_queue_on() {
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
fn what_an_old_connection_left_at_pubrel_takes_no_place() {
    let mut out = Outbound::new(1, 3, 9);
    assert_eq!(out.release_again(5), 5);
    assert_eq!(out.offer(3, QoS::AtLeastOnce), Offer::Publish { packet_id: 3, dup: true });
    assert_eq!(out.offer(5, QoS::ExactlyOnce), Offer::Known);
    assert_eq!(out.release_again(7), 7);
    assert_eq!((out.pubcomp(5), out.pubcomp(7)), (Acked::Complete(5), Acked::Complete(7)));
    assert_eq!((out.under_way(), out.has_room()), (1, false));
}

#[test]
fn what_an_old_connection_was_sent_can_be_acknowledged_before_it_is_sent_again() {
    let mut out = Outbound::new(1, 1, 5);
    out.keep_sent(1..=5);
    assert_eq!(out.offer(1, QoS::ExactlyOnce), Offer::Publish { packet_id: 1, dup: true });
    assert_eq!((out.puback(2), out.puback(2)), (Acked::Complete(2), Acked::Unknown));
    assert_eq!((out.pubrec(3), out.released(3), out.pubcomp(3)), (Acked::Received(3), Some(3), Acked::Complete(3)));
    assert_eq!((out.puback(5), out.pubrec(5)), (Acked::Unknown, Acked::Unknown), "it was only about to be sent");
    assert_eq!((out.under_way(), out.pubrec_refused(1)), (1, Acked::Complete(1)));
    assert_eq!([2, 3].map(|sequence| out.offer(sequence, QoS::ExactlyOnce)), [Offer::Known; 2]);
    assert_eq!(out.offer(4, QoS::AtLeastOnce), Offer::Publish { packet_id: 4, dup: true });
    assert!(!out.is_acknowledged(2) && !out.is_acknowledged(3), "nothing is kept of them");
}

#[test]
fn what_may_have_been_sent_before_a_crash_is_released_only_when_it_was_sent_again() {
    let mut out = Outbound::new(5, 1, 9);
    out.keep_sent(1..=2);
    assert_eq!((out.pubrec(4), out.puback(5)), (Acked::Awaited, Acked::Unknown));
    assert_eq!(out.offer(4, QoS::ExactlyOnce), Offer::Publish { packet_id: 4, dup: true });
    assert_eq!(out.pubrec(4), Acked::Received(4));
}

#[test]
fn a_second_acknowledgement_of_a_job_completes_no_message_of_the_session() {
    let (mut out, job) = (Outbound::new(5, 1, 9), SharedMessage { queue: GROUP, sequence: 7 });
    out.keep_sent(1..=5);
    out.keep_shared(3, job, QoS::AtLeastOnce, false);
    assert_eq!((out.puback(3), out.puback(3)), (Acked::CompleteShared(job), Acked::Unknown));
    assert!(!out.send_shared(3, job, QoS::AtLeastOnce, false));
}

#[test]
fn reserved_places_are_given_up_by_group() {
    let (mut out, job) = (Outbound::new(2, 1, 0), SharedMessage { queue: GROUP, sequence: 7 });
    let (one, other) = (out.reserve_shared(1), out.reserve_shared(2));
    assert!(!out.has_room() && !out.is_full());
    out.cancel_reserved(1);
    assert!(!out.send_shared(one, job, QoS::AtLeastOnce, false));
    assert!(out.send_shared(other, job, QoS::AtLeastOnce, false));
    out.assign(QoS::AtLeastOnce);
    assert!(out.is_full());
}

#[test]
fn a_message_that_takes_long_keeps_its_place_and_identifier_and_nothing_else() {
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
        assert!(out.slots.len() <= DENSE + 1);
    }
    assert_eq!(out.puback(1), Acked::Complete(1));
    assert_eq!(out.under_way(), 0);
}

#[test]
fn a_transient_session_passes_over_identifiers_in_use() {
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
    /// The next message of the queue, behind so many that it has lost.
    Offer {
        gap: u64,
        qos2: bool,
    },
    Shared {
        qos2: bool,
    },
    /// An acknowledgement: of the newest messages mostly, so that some take long.
    Ack {
        which: usize,
        refuses: bool,
    },
    /// Another connection, with another window.
    Resume {
        window: u16,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let gap = prop_oneof![20 => 0..3u64, 1 => 0..1_000u64, 1 => 10_000..70_000u64];
    prop_oneof![
        8 => (gap, any::<bool>()).prop_map(|(gap, qos2)| Step::Offer { gap, qos2 }),
        2 => any::<bool>().prop_map(|qos2| Step::Shared { qos2 }),
        9 => (prop_oneof![9 => 0..4usize, 1 => 0..64usize], any::<bool>())
            .prop_map(|(which, refuses)| Step::Ack { which, refuses }),
        1 => (1..20u16).prop_map(|window| Step::Resume { window }),
    ]
}

/// A message that the client has, or had when its last connection ended.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Exchange {
    /// In the queue of the session, or of a group.
    sequence: u64,
    shared: bool,
    state: Slot,
    /// Sent on this connection, so that it takes a place.
    counts: bool,
    /// Waits to be sent again.
    left: bool,
}

/// The client and the store, as plain collections: which packet identifier stands for what.
#[derive(Default)]
struct World {
    by_id: BTreeMap<u16, Exchange>,
    /// In the order in which they were sent.
    order: Vec<u16>,
    renamed: BTreeMap<u64, u16>,
    next: u64,
    next_shared: u64,
    window: usize,
}

const GROUP: (ShardId, SessionId) = (ShardId(1), SessionId(1));

impl World {
    fn counted(&self) -> usize {
        self.by_id.values().filter(|of| of.counts).count()
    }

    fn sent(&mut self, packet_id: u16, sequence: u64, shared: bool, qos: QoS) {
        let exchange = Exchange { sequence, shared, state: Slot::Sent(qos), counts: true, left: false };
        let before = self.by_id.insert(packet_id, exchange);
        assert!(before.is_none_or(|of| of.left && of.sequence == sequence && of.shared == shared), "{before:?}");
        assert!(self.counted() <= self.window, "beyond the window");
        self.order.retain(|id| *id != packet_id);
        self.order.push(packet_id);
    }

    /// What the broker does with a message of the session's queue. Returns whether there was room.
    fn offer(&mut self, out: &mut Outbound, sequence: u64, qos: QoS) -> bool {
        let offer = match out.offer(sequence, qos) {
            Offer::Taken => {
                self.renamed.extend(out.rename(sequence));
                out.offer(sequence, qos)
            }
            offer => offer,
        };
        assert_eq!(offer == Offer::Later, self.counted() >= self.window, "one that takes long stops nothing else");
        let Offer::Publish { packet_id, .. } = offer else { return false };
        assert_eq!(packet_id, self.renamed.get(&sequence).copied().unwrap_or(super::packet_id(sequence)));
        self.sent(packet_id, sequence, false, qos);
        true
    }

    /// Another connection goes on with the session.
    fn resume(&mut self, window: u16) -> Outbound {
        self.window = window.into();
        let own = |shared: bool| self.by_id.values().filter(move |of| of.shared == shared);
        let head = own(false).map(|of| of.sequence).min().unwrap_or(self.next);
        let mut out = Outbound::new(window, head, self.next);
        self.renamed.iter().for_each(|(&sequence, &packet_id)| out.keep(sequence, packet_id));
        // The store takes for sent what the window had room for.
        let mut sent: Vec<u64> = own(false).map(|of| of.sequence).chain(self.next..self.next + 40).collect();
        sent.sort_unstable();
        out.keep_sent(sent.into_iter());
        for (&packet_id, of) in &mut self.by_id {
            of.left = of.state != Slot::Released;
            of.counts = false;
            let message = SharedMessage { queue: GROUP, sequence: of.sequence };
            match (of.shared, of.state) {
                (true, Slot::Sent(qos)) => out.keep_shared(packet_id, message, qos, false),
                (true, _) => out.keep_shared(packet_id, message, QoS::ExactlyOnce, true),
                (false, Slot::Sent(_)) => {}
                (false, _) => assert_eq!(out.release_again(of.sequence), packet_id),
            }
        }
        out
    }

    /// Sends again what waits for that, as far as there is room. Returns whether all of it was sent.
    fn send_left(&mut self, out: &mut Outbound) -> bool {
        let mut left: Vec<(u16, Exchange)> =
            self.by_id.iter().filter(|(_, of)| of.left).map(|(id, of)| (*id, *of)).collect();
        left.sort_by_key(|(_, of)| (of.shared, of.sequence));
        for (packet_id, of) in left {
            let Slot::Sent(qos) = of.state else { panic!("only these are left") };
            if !of.shared {
                if !self.offer(out, of.sequence, qos) {
                    return false;
                }
            } else if out.has_room() {
                let message = SharedMessage { queue: GROUP, sequence: of.sequence };
                assert!(out.send_shared(packet_id, message, qos, false));
                self.sent(packet_id, of.sequence, true, qos);
            } else {
                return false;
            }
        }
        true
    }

    fn ack(&mut self, out: &mut Outbound, which: usize, refuses: bool) {
        let Some(&packet_id) = self.order.iter().rev().nth(which) else { return };
        let Some(of) = self.by_id.get_mut(&packet_id) else { return };
        // Behind an identifier that another message has, it is not known who was sent what.
        if of.left && !of.shared && !out.is_kept(of.sequence) && of.sequence >= out.left_before {
            return assert_eq!(out.puback(packet_id), Acked::Unknown);
        }
        let is_early = std::mem::take(&mut of.left) && !of.shared;
        let shared = SharedMessage { queue: GROUP, sequence: of.sequence };
        let received = if of.shared { Acked::ReceivedShared(shared) } else { Acked::Received(of.sequence) };
        let complete = if of.shared { Acked::CompleteShared(shared) } else { Acked::Complete(of.sequence) };
        match of.state {
            Slot::Sent(QoS::ExactlyOnce) if refuses => assert_eq!(out.pubrec_refused(packet_id), complete),
            Slot::Sent(QoS::ExactlyOnce) => {
                assert_eq!(out.pubrec(packet_id), received);
                assert_eq!(out.puback(packet_id), Acked::Misplaced);
                assert_eq!(out.pubrec(packet_id), Acked::Awaited);
                let released =
                    if of.shared { out.released_shared(packet_id) } else { out.released(of.sequence).is_some() };
                assert!(released);
                of.state = Slot::Released;
                return;
            }
            Slot::Released => assert_eq!(out.pubcomp(packet_id), complete),
            _ => assert_eq!(out.puback(packet_id), complete),
        }
        if !of.shared {
            let sequence = of.sequence;
            assert!(!is_early || out.offer(sequence, QoS::AtLeastOnce) == Offer::Known);
            self.renamed.remove(&sequence);
        }
        self.by_id.remove(&packet_id);
        self.order.retain(|id| *id != packet_id);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Whatever takes long, and however often the client comes back with another window: no two messages have one packet
    /// identifier, each keeps its own until it is complete, and there is room exactly as long as the window says.
    #[test]
    fn each_message_keeps_one_identifier_and_one_place(start in 1..200_000u64, steps in prop::collection::vec(step(), 1..300)) {
        let mut world = World { next: start, window: 10, ..World::default() };
        let mut out = Outbound::new(10, start, 0);
        for step in steps {
            match step {
                Step::Offer { gap, qos2 } => {
                    let qos = if qos2 { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
                    if world.send_left(&mut out) && world.offer(&mut out, world.next + gap, qos) {
                        world.next += gap + 1;
                        prop_assert_eq!(out.next(), world.next);
                    }
                }
                Step::Shared { qos2 } if out.has_room() => {
                    let qos = if qos2 { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
                    let packet_id = out.reserve_shared(1);
                    world.next_shared += 1;
                    let message = SharedMessage { queue: GROUP, sequence: world.next_shared };
                    prop_assert!(out.send_shared(packet_id, message, qos, false));
                    world.sent(packet_id, world.next_shared, true, qos);
                }
                Step::Shared { .. } => {}
                Step::Ack { which, refuses } => world.ack(&mut out, which, refuses),
                Step::Resume { window } => out = world.resume(window),
            }
            prop_assert_eq!(out.under_way(), world.counted());
            prop_assert_eq!(out.has_room(), world.counted() < world.window);
            let shared: BTreeSet<u64> = out.shared().map(|message| message.sequence).collect();
            let held = world.by_id.values().filter(|of| of.shared).map(|of| of.sequence);
            prop_assert_eq!(shared, held.collect());
        }
    }
}

#[test]
fn an_identifier_that_was_freed_a_moment_ago_is_not_used_before_that_is_durable() {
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
fn a_message_that_is_received_before_it_comes_again_is_in_flight_beside_the_window() {
    let mut out = Outbound::new(1, 1, 4);
    out.keep_sent(2..4);
    out.release_again(1);
    assert_eq!((out.pubrec(3), out.window_beside(3)), (Acked::Received(3), Some(3)));
    assert_eq!(out.offer(2, QoS::ExactlyOnce), Offer::Publish { packet_id: 2, dup: true });
    assert_eq!((out.pubrec(2), out.window_beside(2)), (Acked::Received(2), None));
}
