//! Bridge settings with observable effects: the packets that the remote receives, message delivery, and the state
//! topic.

use super::misbehaving::{read_packet, start_fake_remote};
use super::support::mosquitto::open;
use super::support::secrets::Authority;
use super::support::{Broker, Connect, Mosquitto, Packet, Proxy, Read, SILENCE_TIMEOUT, prop, wait_until};
use super::{
    WAIT_TIMEOUT, config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config, metric_value, publish,
    start_bridged_broker, wait_for_bridge_state,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::Acceptor;
use rustls::{ServerConfig, StreamOwned};
use std::io::Read as _;
use std::sync::{Arc, mpsc};

#[test]
fn a_message_is_forwarded_at_the_lowest_qos_of_message_rule_and_remote() {
    let mosquitto = Mosquitto::start();
    let rules = r##"["two/# both 2", "one/# both 1", "zero/# both 0"]"##;
    for max_qos in [2, 1] {
        let broker =
            start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, &format!("max_qos = {max_qos}\n")));
        wait_for_bridge_state(&broker, "1");
        let mut there = connect_subscriber(mosquitto.port(), "there", &["+/out"]);
        let mut here = connect_subscriber(broker.port(), "here", &["+/in"]);
        for (rule, qos) in [("two", 2_u8), ("one", 1), ("zero", 0)] {
            publish(broker.port(), &format!("{rule}/out"), rule, 2);
            assert_eq!(there.expect_payload(rule).qos, qos.min(max_qos), "out by {rule}, at most {max_qos}");
            publish(mosquitto.port(), &format!("{rule}/in"), rule, 2);
            assert_eq!(here.expect_payload(rule).qos, qos.min(max_qos), "in by {rule}, at most {max_qos}");
        }
    }
}

#[test]
fn retain_flags_can_be_dropped_in_one_direction() {
    let mosquitto = Mosquitto::start();
    for line in ["outgoing_retain = false\n", "retain_available = false\n"] {
        let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), r#"["out out 1", "in in 1"]"#, line));
        wait_for_bridge_state(&broker, "1");
        let cases = [("out", broker.port(), mosquitto.port()), ("in", mosquitto.port(), broker.port())];
        for (topic, from, to) in cases {
            let mut live = connect_subscriber(to, "live", &[topic]);
            open(from, &Connect::v5("retains")).retain(topic, line, 1);
            live.recv_where("the live one", |packet| match packet {
                Packet::Publish(message) => (message.payload == line.as_bytes()).then_some(()),
                _ => None,
            });
            let mut late_subscriber = connect_subscriber(to, "late", &[topic]);
            if topic == "in" {
                assert!(late_subscriber.expect_payload(line).retain);
            } else {
                late_subscriber.expect_nothing();
            }
        }
    }
}

#[test]
fn a_bridge_has_the_permissions_of_its_local_user() {
    let remote = Broker::start();
    let rules = "deny user plant to receive on out/secret\nallow user plant to subscribe on out/#\n\
                 allow user plant to publish on in/open\nallow anonymous to all on # $SYS/#\n";
    let table = hub_bridge_config(remote.port(), r##"["out/# out 1", "in/# in 1"]"##, "local_user = \"plant\"\n");
    let broker = Broker::configured(
        &config_with_listener(&format!("{table}[access]\nrules = \"{{folder}}/rules\"\n")),
        &[("rules", rules)],
    );
    wait_for_bridge_state(&broker, "1");
    for (direction, from, to) in [("out", broker.port(), remote.port()), ("in", remote.port(), broker.port())] {
        let mut seen = connect_subscriber(to, "seen", &["#"]);
        publish(from, &format!("{direction}/secret"), "not for plant", 1);
        publish(from, &format!("{direction}/open"), "for plant", 1);
        seen.expect_payload("for plant");
        seen.expect_nothing();
    }
    broker.wait_log(&["rejected a message from the remote", "not authorized (0x87)"]);
}

#[test]
fn qos_0_is_queued_if_configured() {
    for (line, wanted) in [("", &["one"][..]), ("queue_qos0 = true\n", &["zero", "one"][..])] {
        let remote = Broker::start();
        let proxy = Proxy::to(remote.port());
        proxy.down();
        let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# out 1"]"##, line));
        publish(broker.port(), "t/x", "zero", 0);
        publish(broker.port(), "t/x", "one", 1);
        let mut there = connect_subscriber(remote.port(), "there", &["t/#"]);
        proxy.up();
        assert_eq!(expect_payloads(&mut there, wanted.len()), wanted);
        there.expect_nothing();
    }
}

#[test]
fn messages_beyond_the_limits_of_the_remote_become_dead_letters() {
    let mosquitto = Mosquitto::start();
    let lines = "client_id = \"ours\"\nmax_packet_size = \"1KiB\"\nmax_topic_levels = 3\nmax_topic_length = 10\n\
                 max_filters = 2\nnotifications_local_only = true\n";
    let rules = r##"["t/# out 1", "a in 1", "b in 1", "c in 1"]"##;
    let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), rules, lines));
    wait_for_bridge_state(&broker, "1");
    let packets = mosquitto
        .log()
        .split("Received SUBSCRIBE from ours")
        .skip(1)
        // The filters of one SUBSCRIBE are logged before the line "Sending SUBACK to ours".
        .map(|rest| rest.split("Sending SUBACK").next().unwrap_or_default().matches("(QoS ").count())
        .collect::<Vec<_>>();
    assert_eq!(packets[..2], [2, 1], "two filters, and one");
    let mut there = connect_subscriber(mosquitto.port(), "there", &["t/#"]);
    publish(broker.port(), "t/large", &"x".repeat(1_024), 1);
    publish(broker.port(), "t/1/2/3", "deep", 1);
    publish(broker.port(), "t/123456789", "long", 1);
    publish(broker.port(), "t/1/23456", "just right", 1);
    there.expect_payload("just right");
    there.expect_nothing();
    assert_eq!(metric_value(&broker, "nightjar_bridge_dead_letters_total{bridge=\"hub\",reason=\"too_large\"}"), 3);
}

