//! Incoming bridges: mosquitto runs the bridge, and Nightjar is its remote.

use super::support::{Broker, Mosquitto, Publish, SILENCE_TIMEOUT, V5, V311};
use super::{connect_subscriber, mosquitto_bridge_config, publish, wait_until_bridged};

/// Starts a mosquitto that bridges `#` to `broker` in both directions, and waits until the bridge works.
fn start_bridged_mosquitto(broker: &Broker, version: &str, lines: &str) -> Mosquitto {
    let lines = format!("bridge_protocol_version {version}\ntopic # both 2\ncleansession false\n{lines}");
    let mosquitto = Mosquitto::with(&mosquitto_bridge_config(broker.port(), &lines));
    wait_until_bridged(mosquitto.port(), broker.port(), "joined/1", "joined/1");
    wait_until_bridged(broker.port(), mosquitto.port(), "joined/2", "joined/2");
    mosquitto
}

#[test]
fn each_message_arrives_once_on_each_side() {
    for version in ["mqttv311", "mqttv50", "mqttv31"] {
        let broker = Broker::start();
        let mosquitto = start_bridged_mosquitto(&broker, version, "");
        let mut here = connect_subscriber(broker.port(), "here", &["t/#"]);
        let mut there = connect_subscriber(mosquitto.port(), "there", &["t/#"]);
        for (port, name) in [(broker.port(), "here"), (mosquitto.port(), "there")] {
            for qos in 0..=2 {
                publish(port, "t/x", &format!("{name} {qos}"), qos);
                here.expect_payload(format!("{name} {qos}"));
                there.expect_payload(format!("{name} {qos}"));
            }
        }
        here.expect_nothing_for(SILENCE_TIMEOUT * 3);
        there.expect_nothing_for(SILENCE_TIMEOUT * 3);
    }
}

#[test]
fn an_incoming_bridge_keeps_retain_flags_and_gets_no_echoes() {
    let broker = Broker::start();
    let mosquitto = start_bridged_mosquitto(&broker, "mqttv311", "");
    // A message that was published with retain is retained on the other side too.
    let mut probe = connect_subscriber(mosquitto.port(), "probe", &["r/1"]);
    broker.client(V5, "out").retain("r/1", "x", 1);
    probe.expect_payload("x");
    let mut late_subscriber = connect_subscriber(mosquitto.port(), "late", &["r/1"]);
    assert!(late_subscriber.expect_payload("x").retain);
    let log = mosquitto.log();
    assert!(!log.contains("Connection Refused"), "the bridge flag was accepted: {log}");
    // Without the bridge flag, the broker clears the retain flag, as for any client before MQTT 5.
    let plain = Broker::start();
    let mosquitto = Mosquitto::with(&mosquitto_bridge_config(plain.port(), "try_private false\ntopic r/# in 1\n"));
    wait_until_bridged(plain.port(), mosquitto.port(), "r/joined", "r/joined");
    let mut probe = connect_subscriber(mosquitto.port(), "probe", &["r/1"]);
    plain.client(V5, "out").retain("r/1", "x", 1);
    probe.expect_payload("x");
    connect_subscriber(mosquitto.port(), "late", &["r/1"]).expect_nothing();
}

#[test]
fn an_incoming_bridge_may_publish_its_state() {
    let broker = Broker::start();
    let mut mosquitto = start_bridged_mosquitto(&broker, "mqttv311", "remote_clientid theirs\n");
    let topic = "$SYS/broker/connection/theirs/state";
    let mut seen = connect_subscriber(broker.port(), "seen", &[topic]);
    seen.expect_payload("1");
    mosquitto.kill();
    seen.expect_payload("0");
    // Clients cannot publish to other topics below $SYS.
    let mut client = broker.client(V5, "client");
    for topic in ["$SYS/broker/connection/state", "$SYS/broker/connection/a/b/state", "$SYS/x", "$SYS"] {
        assert_eq!(client.publish_as(Publish::new(topic, "1").qos(1)), 0x87, "{topic}");
    }
    assert_eq!(broker.client(V311, "old").publish("$SYS/broker/uptime", "1", 1), 0);
}
