//! Remote brokers that violate the protocol, hang or refuse connections. Each must affect only its own bridge.

use super::support::broker::free_port;
use super::support::{Broker, Proxy, SILENCE_TIMEOUT, ms, secs, wait_until};
use super::{WAIT_TIMEOUT, bridge_queue_length, connect_subscriber, hub_bridge_config, publish, start_bridged_broker};
use crate::support::bounds::assert_memory_growth;
use crate::support::service::peak_kib;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Starts a fake remote that calls `serve` with each connection and its index. Returns the port and the connection
/// counter.
pub(crate) fn start_fake_remote(serve: impl Fn(TcpStream, usize) + Send + Sync + 'static) -> (u16, Arc<AtomicUsize>) {
    let port = free_port();
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let (count, serve) = (Arc::<AtomicUsize>::default(), Arc::new(serve));
    let counted = Arc::clone(&count);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (number, serve) = (counted.fetch_add(1, Ordering::Relaxed), Arc::clone(&serve));
            std::thread::spawn(move || serve(stream, number));
        }
    });
    (port, count)
}

/// Reads a packet, and returns its first byte and its body. Returns `None` when the connection is closed.
pub(crate) fn read_packet(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let mut byte = [0];
    stream.read_exact(&mut byte).ok()?;
    let first = byte[0];
    let (mut length, mut shift) = (0, 0);
    loop {
        stream.read_exact(&mut byte).ok()?;
        length |= usize::from(byte[0] & 0x7f) << shift;
        shift += 7;
        if byte[0] & 0x80 == 0 {
            break;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    Some((first, body))
}

/// Answers the PINGREQ and UNSUBSCRIBE packets that a bridge sends to check that the remote is responsive.
pub(crate) fn answer_probe(stream: &mut TcpStream, first: u8, body: &[u8]) {
    let _ = match first {
        0xc0 => stream.write_all(&[0xd0, 0]),
        0xa2 => stream.write_all(&[0xb0, 2, body[0], body[1]]),
        _ => Ok(()),
    };
}

const CONNACK_5: &[u8] = &[0x20, 3, 0, 0, 0];
const CONNACK_311: &[u8] = &[0x20, 2, 0, 0];

/// Starts an MQTT 5 remote that answers a QoS 1 or 2 message with DISCONNECT, cycling through `reasons`. Returns its
/// port.
pub(crate) fn start_closing_remote(reasons: &'static [u8]) -> u16 {
    let (port, _) = start_fake_remote(move |mut stream, number| {
        let _ = read_packet(&mut stream);
        let _ = stream.write_all(CONNACK_5);
        while let Some((first, body)) = read_packet(&mut stream) {
            answer_probe(&mut stream, first, &body);
            if first >> 4 == 3 && first & 6 != 0 {
                let _ = stream.write_all(&[0xe0, 1, reasons[number % reasons.len()]]);
                return;
            }
        }
    });
    port
}

/// Asserts that the broker still serves local clients.
#[track_caller]
fn expect_local_clients_served(broker: &Broker) {
    let mut client = broker.v5("unharmed");
    client.subscribe("unharmed", 2);
    client.publish("unharmed", "x", 2);
    client.expect_payload("x");
    client.disconnect();
}

#[test]
fn malformed_packets_from_a_remote_do_not_exhaust_memory() {
    let malformed: [&'static [u8]; 7] = [
        // These packets, a CONNACK, a PUBACK and a PUBLISH, each announce 256 MB.
        &[0x20, 0xff, 0xff, 0xff, 0x7f],
        &[0x20, 3, 0, 0, 0, 0x40, 0xff, 0xff, 0xff, 0x7f],
        &[0x20, 3, 0, 0, 0, 0x32, 0xff, 0xff, 0xff, 0x7f, 0, 1, b'a', 0, 1],
        // An overlong length field, an unknown packet type, and a packet that only clients send.
        &[0x20, 0xff, 0xff, 0xff, 0xff, 0xff],
        &[0x20, 3, 0, 0, 0, 0x00, 0],
        &[0x20, 3, 0, 0, 0, 0xc0, 0],
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
    ];
    let (port, count) = start_fake_remote(move |mut stream, number| {
        let _ = read_packet(&mut stream);
        if stream.write_all(malformed[number % malformed.len()]).is_err() {
            return;
        }
        let chunk = vec![0; 1 << 20];
        for _ in 0..200 {
            if stream.write_all(&chunk).is_err() {
                return;
            }
        }
    });
    let broker = start_bridged_broker(&hub_bridge_config(
        port,
        r##"["a/# both 1"]"##,
        "version = \"5\"\nconnect_timeout = \"1s\"\n",
    ));
    let before = peak_kib(&broker);
    wait_until("every malformed response was sent twice", secs(60), || count.load(Ordering::Relaxed) > 14);
    expect_local_clients_served(&broker);
    assert_memory_growth(before, peak_kib(&broker), 48);
}

#[test]
fn a_remote_that_hangs_is_disconnected() {
    // Without a state topic, the bridge sends no packet of its own, so only keep alive detects the hang.
    for (notifications, error) in
        [(true, "did not respond to the packets sent"), (false, "the remote stopped responding")]
    {
        let (port, count) = start_fake_remote(|mut stream, number| {
            // The remote sends either nothing or only a CONNACK.
            let _ = read_packet(&mut stream);
            if number % 2 == 1 {
                let _ = stream.write_all(CONNACK_5);
            }
            let _ = stream.set_read_timeout(Some(Duration::from_secs(30)));
            while read_packet(&mut stream).is_some() {}
        });
        let lines =
            format!("version = \"5\"\nconnect_timeout = \"1s\"\nkeep_alive = \"1s\"\nnotifications = {notifications}");
        let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, &lines));
        publish(broker.port(), "a/x", "kept", 1);
        broker.wait_log(&["timed out waiting for CONNACK"]);
        broker.wait_log(&[error]);
        wait_until("the bridge keeps reconnecting", secs(30), || count.load(Ordering::Relaxed) > 4);
        expect_local_clients_served(&broker);
        assert_eq!(bridge_queue_length(&broker), 1);
    }
}

