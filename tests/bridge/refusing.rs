//! Remotes that support only part of MQTT, or that refuse the bridge's own packets. The bridge must still deliver the
//! messages.

use super::misbehaving::{read_packet, start_fake_remote};
use super::support::broker::free_port;
use super::support::{Broker, Connect, Mosquitto, Proxy, SILENCE_TIMEOUT, secs, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, config_with_listener, connect_subscriber, hub_bridge_config, publish,
    start_bridged_broker, wait_for_bridge_state,
};
use std::io::Write as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

/// How a fake remote reacts to a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemoteReaction {
    /// Responds as the protocol requires.
    Normal,
    /// Responds normally, and sets Session Present in a CONNACK.
    Resume,
    /// Closes the connection.
    Close,
    /// Sends no response.
    Silence,
    /// Refuses a CONNECT, a subscription or (with MQTT 5) a message with this code.
    Refuse(u8),
}

/// Starts a fake remote that speaks MQTT 5 if `is_v5`, and 3.1.1 otherwise. `react` chooses the reaction from each
/// packet's first byte and body. Returns the port, and a channel with the QoS and payload of each QoS 1 or 2 message.
pub(crate) fn start_scripted_remote(
    is_v5: bool,
    react: impl Fn(u8, &[u8]) -> RemoteReaction + Send + Sync + 'static,
) -> (u16, Receiver<(u8, String)>) {
    let (sender, arrived) = channel();
    let sender = Arc::new(Mutex::new(sender));
    let properties: &[u8] = if is_v5 { &[0] } else { &[] };
    let (port, _) = start_fake_remote(move |mut stream, _| {
        while let Some((first, body)) = read_packet(&mut stream) {
            let reaction = react(first, &body);
            if reaction == RemoteReaction::Close {
                return;
            }
            let refused = if let RemoteReaction::Refuse(code) = reaction { Some(code) } else { None };
            let with = |start: &[u8], id: &[u8], end: &[u8]| [start, id, properties, end].concat();
            let is_present = u8::from(reaction == RemoteReaction::Resume);
            let answer = match first >> 4 {
                1 => [&[0x20, 2 + properties.len() as u8, is_present, refused.unwrap_or(0)], properties].concat(),
                3 if first & 6 == 0 => continue,
                3 => {
                    let end = 2 + usize::from(u16::from_be_bytes([body[0], body[1]]));
                    let properties = if is_v5 { 1 + usize::from(body[end + 2]) } else { 0 };
                    let payload = String::from_utf8_lossy(&body[end + 2 + properties..]).into_owned();
                    let _ = sender.lock().unwrap().send((first >> 1 & 3, payload));
                    let (kind, code) = (if first & 4 == 0 { 0x40 } else { 0x50 }, Vec::from_iter(refused));
                    [&[kind, 2 + code.len() as u8], &body[end..end + 2], &code].concat()
                }
                6 => [&[0x70, 2], &body[..2]].concat(),
                8 => with(&[0x90, 3 + properties.len() as u8], &body[..2], &[refused.unwrap_or(1)]),
                10 => with(&[0xb0, 2 + 2 * properties.len() as u8], &body[..2], properties),
                12 => vec![0xd0, 0],
                _ => return,
            };
            if reaction != RemoteReaction::Silence && stream.write_all(&answer).is_err() {
                return;
            }
        }
    });
    (port, arrived)
}

/// Whether a packet contains `text`. Do not search for hexadecimal digits alone: they also occur in loop detection
/// stamps.
pub(crate) fn contains_text(body: &[u8], text: &str) -> bool {
    body.windows(text.len()).any(|part| part == text.as_bytes())
}

/// Returns the value of `field` in the output of `ctl bridge show hub`.
pub(crate) fn bridge_status_field(broker: &Broker, field: &str) -> String {
    let text = broker.ctl_text(&["bridge", "show", "hub"]);
    let line = text.lines().find_map(|line| line.strip_prefix(field).filter(|rest| rest.starts_with(' ')));
    line.unwrap_or_else(|| panic!("{field} in {text}")).trim().to_owned()
}

/// Publishes ten messages at QoS 1, and expects all of them at the remote.
#[track_caller]
fn expect_all_forwarded(broker: &Broker, arrived: &Receiver<(u8, String)>) {
    let mut client = broker.v5("client");
    for number in 0..10 {
        client.publish("a/x", number.to_string(), 1);
    }
    for number in 0..10 {
        let (_, payload) = arrived.recv_timeout(WAIT_TIMEOUT).expect("a message");
        assert_eq!(payload, number.to_string());
    }
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(broker) == 0);
}

