//! A backlog fills the disks, is delivered, and fills them again, beside a stream and a publisher that never stops. No
//! command is needed, and every acknowledged message arrives.

use crate::support::burst::{offline_subscriber, publish_all};
use crate::support::cluster::Cluster;
use crate::support::{Broker, Client, Connect, Disk, Packet, Publish, Read, missing, ms, secs, wait_until};
use crate::{incompressible_bytes, number_from_env};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = secs(180);
const MESSAGE_BYTES: usize = 50_000;
const MESSAGES_IN_FLIGHT: u64 = 10;
const BLOCKED_ALERT: &str = "reserved for delivering stored messages";

/// The size of the smallest disk in MiB.
fn disk_mib() -> u64 {
    number_from_env("NIGHTJAR_REFILL_MIB").unwrap_or(128)
}

fn stream_mib() -> u64 {
    number_from_env("NIGHTJAR_REFILL_STREAM_MIB").unwrap_or(disk_mib() / 8)
}

/// The backlog that must fit above the floor. An empty database has 32 MiB, and sled needs up to three times the size of
/// its rows.
fn min_backlog_mib() -> u64 {
    ((disk_mib() - (disk_mib() / 3).min(256) - 32) / 3).saturating_sub(stream_mib())
}

fn settings() -> [String; 3] {
    let max_bytes = format!("streams.plant.max_bytes={}MiB", stream_mib());
    [r#"streams.plant.topics=["plant/#"]"#.to_owned(), max_bytes, "session.queue_bytes=unlimited".to_owned()]
}

fn mount(broker: &Broker, mebibytes: u64) -> Disk {
    let disk = match number_from_env("NIGHTJAR_REFILL_EXT4") {
        Some(_) => Disk::ext4(&broker.data(), broker.scratch().join("image"), mebibytes, "data=ordered"),
        None => Disk::tmpfs(&broker.data(), mebibytes),
    };
    disk.unwrap_or_else(|reason| missing(&reason))
}

#[test]
fn a_small_disk_is_filled_and_drained_repeatedly() {
    let mut broker = Broker::prepare(&settings().each_ref().map(String::as_str));
    let _disk = mount(&broker, disk_mib());
    broker.start_again();
    fill_and_drain(&[&broker]);
    broker.kill();
}

#[test]
fn three_unequal_disks_are_filled_and_drained_repeatedly() {
    let cluster = Cluster::prepare_with_settings(3, &settings().each_ref().map(String::as_str));
    let _disks = [(0, 4), (1, 2), (2, 1)].map(|(node, factor)| mount(&cluster[node], factor * disk_mib()));
    let mut cluster = cluster.start_all();
    cluster.wait_for_voters();
    fill_and_drain(&[&cluster[0], &cluster[1], &cluster[2]]);
    (0..3).for_each(|node| cluster.kill(node));
}

/// The leader's last checkpoint, and so its first snapshot, still has the backlog.
#[test]
fn a_node_that_had_no_room_for_a_snapshot_gets_a_smaller_one_after_the_delivery() {
    let settings = ["session.queue_bytes=unlimited", "store.journal_budget=32MiB", "store.segment_size=4MiB"];
    let mut cluster = Cluster::start_with_settings(3, &settings);
    cluster.wait_for_voters();
    let (consumer, count) = (offline_subscriber(&cluster[0], "consumer", "plant/#"), 1_800);
    let messages = (0..count).map(|number| Publish::new("plant/a", payload(number)));
    assert_eq!(publish_all(&mut Connect::v5("publisher").open(&cluster[0]), messages), 0);
    cluster.kill(2);
    std::fs::remove_dir_all(cluster[2].data()).unwrap();
    let _disk = mount(&cluster[2], 96);
    wait_until("the node is replaced", TIMEOUT, || {
        cluster.ctl_output(0, &["cluster", "replace", "n3"]).status.success()
    });
    cluster.launch(2);
    wait_until("the snapshot is refused", TIMEOUT, || cluster[2].log().contains("cannot store a snapshot"));

    let mut received = BTreeSet::new();
    receive_until(&consumer, &[&cluster[0]], &mut None, &mut received, |received| received.len() == count as usize);
    wait_until("the node serves", secs(90), || stores_message(&cluster[2]));
    (0..3).for_each(|node| cluster.kill(node));
}

/// The publisher's node learns of the full disk only from the next heartbeat.
#[test]
fn a_consumer_is_admitted_after_another_program_has_filled_a_disk_that_the_majority_needs() {
    let cluster = Cluster::prepare_with_settings(3, &["session.queue_bytes=unlimited"]);
    let disks = [0, 1].map(|node| mount(&cluster[node], [1024, 256][node]));
    let mut cluster = cluster.start_all();
    cluster.wait_for_voters();
    cluster.terminate(2);
    let consumer = offline_subscriber(&cluster[0], "consumer", "plant/#");
    let (progress, port) = (Progress::default(), cluster[0].port());
    let acknowledged = || progress.acknowledged.load(Ordering::SeqCst);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&progress);
        scope.spawn(|| publish_forever(port, &progress));
        wait_until("there is a backlog", TIMEOUT, || acknowledged() > 1_000);
        disks[1].fill();
        wait_until_blocked(&cluster[0], acknowledged);
    });
    let count = acknowledged();
    receive_until(&consumer, &[&cluster[0]], &mut None, &mut BTreeSet::new(), |received| {
        received.range(..count).count() as u64 == count
    });
    (0..2).for_each(|node| cluster.kill(node));
}

