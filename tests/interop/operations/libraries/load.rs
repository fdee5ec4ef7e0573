//! Continuous traffic from a publisher to a subscriber for each case.

use super::deployment::{Deployment, LibraryCase};
use super::driver::{Drivers, MessageCounts};
use super::tally::Tally;
use crate::operations::{CONDITION_TIMEOUT, next_message};
use crate::support::{Broker, Connect, ms, wait_until};
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

const PUBLISH_INTERVAL: Duration = ms(40);
/// The limit on a publisher's pending messages. Paho Java rejects more than 10 by default.
const MAX_PENDING_MESSAGES: usize = 8;
/// The number of the message that marks the end of a queue.
const END_MARKER_NUMBER: u32 = u32::MAX;

pub(super) struct Load {
    drivers: Drivers,
    cases: Vec<LibraryCase>,
    next_publish_time: Instant,
}

/// The CONNECT of a session that is offline during the test, so that its queue shows how often the broker accepted each
/// message.
fn observer_connect() -> Connect {
    Connect::v311("observer").persistent()
}

impl Load {
    pub(super) fn start(deployment: &Deployment) -> Self {
        let mut observer = observer_connect().open(&deployment.cluster.nodes[0].broker);
        assert_eq!(observer.subscribe("load/#", 1), 1);
        observer.disconnect();
        let (mut drivers, cases) = (Drivers::start(&deployment.certificates), deployment.cases());
        for case in &cases {
            drivers.connect(&case.publisher_id, case.library, &case.url);
            drivers.connect(&case.subscriber_id, case.library, &case.url);
        }
        for case in &cases {
            drivers.subscribe(&case.subscriber_id, &case.topic, case.qos);
            drivers.wait_for_history(&case.publisher_id, "connects", |client| client.connection_count > 0);
        }
        let mut load = Self { drivers, cases, next_publish_time: Instant::now() };
        load.expect_progress();
        load
    }

    /// Publishes during `operation`, and afterwards until all clients have recovered.
    pub(super) fn publish_during(&mut self, operation: impl FnOnce() + Send) {
        thread::scope(|scope| {
            let operation = scope.spawn(operation);
            wait_until("the operation ends", 3 * CONDITION_TIMEOUT, || {
                self.publish_if_due();
                operation.is_finished()
            });
        });
        self.expect_progress();
    }

    /// Publishes until each subscriber has received a message from beyond its publisher's current window.
    fn expect_progress(&mut self) {
        let target = |case: &LibraryCase| {
            self.drivers.client_history(&case.publisher_id).published_count
                + u32::try_from(MAX_PENDING_MESSAGES).unwrap()
        };
        let targets: Vec<_> = self.cases.iter().map(|case| (case.subscriber_id.clone(), target(case))).collect();
        for (subscriber, target) in targets {
            wait_until(&format!("{subscriber} receives new messages"), CONDITION_TIMEOUT, || {
                self.publish_if_due();
                self.drivers.client_history(&subscriber).received_counts.range(target..).next().is_some()
            });
        }
    }

    fn publish_if_due(&mut self) {
        self.drivers.read_events();
        if Instant::now() < self.next_publish_time {
            return;
        }
        self.next_publish_time = Instant::now() + PUBLISH_INTERVAL;
        for case in &self.cases {
            if self.drivers.client_history(&case.publisher_id).pending_numbers.len() < MAX_PENDING_MESSAGES {
                self.drivers.publish(&case.publisher_id, &case.topic, case.qos);
            }
        }
    }

    /// Waits for the remaining messages and checks the counts.
    pub(super) fn finish(mut self, broker: &Broker) {
        for case in &self.cases {
            self.drivers.wait_for_history(&case.publisher_id, "has a result for each message", |client| {
                client.pending_numbers.is_empty()
            });
            broker.v311("end").publish(&case.topic, END_MARKER_NUMBER.to_string(), case.qos);
        }
        let (queued, mut tally) = (read_observer_queue(broker, self.cases.len()), Tally::default());
        for case in &self.cases {
            self.drivers.wait_for_history(&case.subscriber_id, "empties its queue", |client| {
                client.received_counts.contains_key(&END_MARKER_NUMBER)
            });
            let [publisher, subscriber] =
                [&case.publisher_id, &case.subscriber_id].map(|id| self.drivers.client_history(id));
            assert!(
                publisher.connection_count > 1 && subscriber.connection_count > 1,
                "{} was not interrupted",
                case.topic
            );
            tally.add_case(case, &publisher.acknowledged_numbers, &queued[&case.topic], &subscriber.received_counts);
        }
        tally.print_and_check();
    }
}

/// Reads the observer session's queue, and returns the message counts by topic.
fn read_observer_queue(broker: &Broker, mut open_topics: usize) -> BTreeMap<String, MessageCounts> {
    let (mut observer, mut queued) = (observer_connect().open(broker), BTreeMap::<String, MessageCounts>::new());
    while open_topics > 0 {
        let message = next_message(&mut observer);
        let number = message.text().parse().unwrap();
        *queued.entry(message.topic).or_default().entry(number).or_default() += 1;
        open_topics -= usize::from(number == END_MARKER_NUMBER);
    }
    queued
}
