//! Low-overhead publishers and subscribers for measurements and bulk loads.

use super::{Broker, Client, Connect, Packet, Publish, Read, V311, secs};
use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const PAYLOAD_BYTES: usize = 64;

/// The result of a measurement.
#[derive(Debug)]
pub struct Burst {
    /// The time from the first message to the last acknowledgement.
    pub time: Duration,
    /// How long each message waited for its acknowledgement.
    pub latencies: Vec<Duration>,
}

/// Sends messages with QoS 1, a few hundred or a megabyte at a time. Returns how many were refused.
pub fn publish_all(client: &mut Client, messages: impl IntoIterator<Item = Publish>) -> usize {
    let (mut messages, mut refused) = (messages.into_iter().peekable(), 0);
    while messages.peek().is_some() {
        let (mut bytes, mut count) = (Vec::new(), 0);
        while let Some(message) = messages.next_if(|_| count < 500 && bytes.len() < 1 << 20) {
            count += 1;
            bytes.extend(message.qos(1).id(count).encode(client.version()));
        }
        client.send(&bytes);
        for _ in 0..count {
            match client.read_packet(secs(60)) {
                Read::Packet(Packet::Ack { code, .. }) => refused += usize::from(code >= 0x80),
                other => panic!("expected PUBACK, got {other:?}"),
            }
        }
    }
    refused
}

/// Creates an offline persistent session with a QoS 1 subscription to `filter`. Returns the CONNECT that resumes it.
pub fn offline_subscriber(broker: &Broker, id: &str, filter: &str) -> Connect {
    // The session must outlast the long runs.
    let connect = Connect::v5(id).persistent().expiry(86_400);
    let mut client = connect.open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client.disconnect();
    connect
}

/// Creates `count` offline persistent sessions with one subscription each, in batches of 100.
pub fn offline_subscribers(broker: &Broker, count: usize, filter: impl Fn(usize) -> String) {
    for first in (0..count).step_by(100) {
        let begin = |number: usize| {
            let mut client = Connect::v5(&format!("absent-{number}")).persistent().send_to(broker);
            client.send_subscribe(&[(&filter(number), 1)], &[]);
            client
        };
        let mut clients: Vec<_> = (first..count.min(first + 100)).map(begin).collect();
        for client in &mut clients {
            client.recv_where("SUBACK", |packet| matches!(packet, Packet::Suback { .. }).then_some(()));
            client.send(&[0xe0, 0]);
        }
        for mut client in clients {
            // Until the broker has read the DISCONNECT, it would send new messages instead of queueing them.
            client.expect_closed();
            // A reset avoids leaving the port in TIME_WAIT.
            client.rst();
        }
    }
}

/// Opens an MQTT 3.1.1 connection. `clean` is the Clean Session flag.
pub fn connect(port: u16, id: &str, clean: bool) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_nodelay(true).unwrap();
    let (length, flags) = (12 + id.len() as u8, u8::from(clean) << 1);
    let mut packet = vec![0x10, length, 0, 4, b'M', b'Q', b'T', b'T', V311, flags, 0, 0, 0, id.len() as u8];
    packet.extend(id.as_bytes());
    stream.write_all(&packet).unwrap();
    let mut connack = [0; 4];
    stream.read_exact(&mut connack).unwrap();
    assert_eq!((connack[0], connack[3]), (0x20, 0));
    stream
}

/// Publishes `count` messages of QoS 1, `window` at a time.
pub fn publish(port: u16, topic: &str, count: u64, window: usize) -> Burst {
    let mut stream = connect(port, &format!("to {topic}"), true);
    let begin = Instant::now();
    let (mut sent, mut partial, mut buffer) = (0, 0, vec![0; 64 * 1024]);
    let (mut in_flight, mut latencies) = (VecDeque::new(), Vec::new());
    while latencies.len() < count as usize {
        let (mut batch, now) = (Vec::new(), Instant::now());
        while sent < count && in_flight.len() < window {
            let id = (sent % 65_535 + 1) as u16;
            let length = 2 + topic.len() + 2 + PAYLOAD_BYTES;
            batch.extend([0x32, length as u8, 0, topic.len() as u8]);
            batch.extend(topic.as_bytes());
            batch.extend(id.to_be_bytes());
            batch.extend(format!("{sent:0PAYLOAD_BYTES$}").as_bytes());
            in_flight.push_back(now);
            sent += 1;
        }
        stream.write_all(&batch).unwrap();
        partial += stream.read(&mut buffer).unwrap();
        let now = Instant::now();
        latencies.extend(in_flight.drain(..partial / 4).map(|sent| now - sent));
        partial %= 4;
    }
    Burst { time: begin.elapsed(), latencies }
}

/// Receives `count` messages of QoS 1. Calls `ready` after it has subscribed. Returns how long it took.
pub fn receive(port: u16, filter: &str, count: u64, clean: bool, ready: impl FnOnce()) -> Duration {
    let mut stream = connect(port, &format!("of {filter}"), clean);
    let mut packet = vec![0x82, 5 + filter.len() as u8, 0, 1, 0, filter.len() as u8];
    packet.extend(filter.as_bytes());
    packet.push(1);
    stream.write_all(&packet).unwrap();
    let mut suback = [0; 5];
    stream.read_exact(&mut suback).unwrap();
    ready();
    let begin = Instant::now();
    let (mut received, mut buffer, mut received_count) = (Vec::new(), vec![0; 256 * 1024], 0);
    while received_count < count {
        let read = stream.read(&mut buffer).unwrap();
        assert!(read > 0, "closed after {received_count}");
        received.extend_from_slice(&buffer[..read]);
        let (mut at, mut acks) = (0, Vec::new());
        // All packets are short, so the Remaining Length is one byte.
        while received.len() >= at + 2 && received.len() >= at + 2 + usize::from(received[at + 1]) {
            if received[at] >> 4 == 3 {
                let topic = usize::from(received[at + 3]);
                if received[at] & 6 != 0 {
                    acks.extend([0x40, 2, received[at + 4 + topic], received[at + 5 + topic]]);
                }
                received_count += 1;
            }
            at += 2 + usize::from(received[at + 1]);
        }
        received.drain(..at);
        stream.write_all(&acks).unwrap();
    }
    begin.elapsed()
}
