//! Service resumes quickly when a node dies, stops, starts, changes its address or loses its newest data.

use crate::crash::number_from_env;
use crate::load::{self, Load};
use crate::support::wire::PUBACK;
use crate::support::{Connect, Packet, Publish, copy_directory, secs, wait_until};
use crate::{Cluster, WAIT_TIMEOUT, connect_subscriber, create_offline_session};
use std::time::{Duration, Instant};

/// The time limit for a failover, which allows for other running tests. On an idle machine, a client is served within
/// half a second.
const FAILOVER_TIME_LIMIT: Duration = Duration::from_millis(1_500);

/// The time until `node` has accepted this client and acknowledged a message from it.
fn time_until_served(cluster: &Cluster, node: usize, connect: &Connect) -> Duration {
    let begin = Instant::now();
    let mut client = cluster.connect_client(node, connect);
    assert!(client.session_present);
    assert_eq!(client.publish("t", "served", 1), 0);
    let time = begin.elapsed();
    client.disconnect();
    time
}

#[test]
fn the_clients_of_a_killed_node_are_soon_served_elsewhere() {
    let mut cluster = Cluster::start(3);
    let connect = Connect::v5("mover").persistent();
    let mut times: Vec<Duration> = (0..5)
        .map(|round| {
            let (killed, other) = (round % 3, (round + 1) % 3);
            drop(connect_subscriber(&cluster, killed, &connect, "t"));
            let _stays = connect.open(&cluster[killed]);
            cluster.kill(killed);
            let time = time_until_served(&cluster, other, &connect);
            cluster.start_again(killed);
            time
        })
        .collect();
    times.sort_unstable();
    println!("served elsewhere after {times:?}");
    assert!(times[2] < FAILOVER_TIME_LIMIT, "{times:?}");
}

#[test]
fn suback_waits_neither_for_dead_nodes_nor_for_starting_ones() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster[0].v5("subscribes");
    let mut subscribe = |what: &str| {
        let times = (0..10).map(|number| {
            let begin = Instant::now();
            assert_eq!(client.subscribe(&format!("{what}/{number}"), 1), 1);
            begin.elapsed()
        });
        let worst = times.max().unwrap_or_default();
        println!("{what}: SUBACK after {worst:?} at most");
        assert!(worst < FAILOVER_TIME_LIMIT, "{what}: {worst:?}");
    };
    cluster.kill(2);
    subscribe("killed");
    cluster.launch(2);
    subscribe("starting");
    cluster.wait_until_serving(2);
    cluster.terminate(2);
    subscribe("stopped");
}

/// A message is pending at a paused node, while a subscriber of that node reconnects elsewhere.
#[test]
fn a_resumed_node_sends_nothing_to_clients_that_have_moved() {
    let cluster = Cluster::start(3);
    let connect = Connect::v5("mover").persistent();
    for (paused, other) in [(0, 1), (1, 2), (2, 0)] {
        let mut old = connect_subscriber(&cluster, paused, &connect, "t");
        let mut publisher = cluster[paused].v5("publishes");
        cluster.pause(paused);
        let new = cluster.connect_client(other, &connect);
        publisher.send_publish(Publish::new("t", "stale"));
        cluster.resume(paused);
        let received = old.expect_closed_within(WAIT_TIMEOUT);
        assert!(!received.iter().any(|packet| matches!(packet, Packet::Publish(_))), "{received:?}");
        new.disconnect();
    }
}

/// With a Receive Maximum of 1, the next message is sent only if the node processes the PUBACK that arrived during its
/// pause.
#[test]
fn acknowledgements_received_during_a_pause_are_processed() {
    let cluster = Cluster::start(3);
    let connect = Connect::v5("careful").persistent().receive_maximum(1).manual();
    let mut client = connect_subscriber(&cluster, 0, &connect, "t");
    let mut publisher = cluster[1].v5("publishes");
    for number in 0..4 {
        assert_eq!(publisher.publish("t", number.to_string(), 1), 0);
    }
    for number in 0..4 {
        let message = client.expect_publish();
        assert_eq!(message.text(), number.to_string());
        if number == 1 {
            cluster.pause(0);
            std::thread::sleep(Duration::from_millis(1_200));
        }
        client.ack(PUBACK, message.id);
        cluster.resume(0);
    }
}