/// Returns the retained bridge states at `port`, each as its topic and payload.
fn retained_bridge_states(port: u16) -> Vec<String> {
    let mut late_subscriber = connect_subscriber(port, "late", &["$SYS/broker/connection/+/state", "plant/state"]);
    let mut retained_bridge_states = Vec::new();
    while let Read::Packet(Packet::Publish(message)) = late_subscriber.read_packet(SILENCE_TIMEOUT) {
        retained_bridge_states.push(format!("{} {}", message.topic, message.text()));
    }
    retained_bridge_states
}

#[test]
fn the_state_is_published_to_the_configured_topic() {
    let cases = [
        ("notification_topic = \"plant/state\"\n", vec!["plant/state 1"], vec!["plant/state 1"]),
        ("notifications_local_only = true\n", vec!["$SYS/broker/connection/hub/state 1"], vec![]),
        ("notifications = false\n", vec![], vec![]),
    ];
    for (line, here, there) in cases {
        let remote = Broker::start();
        let lines = format!("client_id = \"ours\"\n{line}");
        let mut broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["t/# out 1"]"##, &lines));
        let mut seen = connect_subscriber(remote.port(), "seen", &["t/#"]);
        publish(broker.port(), "t/x", "connected", 1);
        seen.expect_payload("connected");
        wait_until("the local state is published", WAIT_TIMEOUT, || retained_bridge_states(broker.port()) == here);
        assert_eq!(retained_bridge_states(remote.port()), there, "{line}");
        // The bridge's will follows the same settings as its state messages.
        broker.kill();
        remote.wait_log(&["disconnected client=\"ours\""]);
        let there: Vec<String> = there.iter().map(|state| state.replace('1', "0")).collect();
        wait_until("the remote state shows the disconnect", WAIT_TIMEOUT, || {
            retained_bridge_states(remote.port()) == there
        });
    }
}

