//! A bridge's session at the remote: how many messages it holds, and what happens to it on failover, on a change of
//! client ID or rules, and on a drain.

use super::misbehaving::{answer_probe, read_packet, start_fake_remote};
use super::refusing::{RemoteReaction, contains_text, start_scripted_remote};
use super::streams::{DeliveryGuarantee, MessageStreams, check_guarantee};
use super::support::directory::copy_directory;
use super::support::{Broker, Connect, Mosquitto, Proxy, ms, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config,
    publish, start_bridged_broker, wait_for_bridge_state,
};
use std::collections::HashSet;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;

/// Returns the configuration of a bridge with a primary and a fallback address.
fn bridge_config_with_fallback([first, second]: [u16; 2], topics: &str, lines: &str) -> String {
    let addresses = format!("[\"mqtt://127.0.0.1:{first}\", \"mqtt://127.0.0.1:{second}\"]");
    let table = hub_bridge_config(first, topics, &format!("primary_check_interval = \"1s\"\n{lines}"));
    table.replace(&format!("\"mqtt://127.0.0.1:{first}\""), &addresses)
}

#[test]
fn an_unfinished_qos_2_flow_at_the_primary_is_released_after_failback() {
    let (released, releases) = channel();
    let (first, _) = start_fake_remote(move |mut stream, _| {
        while let Some((kind, body)) = read_packet(&mut stream) {
            let _ = match kind >> 4 {
                1 => stream.write_all(&[0x20, 2, 1, 0]),
                3 => stream.write_all(&[0x50, 2, body[3], body[4]]),
                // The remote never answers PUBREL.
                6 => released.send(body).map_err(std::io::Error::other),
                _ => stream.write_all(&[0xd0, 0]),
            };
        }
    });
    let (link, second) = (Proxy::to(first), Mosquitto::start());
    let lines = "version = \"3.1.1\"\nnotifications = false\n";
    let mut broker =
        start_bridged_broker(&bridge_config_with_fallback([link.port(), second.port()], r#"["t out 2"]"#, lines));
    publish(broker.port(), "t", "x", 2);
    // Expect two PUBRELs: one before the message, because the session was already present, and one after it.
    let id = [0; 2].map(|_| releases.recv_timeout(WAIT_TIMEOUT).expect("PUBREL"));
    link.down();
    wait_until("the second one has answered PUBREL", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    broker.crash();
    link.up();
    assert_eq!(releases.recv_timeout(WAIT_TIMEOUT).as_ref(), Ok(&id[1]));
}

#[test]
fn failback_to_the_primary_waits_for_in_flight_messages() {
    // Both addresses lead to one broker that does not identify itself, so messages in flight at the failback would be
    // sent twice.
    let remote = Mosquitto::with("max_queued_messages 0\nset_tcp_nodelay true\n");
    let [first, second] = [Proxy::to(remote.port()), Proxy::to(remote.port())];
    first.down();
    second.delay(ms(10));
    let lines = "version = \"5\"\n";
    let broker = start_bridged_broker(&bridge_config_with_fallback(
        [first.port(), second.port()],
        r##"["out/# out 2", "in/# in 1"]"##,
        lines,
    ));
    wait_for_bridge_state(&broker, "1");
    let streams = MessageStreams::run(&[broker.port()], &[remote.port()], || {
        wait_until("messages are in flight", WAIT_TIMEOUT, || bridge_queue_length(&broker) > 0);
        first.up();
        broker.wait_log(&["connected bridge=", &format!(":{}", first.port())]);
    });
    streams.outbound.iter().for_each(|stream| check_guarantee(stream, DeliveryGuarantee::Unordered, &HashSet::new()));
}

#[test]
fn ending_the_old_session_is_retried_after_a_lost_connection_and_a_busy_remote() {
    let (is_renamed, has_closed) = (AtomicBool::new(false), AtomicBool::new(false));
    let (connected, names) = channel();
    let answers = Mutex::new(vec![RemoteReaction::Normal, RemoteReaction::Refuse(0x89)]);
    let (port, _arrived) = start_scripted_remote(true, move |first, body| match first >> 4 {
        1 if contains_text(body, "second") => {
            is_renamed.store(true, Ordering::Relaxed);
            RemoteReaction::Normal
        }
        1 if is_renamed.load(Ordering::Relaxed) => {
            let answer = answers.lock().unwrap().pop().unwrap_or(RemoteReaction::Normal);
            let _ = connected.send(answer == RemoteReaction::Normal);
            answer
        }
        8 if is_renamed.load(Ordering::Relaxed) && !has_closed.swap(true, Ordering::Relaxed) => RemoteReaction::Close,
        _ => RemoteReaction::Normal,
    });
    let with_client_id = |name: &str| {
        config_with_listener(&hub_bridge_config(
            port,
            r##"["t/# in 1"]"##,
            &format!("client_id = \"{name}\"\nversion = \"5\""),
        ))
    };
    let broker = Broker::configured(&with_client_id("first"), &[]);
    wait_for_bridge_state(&broker, "1");
    broker.configure(&with_client_id("second"));
    broker.reload();
    assert_eq!([0; 2].map(|_| names.recv_timeout(WAIT_TIMEOUT)), [Ok(false), Ok(true)]);
}

#[test]
fn a_copied_data_directory_with_a_new_client_id_does_not_end_the_original_session() {
    let remote = Mosquitto::start();
    let with_client_id = |name: &str| {
        config_with_listener(&hub_bridge_config(remote.port(), r#"["t in 1"]"#, &format!("client_id = \"{name}\"")))
    };
    let mut original = Broker::configured(&with_client_id("first"), &[]);
    wait_for_bridge_state(&original, "1");
    let offline = Connect::v5("away").persistent();
    offline.open(&original).subscribe("t", 1);
    original.terminate();
    publish(remote.port(), "t", "waits for the original", 1);
    let mut copy = Broker::prepare_with_config(&with_client_id("second"), &[]);
    copy_directory(&original.data(), &copy.data());
    copy.start_again();
    copy.wait_log(&["is a copy", "first"]);
    wait_for_bridge_state(&copy, "1");
    // The original broker does drain its old session after a change of client ID, even across a restart.
    original.configure(&with_client_id("third"));
    original.start_again();
    offline.open(&original).expect_payload("waits for the original");
}

#[test]
fn a_remote_gets_no_pubrel_from_a_bridge_without_qos_2() {
    let (packets, kinds) = channel();
    // The remote reports a session that this bridge has never used.
    let (port, _) = start_fake_remote(move |mut stream, _| {
        while let Some((kind, _)) = read_packet(&mut stream) {
            let _ = if kind >> 4 == 1 { stream.write_all(&[0x20, 2, 1, 0]) } else { Ok(()) };
            let _ = packets.send(kind >> 4);
        }
    });
    let broker = start_bridged_broker(&hub_bridge_config(
        port,
        r#"["t out 1"]"#,
        "version = \"3.1.1\"\nnotifications = false\n",
    ));
    publish(broker.port(), "t", "x", 1);
    let mut kinds = std::iter::from_fn(|| kinds.recv_timeout(WAIT_TIMEOUT).ok());
    assert_eq!(kinds.find(|kind| [3, 6].contains(kind)), Some(3));
}

#[test]
fn a_remote_that_rejects_the_old_client_id_gets_messages_under_the_new_one() {
    let is_revoked = AtomicBool::new(false);
    let (port, arrived) = start_scripted_remote(true, move |first, body| match first >> 4 {
        1 if contains_text(body, "second") => {
            is_revoked.store(true, Ordering::Relaxed);
            RemoteReaction::Normal
        }
        1 if is_revoked.load(Ordering::Relaxed) => RemoteReaction::Close,
        _ => RemoteReaction::Normal,
    });
    let with_client_id = |name: &str| {
        config_with_listener(&hub_bridge_config(
            port,
            r#"["t out 1"]"#,
            &format!("client_id = \"{name}\"\nversion = \"5\""),
        ))
    };
    let broker = Broker::configured(&with_client_id("first"), &[]);
    wait_for_bridge_state(&broker, "1");
    broker.configure(&with_client_id("second"));
    broker.reload();
    broker.wait_log(&["cannot remove the previous session", "first"]);
    publish(broker.port(), "t", "x", 1);
    assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, "x".to_owned())));
}

#[test]
fn a_bridge_is_drained_only_when_nothing_waits_at_the_remote() {
    const MESSAGE_COUNT: usize = 30;
    let remote = Mosquitto::start();
    let link = Proxy::to(remote.port());
    let in_mode = |mode: &str| {
        config_with_listener(&hub_bridge_config(
            link.port(),
            r#"["t in 1"]"#,
            &format!("receive_maximum = 1\nmode = \"{mode}\""),
        ))
    };
    let broker = Broker::configured(&in_mode("running"), &[]);
    wait_for_bridge_state(&broker, "1");
    broker.configure(&in_mode("paused"));
    broker.reload();
    wait_for_bridge_state(&broker, "0");
    let (mut here, mut there) = (connect_subscriber(broker.port(), "here", &["t"]), remote.client(5, "there"));
    (0..MESSAGE_COUNT).for_each(|number| assert_eq!(there.publish("t", number.to_string(), 1), 0));
    link.delay(ms(30));
    broker.configure(&in_mode("draining"));
    broker.reload();
    assert_eq!(expect_payloads(&mut here, MESSAGE_COUNT).last(), Some(&(MESSAGE_COUNT - 1).to_string()));
}

#[test]
fn the_qos_2_window_fits_mosquittos_default_limit_before_mqtt_5() {
    const MESSAGE_COUNT: usize = 60;
    let remote = Mosquitto::start();
    let link = Proxy::to(remote.port());
    link.down();
    let broker = start_bridged_broker(&hub_bridge_config(link.port(), r#"["t out 2"]"#, "version = \"3.1.1\""));
    let (mut client, mut there) = (broker.v5("client"), connect_subscriber(remote.port(), "there", &["t"]));
    (0..MESSAGE_COUNT).for_each(|number| assert_eq!(client.publish("t", number.to_string(), 2), 0));
    link.up();
    assert_eq!(
        expect_payloads(&mut there, MESSAGE_COUNT),
        (0..MESSAGE_COUNT).map(|number| number.to_string()).collect::<Vec<_>>()
    );
}

#[test]
fn a_new_client_id_with_an_existing_session_delivers_the_backlog_of_both() {
    for version in ["5", "3.1.1"] {
        let remote = Mosquitto::start();
        let mut predecessor = super::support::mosquitto::open(remote.port(), &Connect::v5("two").persistent());
        predecessor.subscribe("earlier/#", 2);
        predecessor.disconnect();
        let bridge = |client_id: &str, mode: &str| {
            let lines = format!("version = \"{version}\"\nclient_id = \"{client_id}\"\nmode = \"{mode}\"");
            config_with_listener(&hub_bridge_config(remote.port(), r##"["+/x in 2"]"##, &lines))
        };
        let broker = Broker::configured(&bridge("one", "running"), &[]);
        wait_for_bridge_state(&broker, "1");
        let mut here = connect_subscriber(broker.port(), "here", &["#"]);
        broker.configure(&bridge("one", "paused"));
        broker.reload();
        wait_for_bridge_state(&broker, "0");
        // Both sessions use packet identifier 1 for their first message. The old session gets both messages.
        publish(remote.port(), "old/x", "only for one", 2);
        publish(remote.port(), "earlier/x", "for both", 2);
        broker.configure(&bridge("two", "running"));
        broker.reload();
        assert_eq!(expect_payloads(&mut here, 3), ["for both", "only for one", "for both"], "MQTT {version}");
        wait_for_bridge_state(&broker, "1");
        publish(remote.port(), "new/x", "after the change", 2);
        here.expect_payload("after the change");
    }
}

/// The bridge cannot know whether the remote has received an unacknowledged message, and cannot retransmit it without a
/// rule. It therefore releases the packet identifier and keeps the message, at the risk of a duplicate.
#[test]
fn an_unacknowledged_qos2_message_is_sent_again_when_its_rule_returns() {
    const PUBLISH_QOS2: u8 = 0x34;
    const PUBREL: u8 = 0x62;
    const DUP_FLAG: u8 = 0x08;
    let (sender, packets) = channel();
    let (port, _) = start_fake_remote(move |mut stream, number| {
        let _ = read_packet(&mut stream);
        let _ = stream.write_all(&[0x20, 2, u8::from(number > 0), 0]);
        while let Some((first, body)) = read_packet(&mut stream) {
            answer_probe(&mut stream, first, &body);
            if first == PUBREL {
                let _ = stream.write_all(&[0x70, 2, body[0], body[1]]);
                let _ = sender.send((PUBREL, body));
            } else if first & !DUP_FLAG == PUBLISH_QOS2 {
                let _ = sender.send((PUBLISH_QOS2, body));
            }
        }
    });
    let next_packet = |kind: u8| loop {
        let (first, body) = packets.recv_timeout(WAIT_TIMEOUT).expect("a packet from the bridge");
        if first == kind {
            return body;
        }
    };
    let config = |rules: &str| hub_bridge_config(port, rules, "version = '3.1.1'\nnotifications = false");
    let broker = start_bridged_broker(&config("['t out 2']"));
    broker.v5("sensor").publish("t", "once", 2);
    let original = next_packet(PUBLISH_QOS2);
    // The body has the topic `t` in three bytes, then the packet identifier, then the payload.
    let original_id = &original[3..5];

    broker.configure(&config_with_listener(&config("['typo out 2']")));
    broker.reload();
    assert_eq!(next_packet(PUBREL), original_id);
    wait_until("the message has left the queue", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);

    broker.configure(&config_with_listener(&config("['t out 2']")));
    broker.reload();
    let repeated = next_packet(PUBLISH_QOS2);
    assert_eq!(&repeated[5..], b"once");
    assert_ne!(&repeated[3..5], original_id);
}