#[test]
fn nodes_find_each_other_after_their_addresses_change() {
    let mut cluster = Cluster::start(3);
    let connect = Connect::v5("theirs").persistent();
    create_offline_session(&cluster, 0, &connect, "t");
    assert_eq!(cluster[1].v5("publishes").publish("t", "precious", 1), 0);
    // First, a single node moves and announces its new address to the others.
    cluster.terminate(2);
    cluster.move_to_other_ports(&[2]);
    cluster.write_config(2);
    cluster.start_again(2);
    cluster.terminate_together(&[0, 1, 2]);
    cluster.move_to_other_ports(&[0, 1, 2]);
    (0..3).for_each(|node| cluster.write_config(node));
    cluster.launch_all();
    cluster.wait_until_all_serving();
    let mut client = connect.open(&cluster[2]);
    assert!(client.session_present);
    client.expect_payload("precious");
}

#[test]
fn the_only_voter_serves_without_the_other_nodes() {
    let mut cluster = Cluster::start(2);
    let status = cluster.status(0);
    let nodes = status["nodes"].as_array().unwrap();
    let voter = nodes.iter().find(|node| node["votes"] != 0).unwrap()["name"] == "n2";
    cluster.terminate_together(&[0, 1]);
    let begin = Instant::now();
    cluster.start_again(usize::from(voter));
    println!("alone after {:?}", begin.elapsed());
    assert!(begin.elapsed() < secs(10), "there is nobody to wait for");
}

/// With `durability = "interval"`, a power cut loses unsynced data. Restoring an older copy simulates that.
#[test]
fn a_node_recovers_lost_unsynced_entries_from_the_leader() {
    let settings = ["store.durability=interval", "store.sync_interval=1h"];
    let mut cluster = Cluster::start_with_settings(3, &settings);
    let connect = Connect::v5("theirs").persistent();
    create_offline_session(&cluster, 0, &connect, "t");
    let leader = cluster.control_group_leader(0).unwrap();
    let (victim, mut publisher) = ((leader + 1) % 3, cluster[leader].v5("publishes"));
    let mut publish = |numbers: std::ops::Range<u32>| {
        numbers.for_each(|number| assert_eq!(publisher.publish("t", number.to_string(), 1), 0));
    };
    publish(0..50);
    cluster.pause(victim);
    let (data, copied) = (cluster[victim].data().to_owned(), cluster[victim].scratch().join("copy"));
    copy_directory(&data, &copied);
    cluster.resume(victim);
    publish(50..100);
    wait_until("all is applied", WAIT_TIMEOUT, || cluster.status(leader)["behind_entries"] == 0);
    cluster.kill(victim);
    std::fs::remove_dir_all(&data).unwrap();
    copy_directory(&copied, &data);
    cluster.start_again(victim);
    let mut client = connect.open(&cluster[victim]);
    let seen = crate::read_payloads(&mut client, 100);
    assert!(seen.iter().enumerate().all(|(number, text)| *text == number.to_string()), "{seen:?}");
}

/// CPU contention alone must not cause a leader change.
#[test]
#[ignore = "a long run: NIGHTJAR_BUSY_SECONDS, or an hour"]
fn leadership_is_stable_on_a_busy_machine() {
    let cluster = Cluster::start(3);
    let leader = cluster.control_group_leader(0);
    let load = Load::start(&cluster.mqtt_ports(), 1);
    let end = Instant::now() + secs(number_from_env("NIGHTJAR_BUSY_SECONDS").unwrap_or(3_600));
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (0..2 * cores).for_each(|_| drop(scope.spawn(|| while Instant::now() < end {})));
    });
    load::finish_and_check(load, &cluster.mqtt_ports());
    for node in 0..3 {
        let log = cluster[node].log();
        let lost: Vec<&str> =
            log.lines().filter(|line| line.contains("lost quorum") || line.contains("ended")).collect();
        assert!(lost.is_empty(), "node {node}: {lost:?}");
        assert_eq!(cluster.control_group_leader(node), leader);
    }
}
