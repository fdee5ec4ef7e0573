//! Retained messages that a mosquitto with default limits loses in a crash, or drops from a long replay.

use super::memory::expect_retained_value;
use super::refusing::{RemoteReaction, contains_text, start_scripted_remote};
use super::support::{Broker, Client, Mosquitto, Proxy, Publish, SILENCE_TIMEOUT, secs, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, connect_subscriber, hub_bridge_config, metric_value, publish,
    start_bridged_broker, wait_for_bridge_state,
};
use std::collections::BTreeSet;

const MOSQUITTO_PERSISTENCE_CONFIG: &str = "persistence true\npersistence_location {folder}/\n";

/// Retains `value` on `count` topics, starting with `site/0`.
fn retain_on_topics(client: &mut Client, count: usize, value: &str) {
    (0..count).for_each(|number| assert!(client.retain(&format!("site/{number}"), value, 1) < 0x80));
}

/// Cuts the connection and waits for the next one.
fn force_reconnect(broker: &Broker, link: &Proxy) {
    link.down();
    wait_for_bridge_state(broker, "0");
    link.up();
    wait_for_bridge_state(broker, "1");
}

#[test]
fn an_out_rule_resends_only_the_values_that_a_crash_has_reverted() {
    for version in ["5", "3.1.1"] {
        let mut remote = Mosquitto::with(MOSQUITTO_PERSISTENCE_CONFIG);
        let link = Proxy::to(remote.port());
        let lines = format!("version = \"{version}\"\nmax_filters = 4");
        let mut broker = start_bridged_broker(&hub_bridge_config(
            link.port(),
            r##"['site/# out 1 "" plant7/', "site/+ out 1"]"##,
            &lines,
        ));
        wait_for_bridge_state(&broker, "1");
        retain_on_topics(&mut broker.v5("client"), 10, "old");
        expect_retained_value([remote.port()], "plant7/site/9", Some("old"));
        // A stop saves the data. A kill does not.
        remote.stop();
        remote.launch();
        let mut client = broker.v5("client");
        retain_on_topics(&mut client, 5, "new");
        client.retain("site/created", "new", 1);
        expect_retained_value([remote.port()], "plant7/site/created", Some("new"));
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        broker.stop();
        remote.kill();
        remote.launch();
        let mut there = connect_subscriber(remote.port(), "there", &["plant7/#"]);
        assert!((0..10).all(|_| there.expect_payload("old").retain));
        broker.start_again();
        let resent: BTreeSet<String> = (0..6).map(|_| there.expect_payload("new").topic).collect();
        let expected = ["0", "1", "2", "3", "4", "created"].map(|name| format!("plant7/site/{name}"));
        assert_eq!(resent, BTreeSet::from(expected), "MQTT {version}");
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        force_reconnect(&broker, &link);
        // The bridge starts to verify the remote's retained messages at its first periodic check.
        there.expect_nothing_for(secs(1) + SILENCE_TIMEOUT);
        publish(broker.port(), "site/0", "not retained", 1);
        there.expect_payload("not retained");
        assert_eq!(
            super::refusing::bridge_status_field(&broker, "unmatched"),
            "0",
            "no subscription remains at the remote"
        );
    }
}

