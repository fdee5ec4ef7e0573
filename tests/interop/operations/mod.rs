//! Routine cluster operations, as seen by real client libraries with default settings behind HAProxy.

mod cluster;
mod fleet;
mod haproxy;
mod libraries;
mod process;
mod traffic;

use crate::expect_success;
use crate::support::{Client, Connect, Packet, Publish, Read, ms, secs, wait_until};
use cluster::Cluster;
use fleet::Fleet;
use haproxy::Haproxy;
use rustix::process::Signal;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// The time limit for any condition. It allows for paho, which doubles its delay after each failed reconnect.
const CONDITION_TIMEOUT: Duration = secs(90);

fn start_deployment() -> (Cluster, Haproxy, Fleet) {
    let cluster = Cluster::start();
    let haproxy = Haproxy::start(&cluster);
    let mut fleet = Fleet::start(haproxy.port);
    fleet.expect_all_clients_reachable(&cluster.nodes[0].broker, "deployed");
    // An operation on a node without clients would prove nothing.
    for node in &cluster.nodes {
        node.broker.wait_log(&["mqttjs-"]);
    }
    (cluster, haproxy, fleet)
}

#[test]
fn all_clients_reconnect_after_a_drain() {
    let (cluster, _haproxy, mut fleet) = start_deployment();
    let (drained, other) = cluster.leader_and_follower();
    let mut drain = other.broker.ctl_command(&["cluster", "drain", &drained.name, "--wait"]);
    expect_success("cluster drain", drain.output().unwrap());
    fleet.expect_all_clients_reachable(&other.broker, "drained");
    assert!(!fleet.reconnected_clients().is_empty(), "the drain moved no client");
}

#[test]
fn all_clients_reconnect_after_a_staggered_stop_and_a_start() {
    let (mut cluster, haproxy, mut fleet) = start_deployment();
    cluster.nodes[0].broker.signal_term();
    sleep(secs(3));
    cluster.nodes[1].broker.signal_term();
    sleep(secs(3));
    // Cover the whole period in which HAProxy sends clients to a node without a quorum. That period can exceed three
    // seconds.
    wait_until("HAProxy marks the last node as down", CONDITION_TIMEOUT, || !haproxy.has_ready_node());
    cluster.nodes[2].broker.signal_term();
    for node in &mut cluster.nodes {
        assert!(node.broker.wait_exit(CONDITION_TIMEOUT).success(), "{} did not stop cleanly", node.name);
    }
    cluster.start_nodes();
    fleet.expect_all_clients_reachable(&cluster.nodes[0].broker, "restarted");
}

#[test]
fn a_paused_leader_goes_unnoticed() {
    let (cluster, _haproxy, mut fleet) = start_deployment();
    traffic::expect_traffic_undisturbed(&cluster, &mut fleet, || pause_node(cluster.leader_and_follower().0));
}

#[test]
fn a_paused_follower_goes_unnoticed() {
    let (cluster, _haproxy, mut fleet) = start_deployment();
    traffic::expect_traffic_undisturbed(&cluster, &mut fleet, || pause_node(cluster.leader_and_follower().1));
}

/// Suspends a node for 9.5 seconds, as a snapshot or a live migration of a virtual machine can.
fn pause_node(node: &cluster::Node) {
    node.signal(Signal::STOP);
    sleep(ms(9_500));
    node.signal(Signal::CONT);
}

#[test]
fn throttled_nodes_go_unnoticed() {
    let (cluster, _haproxy, mut fleet) = start_deployment();
    traffic::expect_traffic_undisturbed(&cluster, &mut fleet, || {
        let end = Instant::now() + secs(25);
        // The nodes run in turn, because the quota periods of separate machines are not aligned.
        cluster.nodes.iter().for_each(|node| node.signal(Signal::STOP));
        while Instant::now() < end {
            for node in &cluster.nodes {
                node.signal(Signal::CONT);
                sleep(ms(25));
                node.signal(Signal::STOP);
            }
            sleep(ms(25));
        }
        cluster.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    });
}

#[test]
fn large_downloads_go_unnoticed() {
    const FIRMWARE_BYTES: usize = 16_000_000;
    let (cluster, haproxy, mut fleet) = start_deployment();
    let mut publisher = cluster.nodes[0].broker.v5("firmware");
    publisher.send_publish(Publish::new("firmware", vec![b'x'; FIRMWARE_BYTES]).qos(1).retain());
    let answer = publisher.read_packet(CONDITION_TIMEOUT);
    assert!(matches!(answer, Read::Packet(Packet::Ack { code: ..0x80, .. })), "expected PUBACK, got {answer:?}");

    // A persistent session is the expensive case: the retained message goes through its replicated queue.
    let connect =
        |number| Connect::v5(&format!("download-{number}")).persistent().try_open(haproxy.port, CONDITION_TIMEOUT);
    let clients: Vec<Client> = (0..10).map(|number| connect(number).expect("a connection")).collect();
    traffic::expect_traffic_undisturbed(&cluster, &mut fleet, || {
        thread::scope(|scope| {
            for mut client in clients {
                scope.spawn(move || {
                    client.send_subscribe(&[("firmware", 1)], &[]);
                    assert_eq!(next_message(&mut client).payload.len(), FIRMWARE_BYTES);
                });
            }
        });
    });
}

/// Like `Client::expect_publish`, with the time limit of these tests.
fn next_message(client: &mut Client) -> Publish {
    loop {
        match client.read_packet(CONDITION_TIMEOUT) {
            Read::Packet(Packet::Publish(message)) => return message,
            Read::Packet(Packet::Suback { .. }) => {}
            other => panic!("expected a message, got {other:?}"),
        }
    }
}
