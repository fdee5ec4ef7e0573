//! Bridge tests, with real broker processes on both sides and a proxy that can cut the link between them.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod blocked_queues;
mod catch_up;
mod corner_cases;
mod crash;
mod field;
mod lagging_node;
mod loops;
mod measure;
mod memory;
mod misbehaving;
mod nightjars;
mod pacing;
mod refusing;
mod remotes;
mod retained;
mod retained_repair;
mod reverse;
mod servers;
mod sessions;
mod settings;
mod slow_subscribers;
mod streams;
mod upgrade;

use nightjar_test_support as support;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use support::{Broker, Client, Connect, WAIT_TIMEOUT, wait_until};

/// Starts a broker with these bridge tables.
#[track_caller]
fn start_bridged_broker(tables: &str) -> Broker {
    Broker::configured(&config_with_listener(tables), &[])
}

/// Returns a configuration with one listener, followed by `tables`.
fn config_with_listener(tables: &str) -> String {
    format!("[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n{tables}")
}

/// Returns the configuration table of a bridge named `hub` to a local port, followed by `lines`.
fn hub_bridge_config(port: u16, topics: &str, lines: &str) -> String {
    format!(
        "[bridges.hub]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = {topics}\nretry_base = \"100ms\"\n\
         retry_cap = \"500ms\"\n{lines}\n"
    )
}

/// Waits until the state topic of the bridge `hub` has this value.
#[track_caller]
fn wait_for_bridge_state(broker: &Broker, state: &str) {
    let mut client = broker.v5(&format!("state-{state}-{}", support::broker::free_port()));
    client.subscribe("$SYS/broker/connection/hub/state", 1);
    client.recv_where(&format!("state {state}"), |packet| match packet {
        support::Packet::Publish(publish) if publish.payload == state.as_bytes() => Some(()),
        _ => None,
    });
}

/// The number of messages in the queue of the bridge `hub`, according to the admin API.
fn bridge_queue_length(broker: &Broker) -> u64 {
    let session = broker.ctl_json(&["sessions", "show", "$bridge/hub"]);
    session["queued"].as_u64().unwrap_or_else(|| panic!("{session}"))
}

/// Returns the value of a metric. `name` includes the labels.
#[track_caller]
fn metric_value(broker: &Broker, name: &str) -> u64 {
    let mut admin_socket = UnixStream::connect(broker.data().join("admin.sock")).unwrap();
    admin_socket.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut page = String::new();
    admin_socket.read_to_string(&mut page).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{name} in {page}"));
    value.trim().trim_end_matches(".0").parse().unwrap()
}

/// The payloads of the next `count` messages.
#[track_caller]
fn expect_payloads(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| String::from_utf8(client.expect_publish().payload).unwrap()).collect()
}

/// Connects a client to `port`, and subscribes it to `filters` at QoS 2.
#[track_caller]
fn connect_subscriber(port: u16, id: &str, filters: &[&str]) -> Client {
    let mut client = support::mosquitto::open(port, &Connect::v5(id));
    for filter in filters {
        client.subscribe(filter, 2);
    }
    client
}

/// Publishes and waits for the acknowledgement.
#[track_caller]
fn publish(port: u16, topic: &str, payload: &str, qos: u8) {
    let mut client = support::mosquitto::open(port, &Connect::v5(&format!("pub-{}", support::broker::free_port())));
    client.publish(topic, payload, qos);
    client.disconnect();
}

/// Returns a mosquitto configuration for a bridge to `port`.
fn mosquitto_bridge_config(port: u16, lines: &str) -> String {
    format!("connection nightjar\naddress 127.0.0.1:{port}\nrestart_timeout 1\n{lines}\n")
}

/// Waits until a message that is published on one side arrives on the other.
#[track_caller]
fn wait_until_bridged(from: u16, to: u16, topic: &str, as_topic: &str) {
    let mut probe = connect_subscriber(to, &format!("joined-{}", support::broker::free_port()), &[as_topic]);
    let mut number = 0;
    wait_until("the bridge forwards a message", WAIT_TIMEOUT, || {
        number += 1;
        publish(from, topic, &format!("joined {number}"), 0);
        matches!(probe.read_packet(support::ms(100)), support::Read::Packet(support::Packet::Publish(_)))
    });
}
