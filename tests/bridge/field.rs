//! Inputs that broke the bridges of other brokers. Each test name starts with the case number.

use super::support::command::nightjar;
use super::support::wire::prop;
use super::support::{
    Broker, Connect, Mosquitto, Packet, Proxy, Publish, Read, SILENCE_TIMEOUT, V5, ms, secs, wait_until,
};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config,
    metric_value, publish, start_bridged_broker, wait_for_bridge_state,
};
use std::collections::HashMap;

/// Expects the given number of messages on each topic, numbered from 0 and in order.
#[track_caller]
fn expect_in_order(client: &mut super::Client, topics: &[(&str, usize)]) {
    let mut next: Vec<usize> = vec![0; topics.len()];
    while topics.iter().zip(&next).any(|((_, count), next)| next < count) {
        let message = client.expect_publish();
        let topic_index = topics.iter().position(|(topic, _)| *topic == message.topic).expect("a topic of ours");
        assert_eq!(String::from_utf8_lossy(&message.payload), next[topic_index].to_string(), "on {}", message.topic);
        next[topic_index] += 1;
    }
}

#[test]
fn f44_the_backlog_respects_the_receive_maximum_of_the_remote() {
    for maximum in [5, 1, 65_535] {
        let remote = Broker::with(&[&format!("mqtt.receive_maximum={maximum}")]);
        let port = crate::support::broker::free_port();
        let broker = start_bridged_broker(&hub_bridge_config(port, r##"["t/# out 2"]"##, "client_id = \"theirs\"\n"));
        let mut client = broker.v5("client");
        for number in 0..200 {
            client.publish("t/1", number.to_string(), 1);
            if number < 50 {
                client.publish("t/2", number.to_string(), 2);
            }
        }
        let mut there = connect_subscriber(remote.port(), "there", &["t/#"]);
        let proxy = Proxy::at(port, remote.port());
        proxy.delay(ms(if maximum == 65_535 { 20 } else { 5 }));
        expect_in_order(&mut there, &[("t/1", 200), ("t/2", 50)]);
        there.expect_nothing();
        let log = remote.log();
        assert_eq!(log.matches(" connected client=\"theirs\"").count(), 1, "one connection only: {log}");
        assert!(!log.contains("receive maximum"), "{log}");
    }
}

#[test]
fn f45_the_backlog_is_sent_without_new_messages() {
    let mosquitto = Mosquitto::start();
    let proxy = Proxy::to(mosquitto.port());
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# out 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    let mut client = broker.v5("client");
    for number in 0..10 {
        assert_eq!(client.publish("t/x", number.to_string(), 1), 0);
    }
    let mut there = connect_subscriber(mosquitto.port(), "there", &["t/#"]);
    proxy.up();
    expect_in_order(&mut there, &[("t/x", 10)]);
    wait_for_bridge_state(&broker, "1");
}

/// Publishes a message at each QoS and a retained message on each of two bridged brokers, and expects every message
/// once on each side.
#[track_caller]
fn expect_one_copy_on_each_side(round: &str, one: u16, other: u16) {
    let mut seen = [one, other].map(|port| connect_subscriber(port, "seen", &[&format!("{round}/#")]));
    for (topic_index, port) in [one, other].into_iter().enumerate() {
        let mut client = super::support::mosquitto::open(port, &Connect::v5("publishes"));
        for qos in 0..=2 {
            client.publish(&format!("{round}/live"), format!("{topic_index} {qos}"), qos);
        }
        client.retain(&format!("{round}/kept/{topic_index}"), "r", 1);
    }
    for client in &mut seen {
        let mut got: Vec<String> = (0..8)
            .map(|_| client.expect_publish())
            .map(|m| format!("{} {}", m.topic, String::from_utf8_lossy(&m.payload)))
            .collect();
        got.sort();
        let mut wanted: Vec<String> = (0..2)
            .flat_map(|topic_index| (0..3).map(move |qos| (topic_index, qos)))
            .map(|(topic_index, qos)| format!("{round}/live {topic_index} {qos}"))
            .collect();
        wanted.extend((0..2).map(|topic_index| format!("{round}/kept/{topic_index} r")));
        wanted.sort();
        assert_eq!(got, wanted);
    }
    seen.iter_mut().for_each(|client| client.expect_nothing_for(secs(1)));
    for port in [one, other] {
        let mut late_subscriber = connect_subscriber(port, "late", &[&format!("{round}/kept/#")]);
        let mut topics: Vec<String> = (0..2).map(|_| late_subscriber.expect_publish().topic).collect();
        topics.sort();
        assert_eq!(topics, [format!("{round}/kept/0"), format!("{round}/kept/1")]);
    }
}

/// Publishes on two brokers that bridge to each other without loop detection stamps, until both have detected the loop.
/// Until then, each message arrives one to three times.
#[track_caller]
fn detect_the_loop(brokers: [&Broker; 2]) {
    let mut seen = brokers.map(|broker| connect_subscriber(broker.port(), "seen", &["circle/#"]));
    let (mut count, mut arrivals) = (0, [(); 2].map(|()| HashMap::new()));
    wait_until("both brokers have detected the loop", WAIT_TIMEOUT, || {
        brokers.iter().for_each(|broker| publish(broker.port(), "circle/x", &format!("{count} {}", broker.port()), 1));
        count += 1;
        for (client, arrivals) in seen.iter_mut().zip(&mut arrivals) {
            while let Read::Packet(packet) = client.read_packet(SILENCE_TIMEOUT) {
                if let Packet::Publish(message) = packet {
                    *arrivals.entry(message.payload).or_insert(0) += 1;
                }
            }
        }
        brokers.iter().all(|broker| broker.log().contains("bridge loop detected"))
    });
    // Read the messages that were in flight when the second broker detected the loop.
    for (client, arrivals) in seen.iter_mut().zip(&mut arrivals) {
        while let Read::Packet(packet) = client.read_packet(SILENCE_TIMEOUT) {
            if let Packet::Publish(message) = packet {
                *arrivals.entry(message.payload).or_insert(0) += 1;
            }
        }
        assert_eq!(arrivals.len(), 2 * count, "{arrivals:?}");
        assert!(arrivals.values().all(|times| (1..=3).contains(times)), "{arrivals:?}");
    }
}

#[test]
fn f46_a_two_way_bridge_on_the_same_topics_does_not_loop() {
    let rule = r##"["# both 1"]"##;
    for version in ["3.1.1", "5"] {
        let lines = format!("version = \"{version}\"\n");
        let mosquitto = Mosquitto::start();
        let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), rule, &lines));
        wait_for_bridge_state(&broker, "1");
        expect_one_copy_on_each_side("mosquitto", broker.port(), mosquitto.port());

        let remote = Broker::configured(&config_with_listener(""), &[]);
        let broker = start_bridged_broker(&hub_bridge_config(remote.port(), rule, &lines));
        wait_for_bridge_state(&broker, "1");
        expect_one_copy_on_each_side("one", broker.port(), remote.port());
        // Add a bridge in the opposite direction, so that both brokers have one.
        remote.configure(&config_with_listener(&hub_bridge_config(broker.port(), rule, &lines)));
        remote.reload();
        wait_for_bridge_state(&remote, "1");
        if version == "3.1.1" {
            detect_the_loop([&broker, &remote]);
        }
        expect_one_copy_on_each_side("both", broker.port(), remote.port());
    }
}

