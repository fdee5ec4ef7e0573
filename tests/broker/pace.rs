//! Clients of every pace: who does its part is never cut, however slowly, and no two wait for each other.

use crate::support::wire::PUBACK;
use crate::support::{
    Broker, Client, Connect, Packet, Publish, Random, Read, Stream, VERSIONS, Will, ms, secs, wait_until,
};
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::time::{Duration, Instant};

/// The bytes of a PUBLISH at QoS 1 with this packet identifier.
fn publish(client: &Client, topic: &str, payload: &[u8], id: u16) -> Vec<u8> {
    Publish::new(topic, payload).qos(1).id(id).encode(client.version())
}

#[test]
fn a_client_that_writes_back_what_it_reads_goes_on() {
    const COUNT: usize = 60;
    let broker = Broker::start();
    let connect = Connect::v5("echo").persistent().manual().receive_buffer(64 << 10);
    let mut echo = connect.open(&broker);
    echo.subscribe("in", 1);
    echo.disconnect();
    let mut publisher = broker.v5("p");
    (0..COUNT).for_each(|_| assert_eq!(publisher.publish("in", vec![7; 200_000], 1), 0));
    let mut echo = connect.open(&broker);
    echo.stream().socket().set_send_buffer_size(64 << 10).unwrap();
    for count in 0..COUNT {
        let message = echo.recv_where("a message", |packet| match packet {
            Packet::Publish(publish) => Some(publish.clone()),
            _ => None,
        });
        echo.ack(PUBACK, message.id);
        let back = publish(&echo, "out", &message.payload, u16::try_from(count + 1).unwrap());
        assert!(echo.try_send(&back), "the broker reads while the client does not");
    }
}

#[test]
fn a_slow_reader_that_pings_is_not_silent() {
    let broker = Broker::start();
    let mut slow = Connect::v5("slow").keep_alive(1).receive_buffer(32 << 10).open(&broker);
    slow.subscribe("image", 0);
    let mut publisher = broker.v5("p");
    publisher.publish("image", vec![1; 6_000_000], 1);
    let (begun, mut read, mut pinged) = (Instant::now(), 0, 0);
    let mut part = [0; 20_000];
    while read < 6_000_000 {
        let now = begun.elapsed().as_millis();
        if now >= pinged + 500 {
            pinged = now;
            slow.send(&[0xc0, 0]);
        }
        read += slow.stream().read(&mut part).expect("the connection stays");
        // 2 MB/s, as over a slow link.
        std::thread::sleep(ms(10));
    }
    assert!(begun.elapsed() > ms(2_500), "that was no slow reader");
}

#[test]
fn a_steady_upload_is_not_silent() {
    let broker = Broker::with(&["limits.packet_timeout=1s"]);
    for version in VERSIONS {
        let mut client = Connect::of(version, "up").keep_alive(1).open(&broker);
        let packet = publish(&client, "t", &[1; 100_000], 1);
        for part in packet.chunks(4_000) {
            client.send(part);
            std::thread::sleep(ms(100));
        }
        client.expect_ack(PUBACK, 1);
    }
}

