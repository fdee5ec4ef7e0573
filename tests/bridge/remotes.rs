//! A real mosquitto as the remote: every direction, QoS, prefix, retain mode and transport.

use super::support::command::nightjar;
use super::support::wire::prop;
use super::support::{Broker, Connect, Mosquitto, Packet, Publish, V5};
use super::{
    config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config, publish, start_bridged_broker,
    wait_for_bridge_state,
};
use std::process::Command;

const MQTT_VERSIONS: [&str; 2] = ["5", "3.1.1"];

fn version_setting(version: &str) -> String {
    format!("version = \"{version}\"")
}

/// Publishes at every QoS in both directions, and checks the remapped topics on the other side.
#[track_caller]
fn expect_forwarding_both_ways(broker: &Broker, mosquitto: u16) {
    wait_for_bridge_state(broker, "1");
    let mut there = connect_subscriber(mosquitto, "there", &["away/#"]);
    let mut here = connect_subscriber(broker.port(), "here", &["home/#"]);
    for qos in 0..=2 {
        publish(broker.port(), "home/out/x", &format!("out {qos}"), qos);
        let message = there.expect_publish();
        assert_eq!((message.topic.as_str(), message.qos), ("away/out/x", qos));
        assert_eq!(message.payload, format!("out {qos}").as_bytes());
        here.expect_payload(format!("out {qos}"));
        publish(mosquitto, "away/in/x", &format!("in {qos}"), qos);
        let message = here.expect_publish();
        assert_eq!((message.topic.as_str(), message.qos), ("home/in/x", qos));
        assert_eq!(message.payload, format!("in {qos}").as_bytes());
        there.expect_payload(format!("in {qos}"));
    }
    here.expect_nothing();
    there.expect_nothing();
}

const REMAPPING_TOPIC_RULES: &str = r##"["out/# out 2 home/ away/", "in/# in 2 home/ away/"]"##;

#[test]
fn a_bridge_to_mosquitto_works_over_tcp() {
    for version in MQTT_VERSIONS {
        let mosquitto = Mosquitto::start();
        let broker = start_bridged_broker(&hub_bridge_config(
            mosquitto.port(),
            REMAPPING_TOPIC_RULES,
            &version_setting(version),
        ));
        expect_forwarding_both_ways(&broker, mosquitto.port());
    }
}

#[test]
fn a_bridge_to_mosquitto_works_over_tls_with_a_client_certificate() {
    for version in MQTT_VERSIONS {
        let (mosquitto, plain) = start_tls_mosquitto("require_certificate true\nuse_identity_as_username true\n", "");
        let dir = mosquitto.folder().join("tls");
        let table = format!(
            "[bridges.hub]\naddress = \"mqtts://localhost:{}\"\ntopics = {REMAPPING_TOPIC_RULES}\nca = \"{1}/ca.crt\"\n\
             certificate = \"{1}/client.crt\"\nkey = \"{1}/client.key\"\n{2}\n",
            mosquitto.port(),
            dir.display(),
            version_setting(version)
        );
        expect_forwarding_both_ways(&start_bridged_broker(&table), plain);
    }
}

#[test]
fn a_bridge_to_mosquitto_works_over_websocket_with_and_without_tls() {
    for (scheme, lines) in [("ws", ""), ("wss", "tls")] {
        let (mosquitto, plain) = match lines {
            "" => {
                let mut mosquitto = Mosquitto::prepare();
                let plain = super::support::broker::free_port();
                mosquitto.configure(&format!(
                    "allow_anonymous true\nlistener {} 127.0.0.1\nprotocol websockets\nlistener {plain} 127.0.0.1\n",
                    mosquitto.port()
                ));
                mosquitto.launch();
                (mosquitto, plain)
            }
            _ => start_tls_mosquitto("", "protocol websockets\n"),
        };
        let ca = match lines {
            "" => String::new(),
            _ => format!("ca = \"{}/tls/ca.crt\"\n", mosquitto.folder().display()),
        };
        let table = format!(
            "[bridges.hub]\naddress = \"{scheme}://localhost:{}/mqtt\"\ntopics = {REMAPPING_TOPIC_RULES}\n{ca}",
            mosquitto.port()
        );
        expect_forwarding_both_ways(&start_bridged_broker(&table), plain);
    }
}