#[test]
fn a_remote_that_disconnects_on_the_state_topic_gets_all_messages() {
    for is_v5 in [false, true] {
        let (port, arrived) = start_scripted_remote(is_v5, |first, body| {
            if first >> 4 == 3 && contains_text(body, "$SYS") { RemoteReaction::Close } else { RemoteReaction::Normal }
        });
        let version = if is_v5 { "version = \"5\"\n" } else { "version = \"3.1.1\"\n" };
        let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1", "b/# in 1"]"##, version));
        expect_all_forwarded(&broker, &arrived);
        broker.wait_log(&["the connection fails after this packet", "state"]);
        assert_eq!(bridge_status_field(&broker, "limitations"), "the bridge's state topic");
    }
}

#[test]
fn connections_lost_during_connect_do_not_disable_the_retain_flag() {
    for (version, lost) in ["5", "3.1.1"].into_iter().flat_map(|version| [1, 2, 3].map(|lost| (version, lost))) {
        let (connects, (flags, seen)) = (AtomicUsize::new(0), channel());
        let (port, _arrived) = start_scripted_remote(version == "5", move |first, body| match first >> 4 {
            1 if connects.fetch_add(1, Ordering::Relaxed) < lost => RemoteReaction::Close,
            3 if contains_text(body, "kept") => {
                flags.send(first & 1 == 1).map_or(RemoteReaction::Close, |()| RemoteReaction::Normal)
            }
            _ => RemoteReaction::Normal,
        });
        let broker =
            start_bridged_broker(&hub_bridge_config(port, r#"["kept out 1"]"#, &format!("version = \"{version}\"")));
        broker.v5("client").retain("kept", "x", 1);
        assert_eq!(seen.recv_timeout(WAIT_TIMEOUT), Ok(true), "MQTT {version}, {lost} lost");
    }
}

#[test]
fn a_wrongly_disabled_retain_flag_is_restored_on_the_next_connection() {
    let (connects, (flags, seen)) = (AtomicUsize::new(0), channel());
    let (port, _arrived) = start_scripted_remote(true, move |first, body| match first >> 4 {
        // Close the first connection, and the one on which the bridge retries the full CONNECT.
        1 if [0, 2].contains(&connects.fetch_add(1, Ordering::Relaxed)) => RemoteReaction::Close,
        3 if contains_text(body, "kept") => {
            flags.send(first & 1 == 1).map_or(RemoteReaction::Close, |()| RemoteReaction::Normal)
        }
        _ => RemoteReaction::Normal,
    });
    let link = Proxy::to(port);
    let broker = start_bridged_broker(&hub_bridge_config(link.port(), r#"["kept out 1"]"#, "version = \"5\""));
    broker.v5("client").retain("kept", "x", 1);
    assert_eq!(seen.recv_timeout(WAIT_TIMEOUT), Ok(false));
    wait_until("the message is acknowledged", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    link.cut();
    assert!(std::iter::from_fn(|| seen.recv_timeout(WAIT_TIMEOUT).ok()).any(|is_retained| is_retained));
}

#[test]
fn a_restarting_remote_gets_the_connect_that_it_accepted_before() {
    let (connects, (sent, seen)) = (AtomicUsize::new(0), channel());
    let (port, _arrived) = start_scripted_remote(true, move |first, body| match first >> 4 {
        1 if sent.send(body.to_vec()).is_ok() && (1..4).contains(&connects.fetch_add(1, Ordering::Relaxed)) => {
            RemoteReaction::Close
        }
        _ => RemoteReaction::Normal,
    });
    let link = Proxy::to(port);
    let broker = start_bridged_broker(&hub_bridge_config(link.port(), r#"["kept out 1"]"#, ""));
    wait_for_bridge_state(&broker, "1");
    link.cut();
    let connects: Vec<_> = (0..5).map(|_| seen.recv_timeout(WAIT_TIMEOUT).unwrap()).collect();
    assert!(connects.iter().all(|connect| *connect == connects[0]), "{connects:?}");
}

#[test]
fn a_bridge_without_notifications_sends_no_sys_topic() {
    let is_named = Arc::new(AtomicBool::new(false));
    let named = Arc::clone(&is_named);
    let (port, arrived) = start_scripted_remote(false, move |_, body| {
        named.fetch_or(contains_text(body, "$SYS"), Ordering::Relaxed);
        RemoteReaction::Normal
    });
    let broker = start_bridged_broker(&hub_bridge_config(
        port,
        r##"["a/# both 1"]"##,
        "version = \"3.1.1\"\nnotifications = false\n",
    ));
    expect_all_forwarded(&broker, &arrived);
    assert!(!is_named.load(Ordering::Relaxed));
}

#[test]
fn a_refused_filter_is_shown_and_the_others_work() {
    for reaction in [RemoteReaction::Refuse(0x80), RemoteReaction::Close] {
        let (port, arrived) = start_scripted_remote(false, move |first, body| match first >> 4 {
            8 if contains_text(body, "secret") => reaction,
            _ => RemoteReaction::Normal,
        });
        let lines = "version = \"3.1.1\"\nmax_filters = 1\n";
        let broker =
            start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1", "secret/# in 1", "b/# in 1"]"##, lines));
        expect_all_forwarded(&broker, &arrived);
        wait_until("the filter is shown", WAIT_TIMEOUT, || {
            bridge_status_field(&broker, "refused_filters") == "secret/#"
        });
        wait_for_bridge_state(&broker, "1");
    }
}

#[test]
fn a_remote_that_refuses_the_will_is_connected_without_one() {
    // The connect flags follow the protocol name and level. Bit 2 is the Will Flag.
    let has_will = |body: &[u8]| body[7] & 4 != 0;
    let (port, arrived) = start_scripted_remote(false, move |first, body| {
        if first >> 4 == 1 && has_will(body) { RemoteReaction::Refuse(5) } else { RemoteReaction::Normal }
    });
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, "version = \"3.1.1\"\n"));
    expect_all_forwarded(&broker, &arrived);
    // A remote that refuses user properties in CONNECT also gets the messages.
    let (port, arrived) = start_scripted_remote(true, |first, body| {
        if first >> 4 == 1 && contains_text(body, "nightjar-bridge") {
            RemoteReaction::Refuse(0x83)
        } else {
            RemoteReaction::Normal
        }
    });
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, "version = \"5\"\n"));
    expect_all_forwarded(&broker, &arrived);
}

#[test]
fn refused_credentials_are_not_mistaken_for_a_refused_will() {
    let (port, arrived) =
        start_scripted_remote(
            false,
            |first, _| if first >> 4 == 1 { RemoteReaction::Refuse(5) } else { RemoteReaction::Normal },
        );
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, "version = \"3.1.1\"\n"));
    broker.wait_log(&["cannot reach the remote broker", "refused: not authorized (0x87)"]);
    publish(broker.port(), "a/x", "kept", 1);
    assert!(arrived.recv_timeout(secs(1)).is_err());
    assert_eq!(bridge_queue_length(&broker), 1);
    assert!(bridge_status_field(&broker, "queue.waits_for").starts_with("a connection: "));
}

#[test]
fn a_remote_that_ignores_mqtt_5_is_retried_with_3_1_1() {
    let (port, arrived) = start_scripted_remote(false, |first, body| {
        if first >> 4 == 1 && body[6] == 5 { RemoteReaction::Silence } else { RemoteReaction::Normal }
    });
    let broker = start_bridged_broker(&hub_bridge_config(
        port,
        r##"["a/# out 1"]"##,
        "connect_timeout = \"1s\"\nbridge_flag = false\n",
    ));
    expect_all_forwarded(&broker, &arrived);
    assert_eq!(bridge_status_field(&broker, "speaks"), "MQTT 3.1.1");
}

/// The documented limits of each hosted service: preset, protocol level, maximum QoS, retain support, and whether
/// CONNECT may have user properties. A service closes the connection on a violation. None accepts the bridge flag or
/// `$SYS` topics.
const HOSTED_SERVICE_LIMITS: [(&str, u8, u8, bool, bool); 7] = [
    ("aws-iot", 5, 1, true, true),
    ("azure-iot-hub", 4, 1, false, true),
    ("azure-event-grid", 5, 1, true, false),
    ("clearblade", 4, 1, false, true),
    ("emqx-cloud", 5, 2, true, true),
    ("hivemq-cloud", 5, 2, true, true),
    ("thingsboard", 5, 1, false, true),
];

#[test]
fn each_preset_sends_nothing_that_its_service_refuses() {
    for (preset, level, max_qos, retains, takes_user_properties) in HOSTED_SERVICE_LIMITS {
        let (violation, seen) = channel();
        let violation = Mutex::new(violation);
        let (port, arrived) = start_scripted_remote(level == 5, move |first, body| {
            let qos = first >> 1 & 3;
            let broken = match first >> 4 {
                1 if body[6] != level => Some("the version, or the flag of bridges"),
                1 if !takes_user_properties && contains_text(body, "nightjar") => Some("user properties"),
                3 if qos > max_qos => Some("the QoS"),
                3 if !retains && first & 1 != 0 => Some("the retain flag"),
                _ if contains_text(body, "$SYS") => Some("$SYS"),
                _ => return RemoteReaction::Normal,
            };
            violation.lock().unwrap().send(broken).unwrap();
            RemoteReaction::Close
        });
        let lines = format!("preset = \"{preset}\"\nclient_id = \"gateway7\"\n");
        let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 2", "b/# in 2"]"##, &lines));
        broker.v5("client").retain("a/x", "kept", 2);
        assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((max_qos, "kept".to_owned())), "{preset}");
        assert!(seen.try_recv().is_err(), "{preset}");
    }
}

