//! F64 and F65: floods before CONNECT, and the backlog of an offline session.

use crate::support::bounds::{assert_memory_growth, check_speed};
use crate::support::broker::free_port;
use crate::support::secrets::Authority;
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, Stream, V311, ms, processor_time, secs};
use std::time::{Duration, Instant};

/// No connection times out here. The broker must therefore reject each flood by its header, and serve the normal client
/// while the silent ones are still connected.
#[test]
fn f64_connections_without_connect_hold_little_memory() {
    const CLIENTS_PER_KIND: usize = 200;
    let broker = Broker::with(&["limits.connect_timeout=1h"]);
    broker.v311("warm").disconnect();
    let before = broker.resident_kib();
    let mut floods: Vec<Client> = (0..CLIENTS_PER_KIND).map(|_| broker.socket()).collect();
    let _silent: Vec<Client> = (0..CLIENTS_PER_KIND).map(|_| broker.socket()).collect();
    let piece = vec![0x61; 64 * 1024];
    let mut worst = Duration::ZERO;
    for round in 0..4 {
        for flood in &mut floods {
            if round == 0 {
                flood.send_hex("10ffffff7f");
            }
            // The write may fail, because the broker is expected to close the connection.
            flood.try_send(&piece);
        }
        let connect_start = Instant::now();
        broker.v311("normal").disconnect();
        worst = worst.max(connect_start.elapsed());
        assert_memory_growth(before, broker.resident_kib(), 64);
    }
    for flood in &mut floods {
        assert_eq!(flood.expect_closed(), [], "closed on the header");
    }
    check_speed("the slowest normal connection", worst, secs(1));
}

#[test]
fn f64_connections_without_connect_time_out() {
    let broker = Broker::with(&["limits.connect_timeout=3s"]);
    let start = Instant::now();
    let mut silent: Vec<Client> = (0..200).map(|_| broker.socket()).collect();
    for client in &mut silent {
        assert_eq!(client.expect_closed(), []);
    }
    assert!(start.elapsed() >= secs(3), "silent clients are closed only after the connect timeout");
}

#[test]
fn f64_connections_without_connect_hold_little_memory_over_websocket_and_tls() {
    flood_over_websocket_and_tls("1h");
}

#[test]
fn f64_connections_without_connect_time_out_over_websocket_and_tls() {
    let (broker, mut silent) = flood_over_websocket_and_tls("3s");
    for client in &mut silent {
        client.bytes_until_closed();
    }
    broker.v311("after").disconnect();
}

/// Checks that the broker closes oversized handshakes and serves a normal client. Returns the clients that stalled.
fn flood_over_websocket_and_tls(connect_timeout: &str) -> (Broker, Vec<Client>) {
    const CLIENTS_PER_KIND: usize = 60;
    let authority = Authority::new();
    let server = authority.sign("localhost", 1);
    let port = free_port();
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n\
         [listeners.tls]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\ncertificate = \"{{folder}}/server.crt\"\n\
         key = \"{{folder}}/server.key\"\n[limits]\nconnect_timeout = \"{connect_timeout}\"\n"
    );
    let files = [("server.crt", server.certificate.as_str()), ("server.key", server.key.as_str())];
    let broker = Broker::configured(&config, &files);
    let ca = authority.certificate();
    broker.v311("warm").disconnect();
    let before = broker.resident_kib();
    let plain = || Stream::tcp(broker.port());
    let tls = || Stream::tcp(port).tls(&ca, None);
    let mut floods = Vec::new();
    let mut silent = Vec::new();
    for n in 0..CLIENTS_PER_KIND {
        let stream = match n % 3 {
            0 => plain().websocket(),
            1 => tls(),
            _ => tls().websocket(),
        };
        floods.push(Client::over(stream, V311));
        // The clients stall before sending anything, in the TLS handshake, in the HTTP request, or after the upgrade.
        let stream = match n % 4 {
            0 => Stream::tcp(port),
            1 => Stream::tcp(port).after_sending(&[0x16, 3, 1, 0x40, 0, 1]),
            2 => plain().after_sending(b"GET /mqtt HTTP/1.1\r\nHost: x\r\n"),
            _ => plain().websocket(),
        };
        silent.push(Client::over(stream, V311));
    }
    // Announce 256 MiB, either in a WebSocket frame header or in a CONNECT header.
    for (n, flood) in floods.iter_mut().enumerate() {
        if n % 3 == 0 {
            let head = [&[0x82, 0xff][..], &(1u64 << 28).to_be_bytes(), &[0; 4]].concat();
            flood.stream().frames().send_raw(&head);
        } else {
            flood.send_hex("10ffffff7f");
        }
        flood.try_send(&vec![0x61; 32 * 1024]);
    }
    let connect_start = Instant::now();
    broker.v311("normal").disconnect();
    check_speed("a normal connection", connect_start.elapsed(), secs(1));
    assert_memory_growth(before, broker.resident_kib(), 64);
    for flood in &mut floods {
        flood.expect_closed();
    }
    (broker, silent)
}

