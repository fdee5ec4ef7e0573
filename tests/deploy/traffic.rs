//! Message checks that the tests with containers and the tests with processes share.

use crate::deployment::KillOnDrop;
use crate::engine::run;
use crate::support::{secs, wait_until};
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

/// Publishes at both brokers and calls `fault` halfway. Every acknowledged message must reach an offline subscriber of
/// Nightjar, also across the bridge, and one of mosquitto.
pub(crate) fn no_message_is_lost(brokers: &impl Brokers, name: &str, fault: impl FnOnce()) {
    const MESSAGE_COUNT: u32 = 100;
    let (out, back) = (format!("site/{name}"), format!("orders/{name}"));
    let (remote_out, remote_back) = (format!("plant7/{out}"), format!("plant7/{back}"));
    let back_id = format!("{name}-back");
    create_session(brokers.nightjar_client("mosquitto_sub"), name, &out);
    create_session(brokers.nightjar_client("mosquitto_sub"), &back_id, &back);
    create_session(brokers.mosquitto_client("mosquitto_sub"), name, &remote_out);
    let mut fault = Some(fault);
    for batch in (0..MESSAGE_COUNT).collect::<Vec<_>>().chunks(10) {
        publish_numbers(|| brokers.mosquitto_client("mosquitto_pub"), &remote_back, batch, || ());
        let fault = fault.take_if(|_| batch[0] == MESSAGE_COUNT / 2);
        publish_numbers(|| brokers.nightjar_client("mosquitto_pub"), &out, batch, || fault.map_or((), |fault| fault()));
    }
    expect_numbers(brokers.nightjar_client("mosquitto_sub"), name, &out, MESSAGE_COUNT);
    expect_numbers(brokers.mosquitto_client("mosquitto_sub"), name, &remote_out, MESSAGE_COUNT);
    expect_numbers(brokers.nightjar_client("mosquitto_sub"), &back_id, &back, MESSAGE_COUNT);
}