#[test]
fn no_message_is_discarded_while_the_remote_disconnects_on_every_message() {
    let is_repaired = Arc::new(AtomicBool::new(false));
    let (repaired, closed) = (Arc::clone(&is_repaired), Arc::<AtomicUsize>::default());
    let counted = Arc::clone(&closed);
    let (port, arrived) = start_scripted_remote(false, move |first, _| {
        let closes = first >> 4 == 3 && !repaired.load(Ordering::Relaxed);
        counted.fetch_add(closes.into(), Ordering::Relaxed);
        if closes { RemoteReaction::Close } else { RemoteReaction::Normal }
    });
    let lines = "version = \"3.1.1\"\nnotifications = false\n";
    let broker =
        start_bridged_broker(&hub_bridge_config(port, r##"["+ out 1"]"##, lines).replace("\"500ms\"", "\"100ms\""));
    let mut client = broker.v5("client");
    for number in 0..10 {
        client.publish(&number.to_string(), number.to_string(), 1);
    }
    wait_until("the bridge has retried many times", WAIT_TIMEOUT, || closed.load(Ordering::Relaxed) > 15);
    assert_eq!(
        (bridge_status_field(&broker, "set_aside.closed_at"), bridge_status_field(&broker, "suspect")),
        ("0".to_owned(), "0".to_owned())
    );
    is_repaired.store(true, Ordering::Relaxed);
    let mut expect_payloads: Vec<_> =
        (0..10).map(|_| arrived.recv_timeout(WAIT_TIMEOUT).expect("a message").1).collect();
    expect_payloads.sort();
    assert_eq!(expect_payloads, (0..10).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[test]
fn a_message_that_is_never_acknowledged_does_not_hold_up_the_others() {
    let (port, arrived) = start_scripted_remote(false, |first, body| {
        if first >> 4 == 3 && contains_text(body, "poison") { RemoteReaction::Silence } else { RemoteReaction::Normal }
    });
    let lines = "version = \"3.1.1\"\nack_timeout = \"1s\"\ndead_letter = \"dead/\"\n";
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, lines));
    let mut dead = connect_subscriber(broker.port(), "dead", &["dead/#"]);
    publish(broker.port(), "a/x", "poison", 1);
    publish(broker.port(), "a/x", "good", 1);
    while arrived.recv_timeout(WAIT_TIMEOUT).expect("the good one").1 != "good" {}
    assert_eq!(dead.expect_payload("poison").topic, "dead/a/x");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
}

#[test]
fn a_remote_that_disconnects_on_a_retained_will_still_gets_messages() {
    // 0x24 is the Will Flag and Will Retain.
    let is_refused = |body: &[u8]| body[7] & 0x24 == 0x24;
    let (port, arrived) = start_scripted_remote(false, move |first, body| {
        let closes = (first >> 4 == 1 && is_refused(body)) || (first >> 4 == 3 && first & 1 != 0);
        if closes { RemoteReaction::Close } else { RemoteReaction::Normal }
    });
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, "version = \"3.1.1\"\n"));
    broker.v5("client").retain("a/x", "kept", 1);
    assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, "kept".to_owned())));
}

