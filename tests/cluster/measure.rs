//! Measures the overhead of a cluster over a single node, for several numbers of nodes and shards. These tests do not
//! run by default.
//!
//! `cargo test --test cluster measure -- --ignored --nocapture --test-threads 1`; `NIGHTJAR_BIN` names the broker
//! (a release build).

use crate::Cluster;
use crate::support::burst::{connect, publish, receive};
use crate::support::wire::{field, packet};
use crate::support::{processor_time, secs};
use std::io::{Read as _, Write as _};
use std::time::{Duration, Instant};

/// The cluster sizes to measure, each as the number of nodes and the number of shards.
const CLUSTER_SIZES: [(usize, u16); 7] = [(1, 1), (3, 1), (3, 3), (3, 16), (3, 64), (5, 1), (5, 3)];
const MEASUREMENT_ROUNDS: usize = 3;
/// The total number of messages for all sessions.
const TOTAL_MESSAGE_COUNT: u64 = 200_000;
const SUBSCRIPTION_COUNT: usize = 100_000;
const FILTERS_PER_SUBSCRIBE: usize = 500;

fn start_cluster(nodes: usize, shards: u16) -> Cluster {
    let shards = format!("store.shards={shards}");
    let settings = [&*shards, "mqtt.max_subscriptions=unlimited"];
    if nodes > 1 {
        return Cluster::start_with_settings(nodes, &settings);
    }
    let mut cluster = Cluster::prepare_with_settings(1, &settings);
    cluster.configure_standalone(0);
    cluster.start_again(0);
    cluster
}

/// Processor time of all nodes together.
fn total_cpu_time(cluster: &Cluster) -> Duration {
    (0..cluster.node_count()).map(|node| processor_time(cluster[node].pid())).sum()
}

fn median_and_p99(mut latencies: Vec<Duration>) -> (Duration, Duration) {
    latencies.sort_unstable();
    (latencies[latencies.len() / 2], latencies[latencies.len() * 99 / 100])
}

/// Publishes to `sessions` sessions, each with its own publisher and this many messages in flight.
fn measure_load(cluster: &Cluster, name: &str, sessions: u64, window: usize, clean: bool) {
    let (before, begin, port) = (total_cpu_time(cluster), Instant::now(), cluster.mqtt_port(0));
    let each = TOTAL_MESSAGE_COUNT / sessions;
    let latencies = std::thread::scope(|scope| {
        let pairs: Vec<_> = (0..sessions)
            .map(|number| {
                let topic = format!("{name}/{number}");
                scope.spawn(move || {
                    let (ready, is_ready) = std::sync::mpsc::channel();
                    std::thread::scope(|scope| {
                        scope.spawn(|| receive(port, &topic, each, clean, || ready.send(()).unwrap()));
                        is_ready.recv().unwrap();
                        publish(port, &topic, each, window).latencies
                    })
                })
            })
            .collect();
        pairs.into_iter().flat_map(|pair| pair.join().unwrap()).collect()
    });
    let (time, (median, p99)) = (begin.elapsed(), median_and_p99(latencies));
    println!(
        "  {name}: {:.2} us a message, {:.0} a second, acknowledged after {median:?} in the middle, p99 {p99:?}",
        (total_cpu_time(cluster) - before).as_secs_f64() * 1e6 / TOTAL_MESSAGE_COUNT as f64,
        TOTAL_MESSAGE_COUNT as f64 / time.as_secs_f64()
    );
}

#[test]
#[ignore = "a measurement: minutes, and a machine of its own"]
fn measure_cost_per_message() {
    for round in 0..MEASUREMENT_ROUNDS {
        for (nodes, shards) in CLUSTER_SIZES {
            let cluster = start_cluster(nodes, shards);
            std::thread::sleep(secs(5));
            let before = total_cpu_time(&cluster);
            std::thread::sleep(secs(10));
            let idle = (total_cpu_time(&cluster) - before).as_secs_f64() * 10.0 / nodes as f64;
            println!("round {round}: {nodes} nodes, {shards} shards: idle {idle:.2} % of a core a node");
            measure_load(&cluster, "transient", 10, 50, true);
            measure_load(&cluster, "persistent", 10, 50, false);
            measure_load(&cluster, "persistent, many", 100, 20, false);
        }
    }
}

#[test]
#[ignore = "a measurement: minutes, and a machine of its own"]
fn measure_subscribe_latency_with_100_000_subscriptions() {
    let cluster = start_cluster(3, 1);
    for clean in [true, false] {
        let mut crowd = connect(cluster.mqtt_port(0), &format!("crowd {clean}"), clean);
        for batch in 0..SUBSCRIPTION_COUNT / FILTERS_PER_SUBSCRIBE {
            let filters: Vec<String> =
                (0..FILTERS_PER_SUBSCRIBE).map(|number| format!("crowd/{batch}/{number}")).collect();
            time_subscribe(&mut crowd, &filters);
        }
        for node in 0..3 {
            let mut client = connect(cluster.mqtt_port(node), &format!("one {clean} {node}"), clean);
            let latencies = (0..500).map(|number| time_subscribe(&mut client, &[format!("one/{number}")])).collect();
            let (median, p99) = median_and_p99(latencies);
            println!("clean session {clean}, node {node}: SUBACK after {median:?} in the middle, p99 {p99:?}");
        }
    }
}

fn time_subscribe(stream: &mut std::net::TcpStream, filters: &[String]) -> Duration {
    let begin = Instant::now();
    let mut body = vec![0, 1];
    for filter in filters {
        body.extend(field(filter.as_bytes()));
        body.push(1);
    }
    stream.write_all(&packet(0x82, &body)).unwrap();
    let granted = packet(0x90, &[&[0, 1][..], &vec![1; filters.len()]].concat());
    let mut suback = vec![0; granted.len()];
    stream.read_exact(&mut suback).unwrap();
    assert!(suback == granted, "not granted");
    begin.elapsed()
}
