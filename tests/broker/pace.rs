//! Clients at different speeds. A client that makes progress is not disconnected, however slow it is, and the broker
//! and a client never deadlock.

use crate::support::wire::PUBACK;
use crate::support::{
    Broker, Client, Connect, Packet, Publish, Random, Read, Stream, VERSIONS, Will, ms, secs, wait_until,
};
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::time::{Duration, Instant};

/// Encodes a QoS 1 PUBLISH with the packet identifier `id`.
fn encode_publish(client: &Client, topic: &str, payload: &[u8], id: u16) -> Vec<u8> {
    Publish::new(topic, payload).qos(1).id(id).encode(client.version())
}

#[test]
fn a_client_that_echoes_large_messages_does_not_deadlock() {
    const MESSAGE_COUNT: usize = 60;
    let broker = Broker::start();
    let connect = Connect::v5("echo").persistent().manual().receive_buffer(64 << 10);
    let mut echo = connect.open(&broker);
    echo.subscribe("in", 1);
    echo.disconnect();
    let mut publisher = broker.v5("p");
    (0..MESSAGE_COUNT).for_each(|_| assert_eq!(publisher.publish("in", vec![7; 200_000], 1), 0));
    let mut echo = connect.open(&broker);
    echo.stream().socket().set_send_buffer_size(64 << 10).unwrap();
    for count in 0..MESSAGE_COUNT {
        let message = echo.recv_where("a message", |packet| match packet {
            Packet::Publish(publish) => Some(publish.clone()),
            _ => None,
        });
        echo.ack(PUBACK, message.id);
        let back = encode_publish(&echo, "out", &message.payload, u16::try_from(count + 1).unwrap());
        assert!(echo.try_send(&back), "the broker reads while the client does not");
    }
}

#[test]
fn a_slow_reader_that_pings_does_not_time_out() {
    let broker = Broker::start();
    let mut slow = Connect::v5("slow").keep_alive(1).receive_buffer(32 << 10).open(&broker);
    slow.subscribe("image", 0);
    let mut publisher = broker.v5("p");
    publisher.publish("image", vec![1; 6_000_000], 1);
    let (started, mut read, mut pinged) = (Instant::now(), 0, 0);
    let mut part = [0; 20_000];
    while read < 6_000_000 {
        let now = started.elapsed().as_millis();
        if now >= pinged + 500 {
            pinged = now;
            slow.send(&[0xc0, 0]);
        }
        read += slow.stream().read(&mut part).expect("the connection stays");
        // This pause limits reading to 2 MB/s, as over a slow link.
        std::thread::sleep(ms(10));
    }
    assert!(started.elapsed() > ms(2_500), "that was no slow reader");
}

#[test]
fn a_slow_but_steady_upload_does_not_time_out() {
    let broker = Broker::with(&["limits.packet_timeout=1s"]);
    for version in VERSIONS {
        let mut client = Connect::of(version, "up").keep_alive(1).open(&broker);
        let packet = encode_publish(&client, "t", &[1; 100_000], 1);
        for part in packet.chunks(4_000) {
            client.send(part);
            std::thread::sleep(ms(100));
        }
        client.expect_ack(PUBACK, 1);
    }
}

#[test]
fn one_large_message_does_not_make_a_client_a_slow_consumer() {
    let broker = Broker::with(&["limits.outbox_high=100KiB", "limits.outbox_max=200KiB"]);
    let mut reader = broker.v5("reader");
    reader.subscribe("t", 1);
    let mut camera = broker.v5("camera");
    for qos in [0, 1] {
        for _ in 0..5 {
            camera.publish("t", vec![9; 900_000], qos);
            camera.publish("t", "word", 0);
            assert_eq!(reader.expect_publish().payload.len(), 900_000);
            reader.expect_payload("word");
        }
    }
}