#[test]
fn a_remote_that_disconnects_on_qos_2_gets_qos_1() {
    let (port, arrived) = start_scripted_remote(false, |first, _| {
        if (first >> 4 == 3 && first & 4 != 0) || first >> 4 == 6 {
            RemoteReaction::Close
        } else {
            RemoteReaction::Normal
        }
    });
    let table =
        hub_bridge_config(port, r##"["a/# out 2"]"##, "version = \"3.1.1\"\n").replace("\"500ms\"", "\"100ms\"");
    let broker = start_bridged_broker(&table);
    // Send two messages, because one success at QoS 1 could also mean that the remote has just recovered.
    for payload in ["first", "second"] {
        publish(broker.port(), "a/x", payload, 2);
        assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, payload.to_owned())));
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    }
    assert_eq!(bridge_status_field(&broker, "set_aside.closed_at"), "0");
    wait_until("the limitation is shown", WAIT_TIMEOUT, || {
        bridge_status_field(&broker, "limitations") == "QoS 2 (messages are sent with QoS 1)"
    });
}

#[test]
fn a_remote_that_recovers_from_repeated_disconnects_gets_retain_flags() {
    let (closes, (retained, values)) = (AtomicUsize::new(0), channel());
    let (port, _arrived) = start_scripted_remote(false, move |first, _| match first >> 4 {
        // The remote recovers exactly when the bridge omits the retain flag.
        3 if closes.fetch_add(1, Ordering::Relaxed) < 5 => RemoteReaction::Close,
        3 if first & 1 != 0 && retained.send(()).is_ok() => RemoteReaction::Normal,
        _ => RemoteReaction::Normal,
    });
    let lines = "version = \"3.1.1\"\nnotifications = false\n";
    let broker =
        start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, lines).replace("\"500ms\"", "\"100ms\""));
    broker.v5("client").retain("a/x", "value", 1);
    values.recv_timeout(WAIT_TIMEOUT).expect("the value with its flag");
}

