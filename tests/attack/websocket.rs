//! WebSocket frames and HTTP requests that no browser would send.

use crate::support::wire::packet;
use crate::support::{Connect, Publish, V311, ms, secs, wait_until};
use crate::target::{ATTACKER_PASSWORD, AttackedBroker, is_closed, send_until_closed, wait_all_closed};
use std::io::Read as _;
use std::net::TcpStream;
use std::thread;
use std::time::Instant;

const UPGRADE_REQUEST: &[u8] = b"GET /mqtt HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";

const TEXT_FRAME: u8 = 0x81;
const BINARY_FRAME: u8 = 0x82;
const PING_FRAME: u8 = 0x89;

/// A masked frame (RFC 6455 section 5.2) with a mask of zeros.
fn masked_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = masked_frame_header(first, payload.len() as u64);
    bytes.extend_from_slice(payload);
    bytes
}

fn masked_frame_header(first: u8, length: u64) -> Vec<u8> {
    let mut bytes = vec![first];
    match length {
        0..126 => bytes.push(0x80 | length as u8),
        126..=0xffff => {
            bytes.push(0x80 | 126);
            bytes.extend((length as u16).to_be_bytes());
        }
        _ => {
            bytes.push(0x80 | 127);
            bytes.extend(length.to_be_bytes());
        }
    }
    bytes.extend([0; 4]);
    bytes
}

/// Opens a WebSocket without CONNECT.
fn open_websocket(target: &AttackedBroker) -> TcpStream {
    let stream = target.socket(target.port);
    send_until_closed(&stream, UPGRADE_REQUEST);
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        (&stream).read_exact(&mut byte).unwrap();
        answer.push(byte[0]);
    }
    assert!(answer.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&answer));
    stream
}

/// Opens a WebSocket and sends CONNECT.
fn connect_websocket(target: &AttackedBroker, id: &str) -> TcpStream {
    let stream = open_websocket(target);
    send_until_closed(
        &stream,
        &masked_frame(BINARY_FRAME, &Connect::v311(id).user("mallory", Some(ATTACKER_PASSWORD.as_bytes())).encode()),
    );
    let mut answer = [0; 6];
    (&stream).read_exact(&mut answer).unwrap();
    assert_eq!(answer, [0x82, 4, 0x20, 2, 0, 0]);
    stream
}

/// Sends frames that violate RFC 6455.
#[test]
fn invalid_websocket_frames_close_the_connection() {
    let target = AttackedBroker::start("connect_timeout = \"2s\"");
    let is_ongoing = target.start_attack_timer();
    let connect = Connect::v311("frames").user("mallory", Some(ATTACKER_PASSWORD.as_bytes())).encode();
    let mut unmasked = masked_frame(BINARY_FRAME, &connect);
    unmasked[1] &= 0x7f;
    let bad: Vec<(&str, Vec<u8>)> = vec![
        ("unmasked", unmasked),
        ("of 2^63 bytes", masked_frame_header(BINARY_FRAME, 1 << 63)),
        ("of 2^63 - 1 bytes", masked_frame_header(BINARY_FRAME, (1 << 63) - 1)),
        ("a gigabyte", masked_frame_header(BINARY_FRAME, 1 << 30)),
        ("text", masked_frame(TEXT_FRAME, b"CONNECT, please")),
        ("a fragmented ping", masked_frame(PING_FRAME & 0x7f, b"x")),
        ("a ping of 126 bytes", masked_frame(PING_FRAME, &[0; 126])),
        ("a continuation of nothing", masked_frame(0x80, b"x")),
        ("a reserved opcode", masked_frame(0x83, b"x")),
        ("reserved bits", masked_frame(BINARY_FRAME | 0x70, b"x")),
        ("a second beginning", [masked_frame(2, b"x"), masked_frame(2, b"x")].concat()),
        ("garbage within", masked_frame(BINARY_FRAME, &[0xff; 100])),
        ("a close of one byte", masked_frame(0x88, &[3])),
    ];
    loop {
        for (case, bytes) in &bad {
            for stream in [open_websocket(&target), connect_websocket(&target, "frames")] {
                send_until_closed(&stream, bytes);
                wait_until(case, secs(10), || is_closed(&stream));
            }
        }
        if !is_ongoing() {
            break;
        }
    }
    target.wait_log(&["a WebSocket protocol error"]);
    target.wait_log(&["a WebSocket frame exceeds the maximum packet size"]);
    target.wait_log(&["a WebSocket text frame is not allowed [MQTT-6.0.0-1]"]);
    target.finish(32);
}

/// The clients send millions of pings, and do not read the pongs.
#[test]
fn websocket_clients_that_ping_without_reading_are_disconnected() {
    let target = AttackedBroker::start("connect_timeout = \"3s\"\nwrite_timeout = \"2s\"");
    let pings = masked_frame(PING_FRAME, &[7; 125]).repeat(2_000);
    let streams: Vec<_> =
        (0..6)
            .map(|number| {
                if number < 3 {
                    open_websocket(&target)
                } else {
                    connect_websocket(&target, &format!("pings-{number}"))
                }
            })
            .collect();
    thread::scope(|scope| {
        for stream in &streams {
            // The pongs must fill the socket buffers, however slow the broker is. Send at most about 130 MB of pings.
            scope.spawn(|| (0..500).all(|_| send_until_closed(stream, &pings)));
        }
        target.time_honest_login("late");
    });
    let mut streams = streams;
    wait_all_closed("clients that ping without reading", secs(10), &mut streams);
    target.wait_log(&["the peer sends WebSocket pings but does not read the responses"]);
    target.finish(48);
}