#[test]
fn a_refusing_remote_is_tried_with_other_versions_and_then_less_often() {
    // The remote accepts only MQTT 3.1.1 without the bridge flag.
    let (port, _) = start_fake_remote(|mut stream, _| {
        let Some((_, body)) = read_packet(&mut stream) else { return };
        if body[6] != 4 {
            let _ = stream.write_all(&[0x20, 2, 0, 1]);
            return;
        }
        let _ = stream.write_all(CONNACK_311);
        while read_packet(&mut stream).is_some() {}
    });
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, ""));
    broker.wait_log(&["connected bridge=\"hub\"", "speech=\"MQTT 3.1.1\""]);

    let (port, count) = start_fake_remote(|mut stream, _| {
        let _ = read_packet(&mut stream);
        let _ = stream.write_all(&[0x20, 3, 0, 0x87, 0]);
    });
    let table = format!(
        "[bridges.hub]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = [\"a/# out 1\"]\nretry_base = \"200ms\"\n\
         retry_cap = \"1h\"\n"
    );
    let broker = start_bridged_broker(&table);
    broker.wait_log(&["cannot reach the remote broker", "not authorized (0x87)"]);
    wait_until("the backoff has grown", secs(30), || count.load(Ordering::Relaxed) >= 4);
    let seen = count.load(Ordering::Relaxed);
    // The backoff delay now averages more than 1.5 seconds. Without backoff, the bridge would connect five times a
    // second.
    std::thread::sleep(secs(1));
    assert!(count.load(Ordering::Relaxed) <= seen + 2);
    expect_local_clients_served(&broker);
}

#[test]
fn a_remote_that_rejects_a_long_identifier_at_3_1_is_reported_with_the_length_limit() {
    let (port, _) = start_fake_remote(|mut stream, _| {
        let _ = read_packet(&mut stream);
        let _ = stream.write_all(&[0x20, 2, 0, 2]);
    });
    let id = "x".repeat(24);
    let lines = format!("version = \"3.1\"\nclient_id = \"{id}\"\nbridge_flag = false\n");
    let broker = start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, &lines));
    broker.wait_log(&["cannot reach the remote broker", "MQTT 3.1 allows client identifiers of at most 23 bytes"]);
    // The default client identifier is short enough, with or without a clean start.
    let lines = "version = \"3.1\"\nclean_start = true\n";
    expect_local_clients_served(&start_bridged_broker(&hub_bridge_config(port, r##"["a/# out 1"]"##, lines)));
}

#[test]
fn a_bridge_offers_the_mqtt_websocket_subprotocol() {
    for (version, name) in [("5", "mqtt"), ("3.1.1", "mqtt"), ("3.1", "mqttv3.1")] {
        let (packet_sender, packet_receiver) = std::sync::mpsc::channel();
        let packet_sender = std::sync::Mutex::new(packet_sender);
        let (port, _) = start_fake_remote(move |mut stream, _| {
            let (mut request, mut byte) = (Vec::new(), [0]);
            while !request.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
                request.push(byte[0]);
            }
            let _ = packet_sender.lock().unwrap().send(String::from_utf8_lossy(&request).into_owned());
        });
        let _broker = start_bridged_broker(&format!(
            "[bridges.hub]\naddress = \"ws://127.0.0.1:{port}\"\ntopics = [\"a/# out 1\"]\nversion = \"{version}\"\n"
        ));
        let request = packet_receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
        assert!(request.contains(&format!("\r\nSec-WebSocket-Protocol: {name}\r\n")), "{request}");
    }
}

#[test]
fn after_a_refusal_during_startup_the_best_version_is_used_again() {
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    // The proxy accepts connections and closes them immediately.
    proxy.down();
    let broker =
        start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["a/# both 1"]"##, "client_id = \"ours\"\n"));
    broker.v5("retains").retain("a/kept", "kept", 1);
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    let mut state = connect_subscriber(remote.port(), "state", &["$SYS/broker/connection/ours/state"]);
    broker.wait_log(&["closed before CONNACK"]);
    proxy.up();
    // The bridge may have tried another MQTT version meanwhile, but that attempt did not reach the remote.
    broker.wait_log(&["connected bridge=\"hub\"", "speech=\"MQTT 5, to Nightjar node"]);
    super::wait_for_bridge_state(&broker, "1");
    state.expect_payload("1");
    state.expect_nothing();
    // The remote may already have an empty session for the bridge, and must still get the retained messages.
    there.expect_payload("kept");
    there.expect_nothing();
}

