//! Limits on the memory that clients can make the broker hold.

use crate::support::bounds::assert_memory_growth;
use crate::support::burst::publish_all;
use crate::support::service::peak_kib;
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, V5, WAIT_TIMEOUT, Will, prop, secs, wait_until};
use std::io::Read as _;

/// Gives client buffers a budget of 32 MiB, a quarter of the watermark. The watermark cannot be much lower, because up
/// to 65 MiB of a debug build's code are resident, depending on the state of the page cache.
const HIGH_WATERMARK_SETTING: &str = "limits.memory_high_watermark=128MiB";

/// Starts a broker in which glibc unmaps each large buffer when it is freed. Otherwise, the resident memory also
/// depends on which threads have allocated the freed buffers.
fn start_with_unmapped_buffers(settings: &[&str]) -> Broker {
    let mut broker = Broker::prepare(settings);
    broker.add_variable("MALLOC_MMAP_THRESHOLD_", "131072");
    broker.start_again();
    broker
}

/// Connects a client. After memory was above the watermark, the broker refuses connections until it measures again.
fn connect_when_accepted(broker: &Broker) -> Client {
    let mut client = None;
    wait_until("a client can connect", secs(10), || {
        client = Connect::v5("new").try_open(broker.port(), secs(5));
        client.is_some()
    });
    client.expect("the condition held")
}

/// Sends `bytes`, and waits until the kernel's queues at both ends of the connection are empty.
fn send_until_read(client: &mut Client, bytes: &[u8]) {
    client.send(bytes);
    let socket = client.writer();
    let ports = [socket.local_addr(), socket.peer_addr()].map(|address| format!(":{:04X}", address.unwrap().port()));
    wait_until("the broker has read everything", WAIT_TIMEOUT, || {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let is_drained = |local: &str, remote: &str| {
            let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            rows.any(|row| row[1].ends_with(local) && row[2].ends_with(remote) && row[4] == "00000000:00000000")
        };
        is_drained(&ports[0], &ports[1]) && is_drained(&ports[1], &ports[0])
    });
}

/// Incomplete CONNECT packets have a budget of 8 MiB, and other incomplete packets one of 32 MiB.
#[test]
fn incomplete_packets_share_a_memory_limit() {
    let broker = start_with_unmapped_buffers(&[HIGH_WATERMARK_SETTING]);
    let mut honest = broker.v5("honest");
    let before = broker.resident_kib();
    let connect = Connect::v5("x").user("u", Some(&[b'p'; 65_000])).encode();
    let mut partial: Vec<Client> = (0..300).map(|_| broker.socket_for(V5)).collect();
    for client in &mut partial {
        client.try_send(&connect[..connect.len() - 10]);
    }
    partial.last_mut().unwrap().expect_closed();
    assert_memory_growth(before, broker.resident_kib(), 40);
    // A client that sends a complete packet is not affected.
    broker.v5("new").ping();
    drop(partial);

    let publish = Publish::new("t", vec![1; 1 << 20]).encode(V5);
    let mut partial: Vec<Client> = (0..80).map(|number| broker.v5(&format!("c{number}"))).collect();
    // The broker spares the largest packet that is still growing, so the oldest packet must not be the largest.
    send_until_read(&mut partial[0], &publish[..publish.len() - 10]);
    send_until_read(&mut partial[1], &publish[..publish.len() - 5]);
    for client in &mut partial[2..] {
        client.try_send(&publish[..publish.len() - 10]);
    }
    // The client that has held its memory longest is disconnected first, even to make room for a larger packet.
    partial[0].expect_closed_by_broker(&[0x97]);
    wait_until("the clients that exceed the budget are disconnected", WAIT_TIMEOUT, || {
        broker.log().matches("buffer memory is exhausted").count() >= 80 - 32
    });
    assert_memory_growth(before, broker.resident_kib(), 60);
    assert_eq!(honest.publish("t", vec![1; 3 << 20], 1), 0x10);
    drop(partial);
    let whole = Publish::new("t", vec![1; 1 << 20]).qos(1).id(1).encode(V5);
    wait_until("there is room again", secs(10), || {
        // The broker refuses connections while it is above its memory watermark.
        let Some(mut client) = Connect::v5("again").try_open(broker.port(), secs(5)) else { return false };
        client.try_send(&whole) && matches!(client.read_packet(secs(5)), Read::Packet(Packet::Ack { .. }))
    });
    honest.ping();
}