#[test]
fn several_poison_messages_do_not_block_the_others() {
    let (port, arrived) = start_scripted_remote(false, |first, body| {
        if first >> 4 == 3 && contains_text(body, "poison") { RemoteReaction::Close } else { RemoteReaction::Normal }
    });
    let table = hub_bridge_config(port, r##"["a/# out 1"]"##, "version = \"3.1.1\"\nnotifications = false\n");
    let broker = start_bridged_broker(&table.replace("\"500ms\"", "\"100ms\""));
    let mut client = broker.v5("client");
    ["a/1", "a/2"].into_iter().for_each(|topic| assert_eq!(client.publish(topic, "poison", 1), 0));
    (0..5).for_each(|number| assert_eq!(client.publish("a/good", number.to_string(), 1), 0));
    for number in 0..5 {
        assert_eq!(arrived.recv_timeout(2 * WAIT_TIMEOUT), Ok((1, number.to_string())));
    }
    assert_eq!(bridge_status_field(&broker, "set_aside.closed_at"), "2");
}

#[test]
fn timeouts_allow_for_a_large_message_in_the_socket_buffer() {
    let (port, arrived) = start_scripted_remote(false, |first, body| {
        if first >> 4 == 3 && body.len() > 10_000 {
            // Delay the acknowledgement, as if the message were still in transit.
            std::thread::sleep(secs(3));
        }
        RemoteReaction::Normal
    });
    let lines = "version = \"3.1.1\"\nack_timeout = \"1s\"\nkeep_alive = \"1s\"\n";
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, lines));
    wait_for_bridge_state(&broker, "1");
    publish(broker.port(), "a/large", &"x".repeat(50_000), 1);
    wait_until("the message is acknowledged", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    assert_eq!(arrived.try_iter().count(), 1);
}