/// Connected clients send small packets as fast as possible. The event loop must still serve the others.
#[test]
fn packet_floods_do_not_starve_other_clients() {
    let target = AttackedBroker::start("");
    let is_ongoing = target.start_attack_timer();
    let framed = masked_frame(BINARY_FRAME, &packet(0xc0, &[]).repeat(30_000));
    let plain = packet(0x70, &[0, 9]).repeat(20_000);
    thread::scope(|scope| {
        for number in 0..2 {
            let (target, is_ongoing, framed, plain) = (&target, &is_ongoing, &framed, &plain);
            scope.spawn(move || {
                let id = format!("torrent-{number}");
                if number % 2 == 0 {
                    let stream = connect_websocket(target, &id);
                    let reader = stream.try_clone().unwrap();
                    thread::spawn(move || std::io::copy(&mut &reader, &mut std::io::sink()));
                    while is_ongoing() && send_until_closed(&stream, framed) {}
                } else {
                    let mut client = target.connect_attacker(V311, &id);
                    while is_ongoing() && client.try_send(plain) {}
                }
            });
        }
        target.time_honest_login("late");
    });
    target.finish(128);
}

/// Sends endless request headers, and bodies after rejected requests.
#[test]
fn endless_http_requests_are_closed() {
    let target = AttackedBroker::start("connect_timeout = \"3s\"");
    let is_ongoing = target.start_attack_timer();
    let fields = b"X-Filler: ffffffffffffffffffffffff\r\n".repeat(1_000);
    let long = [&b"X-Filler: "[..], &[b'f'; 33_000]].concat();
    loop {
        let mut streams = Vec::new();
        for begin in [&b"GET /mqtt HTTP/1.1\r\n"[..], b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"POST /"] {
            for number in 0..20 {
                let stream = target.socket(target.port);
                send_until_closed(&stream, begin);
                send_until_closed(&stream, if number % 2 == 0 { &fields } else { &long });
                streams.push(stream);
            }
        }
        wait_all_closed("HTTP without end", secs(10), &mut streams);
        if !is_ongoing() {
            break;
        }
    }
    target.wait_log(&["HTTP: the request's header is too long"]);
    target.finish(32);
}

/// Sends a flood of bytes after a rejected HTTP request. The event loop must still serve its other connections.
#[test]
fn a_flood_after_a_rejected_upgrade_is_cut_off() {
    let target = AttackedBroker::start("connect_timeout = \"2s\"");
    let flood = vec![b'x'; 1 << 20];
    let start = Instant::now();
    thread::scope(|scope| {
        for _ in 0..4 {
            let (target, flood) = (&target, &flood);
            scope.spawn(move || {
                let stream = target.socket(target.port);
                send_until_closed(&stream, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n");
                // Send until the broker closes the connection, or long enough to show that it does not.
                while send_until_closed(&stream, flood) && start.elapsed() < secs(6) {}
            });
        }
    });
    assert!(start.elapsed() < secs(5), "the flood was accepted for {:?}", start.elapsed());
    target.time_honest_login("late");
    target.finish(32);
}

/// The time limit for completing a packet also applies over WebSocket.
#[test]
fn unfinished_websocket_frames_time_out() {
    let target = AttackedBroker::start("packet_timeout = \"2s\"");
    let publish = Publish::new("attack/x", vec![0; 100_000]).encode(V311);
    let mut streams: Vec<_> = (0..20).map(|number| connect_websocket(&target, &format!("half-{number}"))).collect();
    for (number, stream) in streams.iter().enumerate() {
        // Send a complete frame with half a packet, half a frame, or only the first fragment of a message.
        let bytes = match number % 3 {
            0 => masked_frame(BINARY_FRAME, &publish[..50_000]),
            1 => [masked_frame_header(BINARY_FRAME, publish.len() as u64), publish[..50_000].to_vec()].concat(),
            _ => masked_frame(BINARY_FRAME & 0x7f, &publish[..50_000]),
        };
        assert!(send_until_closed(stream, &bytes));
    }
    // Occasional pings do not extend the time limit of a packet.
    for _ in 0..4 {
        for stream in &streams {
            send_until_closed(stream, &masked_frame(PING_FRAME, b"?"));
        }
        thread::sleep(ms(300));
    }
    wait_all_closed("half frames", secs(10), &mut streams);
    target.wait_log(&["half-1", "timeout while receiving a packet"]);
    // Small complete packets still work.
    let good = connect_websocket(&target, "good");
    send_until_closed(&good, &masked_frame(BINARY_FRAME, &packet(0xc0, &[])));
    let mut answer = [0; 4];
    (&good).read_exact(&mut answer).unwrap();
    assert_eq!(answer, [0x82, 2, 0xd0, 0]);
    target.finish(32);
}