#[test]
fn f47_retained_messages_arrive_under_the_local_prefix() {
    for version in ["3.1.1", "5"] {
        let mosquitto = Mosquitto::start();
        let proxy = Proxy::to(mosquitto.port());
        let mut there = mosquitto.client(V5, "there");
        there.retain("s/1", "x", 1);
        let lines = format!("version = \"{version}\"\n");
        let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r#"["s/# in 1 site/ \"\""]"#, &lines));
        let retained = |payload: &str| {
            wait_until("the message is retained under the local prefix", WAIT_TIMEOUT, || {
                let mut late_subscriber = connect_subscriber(broker.port(), "late", &["#"]);
                let Read::Packet(Packet::Publish(message)) = late_subscriber.read_packet(SILENCE_TIMEOUT) else {
                    return false;
                };
                assert_eq!(message.topic, "site/s/1");
                message.retain && message.payload == payload.as_bytes()
            });
        };
        retained("x");
        proxy.cut();
        wait_for_bridge_state(&broker, "1");
        retained("x");
        let mut here = connect_subscriber(broker.port(), "here", &["#"]);
        here.expect_payload("x");
        there.publish("s/1", "live", 1);
        let message = here.recv_where("the live one", |packet| match packet {
            Packet::Publish(message) if message.payload == b"live" => Some(message.clone()),
            _ => None,
        });
        assert_eq!(message.topic, "site/s/1");
    }
}