#[test]
fn f65_the_backlog_of_an_offline_session_does_not_slow_others() {
    const MESSAGE_COUNT: usize = 20_000;
    const PAYLOAD_BYTES: usize = 1024;
    let broker = Broker::start();
    for id in ["s1", "s2"] {
        let mut s = Connect::v311(id).persistent().open(&broker);
        s.subscribe("t", 1);
        s.disconnect();
    }
    let mut s2 = Connect::v311("s2").persistent().open(&broker);
    let mut p = broker.v5("p");
    let body = "x".repeat(PAYLOAD_BYTES - 8);
    let mut cpu_seconds = Vec::new();
    let mut resident = Vec::new();
    for _ in 0..10 {
        let before = processor_time(broker.pid());
        for batch in 0..MESSAGE_COUNT / 10 / 100 {
            for n in 0..100 {
                let n = batch * 100 + n;
                p.send_publish(Publish::new("t", format!("{n:08}{body}")).qos(1));
            }
            for _ in 0..100 {
                assert!(matches!(p.recv(), Packet::Ack { code: 0, .. }));
            }
            for _ in 0..100 {
                s2.expect_publish();
            }
        }
        cpu_seconds.push((processor_time(broker.pid()) - before).as_secs_f64());
        resident.push(broker.resident_kib());
    }
    let rate = |n: usize| cpu_seconds[n].min(cpu_seconds[n.saturating_sub(1)]);
    assert!(rate(9) <= 2.0 * rate(1).max(0.05), "processor time of the tenths: {cpu_seconds:?}");
    let grown = resident[9].saturating_sub(resident[1]);
    println!("CPU seconds {cpu_seconds:?}, resident KiB {resident:?}");
    // 16 MiB of messages were queued between the two measurements, and the journal's buffers may change. But memory
    // must not grow with the backlog over several checkpoints.
    assert!(grown < 96 * 1024, "memory grew by {grown} KiB");

    let mut s1 = Connect::v311("s1").persistent().open(&broker);
    assert!(s1.session_present);
    for n in 0..MESSAGE_COUNT {
        assert_eq!(s1.expect_publish().payload[..8], *format!("{:08}", n % (MESSAGE_COUNT / 10)).as_bytes());
    }
    assert_eq!(s1.read_packet(ms(100)), Read::Timeout);
}

#[test]
fn f65_the_configured_queue_limit_is_respected() {
    for (policy, kept) in [("drop_oldest", 50..150), ("drop_newest", 0..100)] {
        let broker = Broker::with(&["session.queue_messages=100", &format!("session.queue_overflow={policy}")]);
        let mut s = Connect::v311("s1").persistent().open(&broker);
        s.subscribe("t", 1);
        s.disconnect();
        let mut p = broker.v5("p");
        for n in 0..150 {
            assert_eq!(p.publish("t", n.to_string(), 1), 0);
        }
        let mut s = Connect::v311("s1").persistent().open(&broker);
        for n in kept {
            s.expect_payload(n.to_string());
        }
        s.expect_nothing();
        broker.wait_log(&["s1", "queue"]);
    }
    let broker = Broker::with(&["session.queue_messages=100", "session.queue_overflow=refuse"]);
    let mut s = Connect::v311("s1").persistent().open(&broker);
    s.subscribe("t", 1);
    s.disconnect();
    let mut p = broker.v5("p");
    for n in 0..100 {
        assert_eq!(p.publish("t", n.to_string(), 1), 0);
    }
    assert_eq!(p.publish("t", "too many", 1), 0x97, "quota exceeded");
    let mut s = Connect::v311("s1").persistent().open(&broker);
    for n in 0..100 {
        s.expect_payload(n.to_string());
    }
    s.expect_nothing();
}