#[test]
fn lost_connections_are_not_mistaken_for_a_lack_of_qos_2() {
    let losses = [0, 0].map(|count| Arc::new(AtomicUsize::new(count)));
    let [at_ping, at_message] = losses.clone();
    let (port, arrived) = start_scripted_remote(false, move |first, _| {
        let left = match first >> 4 {
            12 => &at_ping,
            3 => &at_message,
            _ => return RemoteReaction::Normal,
        };
        match left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)) {
            // The bridge sends the message a second after connecting, even if its PINGREQ is unanswered.
            Ok(_) if first >> 4 == 12 => RemoteReaction::Silence,
            Ok(_) => RemoteReaction::Close,
            Err(_) => RemoteReaction::Normal,
        }
    });
    // First fail enough connections at their start to trigger a QoS downgrade. Then fail more after the remote has
    // accepted QoS 2.
    losses.iter().for_each(|left| left.store(5, Ordering::Relaxed));
    let lines = "version = \"3.1.1\"\nnotifications = false\n";
    let broker = start_bridged_broker(
        &hub_bridge_config(port, r##"["a/# out 2", "b/# in 1"]"##, lines).replace("\"500ms\"", "\"100ms\""),
    );
    publish(broker.port(), "a/x", "first", 2);
    assert_eq!(arrived.recv_timeout(2 * WAIT_TIMEOUT), Ok((2, "first".to_owned())));
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    losses.iter().zip([0, 6]).for_each(|(left, count)| left.store(count, Ordering::Relaxed));
    publish(broker.port(), "a/x", "second", 2);
    assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((2, "second".to_owned())));
}

#[test]
fn a_message_that_is_repeatedly_refused_as_over_quota_becomes_a_dead_letter() {
    let (port, arrived) = start_scripted_remote(true, |first, body| {
        if first >> 4 == 3 && contains_text(body, "poison") {
            RemoteReaction::Refuse(0x97)
        } else {
            RemoteReaction::Normal
        }
    });
    let lines = "version = \"5\"\ndead_letter = \"dead/\"\n";
    let broker =
        start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, lines).replace("\"500ms\"", "\"100ms\""));
    let mut dead = connect_subscriber(broker.port(), "dead", &["dead/#"]);
    publish(broker.port(), "a/x", "poison", 1);
    wait_until("the message is reported as suspect", WAIT_TIMEOUT, || bridge_status_field(&broker, "suspect") == "a/x");
    (0..8).for_each(|_| assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT), Ok((1, "poison".to_owned()))));
    assert_eq!(bridge_status_field(&broker, "set_aside.refused"), "0", "the remote has accepted no other message");
    // The bridge dead-letters a message only if the remote keeps refusing it while accepting other messages.
    let mut client = broker.v5("others");
    wait_until("the message becomes a dead letter", WAIT_TIMEOUT, || {
        client.publish("a/y", "good", 1);
        bridge_status_field(&broker, "set_aside.refused") != "0"
    });
    assert_eq!(dead.expect_payload("poison").topic, "dead/a/x");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    assert_eq!(bridge_status_field(&broker, "set_aside.refused"), "1");
}

