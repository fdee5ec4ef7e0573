//! Simulates rings of brokers whose links carry no stamps, and checks how often each message is accepted under
//! arbitrary link delays.
#![allow(clippy::unwrap_used)]

use nightjar_base::Tick;
use nightjar_mqtt::QoS;
use nightjar_policy::{LoopGuard, PublisherKind, Quality};
use proptest::prelude::*;
use std::collections::{BTreeMap, HashMap};

const WINDOW_MS: u64 = 10_000;
const AT_QOS_1: Quality = Quality::new(QoS::AtLeastOnce, false);
/// A simulation with more hops than this is taken to be in an endless loop.
const MAX_HOPS: usize = 10_000;

/// A message that arrives at a broker, by a bridge or from a client.
struct Arrival {
    broker_index: usize,
    source: PublisherKind,
    message: usize,
}

/// A ring of brokers, each with a bridge to the next. Two brokers have two bridges to each other. Bridges work in both
/// directions and keep the order.
struct Ring {
    guards: Vec<LoopGuard>,
    /// Pending arrivals, ordered by time and then by scheduling order.
    arrivals: BTreeMap<(u64, usize), Arrival>,
    /// The arrival time of the last message for each (bridge, broker) pair.
    last_arrival: HashMap<(usize, usize), u64>,
    hop_delays_ms: Vec<u64>,
    scheduled_count: usize,
    is_one_way: bool,
    /// A link that is down, and the time at which it recovers. Its messages wait until then.
    outage: Option<(usize, u64)>,
    /// How often each broker has accepted each message.
    accepted: Vec<HashMap<usize, usize>>,
}

impl Ring {
    /// A ring of `size` brokers. Successive hops cycle through `delays`, in milliseconds.
    fn new(size: usize, delays: &[u64]) -> Self {
        Self {
            guards: (0..size).map(|_| LoopGuard::default()).collect(),
            arrivals: BTreeMap::new(),
            last_arrival: HashMap::new(),
            hop_delays_ms: delays.to_vec(),
            scheduled_count: 0,
            is_one_way: false,
            outage: None,
            accepted: vec![HashMap::new(); size],
        }
    }

    fn schedule(&mut self, time: u64, arrivals: Arrival) {
        self.scheduled_count += 1;
        self.arrivals.insert((time, self.scheduled_count), arrivals);
    }

    /// Schedules a message from a client of the broker with the index `at`.
    fn publish(&mut self, time: u64, at: usize, message: usize) {
        self.schedule(time, Arrival { broker_index: at, source: PublisherKind::Client, message });
    }

    /// Runs until no messages are left. Returns the time of the last arrival.
    fn run(&mut self) -> u64 {
        let (mut now, mut hops) = (0, 0);
        while let Some(((time, _), Arrival { broker_index: at, source: by, message })) = self.arrivals.pop_first() {
            (now, hops) = (time, hops + 1);
            assert!(hops < MAX_HOPS, "an endless loop");
            let payload = message.to_string();
            if self.guards[at].is_repetition(("t", payload.as_bytes()), (by, false), AT_QOS_1, Tick(time), WINDOW_MS) {
                continue;
            }
            *self.accepted[at].entry(message).or_insert(0) += 1;
            let size = self.guards.len();
            let hops_out = [(at, (at + 1) % size), ((at + size - 1) % size, (at + size - 1) % size)];
            for (link, to) in hops_out.into_iter().take(if self.is_one_way { 1 } else { 2 }) {
                if by == PublisherKind::Bridge(link as u64) {
                    continue;
                }
                let delay = self.hop_delays_ms[self.scheduled_count % self.hop_delays_ms.len()];
                let last_arrival = self.last_arrival.entry((link, to)).or_insert(0);
                let down_until = self.outage.filter(|(down, _)| *down == link).map_or(0, |(_, until)| until);
                *last_arrival = (*last_arrival).max(time + delay).max(down_until + delay);
                let arrives = *last_arrival;
                self.schedule(
                    arrives,
                    Arrival { broker_index: to, source: PublisherKind::Bridge(link as u64), message },
                );
            }
        }
        now
    }

    /// How often each broker has accepted the message.
    fn accepted_counts(&self, message: usize) -> Vec<usize> {
        self.accepted.iter().map(|accepted| accepted.get(&message).copied().unwrap_or(0)).collect()
    }
}