#[test]
fn a_message_alone_makes_nobody_slow() {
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
fn what_was_sent_before_a_disconnect_counts_even_if_the_client_is_back_at_once() {
    const ROUNDS: usize = 20;
    let broker = Broker::start();
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("will", 1);
    for round in 0..ROUNDS {
        let mut client = Connect::v5("script").will(Will::new("will", "x").qos(1)).open(&broker);
        for _ in 0..20 {
            client.send_publish(Publish::new("data", vec![1; 100_000]));
        }
        client.send_publish(Publish::new(&format!("result/{round}"), "x").retain());
        client.disconnect();
    }
    // Once this one is in, all before it are over.
    broker.v5("script").ping();
    Connect::v5("last").will(Will::new("will", "last").qos(1)).open(&broker).rst();
    watcher.expect_payload("last");
    watcher.subscribe("result/#", 1);
    (0..ROUNDS).for_each(|_| drop(watcher.expect_payload("x")));
}

#[test]
fn a_client_that_is_slowed_down_gets_its_pingresp() {
    let broker = Broker::with(&["limits.publish_rate=10"]);
    for version in VERSIONS {
        let mut client = Connect::of(version, "p").keep_alive(1).open(&broker);
        for _ in 0..100 {
            client.send_publish(Publish::new("t", "x"));
        }
        let begun = Instant::now();
        for _ in 0..5 {
            client.ping();
            std::thread::sleep(ms(400));
        }
        assert!(begun.elapsed() < secs(5), "{:?}", begun.elapsed());
    }
}

#[test]
fn a_pause_of_the_broker_counts_against_nobody() {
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

/// What was read from a client while it was held back was sent before it left, however it leaves.
#[test]
fn what_a_slowed_down_client_has_sent_counts_when_it_leaves() {
    let broker = Broker::with(&["limits.publish_rate=5"]);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("#", 1);
    for (name, leaves) in [("fin", Client::fin as fn(Client)), ("rst", Client::rst), ("disconnect", Client::disconnect)]
    {
        let mut client = Connect::v5(name).will(Will::new("will", name).qos(1)).open(&broker);
        (1..=20).for_each(|id| client.send(&publish(&client, name, b"x", id)));
        // The last message was read when this is answered.
        client.ping();
        leaves(client);
        (1..=20).for_each(|_| drop(watcher.expect_payload("x")));
        if name != "disconnect" {
            watcher.expect_payload(name);
        }
    }
    watcher.expect_nothing();
}

/// What a client of the random test does, and whether it may stay.
#[derive(Clone, Copy, Debug)]
enum Pace {
    /// Sends messages in parts, with pauses.
    Sender,
    /// Reads in parts, with pauses.
    Reader,
    /// Sends all at once, closes its side, and reads on.
    HalfCloser,
    /// Sends a byte now and then.
    Dripper,
    /// Reads nothing.
    Deaf,
}

const TOPIC_OF_ALL: &str = "all";
const STALL_TIMEOUT: Duration = ms(1_000);

fn run(pace: Pace, broker: &Broker, name: &str, random: &mut Random) {
    let connect = Connect::v5(name).keep_alive(2);
    match pace {
        Pace::Sender => {
            let mut client = connect.open(broker);
            for id in 1..=5 {
                let packet = publish(&client, "from/sender", &vec![1; 1 + random.below(60_000) as usize], id);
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
        Pace::Reader => {
            let stream = Stream::tcp(broker.port());
            let stream = if random.below(2) == 0 { stream } else { stream.websocket() };
            stream.socket().set_recv_buffer_size(16 << 10).unwrap();
            let mut client = connect.manual().open_over(stream);
            client.subscribe(TOPIC_OF_ALL, 0);
            let begun = Instant::now();
            let mut part = vec![0; 64 << 10];
            while begun.elapsed() < secs(4) {
                let size = 8_000 + random.below(50_000) as usize;
                client.stream().read_exact(&mut part[..size]).expect("a reader stays");
                client.send(&[0xc0, 0]);
                std::thread::sleep(ms(random.below(400)));
            }
        }
        Pace::HalfCloser => {
            let mut client = connect.open(broker);
            let packets: Vec<u8> = (1..=50).flat_map(|id| publish(&client, "from/half", &[b'h'; 2_000], id)).collect();
            client.send(&packets);
            client.stream().socket().shutdown(Shutdown::Write).unwrap();
            client.expect_closed();
        }
        Pace::Dripper => {
            let mut client = connect.open(broker);
            let packet = publish(&client, "t", &[1; 1_000], 1);
            let begun = Instant::now();
            let is_cut = packet.iter().any(|byte| {
                std::thread::sleep(ms(50 + random.below(50)));
                client.stream().write_all(&[*byte]).is_err() || client.read_packet(ms(1)) != Read::Timeout
            });
            assert!(is_cut && begun.elapsed() < 5 * STALL_TIMEOUT, "{:?}", begun.elapsed());
        }
        Pace::Deaf => {
            let mut client = connect.keep_alive(0).receive_buffer(16 << 10).open(broker);
            client.subscribe(TOPIC_OF_ALL, 0);
            broker.wait_log(&["disconnected", name, "the client stopped reading"]);
        }
    }
}

/// Clients of all kinds at once, in an order and with pauses that the seed decides. `NIGHTJAR_SEED` repeats a run.
#[test]
fn clients_of_every_pace_are_judged_by_what_they_do() {
    let seed = std::env::var("NIGHTJAR_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(24);
    println!("seed {seed}");
    let mut random = Random(seed);
    let broker = Broker::with(&["limits.packet_timeout=1s", "limits.write_timeout=1s", "limits.outbox_high=64KiB"]);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("from/half", 1);
    let paces = [Pace::Sender, Pace::Reader, Pace::HalfCloser, Pace::Dripper, Pace::Deaf];
    std::thread::scope(|scope| {
        let broker = &broker;
        let clients: Vec<_> = (0..20)
            .map(|number| {
                let pace = paces[if number < paces.len() { number } else { random.below(5) as usize }];
                let mut random = Random(random.next());
                (pace, scope.spawn(move || run(pace, broker, &format!("{pace:?}-{number}"), &mut random)))
            })
            .collect();
        // Fast: as much as the broker takes, which its slow readers may miss.
        let mut fast = broker.v5("fast");
        while clients.iter().any(|(_, client)| !client.is_finished()) {
            for _ in 0..20 {
                fast.send_publish(Publish::new(TOPIC_OF_ALL, vec![2; 10_000]));
            }
            fast.ping();
        }
        let half = clients.iter().filter(|(pace, _)| matches!(pace, Pace::HalfCloser)).count();
        (0..half * 50).for_each(|_| assert_eq!(watcher.expect_publish().payload.len(), 2_000));
        watcher.expect_nothing();
    });
    wait_until("all are gone", secs(5), || broker.log().matches("disconnected").count() >= 20);
    let blamed = ["keep alive timeout", "timeout while receiving", "send buffer is full"];
    for line in broker.log().lines().filter(|line| blamed.iter().any(|reason| line.contains(reason))) {
        assert!(line.contains("Dripper"), "{line}");
    }
}