#[test]
fn a_remote_without_retained_messages_is_connected() {
    let nightjar = Broker::with(&["mqtt.retain_available=false"]);
    let mosquitto = Mosquitto::with("retain_available false\n");
    for remote in [nightjar.port(), mosquitto.port()] {
        let broker = start_bridged_broker(&hub_bridge_config(remote, r##"["a/# out 1"]"##, "version = \"5\"\n"));
        let mut there = connect_subscriber(remote, "there", &["a/#"]);
        broker.v5("client").retain("a/x", "value", 1);
        assert!(!there.expect_payload("value").retain);
        assert_eq!(bridge_status_field(&broker, "limitations"), "retained messages");
    }
}

#[test]
fn client_limits_and_unrelated_reloads_do_not_affect_a_bridge() {
    let remote = Broker::start();
    let limits = |number| format!("[limits]\nmax_connections = 1\npublish_rate = {number}\n");
    let table = hub_bridge_config(remote.port(), r##"["a/# both 1"]"##, "");
    let broker = Broker::configured(&config_with_listener(&format!("{}{table}", limits(100))), &[]);
    broker.wait_log(&["connected bridge=\"hub\""]);
    let only = Connect::v5("only").open(&broker);
    let connected = || broker.log().matches("connected bridge=\"hub\"").count();
    broker.configure(&config_with_listener(&format!("{}{table}", limits(200))));
    broker.reload();
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    only.disconnect();
    publish(broker.port(), "a/x", "after the reload", 1);
    there.expect_payload("after the reload");
    assert_eq!(connected(), 1, "{}", broker.log());
}

#[test]
fn a_full_queue_with_a_drop_policy_does_not_hold_up_a_bridge() {
    let remote = Broker::start();
    let lines = "[session]\nqueue_overflow = \"drop_newest\"\nqueue_messages = 1\n";
    let table = hub_bridge_config(remote.port(), r##"["a/# in 1"]"##, "");
    let broker = Broker::configured(&config_with_listener(&format!("{lines}{table}")), &[]);
    wait_for_bridge_state(&broker, "1");
    let mut away = Connect::v5("away").persistent().open(&broker);
    away.subscribe("a/#", 1);
    away.disconnect();
    let mut here = connect_subscriber(broker.port(), "here", &["a/#"]);
    let mut client = remote.v5("client");
    for number in 0..20 {
        client.publish("a/x", number.to_string(), 1);
        here.expect_payload(number.to_string());
    }
    assert_eq!(broker.log().matches("connected bridge=\"hub\"").count(), 1);
}

#[test]
fn a_dead_letter_that_cannot_be_stored_stays_in_the_queue() {
    let remote = Broker::with(&["mqtt.max_packet_size=1KiB"]);
    let lines = "[session]\nqueue_overflow = \"refuse\"\nqueue_messages = 1\n";
    let table = hub_bridge_config(remote.port(), r##"["a/# out 1"]"##, "dead_letter = \"dead/\"\n");
    let broker = Broker::configured(&config_with_listener(&format!("{lines}{table}")), &[]);
    wait_for_bridge_state(&broker, "1");
    let keeps = Connect::v5("keeps").persistent();
    let mut client = keeps.open(&broker);
    client.subscribe("dead/#", 1);
    client.disconnect();
    publish(broker.port(), "dead/x", "fills the queue", 1);
    publish(broker.port(), "a/x", &"x".repeat(2_000), 1);
    broker.wait_log(&["this broker cannot store a dead letter at present"]);
    assert_eq!(bridge_queue_length(&broker), 1);
    let mut client = keeps.open(&broker);
    client.expect_payload("fills the queue");
    assert_eq!(client.expect_publish().topic, "dead/a/x");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    client.expect_nothing_for(SILENCE_TIMEOUT);
}

/// Runs openssl in `directory`. An underscore in `arguments` represents a space within an argument.
fn run_openssl(directory: &std::path::Path, arguments: &str) {
    let arguments = arguments.split(' ').map(|argument| argument.replace('_', " "));
    let output = Command::new("openssl").current_dir(directory).args(arguments).output().expect("openssl");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_error_for_a_certificate_without_alt_names_suggests_working_settings() {
    let mut mosquitto = Mosquitto::prepare();
    let folder = mosquitto.folder().to_owned();
    run_openssl(&folder, "req -new -x509 -days 30 -keyout ca.key -out ca.crt -nodes -subj /CN=My_CA");
    run_openssl(&folder, "req -new -newkey rsa:2048 -nodes -keyout server.key -out server.csr -subj /CN=localhost");
    run_openssl(&folder, "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out server.crt -days 30");
    let plain = free_port();
    mosquitto.configure(&format!(
        "allow_anonymous true\nlistener {} 127.0.0.1\ncafile {{folder}}/ca.crt\ncertfile {{folder}}/server.crt\n\
         keyfile {{folder}}/server.key\nlistener {plain} 127.0.0.1\n",
        mosquitto.port()
    ));
    mosquitto.launch();
    let table = |host: &str, lines: &str| {
        format!(
            "[bridges.hub]\naddress = \"mqtts://{host}:{}\"\ntopics = [\"a/# out 1\"]\nretry_base = \"100ms\"\n\
             ca = \"{}/ca.crt\"\n{lines}\n",
            mosquitto.port(),
            folder.display()
        )
    };
    let broker = start_bridged_broker(&table("localhost", ""));
    let error_line = broker.wait_log(&["cannot reach the remote broker", "`common_name = true`", "fingerprint"]);
    let fingerprint = error_line.split("fingerprint = ").nth(1).expect("it is there").split('`').next().unwrap();
    let fingerprint = fingerprint.replace('\\', "");
    broker.configure(&config_with_listener(&table("localhost", "common_name = true")));
    broker.reload();
    wait_for_bridge_state(&broker, "1");
    // The host name must match the certificate, unless a fingerprint is pinned.
    let broker = start_bridged_broker(&table("127.0.0.1", "common_name = true"));
    broker.wait_log(&["cannot reach the remote broker", "is for", "localhost"]);
    broker.configure(&config_with_listener(&table("127.0.0.1", &format!("fingerprint = {fingerprint}"))));
    broker.reload();
    wait_for_bridge_state(&broker, "1");
}