/// Starts a mosquitto with a TLS listener and a plain listener. Also returns the port of the plain listener.
fn start_tls_mosquitto(lines: &str, protocol: &str) -> (Mosquitto, u16) {
    let mut mosquitto = Mosquitto::prepare();
    let dir = mosquitto.folder().join("tls");
    let output = nightjar().args(["cert", "dev"]).arg(&dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let plain = super::support::broker::free_port();
    mosquitto.configure(&format!(
        "allow_anonymous true\nlistener {} 127.0.0.1\n{protocol}cafile {{folder}}/tls/ca.crt\n\
         certfile {{folder}}/tls/server.crt\nkeyfile {{folder}}/tls/server.key\n{lines}\n\
         listener {plain} 127.0.0.1\n",
        mosquitto.port()
    ));
    mosquitto.launch();
    (mosquitto, plain)
}

#[test]
fn a_remote_without_a_valid_certificate_gets_nothing() {
    let (mosquitto, plain) = start_tls_mosquitto("", "");
    let table = |lines: &str| {
        format!(
            "[bridges.hub]\naddress = \"mqtts://localhost:{}\"\ntopics = {REMAPPING_TOPIC_RULES}\nretry_base = \"100ms\"\n{lines}",
            mosquitto.port()
        )
    };
    let broker = start_bridged_broker(&table("ca = \"/etc/ssl/certs/ca-certificates.crt\"\n"));
    broker.wait_log(&["cannot reach the remote broker", "TLS: invalid peer certificate"]);
    broker.configure(&config_with_listener(&table("insecure = true\n")));
    broker.reload();
    expect_forwarding_both_ways(&broker, plain);
}

#[test]
fn a_changed_password_file_is_used_for_the_next_connect() {
    let mut mosquitto = Mosquitto::prepare();
    let users = mosquitto.folder().join("users");
    let output = Command::new("mosquitto_passwd").args(["-b", "-c"]).arg(users).args(["bridge", "second"]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    let plain = super::support::broker::free_port();
    mosquitto.configure(&format!(
        "per_listener_settings true\nlistener {} 127.0.0.1\npassword_file {{folder}}/users\nallow_anonymous false\n\
         listener {plain} 127.0.0.1\nallow_anonymous true\n",
        mosquitto.port()
    ));
    let broker = Broker::configured(
        &config_with_listener(&hub_bridge_config(
            mosquitto.port(),
            REMAPPING_TOPIC_RULES,
            "username = \"bridge\"\npassword_file = \"{folder}/token\"\n",
        )),
        &[("token", "first\n")],
    );
    mosquitto.launch_with_tcp_probe();
    broker.wait_log(&["cannot reach the remote broker", "refused: "]);
    broker.write("token", "second\n");
    expect_forwarding_both_ways(&broker, plain);
}

#[test]
fn overlapping_rules_send_one_copy() {
    let mosquitto = Mosquitto::start();
    let rules =
        r##"["a/# out 1 \"\" first/", "a/b out 2 \"\" second/", "# out 0 \"\" third/", "a/# out 1 \"\" first/"]"##;
    let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, ""));
    wait_for_bridge_state(&broker, "1");
    let mut there = connect_subscriber(mosquitto.port(), "there", &["first/#", "second/#", "third/#"]);
    publish(broker.port(), "a/b", "x", 2);
    let first = there.expect_payload("x");
    // A message of QoS 0 may overtake one of QoS 2.
    publish(broker.port(), "c", "y", 2);
    let second = there.expect_payload("y");
    assert_eq!((first.topic.as_str(), second.topic.as_str()), ("first/a/b", "third/c"));
    there.expect_nothing();
}

#[test]
fn overlapping_rules_receive_one_copy_with_the_highest_qos() {
    let topics = [("a/b", 2), ("a/c", 1), ("x/b", 2)];
    for version in MQTT_VERSIONS {
        // This setting is the default of mosquitto 2.0. It affects only MQTT versions before 5.
        let mosquitto = Mosquitto::with("allow_duplicate_messages false");
        let rules = r##"["# in 0", "a/# in 1", "+/b in 2"]"##;
        let mut broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, &version_setting(version)));
        wait_for_bridge_state(&broker, "1");
        let here = Connect::v5("here").persistent();
        let mut client = here.open(&broker);
        client.subscribe("+/+", 2);
        for (topic, qos) in topics {
            publish(mosquitto.port(), topic, topic, 2);
            let message = client.expect_payload(topic);
            // Before MQTT 5 the remote sends one copy, at a QoS of its choice.
            assert!(message.qos == qos || version != "5", "{topic} at QoS {}", message.qos);
        }
        client.expect_nothing();
        client.disconnect();
        // The remote queues several copies for an offline bridge.
        broker.kill();
        topics.iter().for_each(|(topic, _)| publish(mosquitto.port(), topic, &format!("{topic} again"), 2));
        broker.launch();
        broker.wait_ready();
        wait_for_bridge_state(&broker, "1");
        let mut client = here.open(&broker);
        let mut again = expect_payloads(&mut client, topics.len());
        again.sort();
        assert_eq!(again, ["a/b again", "a/c again", "x/b again"]);
        client.expect_nothing();
    }
}