#[test]
fn a_power_cut_of_both_brokers_is_repaired() {
    let mut remote = Mosquitto::with(MOSQUITTO_PERSISTENCE_CONFIG);
    let mut broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["site/# out 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    retain_on_topics(&mut broker.v5("client"), 3, "old");
    expect_retained_value([remote.port()], "site/2", Some("old"));
    remote.stop();
    remote.launch();
    let mut client = broker.v5("client");
    retain_on_topics(&mut client, 3, "new");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    // Syncing this message also makes the remote's acknowledgements durable, usually before the bridge has saved which
    // retained values it has sent.
    client.retain("other", "value", 1);
    broker.kill();
    remote.kill();
    remote.launch();
    broker.start_again();
    ["site/0", "site/2"].into_iter().for_each(|topic| expect_retained_value([remote.port()], topic, Some("new")));
}

#[test]
fn values_are_not_resent_to_a_remote_without_wildcard_replay() {
    for (wildcard_replay, is_resent) in [(true, true), (false, false)] {
        let (port, arrived) =
            start_scripted_remote(
                true,
                |first, _| if first >> 4 == 1 { RemoteReaction::Resume } else { RemoteReaction::Normal },
            );
        let link = Proxy::to(port);
        let broker = start_bridged_broker(&hub_bridge_config(
            link.port(),
            r##"["site/# both 1"]"##,
            &format!("wildcard_replay = {wildcard_replay}"),
        ));
        wait_for_bridge_state(&broker, "1");
        retain_on_topics(&mut broker.v5("client"), 1, "value");
        arrived.recv_timeout(WAIT_TIMEOUT).expect("the value");
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        force_reconnect(&broker, &link);
        let timeout = if is_resent { WAIT_TIMEOUT } else { secs(2) + SILENCE_TIMEOUT };
        assert_eq!(arrived.recv_timeout(timeout).is_ok(), is_resent);
    }
}

#[test]
fn a_remote_that_denies_reading_gets_all_values_again() {
    let mut remote = Mosquitto::prepare();
    std::fs::write(remote.folder().join("acl"), "topic write site/#\nuser reader\ntopic read site/#\n").unwrap();
    remote.configure(&format!("listener {} 127.0.0.1\nallow_anonymous true\nacl_file {{folder}}/acl\n", remote.port()));
    remote.launch();
    let link = Proxy::to(remote.port());
    let broker = start_bridged_broker(&hub_bridge_config(
        link.port(),
        r##"["site/# out 1"]"##,
        "notifications_local_only = true",
    ));
    let mut there = super::support::mosquitto::open(remote.port(), &super::Connect::v5("there").user("reader", None));
    there.subscribe("site/#", 1);
    retain_on_topics(&mut broker.v5("client"), 1, "value");
    there.expect_payload("value");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    force_reconnect(&broker, &link);
    there.expect_payload("value");
}

#[test]
fn a_remote_that_disconnects_on_verification_gets_all_values_again() {
    let (port, arrived) = start_scripted_remote(true, |first, body| match first >> 4 {
        1 => RemoteReaction::Resume,
        8 if contains_text(body, "site/") => RemoteReaction::Close,
        _ => RemoteReaction::Normal,
    });
    let link = Proxy::to(port);
    let broker = start_bridged_broker(&hub_bridge_config(link.port(), r##"["site/# out 1"]"##, ""));
    retain_on_topics(&mut broker.v5("client"), 1, "value");
    assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, "value".to_owned())));
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    link.cut();
    assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, "value".to_owned())));
}

#[test]
fn more_values_than_the_remotes_queue_holds_all_arrive() {
    const TOPIC_COUNT: usize = 3_000;
    for version in ["5", "3.1.1"] {
        let remote = Mosquitto::start();
        let mut theirs = remote.client(5, "theirs");
        (0..TOPIC_COUNT).for_each(|number| assert!(theirs.retain(&format!("site/{number}"), "value", 1) < 0x80));
        let link = Proxy::to(remote.port());
        link.down();
        let broker = start_bridged_broker(&hub_bridge_config(
            link.port(),
            r##"["site/# in 1"]"##,
            &format!("version = \"{version}\""),
        ));
        let mut here = connect_subscriber(broker.port(), "here", &["site/#"]);
        link.up();
        let topics: BTreeSet<String> = (0..TOPIC_COUNT).map(|_| here.expect_payload("value").topic).collect();
        assert_eq!(topics.len(), TOPIC_COUNT, "MQTT {version}");
        // Before MQTT 5, restoring the QoS causes another replay, which must not repeat the values.
        here.expect_nothing_for(secs(1) + SILENCE_TIMEOUT);
        // The subscription has kept its QoS, so the remote queues messages while the bridge is offline.
        link.down();
        wait_for_bridge_state(&broker, "0");
        publish(remote.port(), "site/event", "queued", 1);
        link.up();
        assert_eq!(here.expect_payload("queued").qos, 1);
        here.expect_nothing_for(secs(1) + SILENCE_TIMEOUT);
    }
}

#[test]
fn deleted_topics_leave_no_state_behind() {
    let remote = Mosquitto::start();
    let mut broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["site/# out 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let before = metric_value(&broker, "nightjar_retained_bytes ");
    let mut client = broker.v5("client");
    for payload in ["running", ""] {
        for number in 0..2_000 {
            client.send_publish(Publish::new(&format!("site/{number}"), payload).retain());
        }
        client.publish("site/end", "", 1);
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    }
    broker.stop();
    broker.start_again();
    let after = metric_value(&broker, "nightjar_retained_bytes ");
    assert!(after < before + 1_000, "{before} bytes before, {after} after");
}
