//! Floods of connections that send little or nothing.

use crate::support::{Connect, Packet, Random, Read, V5, V311, Will, ms, secs, wait_until};
use crate::target::{
    AttackedBroker, VERSION_WITHOUT_DISCONNECT, client_hello, is_closed, random_bytes, send_until_closed,
    wait_all_closed,
};
use std::thread;
use std::time::Instant;

const PARTIAL_UPGRADE_REQUEST: &[u8] =
    b"GET /mqtt HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nX: ";

/// Sockets connect and then send nothing, part of a WebSocket upgrade, or part of a TLS handshake.
#[test]
fn thousands_of_silent_sockets_time_out() {
    let target = AttackedBroker::start("connect_timeout = \"2s\"\nhalf_open = 2000");
    let hello = client_hello();
    let is_ongoing = target.start_attack_timer();
    loop {
        let mut silent: Vec<_> = (0..1_500)
            .map(|number| match number % 3 {
                0 => target.socket(target.port),
                1 => {
                    let stream = target.socket(target.port);
                    send_until_closed(&stream, PARTIAL_UPGRADE_REQUEST);
                    stream
                }
                _ => {
                    let stream = target.socket(target.tls_port);
                    send_until_closed(&stream, &hello);
                    stream
                }
            })
            .collect();
        target.time_honest_login("late");
        wait_all_closed("silent sockets", secs(15), &mut silent);
        if !is_ongoing() {
            break;
        }
    }
    target.wait_log(&["refused", "127.0.0.2", "timeout while waiting for CONNECT"]);
    target.finish(96);
}

/// One address cannot use up the limit on half-open connections.
#[test]
fn silent_sockets_of_one_address_leave_room_for_others() {
    let target = AttackedBroker::start("connect_timeout = \"20s\"\nhalf_open = 300\nconnections_per_address = 200");
    let silent: Vec<_> = (0..1_000).map(|_| target.socket(target.port)).collect();
    wait_until("those above the limit are closed", secs(15), || {
        silent.iter().filter(|stream| is_closed(stream)).count() == 800
    });
    for number in 0..10 {
        target.time_honest_login(&format!("late-{number}"));
    }
    target.wait_log(&["refused", "too many connections from this address"]);
    target.finish(48);
}

/// The clients send one byte per second, so that no packet is ever complete.
#[test]
fn clients_that_send_a_byte_a_second_time_out() {
    let target = AttackedBroker::start("connect_timeout = \"3s\"\npacket_timeout = \"2s\"");
    let connect = Connect::v311(&"d".repeat(2_000)).encode();
    // Most clients send a CONNECT byte by byte. The others connect normally, and then send a PUBLISH that way.
    let mut drip: Vec<_> = (0..900).map(|_| target.socket(target.port)).collect();
    let mut connected: Vec<_> = (0..100).map(|n| target.connect_attacker(V311, &format!("drip-{n}"))).collect();
    let publish = [&[0x30, 0xff, 0x7f, 0, 8][..], &b"attack/1".repeat(100)].concat();
    for at in 0..6 {
        for stream in &drip {
            send_until_closed(stream, &connect[at..=at]);
        }
        for client in &mut connected {
            client.try_send(&publish[at..=at]);
        }
        thread::sleep(ms(if at < 3 { 1_000 } else { 300 }));
    }
    wait_all_closed("dribblers", secs(10), &mut drip);
    for client in &mut connected {
        assert_eq!(client.expect_closed(), []);
    }
    target.wait_log(&["127.0.0.2", "timeout while waiting for CONNECT"]);
    target.wait_log(&["drip-0", "timeout while receiving a packet"]);
    target.finish(64);
}

/// A thousand clients with large wills are killed at the same moment.
#[test]
fn a_flood_of_wills_does_not_affect_other_clients() {
    let target = AttackedBroker::start("memory_high_watermark = \"1GiB\"");
    let payload = vec![b'w'; 48 * 1024];
    let count = 1_000;
    let mut clients: Vec<_> = (0..count)
        .map(|number| {
            let will = Will::new(&format!("attack/will/{number}"), &payload).qos(1);
            target.connect_attacker_with(&Connect::v5(&format!("will-{number}")).will(will))
        })
        .collect();
    target.time_honest_login("late");
    while let Some(client) = clients.pop() {
        client.rst();
    }
    wait_until("all are gone", secs(30), || target.log().matches("reset by peer").count() >= count);
    target.time_honest_login("later");
    target.finish(200);
}

/// A will that is too large is rejected before it uses memory.
#[test]
fn oversized_wills_are_refused() {
    let target = AttackedBroker::start("max_will_size = \"1KiB\"");
    for number in 0..200 {
        let will = Will::new("attack/will", vec![b'w'; 60 * 1024]).qos(1);
        let connect = Connect::v5(&format!("will-{number}")).will(will).user("mallory", Some(b"x"));
        let mut client = target.open_raw_client(V5);
        client.try_send(&connect.encode());
        assert!(matches!(client.read_packet(secs(15)), Read::Packet(Packet::Connack { code: 0x95, .. })));
    }
    target.finish(32);
}

/// Two sockets with the same client identifier take over from each other, as fast as they can.
#[test]
fn rapid_takeovers_are_rate_limited() {
    let target = AttackedBroker::start("takeovers_per_minute = 30");
    let is_ongoing = target.start_attack_timer();
    let (mut taken, mut refused) = (0, 0);
    let mut last = None;
    let connect = Connect::v5("pong").user("mallory", Some(crate::target::ATTACKER_PASSWORD.as_bytes()));
    while is_ongoing() || refused == 0 {
        let mut client = target.open_raw_client(V5);
        client.send(&connect.encode());
        match client.read_packet(secs(15)) {
            Read::Packet(Packet::Connack { code: 0, .. }) => {
                taken += 1;
                last = Some(client);
            }
            Read::Closed => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(taken >= 2 && refused > 0, "{taken} takeovers, {refused} refused");
    last.unwrap().ping();
    target.wait_log(&["two clients use the same client ID", "pong"]);
    target.finish(48);
}

/// Sends random bytes before and after CONNECT, over every transport.
#[test]
fn garbage_closes_the_connection_on_every_listener() {
    let target = AttackedBroker::start("connect_timeout = \"1s\"");
    let is_ongoing = target.start_attack_timer();
    let mut random = Random(11);
    let mut rounds = 0;
    while is_ongoing() || rounds < 50 {
        let port = [target.port, target.tls_port][rounds % 2];
        let stream = target.socket(port);
        let mut bytes = random_bytes(&mut random, 3_000);
        match rounds % 5 {
            0 => bytes[0] = 0x10,
            1 => bytes[0] = b'G',
            2 => bytes[..3].copy_from_slice(&[0x16, 3, 1]),
            _ => {}
        }
        send_until_closed(&stream, &bytes);
        if rounds % 4 == 0 {
            let mut client = target.connect_attacker(VERSION_WITHOUT_DISCONNECT, "garbage");
            client.try_send(&bytes);
            client.fin();
        }
        let start = Instant::now();
        while !is_closed(&stream) && start.elapsed() < secs(10) {
            thread::sleep(ms(2));
        }
        assert!(is_closed(&stream), "round {rounds}");
        rounds += 1;
    }
    target.wait_log(&["refused", "127.0.0.2"]);
    target.finish(64);
}
