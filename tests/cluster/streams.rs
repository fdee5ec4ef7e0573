//! A stream keeps every acknowledged message at one offset while nodes are killed.

use crate::cluster::START_TIMEOUT;
use crate::support::client::ack_bytes;
use crate::support::command::nightjar;
use crate::support::wire::{self, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Packet, Prop, Publish, Random, Read, ms, secs, seed, wait_until};
use crate::{Cluster, RetryingPublisher};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

const KILL_COUNT: usize = 50;
/// The QoS of each publisher.
const PUBLISHER_QOS: [u8; 6] = [1, 1, 1, 2, 2, 2];
/// The payload of the last message.
const END_PAYLOAD: &str = "end";

/// An offset, a topic and a payload.
type StreamEntry = (u64, String, String);

#[derive(Default)]
struct PublisherProgress {
    acknowledged_count: AtomicU64,
    must_stop: AtomicBool,
}

fn publisher_topic(publisher: usize) -> String {
    format!("plant/{publisher}")
}

/// Publishes the numbers from 0 on. Returns how many were acknowledged, which is all that were sent.
fn run_publisher(publisher: usize, mut ports: Vec<u16>, progress: &PublisherProgress) -> u64 {
    let mut client = RetryingPublisher::for_ports(ports.clone(), &format!("publisher {publisher}"));
    let mut count = 0;
    while !progress.must_stop.load(Ordering::Relaxed) {
        // Otherwise, the publishers would gather at the node that has run longest.
        if count % 100 == 0 {
            ports.rotate_left(1 + publisher % 2);
            client.switch_ports(ports.clone());
        }
        client.publish(&publisher_topic(publisher), &count.to_string(), PUBLISHER_QOS[publisher]);
        progress.acknowledged_count.fetch_add(1, Ordering::Relaxed);
        count += 1;
    }
    count
}

fn stream_offset_of(message: &Publish) -> u64 {
    let offset = message.props.iter().find_map(|Prop(_, value)| match value {
        wire::Value::Pair(name, offset) if name == "stream-offset" => offset.parse().ok(),
        _ => None,
    });
    offset.unwrap_or_else(|| panic!("no offset: {message:?}"))
}

/// The state of a persistent QoS 2 reader that outlives its connections.
#[derive(Default)]
struct StreamReader {
    received_entries: Vec<StreamEntry>,
    /// The packet identifiers that wait for PUBREL.
    unreleased_packet_ids: BTreeSet<u16>,
    suback_count: usize,
}

impl StreamReader {
    /// Moves from node to node until the last message arrives.
    fn run(ports: &[u16], mut random: Random) -> Self {
        let (mut reader, connect) = (Self::default(), Connect::v5("reader").persistent().manual());
        let mut last_arrival = Instant::now();
        while reader.received_entries.last().is_none_or(|(_, _, payload)| payload != END_PAYLOAD) {
            assert!(
                last_arrival.elapsed() < START_TIMEOUT,
                "nothing arrives after {:?}",
                reader.received_entries.last()
            );
            let Some(mut client) = connect.try_open(ports[random.below(3) as usize], secs(5)) else {
                thread::sleep(ms(20));
                continue;
            };
            assert!(client.session_present || reader.suback_count == 0, "the reader's session is lost");
            client.send_subscribe(&[("$stream/plant", 2)], &[]);
            let (before, leaves_at) = (reader.received_entries.len(), Instant::now() + ms(200 + random.below(1_500)));
            while Instant::now() < leaves_at && reader.handle_next_packet(&mut client) {}
            if reader.received_entries.len() > before {
                last_arrival = Instant::now();
            }
        }
        reader
    }

    /// Returns whether the connection is still open.
    fn handle_next_packet(&mut self, client: &mut Client) -> bool {
        match client.read_packet(ms(50)) {
            Read::Packet(Packet::Publish(message)) => {
                assert_eq!(message.qos, 2, "{message:?}");
                if self.unreleased_packet_ids.insert(message.id) {
                    self.received_entries.push((stream_offset_of(&message), message.topic.clone(), message.text()));
                }
                client.try_send(&ack_bytes(PUBREC, message.id))
            }
            Read::Packet(Packet::Ack { kind: PUBREL, id, .. }) => {
                self.unreleased_packet_ids.remove(&id);
                client.try_send(&ack_bytes(PUBCOMP, id))
            }
            Read::Packet(Packet::Suback { codes, .. }) => {
                assert_eq!(codes, [2]);
                self.suback_count += 1;
                true
            }
            Read::Packet(Packet::Disconnect { .. }) | Read::Closed => false,
            Read::Packet(_) | Read::Timeout => true,
        }
    }
}