#[test]
fn f48_the_retain_flag_is_forwarded() {
    for version in ["3.1.1", "5"] {
        let mosquitto = Mosquitto::start();
        let rules = r#"["test out 1", "tset in 1"]"#;
        let broker =
            start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, &format!("version = \"{version}\"\n")));
        wait_for_bridge_state(&broker, "1");
        let cases = [("test", broker.v5("out"), mosquitto.port()), ("tset", mosquitto.client(V5, "in"), broker.port())];
        for (topic, mut client, other) in cases {
            let mut live = connect_subscriber(other, "live", &[topic]);
            for (payload, kept) in [("m1", true), ("", false), ("m2", true)] {
                client.retain(topic, payload, 1);
                assert_eq!(live.expect_publish().payload, payload.as_bytes());
                let mut late_subscriber = connect_subscriber(other, "late", &[topic]);
                if kept {
                    assert!(late_subscriber.expect_payload(payload).retain);
                } else {
                    late_subscriber.expect_nothing();
                }
            }
        }
    }
}

#[test]
fn f49_a_full_queue_recovers() {
    let limits =
        [("queue_messages = 100\n", "drop_oldest", 50..150), ("queue_messages = 100\n", "drop_newest", 0..100)];
    for (limit, policy, kept) in limits {
        let remote = Broker::start();
        let proxy = Proxy::to(remote.port());
        proxy.down();
        let lines = format!("{limit}queue_overflow = \"{policy}\"\n");
        let mut broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# out 1"]"##, &lines));
        let mut client = broker.v5("client");
        for number in 0..150 {
            client.publish("t/x", number.to_string(), 1);
        }
        broker.wait_log(&["queue full", "$bridge/hub"]);
        assert_eq!(metric_value(&broker, "nightjar_bridge_dropped_total{bridge=\"hub\",reason=\"queue_full\"}"), 50);
        let mut there = connect_subscriber(remote.port(), "there", &["t/#"]);
        proxy.up();
        let wanted: Vec<String> = kept.map(|number| number.to_string()).collect();
        assert_eq!(expect_payloads(&mut there, wanted.len()), wanted);
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        for number in 150..160 {
            client.publish("t/x", number.to_string(), 1);
        }
        assert_eq!(expect_payloads(&mut there, 10), (150..160).map(|number| number.to_string()).collect::<Vec<_>>());
        // Wait for the acknowledgements, because a restart would resend unacknowledged messages.
        wait_until("the last is acknowledged", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
        broker.restart();
        wait_for_bridge_state(&broker, "1");
        publish(broker.port(), "t/x", "after a restart", 1);
        there.expect_payload("after a restart");
    }
    // With a queue limit in bytes, the bridge keeps the newest messages in order, and later messages follow them.
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    proxy.down();
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# out 1"]"##, "queue_bytes = 10000\n"));
    let mut client = broker.v5("client");
    for number in 0..150 {
        client.publish("t/x", format!("{number:0200}"), 1);
    }
    let mut there = connect_subscriber(remote.port(), "there", &["t/#"]);
    proxy.up();
    let first: usize = expect_payloads(&mut there, 1)[0].parse().unwrap();
    assert!((100..149).contains(&first), "{first}");
    for number in first + 1..150 {
        there.expect_payload(format!("{number:0200}"));
    }
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    client.publish("t/x", "new", 1);
    there.expect_payload("new");
}

#[test]
fn f50_the_state_topics_show_the_connection() {
    let mut mosquitto = Mosquitto::with("persistence true\npersistence_location {folder}/\n");
    let proxy = Proxy::to(mosquitto.port());
    let lines = "client_id = \"ours\"\nkeep_alive = \"1s\"\n";
    let mut broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# both 1"]"##, lines));
    let here = |broker: &Broker, state: &str| wait_for_bridge_state(broker, state);
    let there = |mosquitto: &Mosquitto, state: &str| {
        wait_until(&format!("the remote says {state}"), WAIT_TIMEOUT, || {
            let mut late_subscriber =
                connect_subscriber(mosquitto.port(), "late", &["$SYS/broker/connection/ours/state"]);
            matches!(late_subscriber.read_packet(SILENCE_TIMEOUT), Read::Packet(Packet::Publish(m)) if m.retain && m.payload == state.as_bytes())
        });
    };
    let up = |broker: &Broker, mosquitto: &Mosquitto| {
        here(broker, "1");
        there(mosquitto, "1");
        // The state must stay 1: the will of an earlier connection must not follow.
        let mut watch = connect_subscriber(mosquitto.port(), "watch", &["$SYS/broker/connection/ours/state"]);
        watch.expect_payload("1");
        watch.expect_nothing_for(ms(600));
    };
    up(&broker, &mosquitto);
    // Stop the local broker, then kill it.
    broker.stop();
    there(&mosquitto, "0");
    broker.start_again();
    up(&broker, &mosquitto);
    broker.kill();
    there(&mosquitto, "0");
    broker.start_again();
    up(&broker, &mosquitto);
    // Kill the remote broker.
    mosquitto.kill();
    here(&broker, "0");
    mosquitto.launch();
    up(&broker, &mosquitto);
    // The link is silent for more than two keep-alive intervals, without a disconnect.
    proxy.stall();
    here(&broker, "0");
    there(&mosquitto, "0");
    proxy.cut();
    proxy.up();
    up(&broker, &mosquitto);
}

#[test]
fn f68_an_invalid_address_is_reported_before_the_start() {
    let broker = Broker::prepare(&[]);
    for address in ["mqtt://host:0", "://", "host", "mqtt://a b", "ftp://host"] {
        broker.configure(&config_with_listener(&format!("[bridges.hub]\naddress = \"{address}\"\ntopics = [\"#\"]\n")));
        let mut check = nightjar();
        let output = check.args(["check-config", "--config"]).arg(broker.config_path()).output().unwrap();
        let reported = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{reported}");
        assert!(
            reported.contains("bridges.hub.address: expected an address") && reported.contains(":4: "),
            "{reported}"
        );
    }
    // An unreachable but valid address only affects its own bridge.
    let broker = start_bridged_broker(
        "[bridges.hub]\naddress = \"mqtt://no-such-host.invalid:1\"\ntopics = [\"#\"]\nretry_base = \"100ms\"\n",
    );
    broker.wait_log(&["cannot reach the remote broker", "no-such-host.invalid"]);
    let mut client = broker.v5("client");
    client.subscribe("a", 1);
    client.publish_as(Publish::new("a", "x").qos(1).prop(prop::content_type("t")));
    client.expect_payload("x");
}