#[test]
fn packets_sent_before_a_disconnect_are_processed_despite_an_immediate_reconnect() {
    const ROUND_COUNT: usize = 20;
    let broker = Broker::start();
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("will", 1);
    for round in 0..ROUND_COUNT {
        let mut client = Connect::v5("script").will(Will::new("will", "x").qos(1)).open(&broker);
        for _ in 0..20 {
            client.send_publish(Publish::new("data", vec![1; 100_000]));
        }
        client.send_publish(Publish::new(&format!("result/{round}"), "x").retain());
        client.disconnect();
    }
    // Once this connection is accepted, all earlier connections with its client ID have ended.
    broker.v5("script").ping();
    Connect::v5("last").will(Will::new("will", "last").qos(1)).open(&broker).rst();
    watcher.expect_payload("last");
    watcher.subscribe("result/#", 1);
    (0..ROUND_COUNT).for_each(|_| drop(watcher.expect_payload("x")));
}

#[test]
fn a_throttled_client_gets_its_pingresp() {
    let broker = Broker::with(&["limits.publish_rate=10"]);
    for version in VERSIONS {
        let mut client = Connect::of(version, "p").keep_alive(1).open(&broker);
        // These messages take 300 s, so a ping that waited for them would time out.
        client.send(&Publish::new("t", "x").encode(version).repeat(3_000));
        for _ in 0..5 {
            client.ping();
            std::thread::sleep(ms(400));
        }
    }
}

#[test]
fn pausing_the_broker_does_not_time_out_its_clients() {
    let broker = Broker::start();
    let mut clients: Vec<_> = (0..50).map(|n| Connect::v5(&format!("c{n}")).keep_alive(1).open(&broker)).collect();
    clients.iter_mut().for_each(Client::ping);
    let signal = |name: &str| {
        let done = std::process::Command::new("kill").args([name, &broker.pid().to_string()]).status();
        assert!(done.unwrap().success());
    };
    signal("-STOP");
    std::thread::sleep(secs(3));
    signal("-CONT");
    clients.iter_mut().for_each(Client::ping);
}

/// Messages that the broker has read from a throttled client are delivered, however the client disconnects.
#[test]
fn messages_of_a_throttled_client_are_delivered_after_it_disconnects() {
    let broker = Broker::with(&["limits.publish_rate=5"]);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("#", 1);
    for (name, close) in [("fin", Client::fin as fn(Client)), ("rst", Client::rst), ("disconnect", Client::disconnect)]
    {
        let mut client = Connect::v5(name).will(Will::new("will", name).qos(1)).open(&broker);
        (1..=20).for_each(|id| client.send(&encode_publish(&client, name, b"x", id)));
        // The PINGRESP shows that the broker has read the last message.
        client.ping();
        close(client);
        (1..=20).for_each(|_| drop(watcher.expect_payload("x")));
        if name != "disconnect" {
            watcher.expect_payload(name);
        }
    }
    watcher.expect_nothing();
}

/// The behaviour of a client in the randomized test. The broker must disconnect `Dripper` and `NonReader`.
#[derive(Clone, Copy, Debug)]
enum ClientKind {
    /// Sends messages in parts, with pauses.
    Sender,
    /// Reads in parts, with pauses.
    Reader,
    /// Sends everything at once, shuts down its write side, and keeps reading.
    HalfCloser,
    /// Sends one byte at a time, too slowly for the packet timeout.
    Dripper,
    /// Reads nothing.
    NonReader,
}

const BROADCAST_TOPIC: &str = "all";
const STALL_TIMEOUT: Duration = ms(1_000);

