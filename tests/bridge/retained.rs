//! Retained messages converge after an outage, whichever side changed them.

use super::support::{Broker, Client, Mosquitto, Packet, Proxy, Read, ms, wait_until};
use super::{WAIT_TIMEOUT, connect_subscriber, hub_bridge_config, start_bridged_broker, wait_for_bridge_state};
use std::collections::BTreeMap;

/// Returns the retained messages that match `r/#`, by topic.
fn read_retained_messages(port: u16) -> BTreeMap<String, String> {
    let mut client = connect_subscriber(port, "looks", &["r/#"]);
    let mut found = BTreeMap::new();
    while let Read::Packet(Packet::Publish(message)) = client.read_packet(ms(150)) {
        found.insert(message.topic, String::from_utf8(message.payload).unwrap());
    }
    client.disconnect();
    found
}

#[track_caller]
fn wait_until_both_retain(one: u16, other: u16, wanted: &[(&str, &str)]) {
    let wanted: BTreeMap<_, _> =
        wanted.iter().map(|(topic, value)| (format!("r/{topic}"), (*value).to_owned())).collect();
    let mut last = (BTreeMap::new(), BTreeMap::new());
    let start = std::time::Instant::now();
    while start.elapsed() < WAIT_TIMEOUT {
        last = (read_retained_messages(one), read_retained_messages(other));
        if last == (wanted.clone(), wanted.clone()) {
            return;
        }
    }
    panic!("wanted {wanted:?}, found {:?} here and {:?} there", last.0, last.1);
}

/// Changes retained messages at `qos` on both sides during an outage, and checks that they converge. `keeps_qos0` is
/// whether the remote queues QoS 0 messages for an offline bridge.
fn change_during_an_outage(remote: u16, version: &str, qos: u8, keeps_qos0: bool) {
    let proxy = Proxy::to(remote);
    let lines = format!("version = \"{version}\"\n");
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), &format!(r##"["r/# both {qos}"]"##), &lines));
    let here = broker.port();
    wait_for_bridge_state(&broker, "1");
    let open = |port: u16, id: &str| super::support::mosquitto::open(port, &super::Connect::v5(id));
    let (mut ours, mut theirs) = (open(here, "ours"), open(remote, "theirs"));
    let set = |client: &mut Client, topic: &str, value: &str| client.retain(&format!("r/{topic}"), value, qos);
    for topic in ["same", "ours", "theirs", "both", "gone-here", "gone-there"] {
        set(&mut ours, topic, "old");
    }
    let old: Vec<_> =
        ["same", "ours", "theirs", "both", "gone-here", "gone-there"].iter().map(|topic| (*topic, "old")).collect();
    wait_until_both_retain(here, remote, &old);
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    // Wait until the remote has noticed the outage too. Until then, it would write QoS 0 messages to the dead
    // connection.
    let mut state = connect_subscriber(remote, "state", &["$SYS/broker/connection/+/state"]);
    while state.expect_publish().payload != b"0" {}
    set(&mut ours, "ours", "new");
    set(&mut ours, "gone-here", "");
    set(&mut theirs, "theirs", "new");
    set(&mut theirs, "both", "theirs");
    // The last write wins, and QoS 0 is not acknowledged, so use a QoS 1 message to wait for the remote.
    theirs.publish("done", "", 1);
    // Timestamps have millisecond resolution and each process has its own clock, so closer writes have no defined
    // order.
    std::thread::sleep(ms(5));
    set(&mut ours, "both", "ours");
    if qos > 0 || keeps_qos0 {
        set(&mut theirs, "gone-there", "");
    } else {
        set(&mut theirs, "gone-there", "there");
    }
    // Wait until both brokers have handled everything.
    theirs.publish("done", "", 1);
    ours.publish("done", "", 1);
    proxy.up();
    let mut wanted = vec![("same", "old"), ("ours", "new"), ("theirs", "new"), ("both", "ours")];
    if qos == 0 && !keeps_qos0 {
        wanted.push(("gone-there", "there"));
    }
    wait_until_both_retain(here, remote, &wanted);
}

#[test]
fn a_mosquitto_and_a_nightjar_agree_after_an_outage() {
    for (version, qos) in [("5", 0), ("5", 1), ("3.1.1", 1)] {
        let mosquitto = Mosquitto::start();
        change_during_an_outage(mosquitto.port(), version, qos, false);
    }
}

#[test]
fn two_nightjars_agree_after_an_outage() {
    for (version, qos) in [("5", 0), ("5", 1), ("3.1.1", 1)] {
        let remote = Broker::start();
        change_during_an_outage(remote.port(), version, qos, true);
    }
}

#[test]
fn a_first_transfer_that_is_interrupted_is_completed() {
    let count = 2_000;
    for outgoing in [true, false] {
        let mosquitto = Mosquitto::with("max_queued_messages 0\n");
        let proxy = Proxy::to(mosquitto.port());
        proxy.down();
        let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["r/# both 0"]"##, "version = \"5\"\n"));
        let (from, to) = if outgoing { (broker.port(), mosquitto.port()) } else { (mosquitto.port(), broker.port()) };
        let mut client = super::support::mosquitto::open(from, &super::Connect::v5("fills"));
        for number in 0..count {
            client.retain(&format!("r/{number}"), "x".repeat(500), 0);
        }
        client.publish("done", "", 1);
        let mut live = connect_subscriber(to, "live", &["r/#"]);
        proxy.up();
        // Cut the link as soon as the first message arrives.
        live.expect_publish();
        proxy.cut();
        wait_until("all are there", WAIT_TIMEOUT, || read_retained_messages(to).len() == count);
    }
}

/// In a ring, a copy without the retain flag would be followed by the flagged copy from the other path, causing a
/// duplicate.
#[test]
fn a_bridge_with_a_backlog_sends_each_value_with_its_retain_flag() {
    let remote = Mosquitto::start();
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["r/# both 1"]"##, "max_inflight = 1\n"));
    wait_for_bridge_state(&broker, "1");
    let mut there = remote.client(5, "there");
    // Subscription options: QoS 1 and Retain As Published.
    there.subscribe("r/#", 0b1001);
    let mut client = broker.v5("client");
    for number in 0..20 {
        client.retain("r/x", number.to_string(), 0);
    }
    assert!((0..20).all(|number| there.expect_payload(number.to_string()).retain));
}