#[test]
fn an_empty_pattern_maps_a_single_topic() {
    let mosquitto = Mosquitto::start();
    let broker =
        start_bridged_broker(&hub_bridge_config(mosquitto.port(), r#"["\"\" both 1 here/it there/that"]"#, ""));
    wait_for_bridge_state(&broker, "1");
    let mut there = connect_subscriber(mosquitto.port(), "there", &["#"]);
    let mut here = connect_subscriber(broker.port(), "here", &["#"]);
    publish(broker.port(), "here/it", "out", 1);
    assert_eq!(there.expect_payload("out").topic, "there/that");
    here.expect_payload("out");
    publish(mosquitto.port(), "there/that", "in", 1);
    assert_eq!(here.expect_payload("in").topic, "here/it");
}

#[test]
fn retain_flags_are_kept_or_dropped_as_the_rule_says() {
    for version in MQTT_VERSIONS {
        let mosquitto = Mosquitto::start();
        let rules = r#"["kept/# both 1", "dropped/# both 1 retain=drop"]"#;
        let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, &version_setting(version)));
        wait_for_bridge_state(&broker, "1");
        let mut probe = connect_subscriber(mosquitto.port(), "probe", &["kept/o", "dropped/o"]);
        let mut client = broker.v5("out");
        client.retain("kept/o", "x", 1);
        client.retain("dropped/o", "x", 1);
        expect_payloads(&mut probe, 2);
        let mut late_subscriber = connect_subscriber(mosquitto.port(), "late", &["kept/o", "dropped/o"]);
        assert_eq!(late_subscriber.expect_publish().topic, "kept/o");
        late_subscriber.expect_nothing();
        let mut probe = connect_subscriber(broker.port(), "probe", &["kept/i", "dropped/i"]);
        let mut client = mosquitto.client(V5, "in");
        client.retain("kept/i", "x", 1);
        client.retain("dropped/i", "x", 1);
        expect_payloads(&mut probe, 2);
        let mut late_subscriber = connect_subscriber(broker.port(), "late", &["kept/i", "dropped/i"]);
        assert_eq!(late_subscriber.expect_publish().topic, "kept/i");
        late_subscriber.expect_nothing();
    }
}

#[test]
fn older_retained_messages_are_sent_once_in_both_directions() {
    let mosquitto = Mosquitto::start();
    mosquitto.client(V5, "in").retain("there", "x", 1);
    let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), r##"["# both 1"]"##, "mode = \"paused\"\n"));
    broker.v5("out").retain("here", "y", 1);
    let mut seen = connect_subscriber(broker.port(), "seen", &["there"]);
    broker.configure(&config_with_listener(&hub_bridge_config(mosquitto.port(), r##"["# both 1"]"##, "")));
    broker.reload();
    seen.expect_payload("x");
    let mut there = connect_subscriber(mosquitto.port(), "there", &["here"]);
    there.expect_payload("y");
    // A new connection of the same session does not repeat the retained messages.
    let lines = "keep_alive = \"59s\"\n";
    broker.configure(&config_with_listener(&hub_bridge_config(mosquitto.port(), r##"["# both 1"]"##, lines)));
    broker.reload();
    wait_for_bridge_state(&broker, "1");
    seen.expect_nothing();
    there.expect_nothing();
}

#[test]
fn properties_of_mqtt_5_are_forwarded_and_the_expiry_decreases() {
    let mut mosquitto = Mosquitto::start();
    let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), r##"["# both 2"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let message = |topic: &str| {
        Publish::new(topic, "p")
            .qos(1)
            .prop(prop::content_type("text/plain"))
            .prop(prop::correlation(b"7"))
            .prop(prop::response_topic("answer"))
            .prop(prop::user("a", "b"))
            .prop(prop::message_expiry(100))
    };
    let assert_properties = |publish: &Publish, expected: &Publish, at_least: u32| {
        for wanted in &expected.props {
            match wanted.0 {
                prop::MESSAGE_EXPIRY => {
                    let left = publish.props.iter().find(|found| found.0 == prop::MESSAGE_EXPIRY).unwrap();
                    let left = format!("{left:?}").chars().filter(char::is_ascii_digit).collect::<String>();
                    let left: u32 = left[1..].parse().unwrap();
                    assert!((at_least..=100).contains(&left), "{left}");
                }
                _ => assert!(publish.props.contains(wanted), "{wanted:?} in {publish:?}"),
            }
        }
    };
    let mut there = connect_subscriber(mosquitto.port(), "there", &["out"]);
    broker.v5("out").publish_as(message("out"));
    assert_properties(&there.expect_publish(), &message("out"), 90);
    let mut here = connect_subscriber(broker.port(), "here", &["in"]);
    mosquitto.client(V5, "in").publish_as(message("in"));
    assert_properties(&here.expect_publish(), &message("in"), 90);
    // A message that expires while the remote is offline does not arrive.
    mosquitto.kill();
    wait_for_bridge_state(&broker, "0");
    let mut client = broker.v5("late");
    client.publish_as(Publish::new("out", "stale").qos(1).prop(prop::message_expiry(1)));
    client.publish("out", "fresh", 1);
    std::thread::sleep(std::time::Duration::from_millis(1_100));
    mosquitto.launch();
    let mut there = connect_subscriber(mosquitto.port(), "there", &["out"]);
    there.recv_where("the fresh one", |packet| match packet {
        Packet::Publish(publish) if publish.payload == b"stale" => panic!("it had expired"),
        Packet::Publish(publish) => (publish.payload == b"fresh").then_some(()),
        _ => None,
    });
}
