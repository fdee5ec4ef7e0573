//! What clients can make the broker hold in memory, and how much of it.

use crate::support::burst::publish_all;
use crate::support::service::peak_mib;
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, V5, prop, secs, wait_until};
use std::io::Read as _;

/// Memory in MiB that the broker has more than `before`, in KiB.
fn growth(broker: &Broker, before: u64) -> u64 {
    broker.resident_kib().saturating_sub(before) >> 10
}

/// A quarter of the mark is 16 MiB; 300 packets of 64 KiB, begun and not ended, are more.
#[test]
fn unfinished_packets_have_a_limit_together() {
    let broker = Broker::with(&["limits.memory_high_watermark=64MiB"]);
    let mut honest = broker.v5("honest");
    let before = broker.resident_kib();
    let connect = Connect::v5("x").user("u", Some(&[b'p'; 65_000])).encode();
    let mut begun: Vec<Client> = (0..300).map(|_| broker.socket_for(V5)).collect();
    for client in &mut begun {
        client.try_send(&connect[..connect.len() - 10]);
    }
    begun.last_mut().unwrap().expect_closed();
    assert!(growth(&broker, before) < 40, "{} MiB", growth(&broker, before));
    // Who sends a whole packet is not concerned.
    broker.v5("new").ping();
    drop(begun);

    let publish = Publish::new("t", vec![1; 1 << 20]).encode(V5);
    let mut begun: Vec<Client> = (0..40).map(|number| broker.v5(&format!("c{number}"))).collect();
    for client in &mut begun {
        client.try_send(&publish[..publish.len() - 10]);
    }
    // Who has held its memory for longest makes room, also for one who brings more than any of them.
    begun[0].expect_cut(&[0x97]);
    assert!(growth(&broker, before) < 60, "{} MiB", growth(&broker, before));
    assert_eq!(honest.publish("t", vec![1; 3 << 20], 1), 0x10);
    drop(begun);
    let whole = Publish::new("t", vec![1; 1 << 20]).qos(1).id(1).encode(V5);
    wait_until("there is room again", secs(10), || {
        let mut client = broker.v5("again");
        client.try_send(&whole) && matches!(client.read_packet(secs(5)), Read::Packet(Packet::Ack { .. }))
    });
    honest.ping();
}