/// glibc keeps freed blocks that lie between blocks in use. They must not keep clients out, however far they take the
/// broker above its watermark.
#[test]
fn connections_are_accepted_again_when_memory_has_been_freed() {
    const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
    let broker = Broker::configured(LISTENER_CONFIG, &[]);
    let before = broker.resident_kib();
    let text = "v".repeat(60_000);
    let will = || Will::new("t", &text).prop(prop::user("key", &text));
    let connect_pair = |number: usize| {
        (Connect::v5(&format!("large-{number}")).will(will()).open(&broker), broker.v5(&format!("small-{number}")))
    };
    let (large, _small): (Vec<Client>, Vec<Client>) = (0..240).map(connect_pair).unzip();
    let watermark = before.midpoint(broker.resident_kib());
    broker.configure(&format!("{LISTENER_CONFIG}[limits]\nmemory_high_watermark = \"{watermark}KiB\"\n"));
    broker.reload();
    broker.wait_log(&["memory is above limits.memory_high_watermark"]);
    drop(large);
    connect_when_accepted(&broker).ping();
}

/// Models a firmware image for devices on slow links, both queued for their sessions and retained.
#[test]
fn slow_readers_share_one_copy_of_a_large_message() {
    const DEVICE_COUNT: usize = 12;
    const IMAGE_MIB: usize = 15;
    let broker = start_with_unmapped_buffers(&["store.shards=8", "store.sled_cache=1MiB"]);
    let device = |number: usize| Connect::v5(&format!("device-{number}")).persistent().receive_buffer(4096);
    for number in 0..DEVICE_COUNT {
        let mut client = device(number).open(&broker);
        client.subscribe("queued", 1);
        client.disconnect();
    }
    let mut publisher = broker.v5("p");
    let image = |topic: &str| Publish::new(topic, vec![7; IMAGE_MIB << 20]).qos(1);
    publisher.publish_as(image("queued"));
    publisher.publish_as(image("retained").retain());
    // The checkpoint moves the images from memory to the database.
    broker.checkpoint();
    let before = broker.resident_kib();
    let mut clients: Vec<Client> = (0..DEVICE_COUNT).map(|number| device(number).open(&broker)).collect();
    for client in &mut clients {
        client.stream().read_exact(&mut [0; 64]).expect("the message begins");
    }
    // The limit has room for sled, which caches at least one page in each of its 256 partitions.
    let limit_mib = 6 * IMAGE_MIB as u64;
    assert_memory_growth(before, broker.resident_kib(), limit_mib);
    drop(clients);
    let mut clients: Vec<Client> = (0..DEVICE_COUNT)
        .map(|number| Connect::v5(&format!("new-{number}")).receive_buffer(4096).open(&broker))
        .collect();
    for client in &mut clients {
        client.subscribe("retained", 0);
        client.stream().read_exact(&mut [0; 64]).expect("the message begins");
    }
    assert_memory_growth(before, broker.resident_kib(), limit_mib);
}