/// Publishes distinct messages before the loop is detected, and asserts that each arrives at most three times. Then
/// asserts that a later message is accepted only once at its origin.
fn check_first_messages(mut ring: Ring, published: &[(u64, usize)]) {
    let size = ring.guards.len();
    for (message, (time, at)) in published.iter().enumerate() {
        ring.publish(*time, at % size, message);
    }
    let end = ring.run();
    for message in 0..published.len() {
        let accepted_counts = ring.accepted_counts(message);
        assert!(
            accepted_counts.iter().all(|accepted_counts| (1..=3).contains(accepted_counts)),
            "{message} was accepted {accepted_counts:?} times"
        );
    }
    // Each broker that has seen its own message return has detected the loop, and now drops at the first return.
    let extra = published.len();
    ring.publish(end + 1, published[0].1 % size, extra);
    ring.run();
    let at = published[0].1 % size;
    assert_eq!(ring.accepted_counts(extra)[at], 1, "at the broker where it was published");
}

proptest! {
    #[test]
    fn early_messages_arrive_at_most_three_times(
        size in 2_usize..5,
        delays in prop::collection::vec(1_u64..250, 1..40),
        published in prop::collection::vec((0_u64..100, 0_usize..4), 1..20),
    ) {
        check_first_messages(Ring::new(size, &delays), &published);
    }

    #[test]
    fn early_messages_arrive_at_most_three_times_on_slow_machines(
        size in 2_usize..5,
        delays in prop::collection::vec(300_u64..800, 1..40),
        published in prop::collection::vec((0_u64..100, 0_usize..4), 1..20),
    ) {
        let mut ring = Ring::new(size, &delays);
        for guard in &mut ring.guards {
            guard.record_round_trip(2 * 800, Tick(0));
        }
        check_first_messages(ring, &published);
    }

    #[test]
    fn messages_queued_during_an_outage_arrive_and_do_not_circulate(
        size in 2_usize..5,
        delays in prop::collection::vec(1_u64..250, 1..40),
        published in prop::collection::vec((0_u64..100, 0_usize..4), 1..20),
        outage in 2_000_u64..600_000,
    ) {
        let mut ring = Ring::new(size, &delays);
        ring.outage = Some((0, outage));
        for (message, (time, at)) in published.iter().enumerate() {
            ring.publish(*time, at % size, message);
        }
        ring.run();
        for message in 0..published.len() {
            let accepted = ring.accepted_counts(message);
            prop_assert!(accepted.iter().all(|accepted| (1..=7).contains(accepted)), "{message}: {accepted:?}");
        }
    }

    #[test]
    fn in_a_detected_loop_each_message_is_accepted_once_and_two_equal_ones_twice(
        size in 2_usize..5,
        delays in prop::collection::vec(1_u64..1_000, 1..40),
        published in prop::collection::vec((0_u64..100, 0_usize..4), 1..20),
        copies in 1_usize..4,
    ) {
        let mut ring = Ring::new(size, &delays);
        for guard in &mut ring.guards {
            guard.confirm_loop(Tick(0));
        }
        for (message, (time, at)) in published.iter().enumerate() {
            for copy in 0..copies {
                ring.publish(time + copy as u64 * 70, at % size, message);
            }
        }
        ring.run();
        for message in 0..published.len() {
            prop_assert_eq!(ring.accepted_counts(message), vec![copies; size]);
        }
    }
}

#[test]
fn a_single_message_stops_in_a_one_way_loop() {
    let mut ring = Ring::new(3, &[200]);
    ring.is_one_way = true;
    ring.guards.iter_mut().for_each(|guard| guard.record_round_trip(2 * 200, Tick(0)));
    ring.publish(0, 0, 1);
    ring.run();
    assert_eq!(ring.accepted_counts(1), [2, 2, 2]);
}

#[test]
fn a_burst_before_detection_costs_no_more_than_one_message() {
    for delay in [1, 20, 240] {
        let mut ring = Ring::new(2, &[delay, delay, 1]);
        (0..50).for_each(|message| ring.publish(message as u64, 0, message));
        ring.run();
        let extra_copies =
            |broker: usize| (0..50).map(|message| ring.accepted_counts(message)[broker] - 1).sum::<usize>();
        assert!(extra_copies(0) <= 2, "at the broker where they were published: {}", extra_copies(0));
        assert!((0..50).all(|message| {
            ring.accepted_counts(message).iter().all(|accepted_counts| (1..=3).contains(accepted_counts))
        }));
    }
}