/// A firmware image for devices on slow links: it waits in their queues, and is retained.
#[test]
fn a_large_message_for_slow_readers_is_in_memory_once() {
    const DEVICES: usize = 12;
    const MEBIBYTES: usize = 8;
    let broker = Broker::with(&["store.checkpoint_interval=50ms", "store.shards=8"]);
    let device = |number: usize| Connect::v5(&format!("device-{number}")).persistent().receive_buffer(4096);
    for number in 0..DEVICES {
        let mut client = device(number).open(&broker);
        client.subscribe("queued", 1);
        client.disconnect();
    }
    let mut publisher = broker.v5("p");
    // Later messages have the first ones leave memory for the tables.
    let flush = |publisher: &mut Client| {
        for number in 0..20 {
            publisher.retain("flush", number.to_string(), 1);
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    };
    let image = |topic: &str| Publish::new(topic, vec![7; MEBIBYTES << 20]).qos(1);
    publisher.publish_as(image("queued"));
    publisher.publish_as(image("retained").retain());
    flush(&mut publisher);
    let before = broker.resident_kib();
    let mut clients: Vec<Client> = (0..DEVICES).map(|number| device(number).open(&broker)).collect();
    for client in &mut clients {
        client.stream().read_exact(&mut [0; 64]).expect("the message begins");
    }
    let most = 6 * MEBIBYTES as u64;
    assert!(growth(&broker, before) < most, "from queues: {} MiB", growth(&broker, before));
    drop(clients);
    let mut clients: Vec<Client> =
        (0..DEVICES).map(|number| Connect::v5(&format!("new-{number}")).receive_buffer(4096).open(&broker)).collect();
    for client in &mut clients {
        client.subscribe("retained", 0);
        client.stream().read_exact(&mut [0; 64]).expect("the message begins");
    }
    assert!(growth(&broker, before) < most, "retained: {} MiB", growth(&broker, before));
}

/// A client without a session that has subscribed with QoS 1, and reads nothing until the test does.
fn stalled(broker: &Broker, id: &str, filter: &str) -> Client {
    let mut client = Connect::v5(id).receive_buffer(4096).keep_alive(0).open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

/// A quarter of it is 32 MiB.
const MARK: &str = "limits.memory_high_watermark=128MiB";

/// Each of the queues is within its own limit. Those of one topic share their messages.
#[test]
fn transient_queues_have_a_limit_together() {
    const MESSAGES: usize = 800;
    let broker = Broker::with(&[MARK]);
    let before = peak_mib(&broker);
    let mut slow: Vec<Client> =
        (0..16).map(|number| stalled(&broker, &format!("slow-{number}"), &format!("t/{}", number % 4))).collect();
    let mut modest = Connect::v5("modest").receive_maximum(1).open(&broker);
    modest.subscribe("modest", 1);
    let mut publisher = broker.v5("p");
    publish_all(&mut publisher, (0..100).map(|number| Publish::new("modest", format!("{number:1000}"))));
    let message = |number: usize| Publish::new(&format!("t/{}", number % 4), format!("{:50000}", number / 4));
    assert_eq!(publish_all(&mut publisher, (0..4 * MESSAGES).map(message)), 0);
    assert!(peak_mib(&broker) - before < 80, "{} MiB for 160 MB", peak_mib(&broker) - before);

    // The largest have lost their oldest messages, and the modest one nothing.
    (0..100).for_each(|number| drop(modest.expect_payload(format!("{number:1000}"))));
    let mut received = vec![];
    while received.last() != Some(&(MESSAGES - 1)) {
        received.push(slow[0].expect_publish().text().trim().parse().unwrap());
    }
    assert!(received.is_sorted() && (50..MESSAGES / 2).contains(&received.len()), "{received:?}");
}

/// Nothing of an outbox can be dropped, and by `refuse` nothing of a queue.
#[test]
fn who_cannot_give_memory_up_is_disconnected() {
    for (policy, messages, bytes) in [("refuse", 60, 50_000), ("drop_oldest", 1, 6 << 20)] {
        let broker = Broker::with(&[MARK, &format!("session.queue_overflow={policy}"), "session.max_inflight=1"]);
        let before = peak_mib(&broker);
        let _slow: Vec<Client> =
            (0..30).map(|number| stalled(&broker, &format!("slow-{number}"), &format!("t/{number}"))).collect();
        let message = |number: usize| Publish::new(&format!("t/{}", number % 30), vec![7; bytes]);
        assert_eq!(publish_all(&mut broker.v5("p"), (0..30 * messages).map(message)), 0);
        broker.wait_log(&["disconnected", "slow-", "limits.memory_high_watermark"]);
        assert!(peak_mib(&broker) - before < 85, "{policy}: {} MiB", peak_mib(&broker) - before);
        assert!(broker.log().matches("buffer memory is exhausted").count() < 30, "{policy}: some may stay");
        broker.v5("new").ping();
    }
}

#[test]
fn slow_readers_share_properties_and_smaller_messages_too() {
    let broker = Broker::with(&[MARK, "session.max_inflight=10000"]);
    let mut slow: Vec<Client> = (0..60).map(|number| stalled(&broker, &format!("slow-{number}"), "t")).collect();
    let before = peak_mib(&broker);
    let properties: Vec<_> = (0..60).map(|number| prop::user(&format!("key-{number}"), &"v".repeat(60_000))).collect();
    let mut publisher = broker.v5("p");
    publisher.publish_as(Publish { props: properties.clone(), ..Publish::new("t", "wide").qos(1) });
    publish_all(&mut publisher, (0..200).map(|number| Publish::new("t", format!("{number:7000}"))));
    assert!(peak_mib(&broker) - before < 45, "{} MiB", peak_mib(&broker) - before);
    assert!(slow[59].expect_payload("wide").props == properties);
    (0..200).for_each(|number| drop(slow[59].expect_payload(format!("{number:7000}"))));
    assert!(!broker.log().contains("buffer memory is exhausted"), "nobody had to go");
}

#[test]
fn of_uploads_that_are_too_many_together_one_arrives() {
    let broker = Broker::with(&["limits.memory_high_watermark=128MiB"]);
    let picture = Publish::new("t", vec![7; 8 << 20]).qos(1).id(1).encode(5);
    let mut cameras: Vec<Client> = (0..20).map(|number| broker.v5(&format!("camera-{number}"))).collect();
    for part in picture.chunks(256 << 10) {
        cameras.retain_mut(|camera| camera.try_send(part));
    }
    let is_answered = |camera: &mut Client| {
        matches!(
            camera.read_packet(crate::support::secs(10)),
            crate::support::Read::Packet(crate::support::Packet::Ack { .. })
        )
    };
    assert!(cameras.len() < 20 && cameras.iter_mut().any(is_answered));
}