fn payload(number: u64) -> Vec<u8> {
    [&number.to_le_bytes()[..], &incompressible_bytes(number << 20, MESSAGE_BYTES)].concat()
}

/// The state of the publisher.
#[derive(Default)]
struct Progress {
    /// All messages with lower numbers are acknowledged.
    acknowledged: AtomicU64,
    /// Whether to leave the consumer enough time to empty its queue.
    is_slow: AtomicBool,
    is_stopped: AtomicBool,
}

/// Stops the publisher even if an assertion fails.
struct StopOnDrop<'a>(&'a Progress);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
    }
}

fn fill_and_drain(nodes: &[&Broker]) {
    let consumer = offline_subscriber(nodes[0], "consumer", "plant/#");
    let (progress, port) = (Progress::default(), nodes[0].port());
    let acknowledged = || progress.acknowledged.load(Ordering::SeqCst);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&progress);
        scope.spawn(|| publish_forever(port, &progress));
        let mut received = BTreeSet::new();
        for round in 0..number_from_env("NIGHTJAR_REFILL_ROUNDS").unwrap_or(2) {
            let (began, before) = (Instant::now(), acknowledged());
            wait_until_blocked(nodes[0], acknowledged);
            let (filled, backlog) = (began.elapsed(), acknowledged());
            let free: Vec<u64> = nodes.iter().map(|node| free_mib(node)).collect();

            progress.is_slow.store(true, Ordering::SeqCst);
            let mut client = None;
            receive_until(&consumer, nodes, &mut client, &mut received, |received| {
                received.range(..backlog + 2 * MESSAGES_IN_FLIGHT).count() as u64 == backlog + 2 * MESSAGES_IN_FLIGHT
            });
            let drained = began.elapsed();
            receive_until(&consumer, nodes, &mut client, &mut received, |_| {
                nodes.iter().all(|node| stores_message(node))
            });
            drop(client);
            progress.is_slow.store(false, Ordering::SeqCst);
            let megabytes = (backlog - before) * MESSAGE_BYTES as u64 / 1_000_000;
            println!(
                "round {round}: {megabytes} MB accepted by {filled:.0?} with {free:?} MiB free, delivered by {drained:.0?}; \
                 all nodes serve by {:.0?}",
                began.elapsed()
            );
            assert!(megabytes >= min_backlog_mib(), "round {round}: only {megabytes} MB were accepted");
        }
    });
}

