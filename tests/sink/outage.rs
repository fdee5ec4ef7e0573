//! After an outage, the backlog reaches the final consumer: every kind of destination under every condition.

use crate::CONDITION_TIMEOUT;
use crate::support::burst::publish_all;
use crate::support::proxy::Proxy;
use crate::support::{Client, Publish, ms, wait_until};
use std::collections::BTreeSet;

/// 64 kbit/s.
const SLOW_LINK_BYTES_PER_SECOND: usize = 8_000;
/// The size limit of a receiver that has none by default. It is about the same as Kafka's.
pub(crate) const SIZE_LIMIT_BYTES: usize = 1 << 20;
/// The number of the message that may be larger than the others.
const LARGE_NUMBER: u32 = 20;

/// What the backlog meets when the link returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    SlowLink,
    /// The receiver accepts no message above [`SIZE_LIMIT_BYTES`].
    SizeLimit,
    /// The final consumer needs about 2 ms for each message.
    SlowConsumer,
    /// The receiver rejects every message until [`Destination::stop_rejecting`].
    RejectsEverything,
}

/// A site that forwards `t/#` through a link to a receiver, and the final consumer behind that receiver.
pub(crate) trait Destination {
    /// Starts everything, and returns when the site queues messages. The test itself slows the link.
    fn start(condition: Condition) -> Self;
    fn link(&self) -> &Proxy;
    /// Connects a client to the site.
    fn publisher(&self) -> Client;
    /// Waits until the site has met the rejections, and then ends them.
    fn stop_rejecting(&mut self);
    /// The [`payload_number`] of each message that the final consumer has received so far.
    fn received(&mut self) -> Vec<u32>;
    /// Waits until the site's queue is empty, and counts its dead letters.
    fn dead_letters(&self) -> u64;
    fn is_exactly_once(&self) -> bool {
        false
    }
}

/// A message on `t/n` whose payload is the number, padded with spaces.
pub(crate) fn padded_message(number: u32, bytes: usize) -> Publish {
    Publish::new("t/n", format!("{number}{}", " ".repeat(bytes)))
}

pub(crate) fn payload_number(payload: &str) -> u32 {
    payload.trim().parse().unwrap()
}

fn backlog_reaches_the_consumer<D: Destination>(condition: Condition) {
    let (count, large_bytes, lost) = match condition {
        Condition::SlowLink => (50, 3 * SLOW_LINK_BYTES_PER_SECOND, None),
        Condition::SizeLimit => (100, SIZE_LIMIT_BYTES + 100_000, Some(LARGE_NUMBER)),
        Condition::SlowConsumer => (2_500, 100, None),
        Condition::RejectsEverything => (50, 100, None),
    };
    let mut destination = D::start(condition);
    destination.link().down();
    let backlog =
        (0..count).map(|number| padded_message(number, if number == LARGE_NUMBER { large_bytes } else { 100 }));
    assert_eq!(publish_all(&mut destination.publisher(), backlog), 0);
    if condition == Condition::SlowLink {
        destination.link().limit_bandwidth(SLOW_LINK_BYTES_PER_SECOND);
    }
    destination.link().up();
    if condition == Condition::RejectsEverything {
        destination.stop_rejecting();
    }
    let expected: Vec<u32> = (0..count).filter(|number| Some(*number) != lost).collect();
    wait_until("the final consumer has the backlog", 3 * CONDITION_TIMEOUT, || {
        std::thread::sleep(ms(200));
        BTreeSet::from_iter(destination.received()).iter().eq(&expected)
    });
    assert_eq!(destination.dead_letters(), u64::from(lost.is_some()));
    if destination.is_exactly_once() {
        assert_eq!(destination.received(), expected);
    }
}

/// Makes a module for each destination, with a test for each condition.
macro_rules! destinations {
    ($($(#[$attribute:meta])* $name:ident: $destination:ty;)+) => {$(
        mod $name {
            destinations!(@test $(#[$attribute])* slow_link, SlowLink, $destination);
            destinations!(@test $(#[$attribute])* size_limit, SizeLimit, $destination);
            destinations!(@test $(#[$attribute])* slow_consumer, SlowConsumer, $destination);
            destinations!(@test $(#[$attribute])* rejects_everything, RejectsEverything, $destination);
        }
    )+};
    (@test $(#[$attribute:meta])* $name:ident, $condition:ident, $destination:ty) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            super::backlog_reaches_the_consumer::<$destination>(super::Condition::$condition);
        }
    };
}

destinations! {
    nightjar: crate::outage_brokers::Bridged<crate::support::Broker>;
    mosquitto: crate::outage_brokers::Bridged<crate::support::Mosquitto>;
    bridge_of_mosquitto: crate::outage_brokers::Bridged<crate::outage_brokers::FetchingMosquitto>;
    http: crate::outage_sinks::Sink<crate::endpoint::Endpoint>;
    postgres: crate::outage_sinks::Sink<crate::servers::Postgres>;
    #[ignore = "needs Java: make test-kafka"]
    kafka: crate::outage_sinks::Sink<crate::kafka_server::Kafka>;
}
