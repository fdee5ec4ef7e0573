//! Retained messages are the same on both sides after an outage, whoever has changed them meanwhile.

use super::support::{Broker, Client, Mosquitto, Packet, Proxy, Read, ms, wait_until};
use super::{WAIT_TIMEOUT, bridged, hub, subscriber, wait_state};
use std::collections::BTreeMap;

/// What is retained below `r`.
fn retained(port: u16) -> BTreeMap<String, String> {
    let mut client = subscriber(port, "looks", &["r/#"]);
    let mut found = BTreeMap::new();
    while let Read::Packet(Packet::Publish(message)) = client.read_packet(ms(150)) {
        found.insert(message.topic, String::from_utf8(message.payload).unwrap());
    }
    client.disconnect();
    found
}

#[track_caller]
fn wait_equal(one: u16, other: u16, wanted: &[(&str, &str)]) {
    let wanted: BTreeMap<_, _> =
        wanted.iter().map(|(topic, value)| (format!("r/{topic}"), (*value).to_owned())).collect();
    let mut last = (BTreeMap::new(), BTreeMap::new());
    let start = std::time::Instant::now();
    while start.elapsed() < WAIT_TIMEOUT {
        last = (retained(one), retained(other));
        if last == (wanted.clone(), wanted.clone()) {
            return;
        }
    }
    panic!("wanted {wanted:?}, found {:?} here and {:?} there", last.0, last.1);
}

/// Changes retained messages on both sides during an outage, at this QoS. `keeps_qos0`: whether the remote keeps messages of
/// QoS 0 for a bridge that is away.
fn change_during_an_outage(remote: u16, version: &str, qos: u8, keeps_qos0: bool) {
    let proxy = Proxy::to(remote);
    let lines = format!("version = \"{version}\"\n");
    let broker = bridged(&hub(proxy.port(), &format!(r##"["r/# both {qos}"]"##), &lines));
    let here = broker.port();
    wait_state(&broker, "1");
    let open = |port: u16, id: &str| super::support::mosquitto::open(port, &super::Connect::v5(id));
    let (mut ours, mut theirs) = (open(here, "ours"), open(remote, "theirs"));
    let set = |client: &mut Client, topic: &str, value: &str| client.retain(&format!("r/{topic}"), value, qos);
    for topic in ["same", "ours", "theirs", "both", "gone-here", "gone-there"] {
        set(&mut ours, topic, "old");
    }
    let old: Vec<_> =
        ["same", "ours", "theirs", "both", "gone-here", "gone-there"].iter().map(|topic| (*topic, "old")).collect();
    wait_equal(here, remote, &old);
    proxy.down();
    wait_state(&broker, "0");
    // The remote has noticed it too: until then it writes QoS 0 to a dead connection.
    let mut state = subscriber(remote, "state", &["$SYS/broker/connection/+/state"]);
    while state.expect_publish().payload != b"0" {}
    set(&mut ours, "ours", "new");
    set(&mut ours, "gone-here", "");
    set(&mut theirs, "theirs", "new");
    set(&mut theirs, "both", "theirs");
    // Until the remote has handled it: the one published last applies, and QoS 0 is not acknowledged.
    theirs.publish("done", "", 1);
    // Clocks count milliseconds, each process from its own start: closer values have no order.
    std::thread::sleep(ms(5));
    set(&mut ours, "both", "ours");
    if qos > 0 || keeps_qos0 {
        set(&mut theirs, "gone-there", "");
    } else {
        set(&mut theirs, "gone-there", "there");
    }
    // Until the remote has handled everything.
    theirs.publish("done", "", 1);
    ours.publish("done", "", 1);
    proxy.up();
    let mut wanted = vec![("same", "old"), ("ours", "new"), ("theirs", "new"), ("both", "ours")];
    if qos == 0 && !keeps_qos0 {
        wanted.push(("gone-there", "there"));
    }
    wait_equal(here, remote, &wanted);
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
        let broker = bridged(&hub(proxy.port(), r##"["r/# both 0"]"##, "version = \"5\"\n"));
        let (from, to) = if outgoing { (broker.port(), mosquitto.port()) } else { (mosquitto.port(), broker.port()) };
        let mut client = super::support::mosquitto::open(from, &super::Connect::v5("fills"));
        for number in 0..count {
            client.retain(&format!("r/{number}"), "x".repeat(500), 0);
        }
        client.publish("done", "", 1);
        let mut live = subscriber(to, "live", &["r/#"]);
        proxy.up();
        // As soon as the first arrives.
        live.expect_publish();
        proxy.cut();
        wait_until("all are there", WAIT_TIMEOUT, || retained(to).len() == count);
    }
}

/// In a ring the copy that comes by the other way would be a better one than one without the flag, and arrive too.
#[test]
fn a_bridge_that_is_behind_sends_each_value_with_its_retain_flag() {
    let remote = Mosquitto::start();
    let broker = bridged(&hub(remote.port(), r##"["r/# both 1"]"##, "max_inflight = 1\n"));
    wait_state(&broker, "1");
    let mut there = remote.client(5, "there");
    // QoS 1, with the retain flag as it was published.
    there.subscribe("r/#", 0b1001);
    let mut client = broker.v5("client");
    for number in 0..20 {
        client.retain("r/x", number.to_string(), 0);
    }
    assert!((0..20).all(|number| there.expect_payload(number.to_string()).retain));
}
