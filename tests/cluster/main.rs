//! Cluster tests with real processes, which are killed, stopped, paused and partitioned.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../crash/checker.rs"]
mod checker;

mod access;
mod alerts;
mod bridges;
mod client_events;
mod clocks;
mod crash;
mod damage;
mod failover;
mod fake_clocks;
mod fenced_writes;
mod finalization;
mod formation;
mod journal;
mod keepalived;
mod large_messages;
mod load;
mod machines;
mod measure;
mod migration;
mod minority;
mod node_loss;
mod partial_partitions;
mod qos2;
mod repair;
mod replace_after;
mod restarts;
mod restore;
mod retained;
mod retrying_publisher;
mod rollback;
mod routing;
mod scale;
mod secret;
mod shared_subscriptions;
mod shrink;
mod single_node;
mod stale_dns;
mod streams;
mod takeover;
mod upgrade;
mod users;
mod voters;
mod wills;
mod witness;

use cluster::Cluster;
use nightjar_test_support as support;
use retrying_publisher::RetryingPublisher;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use support::{Client, Connect, Packet, Publish, Read, WAIT_TIMEOUT, cluster, links, ms};

/// Reads the next `count` messages, and returns their payloads.
#[track_caller]
fn read_payloads(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| client.expect_publish().text()).collect()
}

/// Expects these payloads in order. At QoS 1 a message may be repeated if its acknowledgement was lost.
#[track_caller]
fn expect_in_order(client: &mut Client, wanted: &[String]) {
    let mut seen: Vec<String> = Vec::new();
    while seen.last() != wanted.last() {
        let message = client.expect_publish();
        let is_repeated = message.qos == 1 && seen.last() == Some(&message.text());
        if !is_repeated {
            seen.push(message.text());
        }
    }
    assert_eq!(seen, wanted);
}

/// Counts the payloads that a client receives, until none arrives for this long.
#[track_caller]
fn count_payloads_until_idle(client: &mut Client, quiet: Duration) -> BTreeMap<String, usize> {
    let mut seen = BTreeMap::new();
    loop {
        match client.read_packet(quiet) {
            Read::Packet(Packet::Publish(message)) => *seen.entry(message.text()).or_default() += 1,
            Read::Packet(_) => {}
            Read::Timeout => return seen,
            Read::Closed => panic!("closed while draining; {seen:?}"),
        }
    }
}

/// Counts the payloads that each client receives. Waits up to [`WAIT_TIMEOUT`] for each of the first `count` messages,
/// and then briefly for unexpected ones.
#[track_caller]
fn count_payloads_per_client<'a>(
    clients: impl IntoIterator<Item = &'a mut Client>,
    count: usize,
) -> Vec<BTreeMap<String, usize>> {
    let mut clients: Vec<_> = clients.into_iter().map(|client| (client, BTreeMap::new())).collect();
    let (mut total, mut last_arrival) = (0, Instant::now());
    while last_arrival.elapsed() < if total < count { WAIT_TIMEOUT } else { ms(500) } {
        for (client, seen) in &mut clients {
            for (text, copies) in count_payloads_until_idle(client, ms(10)) {
                *seen.entry(text).or_default() += copies;
                (total, last_arrival) = (total + copies, Instant::now());
            }
        }
    }
    clients.into_iter().map(|(_, seen)| seen).collect()
}

/// Like [`count_payloads_per_client`], but adds up the counts of all clients.
#[track_caller]
fn count_payloads<'a>(clients: impl IntoIterator<Item = &'a mut Client>, count: usize) -> BTreeMap<String, usize> {
    let mut seen = BTreeMap::new();
    for (text, copies) in count_payloads_per_client(clients, count).into_iter().flatten() {
        *seen.entry(text).or_default() += copies;
    }
    seen
}

/// Connects a client to this node, and subscribes it at QoS 2.
#[track_caller]
fn connect_subscriber(cluster: &Cluster, node: usize, connect: &Connect, filter: &str) -> Client {
    let mut client = connect.open(&cluster[node]);
    assert_eq!(client.subscribe(filter, 2), 2, "{filter}");
    client
}

/// Creates a persistent session with one subscription, and disconnects.
#[track_caller]
fn create_offline_session(cluster: &Cluster, node: usize, connect: &Connect, filter: &str) {
    connect_subscriber(cluster, node, connect, filter).disconnect();
}

/// Reads messages until one has this payload.
#[track_caller]
fn wait_for_payload(client: &mut Client, payload: &str) -> Publish {
    loop {
        let message = client.expect_publish();
        if message.text() == payload {
            return message;
        }
    }
}

/// Publishes a QoS 1 message once, and returns whether it is acknowledged within `limit`.
fn is_publish_acknowledged(port: u16, topic: &str, limit: Duration) -> bool {
    let connect = Connect::v5(&format!("asks-{}", support::broker::free_port()));
    let begin = Instant::now();
    let Some(mut client) = connect.try_open(port, limit) else { return false };
    let id = client.send_publish(Publish::new(topic, "?").qos(1));
    while begin.elapsed() < limit {
        match client.read_packet(ms(50)) {
            Read::Packet(Packet::Ack { id: acked_id, code, .. }) if acked_id == id => return code < 0x80,
            Read::Closed => return false,
            _ => {}
        }
    }
    false
}