#[test]
fn a_message_that_makes_the_remote_close_becomes_a_dead_letter() {
    let (sender, arrived) = std::sync::mpsc::channel();
    let (port, _) = start_fake_remote(move |mut stream, _| {
        let _ = read_packet(&mut stream);
        let _ = stream.write_all(CONNACK_311);
        while let Some((first, body)) = read_packet(&mut stream) {
            answer_probe(&mut stream, first, &body);
            if first >> 4 != 3 || first & 6 == 0 {
                continue;
            }
            let end = 2 + usize::from(u16::from_be_bytes([body[0], body[1]]));
            let payload = String::from_utf8_lossy(&body[end + 2..]).into_owned();
            if payload == "poison" {
                return;
            }
            let _ = stream.write_all(&[0x40, 2, body[end], body[end + 1]]);
            let _ = sender.send(payload);
        }
    });
    let lines = "version = \"3.1.1\"\ndead_letter = \"dead/\"\n";
    let broker = start_bridged_broker(
        &hub_bridge_config(port, r##"["a/# out 1"]"##, lines).replace("retry_cap = \"500ms\"", "retry_cap = \"100ms\""),
    );
    let mut dead = connect_subscriber(broker.port(), "dead", &["dead/#"]);
    let mut client = broker.v5("client");
    let wanted = ["one", "two", "poison", "three", "four"];
    for payload in wanted {
        client.publish("a/x", payload, 1);
    }
    let mut got: Vec<String> = Vec::new();
    while got.last().is_none_or(|last| last != "four") {
        let payload = arrived.recv_timeout(WAIT_TIMEOUT).expect("the rest arrives");
        // Closing at the poison can discard the acknowledgements of both earlier messages, which are then repeated.
        let is_repeated = got.last() == Some(&payload) || (got == ["one", "two"] && payload == "one");
        if !is_repeated {
            got.push(payload);
        }
    }
    assert_eq!(got, ["one", "two", "three", "four"]);
    assert_eq!(dead.expect_payload("poison").topic, "dead/a/x");
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    dead.expect_nothing_for(SILENCE_TIMEOUT);
}

#[test]
fn a_remote_that_lost_its_session_gets_all_messages() {
    // The remote loses its data at each kill, so the bridge must not treat any of its messages as a duplicate.
    let mut remote = Broker::with(&["store.durability=memory"]);
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# both 2"]"##, ""));
    for round in 0..5 {
        super::wait_for_bridge_state(&broker, "1");
        let mut there = connect_subscriber(remote.port(), "there", &["a/out"]);
        let mut here = connect_subscriber(broker.port(), "here", &["a/in"]);
        for number in 0..5 {
            publish(broker.port(), "a/out", &format!("{round} {number}"), 2);
            there.expect_payload(format!("{round} {number}"));
            publish(remote.port(), "a/in", &format!("{round} {number}"), 2);
            here.expect_payload(format!("{round} {number}"));
        }
        // Kill the remote while a message is in flight.
        let mut client = remote.v5("client");
        client.send_publish(super::support::Publish::new("a/in", "under way").qos(2));
        remote.kill();
        super::wait_for_bridge_state(&broker, "0");
        std::thread::sleep(ms(20));
        remote.start_again();
    }
    assert_eq!(bridge_queue_length(&broker), 0);
}

#[test]
fn a_bridge_acknowledges_in_order_including_dropped_messages() {
    for (qos, acknowledgement) in [(1, 0x40), (2, 0x50)] {
        let (acknowledge, acknowledged) = std::sync::mpsc::channel();
        let (port, _) = start_fake_remote(move |mut stream, _| {
            let _ = read_packet(&mut stream);
            // No rule matches the second topic.
            let publish = |topic: u8, id: u8| [0x30 | qos << 1, 5, 0, 1, topic, 0, id];
            let _ = stream.write_all(&[CONNACK_311, &publish(b'a', 1), &publish(b'b', 2), &publish(b'a', 3)].concat());
            while let Some((first, body)) = read_packet(&mut stream) {
                if first == acknowledgement {
                    let _ = acknowledge.send(body[1]);
                }
            }
        });
        let _broker = start_bridged_broker(&hub_bridge_config(port, r#"["a in 2"]"#, "version = \"3.1.1\""));
        assert_eq!([1, 2, 3].map(|_| acknowledged.recv_timeout(WAIT_TIMEOUT).unwrap()), [1, 2, 3], "QoS {qos}");
    }
}