/// Connects a transient client that subscribes at QoS 1 and then stops reading.
fn connect_stalled_subscriber(broker: &Broker, id: &str, filter: &str) -> Client {
    let mut client = Connect::v5(id).receive_buffer(4096).keep_alive(0).open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

/// Each queue stays within its own limit. Queues for the same topic share their messages.
#[test]
fn transient_queues_share_a_memory_limit() {
    const MESSAGE_COUNT: usize = 800;
    let broker = Broker::with(&[HIGH_WATERMARK_SETTING]);
    let before = peak_kib(&broker);
    let mut slow: Vec<Client> = (0..16)
        .map(|number| connect_stalled_subscriber(&broker, &format!("slow-{number}"), &format!("t/{}", number % 4)))
        .collect();
    let mut modest = Connect::v5("modest").receive_maximum(1).open(&broker);
    modest.subscribe("modest", 1);
    let mut publisher = broker.v5("p");
    publish_all(&mut publisher, (0..100).map(|number| Publish::new("modest", format!("{number:1000}"))));
    let message = |number: usize| Publish::new(&format!("t/{}", number % 4), format!("{:50000}", number / 4));
    assert_eq!(publish_all(&mut publisher, (0..4 * MESSAGE_COUNT).map(message)), 0);
    assert_memory_growth(before, peak_kib(&broker), 80);

    // The largest queues have lost their oldest messages, and the small queue has lost nothing.
    (0..100).for_each(|number| drop(modest.expect_payload(format!("{number:1000}"))));
    let mut received = vec![];
    while received.last() != Some(&(MESSAGE_COUNT - 1)) {
        received.push(slow[0].expect_publish().text().trim().parse().unwrap());
    }
    assert!(received.is_sorted() && (50..MESSAGE_COUNT / 2).contains(&received.len()), "{received:?}");
}

/// The broker cannot drop messages from an outbox, or from a queue with the `refuse` policy.
#[test]
fn clients_are_disconnected_when_their_messages_cannot_be_dropped() {
    for (policy, messages, bytes) in [("refuse", 60, 50_000), ("drop_oldest", 1, 6 << 20)] {
        let broker = start_with_unmapped_buffers(&[
            HIGH_WATERMARK_SETTING,
            &format!("session.queue_overflow={policy}"),
            "session.max_inflight=1",
        ]);
        let before = peak_kib(&broker);
        let _slow: Vec<Client> = (0..30)
            .map(|number| connect_stalled_subscriber(&broker, &format!("slow-{number}"), &format!("t/{number}")))
            .collect();
        // Another thread enforces the budget. Waiting for each PUBACK keeps the publisher from running far ahead of it.
        let mut publisher = broker.v5("p");
        for number in 0..30 * messages {
            assert!(publisher.publish(&format!("t/{}", number % 30), vec![7; bytes], 1) < 0x80);
        }
        broker.wait_log(&["disconnected", "slow-", "limits.memory_high_watermark"]);
        assert_memory_growth(before, peak_kib(&broker), 85);
        assert!(broker.log().matches("buffer memory is exhausted").count() < 30, "{policy}: some may stay");
        connect_when_accepted(&broker).ping();
    }
}

#[test]
fn slow_readers_share_properties_and_smaller_messages_too() {
    let broker = Broker::with(&[HIGH_WATERMARK_SETTING, "session.max_inflight=10000"]);
    let mut slow: Vec<Client> =
        (0..60).map(|number| connect_stalled_subscriber(&broker, &format!("slow-{number}"), "t")).collect();
    let before = peak_kib(&broker);
    let properties: Vec<_> = (0..60).map(|number| prop::user(&format!("key-{number}"), &"v".repeat(60_000))).collect();
    let mut publisher = broker.v5("p");
    publisher.publish_as(Publish { props: properties.clone(), ..Publish::new("t", "wide").qos(1) });
    publish_all(&mut publisher, (0..200).map(|number| Publish::new("t", format!("{number:7000}"))));
    assert_memory_growth(before, peak_kib(&broker), 45);
    assert!(slow[59].expect_payload("wide").props == properties);
    (0..200).for_each(|number| drop(slow[59].expect_payload(format!("{number:7000}"))));
    assert!(!broker.log().contains("buffer memory is exhausted"), "no client was disconnected");
}

#[test]
fn one_of_many_concurrent_uploads_completes_when_memory_is_short() {
    let broker = Broker::with(&[HIGH_WATERMARK_SETTING]);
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