fn free_mib(broker: &Broker) -> u64 {
    let space = rustix::fs::statvfs(broker.data()).unwrap();
    (space.f_bavail * space.f_frsize) >> 20
}

/// Waits until the alert says that publishers are blocked, and they have been for a while.
fn wait_until_blocked(node: &Broker, acknowledged: impl Fn() -> u64) {
    let mut last = (acknowledged(), Instant::now());
    wait_until("the disks are full", TIMEOUT * disk_mib().div_ceil(512) as u32, || {
        if acknowledged() != last.0 {
            last = (acknowledged(), Instant::now());
        }
        last.1.elapsed() > secs(3) && node.ctl_json(&["alerts"]).to_string().contains(BLOCKED_ALERT)
    });
}

fn stores_message(node: &Broker) -> bool {
    Connect::v5("visitor").try_open(node.port(), secs(1)).is_some_and(|mut client| {
        client.try_send(&Publish::new("visit", "x").retain().qos(1).id(1).encode(5))
            && matches!(client.read_packet(secs(1)), Read::Packet(Packet::Ack { code: ..0x80, .. }))
    })
}

/// Receives messages at any node that accepts the consumer, until `is_done` holds for their numbers.
fn receive_until(
    consumer: &Connect,
    nodes: &[&Broker],
    client: &mut Option<Client>,
    received: &mut BTreeSet<u64>,
    is_done: impl Fn(&BTreeSet<u64>) -> bool,
) {
    let mut last_progress = Instant::now();
    let mut last_count = received.len();
    let deadline = Instant::now() + TIMEOUT * disk_mib().div_ceil(512) as u32;
    while !is_done(received) {
        if received.len() > last_count {
            (last_progress, last_count) = (Instant::now(), received.len());
        }
        let logs = || nodes.iter().map(|node| node.log()).collect::<Vec<_>>().join("\n----\n");
        assert!(Instant::now() < deadline && last_progress.elapsed() < secs(60), "{last_count} received:\n{}", logs());
        if client.is_none() {
            *client = nodes.iter().find_map(|node| consumer.try_open(node.port(), secs(3)));
        }
        let pass = Instant::now();
        while let Some(open) = client.as_mut().filter(|_| pass.elapsed() < secs(1)) {
            match open.read_packet(ms(200)) {
                Read::Packet(Packet::Publish(message)) => {
                    received.insert(u64::from_le_bytes(*message.payload.first_chunk().unwrap()));
                }
                Read::Closed => *client = None,
                _ => {}
            }
        }
    }
}

/// Publishes numbered messages, and repeats those that a closed connection has left unacknowledged.
fn publish_forever(port: u16, progress: &Progress) {
    let is_running = || !progress.is_stopped.load(Ordering::SeqCst);
    'connection: while is_running() {
        let Some(mut client) = Connect::v5("publisher").keep_alive(0).try_open(port, secs(3)) else {
            std::thread::sleep(ms(50));
            continue;
        };
        while is_running() {
            let first = progress.acknowledged.load(Ordering::SeqCst);
            for (id, number) in (1..).zip(first..first + MESSAGES_IN_FLIGHT) {
                if !client.try_send(&Publish::new("plant/a", payload(number)).qos(1).id(id).encode(5)) {
                    continue 'connection;
                }
            }
            while is_running() && progress.acknowledged.load(Ordering::SeqCst) < first + MESSAGES_IN_FLIGHT {
                match client.read_packet(ms(200)) {
                    Read::Packet(Packet::Ack { code: ..0x80, .. }) => {
                        _ = progress.acknowledged.fetch_add(1, Ordering::SeqCst)
                    }
                    Read::Timeout => {}
                    _ => continue 'connection,
                }
            }
            if progress.is_slow.load(Ordering::SeqCst) {
                std::thread::sleep(ms(200));
            }
        }
    }
}