fn run_client(kind: ClientKind, broker: &Broker, name: &str, random: &mut Random) {
    let connect = Connect::v5(name).keep_alive(2);
    match kind {
        ClientKind::Sender => {
            let mut client = connect.open(broker);
            for id in 1..=5 {
                let packet = encode_publish(&client, "from/sender", &vec![1; 1 + random.below(60_000) as usize], id);
                let mut rest = &packet[..];
                while !rest.is_empty() {
                    let (part, later) = rest.split_at(rest.len().min(3_000 + random.below(20_000) as usize));
                    client.send(part);
                    rest = later;
                    std::thread::sleep(ms(random.below(400)));
                }
                client.expect_ack(PUBACK, id);
            }
        }
        ClientKind::Reader => {
            let stream = Stream::tcp(broker.port());
            let stream = if random.below(2) == 0 { stream } else { stream.websocket() };
            stream.socket().set_recv_buffer_size(16 << 10).unwrap();
            let mut client = connect.manual().open_over(stream);
            client.subscribe(BROADCAST_TOPIC, 0);
            let started = Instant::now();
            let mut part = vec![0; 64 << 10];
            while started.elapsed() < secs(4) {
                let size = 8_000 + random.below(50_000) as usize;
                client.stream().read_exact(&mut part[..size]).expect("a reader stays");
                client.send(&[0xc0, 0]);
                std::thread::sleep(ms(random.below(400)));
            }
        }
        ClientKind::HalfCloser => {
            let mut client = connect.open(broker);
            let packets: Vec<u8> =
                (1..=50).flat_map(|id| encode_publish(&client, "from/half", &[b'h'; 2_000], id)).collect();
            client.send(&packets);
            client.stream().socket().shutdown(Shutdown::Write).unwrap();
            client.expect_closed();
        }
        ClientKind::Dripper => {
            let mut client = connect.open(broker);
            let packet = encode_publish(&client, "t", &[1; 1_000], 1);
            let started = Instant::now();
            let is_closed = packet.iter().any(|byte| {
                std::thread::sleep(ms(50 + random.below(50)));
                client.stream().write_all(&[*byte]).is_err() || client.read_packet(ms(1)) != Read::Timeout
            });
            assert!(is_closed && started.elapsed() < 5 * STALL_TIMEOUT, "{:?}", started.elapsed());
        }
        ClientKind::NonReader => {
            let mut client = connect.keep_alive(0).receive_buffer(16 << 10).open(broker);
            client.subscribe(BROADCAST_TOPIC, 0);
            broker.wait_log(&["disconnected", name, "the client stopped reading"]);
        }
    }
}

/// Runs clients of all kinds at once. The seed determines the mix and the pauses; set `NIGHTJAR_SEED` to repeat a run.
#[test]
fn only_stalled_clients_are_disconnected_in_a_random_mix() {
    let seed = std::env::var("NIGHTJAR_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(24);
    println!("seed {seed}");
    let mut random = Random(seed);
    let broker = Broker::with(&["limits.packet_timeout=1s", "limits.write_timeout=1s", "limits.outbox_high=64KiB"]);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("from/half", 1);
    let kinds =
        [ClientKind::Sender, ClientKind::Reader, ClientKind::HalfCloser, ClientKind::Dripper, ClientKind::NonReader];
    std::thread::scope(|scope| {
        let broker = &broker;
        let clients: Vec<_> = (0..20)
            .map(|number| {
                let kind = kinds[if number < kinds.len() { number } else { random.below(5) as usize }];
                let mut random = Random(random.next());
                (kind, scope.spawn(move || run_client(kind, broker, &format!("{kind:?}-{number}"), &mut random)))
            })
            .collect();
        // Publish as fast as the broker accepts. Slow readers may miss some of these messages.
        let mut fast = broker.v5("fast");
        while clients.iter().any(|(_, client)| !client.is_finished()) {
            for _ in 0..20 {
                fast.send_publish(Publish::new(BROADCAST_TOPIC, vec![2; 10_000]));
            }
            fast.ping();
        }
        let half = clients.iter().filter(|(kind, _)| matches!(kind, ClientKind::HalfCloser)).count();
        (0..half * 50).for_each(|_| assert_eq!(watcher.expect_publish().payload.len(), 2_000));
        watcher.expect_nothing();
    });
    wait_until("all are gone", secs(5), || broker.log().matches("disconnected").count() >= 20);
    let timeout_reasons = ["keep alive timeout", "timeout while receiving", "send buffer is full"];
    for line in broker.log().lines().filter(|line| timeout_reasons.iter().any(|reason| line.contains(reason))) {
        assert!(line.contains("Dripper"), "{line}");
    }
}
