//! Message checks that the tests with containers and the tests with processes share.

use crate::deployment::KillOnDrop;
use crate::engine::run;
use crate::support::{ms, secs, wait_until};
use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

/// Commands for `mosquitto_pub` and `mosquitto_sub`, with the address and credentials of a broker.
pub(crate) trait Brokers {
    /// Connects to Nightjar through HAProxy.
    fn nightjar_client(&self, program: &str) -> Command;
    /// Connects to mosquitto.
    fn mosquitto_client(&self, program: &str) -> Command;
}

/// Creates a persistent session and disconnects, so that messages are queued from now on.
#[track_caller]
pub(crate) fn create_session(mut subscriber: Command, id: &str, filter: &str) {
    run(subscriber.args(["-i", id, "-c", "-q", "2", "-t", filter, "-E"]));
}

/// Publishes each number with QoS 1. Calls `meanwhile` with the first attempts in flight, and repeats failed attempts.
pub(crate) fn publish_numbers(publisher: impl Fn() -> Command, topic: &str, numbers: &[u32], meanwhile: impl FnOnce()) {
    let start = |number: &u32| {
        let mut command = publisher();
        command.args(["-q", "1", "-t", topic, "-m", &number.to_string()]).stderr(Stdio::null());
        (*number, KillOnDrop(command.spawn().unwrap()))
    };
    let mut pending: Vec<_> = numbers.iter().map(start).collect();
    meanwhile();
    wait_until(&format!("{numbers:?} are acknowledged on {topic}"), secs(90), || {
        pending.retain_mut(|attempt| match attempt.1.0.try_wait().unwrap() {
            Some(status) if status.success() => false,
            Some(_) => {
                *attempt = start(&attempt.0);
                true
            }
            None => true,
        });
        pending.is_empty()
    });
}

/// Resumes a session and expects the numbers below `count`. QoS 1 allows duplicates.
#[track_caller]
pub(crate) fn expect_numbers(mut subscriber: Command, id: &str, filter: &str, count: u32) {
    let output = tempfile::NamedTempFile::new().unwrap();
    subscriber.args(["-i", id, "-c", "-q", "2", "-t", filter]).stdout(output.reopen().unwrap());
    let _subscriber = KillOnDrop(subscriber.spawn().unwrap());
    let received = || -> BTreeSet<u32> {
        let text = fs::read_to_string(&output).unwrap();
        text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.parse().ok()).collect()
    };
    wait_until(&format!("{count} messages arrive on {filter}"), secs(90), || received().len() >= count as usize);
    assert_eq!(received(), (0..count).collect());
}

/// Numbered messages from both brokers. Every acknowledged message must reach an offline subscriber of Nightjar, also
/// across the bridge, and one of mosquitto.
struct CountedTraffic<'a, B> {
    brokers: &'a B,
    name: &'a str,
    count: u32,
}

impl<'a, B: Brokers> CountedTraffic<'a, B> {
    fn start(brokers: &'a B, name: &'a str) -> Self {
        let traffic = Self { brokers, name, count: 0 };
        for (subscriber, id, filter) in traffic.subscribers() {
            create_session(subscriber, &id, &filter);
        }
        traffic
    }

    /// The command, client ID and filter of each subscriber.
    fn subscribers(&self) -> [(Command, String, String); 3] {
        let (brokers, name) = (self.brokers, self.name);
        [
            (brokers.nightjar_client("mosquitto_sub"), name.to_owned(), format!("site/{name}")),
            (brokers.mosquitto_client("mosquitto_sub"), name.to_owned(), format!("plant7/site/{name}")),
            (brokers.nightjar_client("mosquitto_sub"), format!("{name}-back"), format!("orders/{name}")),
        ]
    }

    fn publish(&mut self, count: u32, meanwhile: impl FnOnce()) {
        let (brokers, name) = (self.brokers, self.name);
        let batch: Vec<_> = (self.count..self.count + count).collect();
        publish_numbers(|| brokers.mosquitto_client("mosquitto_pub"), &format!("plant7/orders/{name}"), &batch, || ());
        publish_numbers(|| brokers.nightjar_client("mosquitto_pub"), &format!("site/{name}"), &batch, meanwhile);
        self.count += count;
    }

    fn expect_all(self) {
        for (subscriber, id, filter) in self.subscribers() {
            expect_numbers(subscriber, &id, &filter, self.count);
        }
        println!("{}: each subscriber received all {} messages", self.name, self.count);
    }
}

/// Publishes 100 counted messages at each broker, and calls `fault` halfway.
pub(crate) fn no_message_is_lost(brokers: &impl Brokers, name: &str, fault: impl FnOnce()) {
    let mut traffic = CountedTraffic::start(brokers, name);
    (0..5).for_each(|_| traffic.publish(10, || ()));
    traffic.publish(10, fault);
    (0..4).for_each(|_| traffic.publish(10, || ()));
    traffic.expect_all();
}

/// Publishes counted messages before, during and after the time in which `is_busy` returns true.
pub(crate) fn no_message_is_lost_while(brokers: &impl Brokers, name: &str, mut is_busy: impl FnMut() -> bool) {
    let mut traffic = CountedTraffic::start(brokers, name);
    traffic.publish(10, || ());
    wait_until(&format!("{name} ends"), secs(600), || {
        // The pause limits the message rate.
        traffic.publish(1, || std::thread::sleep(ms(200)));
        !is_busy()
    });
    traffic.publish(10, || ());
    traffic.expect_all();
}
