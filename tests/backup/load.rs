//! A backup under load contains every message acknowledged before it started, also across cluster sizes.

use crate::cluster::Cluster;
use crate::support::wire::PUBACK;
use crate::support::{Broker, Connect, Packet, Publish, Read, ms, secs, wait_until};
use crate::{back_up, run_nightjar_ok, start_restored};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

/// The publish rate, in messages per second.
const MESSAGES_PER_SECOND: u64 = 2_000;
/// The number of topics. All messages are retained.
const TOPIC_COUNT: u64 = 500;
/// The number of acknowledged messages before the backup starts.
const MESSAGES_BEFORE_BACKUP: u64 = 4_000;

/// Publishes numbered messages at [`MESSAGES_PER_SECOND`] until it is stopped or the connection closes.
struct Load {
    acknowledged_count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<f64>,
}

impl Load {
    fn start(port: u16) -> Self {
        let (acknowledged, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stop_requested) = (Arc::clone(&acknowledged), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut client = Connect::v311("publisher").try_open(port, secs(10)).unwrap();
            let (begin, mut sent) = (Instant::now(), 0);
            while !stop_requested.load(Ordering::Relaxed) {
                let due = begin.elapsed().as_millis() as u64 * MESSAGES_PER_SECOND / 1000;
                while sent < due {
                    let message =
                        Publish::new(&format!("load/{}", sent % TOPIC_COUNT), sent.to_string()).qos(1).retain();
                    client.send_publish(message);
                    sent += 1;
                }
                match client.read_packet(ms(1)) {
                    // PUBACKs arrive in publication order, so counting them is enough.
                    Read::Packet(Packet::Ack { kind: PUBACK, .. }) => drop(count.fetch_add(1, Ordering::SeqCst)),
                    Read::Closed => break,
                    _ => {}
                }
            }
            count.load(Ordering::SeqCst) as f64 / begin.elapsed().as_secs_f64()
        });
        Self { acknowledged_count: acknowledged, stop, thread }
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged_count.load(Ordering::SeqCst)
    }

    /// Stops the load, and returns the number of acknowledged messages per second.
    fn finish(self) -> f64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

fn create_offline_subscriber(port: u16) {
    let mut queue = Connect::v311("queue").clean(false).try_open(port, secs(30)).unwrap();
    queue.subscribe("load/#", 1);
    queue.disconnect();
}

/// Takes a backup under load. Returns the number of messages acknowledged before it started.
fn back_up_under_load(publish_port: u16, data: &Path, file: &Path) -> u64 {
    let load = Load::start(publish_port);
    wait_until("there is load", secs(60), || load.acknowledged_count() >= MESSAGES_BEFORE_BACKUP);
    let before = load.acknowledged_count();
    back_up(data, file);
    let rate = load.finish();
    println!("{rate:.0} messages a second, {before} before the backup");
    before
}

/// Checks that the first `before` messages are present, and that the whole queue is in order and without gaps.
fn assert_restored(port: u16, before: u64) {
    let mut queue = Connect::v311("queue").clean(false).try_open(port, secs(30)).unwrap();
    assert!(queue.session_present);
    let mut next = 0;
    while let Read::Packet(packet) = queue.read_packet(secs(3)) {
        let Packet::Publish(message) = packet else { continue };
        assert!(message.dup, "message {next} may have been delivered before");
        assert_eq!(message.text(), next.to_string());
        next += 1;
    }
    assert!(next >= before, "{next} of {before} messages are there");
    let mut reader = Connect::v311("reader").try_open(port, secs(10)).unwrap();
    reader.subscribe("load/#", 0);
    let mut kept = vec![None; TOPIC_COUNT as usize];
    while let Read::Packet(packet) = reader.read_packet(secs(2)) {
        let Packet::Publish(message) = packet else { continue };
        let topic: usize = message.topic.strip_prefix("load/").unwrap().parse().unwrap();
        kept[topic] = Some(message.text().parse::<u64>().unwrap());
    }
    for (topic, kept) in (0..).zip(kept) {
        let newest = (before - 1 - topic) / TOPIC_COUNT * TOPIC_COUNT + topic;
        assert!(kept.is_some_and(|kept| kept >= newest), "topic {topic}: {kept:?}, not {newest} or later");
    }
}

#[test]
fn a_standalone_backup_under_load_has_all_acknowledged_messages() {
    let mut broker = Broker::start();
    create_offline_subscriber(broker.port());
    let file = broker.scratch().join("backup");
    let before = back_up_under_load(broker.port(), &broker.data(), &file);
    broker.kill();
    assert_restored(start_restored(&file, &[]).port(), before);
}

#[test]
fn a_cluster_backup_under_load_restores_to_one_node() {
    let mut cluster = Cluster::start(3);
    create_offline_subscriber(cluster.mqtt_port(1));
    let file = cluster[0].scratch().join("backup");
    let before = back_up_under_load(cluster.mqtt_port(0), &cluster[2].data(), &file);
    (0..3).for_each(|node| cluster.kill(node));
    assert_restored(start_restored(&file, &[]).port(), before);
}

#[test]
fn a_standalone_backup_under_load_restores_to_a_cluster() {
    let mut broker = Broker::start();
    create_offline_subscriber(broker.port());
    let file = broker.scratch().join("backup");
    let before = back_up_under_load(broker.port(), &broker.data(), &file);
    broker.kill();
    let mut cluster = Cluster::prepare(3);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &cluster[1].data()]);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    assert_restored(cluster.mqtt_port(2), before);
}