/// The whole stream, as soon as this node has its last message.
fn read_whole_stream(node: &Broker) -> Vec<StreamEntry> {
    let mut entries: Vec<StreamEntry> = Vec::new();
    wait_until("the node has the last message", START_TIMEOUT, || {
        let output = node.ctl_command(&["history", "plant/#", "--format", "jsonl"]).output().unwrap();
        let entry = |line: &str| {
            let item: Value = serde_json::from_str(line).unwrap();
            let [topic, payload] = ["topic", "payload"].map(|field| item[field].as_str().unwrap().to_owned());
            (item["offset"].as_u64().unwrap(), topic, payload)
        };
        entries = String::from_utf8(output.stdout).unwrap().lines().map(entry).collect();
        entries.last().is_some_and(|(_, _, payload)| payload == END_PAYLOAD)
    });
    entries
}

/// Shows only the first difference, because the lists are long.
#[track_caller]
fn assert_same_items<T: PartialEq + std::fmt::Debug>(what: &str, found: &[T], expected: &[T]) {
    let at = found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
    assert_eq!(found.get(at), expected.get(at), "{what}, at index {at}");
}

fn restore_backup(cluster: &Cluster, node: usize) -> Broker {
    let (mut restored, file) = (Broker::prepare(&[]), cluster[node].scratch().join("backup"));
    let output = cluster.ctl_output(node, &["backup", file.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    let mut restore = nightjar();
    let output = restore.args(["store", "restore"]).arg(file).arg("--data").arg(restored.data()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    restored.start_again();
    restored
}

#[test]
fn every_node_a_backup_and_a_reader_have_the_same_stream_after_fifty_kills() {
    println!("NIGHTJAR_SEED={}", seed());
    let mut random = Random(seed());
    let mut cluster = Cluster::start_with_settings(3, &[r#"streams.plant.topics=["plant/#"]"#]);
    let progress = Arc::new(PublisherProgress::default());
    // Scoped threads would keep a failed test from ending.
    let spawn_publisher = |publisher| {
        let (ports, progress) = (cluster.mqtt_ports(), Arc::clone(&progress));
        thread::spawn(move || run_publisher(publisher, ports, &progress))
    };
    let publishers: Vec<_> = (0..PUBLISHER_QOS.len()).map(spawn_publisher).collect();
    let (ports, reader_random) = (cluster.mqtt_ports(), Random(random.next()));
    let reader = thread::spawn(move || StreamReader::run(&ports, reader_random));
    let wait_for_more = |count| {
        let wanted = progress.acknowledged_count.load(Ordering::Relaxed) + count;
        wait_until("messages are acknowledged", START_TIMEOUT, || {
            progress.acknowledged_count.load(Ordering::Relaxed) >= wanted
        });
    };
    let mut node = 0;
    for _ in 0..KILL_COUNT {
        wait_for_more(10 + random.below(30));
        node = (node + 1 + random.below(2) as usize) % 3;
        cluster.kill(node);
        // In the other rounds, the node may be back before its loss is noticed.
        if random.below(2) == 0 {
            wait_for_more(20);
        }
        cluster.start_again(node);
    }
    progress.must_stop.store(true, Ordering::Relaxed);
    let counts: Vec<u64> = publishers.into_iter().map(|publisher| publisher.join().unwrap()).collect();
    RetryingPublisher::for_ports(cluster.mqtt_ports(), "last").publish("plant/end", END_PAYLOAD, 2);
    let reader = reader.join().unwrap();

    let stream = read_whole_stream(&cluster[0]);
    println!("{} entries, {counts:?} acknowledged, {} SUBACKs", stream.len(), reader.suback_count);
    assert!(stream.iter().map(|(offset, ..)| *offset).eq(1..=stream.len() as u64), "the offsets have a gap");
    for (publisher, count) in counts.into_iter().enumerate() {
        let topic = publisher_topic(publisher);
        let own = stream.iter().filter(|(_, found, _)| *found == topic);
        let mut numbers: Vec<u64> = own.map(|(_, _, payload)| payload.parse().unwrap()).collect();
        if PUBLISHER_QOS[publisher] == 1 {
            let mut seen = BTreeSet::new();
            numbers.retain(|number| seen.insert(*number));
        }
        assert!(count > 0, "{topic} has no messages");
        assert_same_items(&topic, &numbers, &Vec::from_iter(0..count));
    }
    for node in 1..3 {
        assert_same_items(&format!("node {node}"), &read_whole_stream(&cluster[node]), &stream);
    }
    assert_same_items("the restored backup", &read_whole_stream(&restore_backup(&cluster, node)), &stream);
    assert_same_items("the reader", &reader.received_entries, &stream);
    assert!(reader.suback_count > 3, "the reader has hardly moved");
}