#[test]
fn the_state_is_removed_from_its_old_topic() {
    let remote = Broker::start();
    let bridge = |line| config_with_listener(&hub_bridge_config(remote.port(), r##"["t/# out 1"]"##, line));
    let broker = Broker::configured(&bridge("notification_topic = \"plant/state\""), &[]);
    for (line, state) in [("", vec!["$SYS/broker/connection/hub/state 1"]), ("notifications = false", vec![])] {
        broker.configure(&bridge(line));
        broker.reload();
        wait_until("only the new topic has the state", WAIT_TIMEOUT, || retained_bridge_states(broker.port()) == state);
    }
}

#[test]
fn with_round_robin_each_reconnect_uses_the_next_address() {
    let remote = Broker::start();
    let cases = [Proxy::to(remote.port()), Proxy::to(remote.port())];
    let [first, second] = cases.each_ref().map(|proxy| format!("mqtt://127.0.0.1:{}", proxy.port()));
    let broker = start_bridged_broker(&format!(
        "[bridges.hub]\naddress = [\"{first}\", \"{second}\"]\ntopics = [\"t/# out 1\"]\nround_robin = true\n\
         retry_base = \"100ms\"\nretry_cap = \"100ms\"\n"
    ));
    let mut state = connect_subscriber(broker.port(), "state", &["$SYS/broker/connection/hub/state"]);
    for connections in [[1, 0], [1, 1], [2, 1], [2, 2]] {
        state.recv_where("it is connected", |packet| match packet {
            Packet::Publish(message) => (message.payload == b"1").then_some(()),
            _ => None,
        });
        assert_eq!(cases.each_ref().map(Proxy::accepted), connections);
        cases.iter().for_each(Proxy::cut);
        // Skip duplicates of the connected state, which may arrive both live and retained.
        while state.expect_publish().payload != b"0" {}
    }
}

#[test]
fn the_handshake_sends_server_name_and_protocols() {
    let authority = Authority::new();
    // The certificate is valid only for `localhost`, but the bridge connects to an IP address.
    let signed = authority.sign("remote", 1);
    let chain = vec![CertificateDer::from_pem_slice(signed.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(signed.key.as_bytes()).unwrap();
    let provider = nightjar_crypto::tls_provider();
    let tls = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut tls = tls.with_no_client_auth().with_single_cert(chain, key).unwrap();
    tls.alpn_protocols = vec![b"mqtt".to_vec()];
    let (tls, (packet_sender, packet_receiver)) = (Arc::new(tls), mpsc::channel());
    let (port, _) = start_fake_remote(move |mut stream, _| {
        let mut acceptor = Acceptor::default();
        let accepted = loop {
            if acceptor.read_tls(&mut stream).unwrap_or(0) == 0 {
                return;
            }
            if let Some(accepted) = acceptor.accept().unwrap() {
                break accepted;
            }
        };
        let hello = accepted.client_hello();
        let name = hello.server_name().map(str::to_owned);
        let protocols: Vec<Vec<u8>> = hello.alpn().into_iter().flatten().map(<[u8]>::to_vec).collect();
        let mut stream = StreamOwned::new(accepted.into_connection(Arc::clone(&tls)).unwrap(), stream);
        let mut first = [0];
        stream.read_exact(&mut first).unwrap();
        let _ = packet_sender.send((name, protocols, first));
    });
    let table = format!(
        "[bridges.hub]\naddress = \"mqtts://127.0.0.1:{port}\"\ntopics = [\"t/# out 1\"]\nca = \"{{folder}}/ca\"\n\
         server_name = \"localhost\"\nalpn = [\"x-amzn-mqtt-ca\", \"mqtt\"]\n"
    );
    let _broker = Broker::configured(&config_with_listener(&table), &[("ca", &authority.certificate())]);
    let (name, protocols, first) = packet_receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(name.as_deref(), Some("localhost"));
    assert_eq!(protocols, [&b"x-amzn-mqtt-ca"[..], b"mqtt"]);
    assert_eq!(first, [0x10], "the bridge accepts the certificate and sends CONNECT");
}

#[test]
fn the_remote_gets_the_session_expiry() {
    let connect = |line: &str| {
        let (packet_sender, packet_receiver) = mpsc::channel();
        let (port, _) = start_fake_remote(move |mut stream, _| drop(packet_sender.send(read_packet(&mut stream))));
        let _broker =
            start_bridged_broker(&hub_bridge_config(port, r##"["t/# out 1"]"##, &format!("version = \"5\"\n{line}")));
        packet_receiver.recv_timeout(WAIT_TIMEOUT).unwrap().unwrap().1
    };
    let cases = [("session_expiry = \"1h\"\n", 3_600_u32), ("session_expiry = \"unlimited\"\n", u32::MAX)];
    for (line, seconds) in cases {
        let (connect, expiry) = (connect(line), [&[prop::SESSION_EXPIRY][..], &seconds.to_be_bytes()].concat());
        assert!(connect.windows(expiry.len()).any(|part| part == expiry), "{line}: {connect:x?}");
        assert_eq!(connect[7] & 2, 0, "no Clean Start");
    }
    assert_eq!(connect("clean_start = true\n")[7] & 2, 2, "Clean Start");
}

#[test]
fn the_number_of_bridges_that_a_message_passes_is_limited() {
    let first = Broker::start();
    let second = start_bridged_broker(&hub_bridge_config(first.port(), r##"["t/# in 1"]"##, ""));
    let third = |hops: u8| hub_bridge_config(second.port(), r##"["t/# in 1"]"##, &format!("max_hops = {hops}\n"));
    let last = start_bridged_broker(&third(1));
    [&second, &last].into_iter().for_each(|broker| wait_for_bridge_state(broker, "1"));
    let [mut second_client, mut last_client] =
        [&second, &last].map(|broker| connect_subscriber(broker.port(), "seen", &["t/#"]));
    publish(first.port(), "t/x", "by two bridges", 1);
    second_client.expect_payload("by two bridges");
    publish(second.port(), "t/x", "by one", 1);
    last_client.expect_payload("by one");
    last.configure(&config_with_listener(&third(2)));
    last.reload();
    publish(first.port(), "t/x", "by two that it may pass", 1);
    last_client.expect_payload("by two that it may pass");
}

#[test]
fn returned_messages_are_recognized_if_loop_detection_is_on() {
    let mosquitto = Mosquitto::start();
    for (line, times) in [("", 1), ("loop_window = \"off\"\n", 2)] {
        let lines = format!("version = \"3.1.1\"\nbridge_flag = false\n{line}");
        let broker = start_bridged_broker(&hub_bridge_config(mosquitto.port(), r##"["t/# both 1"]"##, &lines));
        wait_for_bridge_state(&broker, "1");
        let mut here = connect_subscriber(broker.port(), "here", &["t/#"]);
        publish(broker.port(), "t/x", "x", 1);
        assert_eq!(expect_payloads(&mut here, times), vec!["x"; times]);
        here.expect_nothing();
    }
}
