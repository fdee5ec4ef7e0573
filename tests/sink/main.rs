//! Sinks: a real broker writes to real databases, and to a scripted HTTP endpoint.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../cluster/retrying_publisher.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod retrying_publisher;

mod adapting;
mod commit_proxy;
mod endpoint;
mod exactly_once;
mod expressions;
mod hosted;
mod http;
mod influx;
mod kafka;
mod kafka_long;
mod kafka_server;
mod long;
mod memory;
mod notifications;
mod outage;
mod outage_brokers;
mod outage_sinks;
mod postgres;
mod recipes;
mod replay;
mod servers;
mod settings;
mod trial;

use nightjar_test_support as support;
use serde_json::Value;
use std::time::Duration;
use support::command::stdout_and_stderr;
use support::{Broker, Publish, cluster, secs, wait_until};

/// The time limit for a condition that involves a database on a loaded machine.
const CONDITION_TIMEOUT: Duration = secs(60);

/// The configuration of a bridge `out` for `t/#` that retries quickly, with additional lines.
fn bridge_config(address: &str, lines: &str) -> String {
    let topics = if lines.contains("topics =") { "" } else { "topics = ['t/# out 1']" };
    format!("[bridges.out]\naddress = '{address}'\n{topics}\nretry_base = '100ms'\nretry_cap = '300ms'\n{lines}\n")
}

/// A configuration file with one listener and these tables.
fn config_with_listener(tables: &str) -> String {
    format!("[listeners.main]\naddress = '127.0.0.1:{{port}}'\n{tables}")
}

/// Starts a broker with the bridge of [`bridge_config`].
#[track_caller]
fn start_with_sink(address: &str, lines: &str) -> Broker {
    Broker::configured(&config_with_listener(&bridge_config(address, lines)), &[])
}

#[track_caller]
fn bridge_status(broker: &Broker) -> Value {
    serde_json::from_str(&broker.ctl(&["--json", "bridge", "show", "out"])).unwrap()
}

#[track_caller]
fn wait_for_bridge_status(broker: &Broker, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut found = Value::Null;
    wait_until(what, CONDITION_TIMEOUT, || {
        std::thread::sleep(support::ms(40));
        found = bridge_status(broker);
        condition(&found)
    });
    found
}

#[track_caller]
fn wait_for_bridge_state(broker: &Broker, state: &str) {
    wait_for_bridge_status(broker, state, |status| status["state"] == state);
}

#[track_caller]
fn wait_for_empty_queue(broker: &Broker) -> Value {
    wait_for_bridge_status(broker, "the queue is empty", |status| status["queue"]["messages"] == 0)
}

#[track_caller]
fn wait_for_bridge_error(broker: &Broker, part: &str) -> Value {
    wait_for_bridge_status(broker, part, |status| {
        status["last_error"].as_str().is_some_and(|error| error.contains(part))
    })
}

/// Waits until the queue is empty, and returns the bridge's message counts by outcome.
#[track_caller]
fn wait_for_outcome_counts(broker: &Broker) -> Value {
    wait_for_bridge_status(broker, "the queue is empty", |status| status["account"]["queued"] == 0)["account"].take()
}

/// Runs `ctl bridge test out`. Returns whether it has succeeded, and all output.
fn run_bridge_test(broker: &Broker, arguments: &[&str]) -> (bool, String) {
    let output = broker.ctl_command(&[&["bridge", "test", "out"], arguments].concat()).output().unwrap();
    (output.status.success(), stdout_and_stderr(&output))
}

#[track_caller]
fn assert_bridge_test(broker: &Broker, arguments: &[&str], succeeds: bool, expected: &str) {
    let (has_succeeded, output) = run_bridge_test(broker, arguments);
    assert!(has_succeeded == succeeds && output.contains(expected) && !output.contains("s3cret"), "{output}");
}

/// Publishes each number on `t/n` with QoS 1, and waits for the acknowledgements.
#[track_caller]
fn publish_numbers(broker: &Broker, numbers: impl IntoIterator<Item = u32>) {
    let messages = numbers.into_iter().map(|number| Publish::new("t/n", number.to_string()));
    assert_eq!(support::burst::publish_all(&mut broker.v5("publisher"), messages), 0);
}

/// Publishes each number on `t/n` with QoS 0, and waits until the broker has routed them.
#[track_caller]
fn publish_numbers_at_qos0(broker: &Broker, numbers: impl IntoIterator<Item = u32>) {
    let mut client = broker.v5("sensor");
    for number in numbers {
        client.publish("t/n", number.to_string(), 0);
    }
    client.publish("unrouted", "", 1);
}
