//! A broker with a memory limit that the kernel enforces. It must be able to restart, under the same limit, with all
//! the data that it has accepted.

use crate::incompressible_bytes;
use crate::support::burst::{offline_subscriber, offline_subscribers, publish_all};
use crate::support::cluster::Cluster;
use crate::support::service::{MemoryLimit, peak_mib};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, Will, prop, secs, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Instant;

const MEMORY_LIMIT_MIB: u64 = 160;
const BROKER_SETTINGS: &[&str] = &["store.shards=1", "store.segment_size=64MiB"];

#[test]
fn a_queue_larger_than_memory_is_recovered() {
    const MESSAGE_COUNT: usize = 20_000;
    let limit = MemoryLimit::new("queue", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(BROKER_SETTINGS);
    let reader = offline_subscriber(&broker, "reader", "t");
    let message = |number: usize| Publish::new("t", incompressible_bytes(number as u64, 9_000));
    assert_eq!(publish_all(&mut broker.v5("p"), (0..MESSAGE_COUNT).map(message)), 0);
    let running = peak_mib(&broker);
    broker.crash();
    let started = peak_mib(&broker);
    let mut client = reader.open(&broker);
    (0..MESSAGE_COUNT).for_each(|number| assert!(client.expect_publish().payload == message(number).payload));
    println!("a queue of 180 MB: {running} MiB to fill it, {started} to start, {} to read it", peak_mib(&broker));
    assert!(started < MEMORY_LIMIT_MIB * 4 / 5, "a start is above the high watermark: {started} MiB");
}

#[test]
fn a_cluster_node_replays_its_log_without_reading_all_of_it_into_memory() {
    const LOG_MIB: u64 = 150;
    let mut cluster = Cluster::start_with_settings(1, &["store.shards=1"]);
    // Each value replaces the last one, so the log grows without a checkpoint.
    let value = |number: u64| Publish::new("t", vec![number as u8; 1 << 20]).retain();
    assert_eq!(publish_all(&mut cluster[0].v5("p"), (0..LOG_MIB).map(value)), 0);
    cluster.kill(0);
    cluster.start_again(0);
    let mut reader = cluster[0].v5("reader");
    reader.subscribe("t", 0);
    assert!(reader.expect_publish().payload == value(LOG_MIB - 1).payload);
    assert!(peak_mib(&cluster[0]) < LOG_MIB, "{} MiB for the start", peak_mib(&cluster[0]));
}

#[test]
fn retained_topics_up_to_the_limit_are_recovered_and_can_be_deleted() {
    let limit = MemoryLimit::new("retained", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(BROKER_SETTINGS);
    let topics = |first: usize, count: usize, payload: &'static [u8]| {
        (first..first + count).map(move |number| Publish::new(&format!("t/{number}"), payload).retain())
    };
    let fill = |client: &mut Client| {
        let is_refused = |first: &usize| publish_all(client, topics(*first, 500, &[7; 900])) > 0;
        (0..500_000).step_by(500).find(is_refused).expect("memory is limited") + 500
    };
    let count = fill(&mut broker.v5("p"));
    assert!(count > 10_000, "only {count} topics");
    broker.crash();
    println!("{count} retained topics: {} MiB to start", peak_mib(&broker));

    // A client can still connect to delete topics. The freed memory is reusable, although the process has not shrunk.
    let mut client = broker.v5("p");
    let count = count.max(fill(&mut client));
    assert_eq!(publish_all(&mut broker.v5("cleaner"), topics(0, count, &[])), 0);
    wait_until("new topics are accepted again", secs(30), || client.retain("new", "x", 1) == 0);
    assert_eq!(broker.v5("new").subscribe("new", 0), 0);
}

/// Models a firmware image. The journal holds one copy for each device, and recovery reads them all.
#[test]
fn a_retained_message_in_many_queues_is_recovered() {
    const DEVICE_COUNT: usize = 40;
    const IMAGE_BYTES: usize = 5 << 20;
    let limit = MemoryLimit::new("image", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(BROKER_SETTINGS);
    broker.v5("p").retain("image", vec![7; IMAGE_BYTES], 1);
    let device = |number: usize| Connect::v5(&format!("device-{number}")).persistent().manual();
    let mut devices: Vec<Client> = (0..DEVICE_COUNT).map(|number| device(number).open(&broker)).collect();
    for client in &mut devices {
        client.send_subscribe(&[("image", 1)], &[]);
    }
    for client in &mut devices {
        client.recv();
        assert_eq!(client.expect_publish().payload.len(), IMAGE_BYTES);
    }
    broker.crash();
    for number in 0..DEVICE_COUNT {
        assert!(device(number).open(&broker).expect_publish().payload == [7; IMAGE_BYTES]);
    }
    broker.terminate();
    let tables = broker.data().join("sled/db").metadata().unwrap().len();
    assert!(tables < (DEVICE_COUNT * IMAGE_BYTES / 4) as u64, "the tables have {} MiB", tables >> 20);
}

#[test]
fn the_readers_of_a_stream_share_a_large_message() {
    const IMAGE_BYTES: usize = 2 << 20;
    let limit = MemoryLimit::new("readers", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(&[BROKER_SETTINGS, &[r#"streams.images.topics=["image"]"#]].concat());
    broker.v5("p").publish("image", vec![7; IMAGE_BYTES], 1);
    broker.restart();
    let mut readers: Vec<Client> = (0..200)
        .map(|number| Connect::v5(&format!("device-{number}")).manual())
        .enumerate()
        .map(|(number, connect)| if number % 2 == 0 { connect.persistent() } else { connect }.open(&broker))
        .collect();
    for reader in &mut readers {
        reader.send_subscribe(&[("$history/images/#", 1)], &[]);
    }
    for reader in &mut readers {
        reader.recv();
        assert_eq!(reader.expect_publish().payload.len(), IMAGE_BYTES);
    }
    broker.crash();
    broker.v5("new").ping();
}

/// Asserts that the final checkpoint of a clean stop, and the next start, both fit in the memory limit.
fn assert_survives_restart(mut broker: Broker) {
    assert!(broker.stop().success(), "it was killed");
    broker.start_again();
    broker.v5("new").ping();
}

#[test]
fn a_burst_to_many_sessions_stays_within_the_memory_limit() {
    let limit = MemoryLimit::new("broadcast", MEMORY_LIMIT_MIB);
    let broker = limit.start(BROKER_SETTINGS);
    offline_subscribers(&broker, 3_000, |_| "all".to_owned());
    for (count, bytes) in [(60, 950), (500, 10)] {
        assert_eq!(publish_all(&mut broker.v5("p"), (0..count).map(|_| Publish::new("all", vec![7; bytes]))), 0);
    }
    assert_survives_restart(broker);
}

#[test]
fn a_queue_larger_than_memory_can_be_deleted() {
    let limit = MemoryLimit::new("ended", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(BROKER_SETTINGS);
    let long = offline_subscriber(&broker, "long", "t/#");
    offline_subscriber(&broker, "other", "t/both");
    let payload = incompressible_bytes(1, 9_000);
    let pair = |_| [Publish::new("t/own", &payload), Publish::new("t/both", &payload[..1_100])];
    assert_eq!(publish_all(&mut broker.v5("p"), (0..18_000).flat_map(pair)), 0);
    broker.restart();
    long.clean(true).expiry(0).open(&broker).disconnect();
    assert_survives_restart(broker);
}

#[test]
fn growing_retained_values_are_refused_before_memory_runs_out() {
    let limit = MemoryLimit::new("growing", MEMORY_LIMIT_MIB);
    let broker = limit.start(BROKER_SETTINGS);
    let fill = |bytes: usize| {
        let value = |number| Publish::new(&format!("t/{number}"), vec![7; bytes]).retain();
        publish_all(&mut broker.v5("p"), (0..70_000).map(value))
    };
    // The topics alone stay well below the watermark, but the larger values need another 63 MB.
    assert_eq!(fill(2), 0);
    assert!(fill(900) > 0);
    assert_eq!(broker.v5("p").retain("t/69999", "1234", 1), 0, "a value of about the same size");
    assert_survives_restart(broker);
}

#[test]
fn filters_wills_and_aliases_are_refused_before_memory_runs_out() {
    let long = |number: usize| format!("{number}/{}", "x".repeat(30_000));
    let filters = |broker: &Broker| {
        let mut client = Connect::v5("filters").persistent().open(broker);
        (0..10_000).any(|number| client.subscribe(&long(number), 1) == 0x97)
    };
    let wills = |broker: &Broker| {
        let connect =
            |number| Connect::v5(&format!("{number}")).persistent().will(Will::new("w", long(number)).delay(300));
        (0..10_000).any(|number| connect(number).open_any(broker).1 == Connect::CLOSED)
    };
    let aliases = |broker: &Broker| {
        let mut clients = Vec::new();
        (0..200).any(|number| {
            let mut client = broker.v5(&format!("{number}"));
            let is_refused = (1..=64).any(|alias| {
                client.send_publish(Publish::new(&long(alias.into()), "").qos(1).prop(prop::topic_alias(alias)));
                matches!(client.recv(), Packet::Disconnect { code: 0x97, .. })
            });
            clients.push(client);
            is_refused
        })
    };
    for is_refused in [&filters as &dyn Fn(&Broker) -> bool, &wills, &aliases] {
        let limit = MemoryLimit::new("lasting", MEMORY_LIMIT_MIB);
        let broker = limit.start(BROKER_SETTINGS);
        assert!(is_refused(&broker));
        assert_survives_restart(broker);
    }
}

#[test]
fn large_messages_leave_room_for_their_reader() {
    let limit = MemoryLimit::new("large", MEMORY_LIMIT_MIB);
    let broker = limit.start(BROKER_SETTINGS);
    let reader = offline_subscriber(&broker, "reader", "t");
    assert_eq!(publish_all(&mut broker.v5("p"), (0..250).map(|_| Publish::new("t", vec![7; 1_000_000]))), 0);
    wait_until("the reader is accepted", secs(20), || reader.open_any(&broker).1 == 0);
    assert_survives_restart(broker);
}

#[test]
fn a_full_memory_store_refuses_messages_and_new_sessions_but_resumes_existing_ones() {
    let limit = MemoryLimit::new("in-memory", MEMORY_LIMIT_MIB);
    let broker = limit.start(&["store.durability=memory"]);
    let reader = offline_subscriber(&broker, "reader", "t");
    let mut publisher = broker.v5("p");
    let payload = incompressible_bytes(1, 50_000);
    assert!((0..5_000).any(|_| publisher.publish("t", &payload, 1) == 0x97));
    assert_eq!(Connect::v5("new").persistent().open_any(&broker).1, Connect::CLOSED);
    assert_eq!(reader.open(&broker).expect_publish().payload.len(), 50_000);
}

#[test]
fn a_memory_store_limits_retained_values_and_queued_qos_0_at_the_watermark() {
    let limit = MemoryLimit::new("no-disk", MEMORY_LIMIT_MIB);
    let broker = limit.start(&["store.durability=memory", "session.queue_qos0=true"]);
    offline_subscriber(&broker, "reader", "t");
    let mut publisher = broker.v5("p");
    (0..400).for_each(|number| assert_eq!(publisher.retain(&format!("value/{number}"), "1", 1), 0));
    let payload = incompressible_bytes(1, 50_000);
    for _ in 0..5_000 {
        publisher.send_publish(Publish::new("t", &payload));
    }
    assert!((0..400).any(|number| publisher.retain(&format!("value/{number}"), vec![7; 500_000], 1) == 0x97));
    assert_eq!(publisher.retain("value/0", "2", 1), 0);
}

/// In the database, each session's new entry is adjacent to its large entries.
#[test]
fn a_small_message_for_sessions_with_long_queues_needs_little_memory() {
    const SESSION_COUNT: usize = 1_500;
    let limit = MemoryLimit::new("beside", MEMORY_LIMIT_MIB);
    let mut broker = limit.start(BROKER_SETTINGS);
    for number in 0..SESSION_COUNT {
        let mut client = Connect::v5(&format!("device-{number}")).persistent().open(&broker);
        client.subscribe_many(&[(&format!("to/{number}"), 1), ("all", 1)], &[]);
        client.disconnect();
    }
    let own = (0..24 * SESSION_COUNT).map(|number| Publish::new(&format!("to/{}", number / 24), [7; 5_500]));
    assert_eq!(publish_all(&mut broker.v5("p"), own), 0);
    broker.restart();
    assert_eq!(broker.v5("p").publish("all", "on", 1), 0);
    assert_survives_restart(broker);
}

/// A checkpoint needs as much memory as this test allows, so none may run during the measurement.
#[test]
fn mass_expiry_needs_no_extra_memory() {
    const EXPIRY_SECONDS: u32 = 30;
    let limit = MemoryLimit::new("expiring", 1024);
    let broker = limit.start(&["store.shards=1", "store.checkpoint_interval=1h", "sys.interval=1s"]);
    // Without lasting data, expiry would leave mostly dead space, which triggers a checkpoint and a compaction.
    offline_subscriber(&broker, "lasting", "lasting");
    assert_eq!(publish_all(&mut broker.v5("p"), (0..150).map(|_| Publish::new("lasting", vec![7; 1_000_000]))), 0);
    offline_subscribers(&broker, 250, |_| "all".to_owned());
    let message = |_| Publish::new("all", "on").prop(prop::message_expiry(EXPIRY_SECONDS));
    assert_eq!(publish_all(&mut broker.v5("p"), (0..5_000).map(message)), 0);
    let all_expired_at = Instant::now() + secs(u64::from(EXPIRY_SECONDS) + 1);
    // Even an idle broker may have changes left, which its next periodic checkpoint would write.
    broker.checkpoint();
    // Pause the broker until all messages have expired, however long it took to publish them.
    let signal = |signal| kill_process(Pid::from_raw(broker.pid() as i32).unwrap(), signal).unwrap();
    signal(Signal::STOP);
    std::thread::sleep(all_expired_at.saturating_duration_since(Instant::now()));
    // Reset the peak to the current size, because the peak of a checkpoint could hide that of expiry. See proc(5).
    std::fs::write(format!("/proc/{}/clear_refs", broker.pid()), "5").unwrap();
    let filled = peak_mib(&broker);
    signal(Signal::CONT);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("$SYS/broker/publish/messages/dropped", 0);
    wait_until(
        "all have expired",
        secs(120),
        || matches!(watcher.read_packet(secs(1)), Read::Packet(Packet::Publish(count)) if count.text() == "1250000"),
    );
    println!("{filled} MiB before they expire, {} after", peak_mib(&broker));
    assert!(peak_mib(&broker) < filled + 12, "{filled} MiB, then {}", peak_mib(&broker));
}
