//! `cluster.replace_after`: a node with an empty data directory replaces the member at its address without an operator.

use crate::cluster::{SHORT_GRACE_PERIOD, START_TIMEOUT};
use crate::support::{Connect, secs, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, wait_for_payload};
use std::fs;
use std::time::{Duration, Instant};

const REPLACEMENT_DELAY: Duration = secs(5);
const NODE_SETTINGS: &[&str] = &["cluster.replace_after=5s", SHORT_GRACE_PERIOD];

/// Restarts a node with an empty data directory, as if its disk were not mounted.
fn restart_with_empty_data(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    fs::rename(cluster[node].data(), cluster[node].scratch().join("unmounted")).unwrap();
    cluster.launch(node);
}

/// Checks that these nodes keep waiting for well over the delay, and then restores their data.
fn expect_no_replacement(cluster: &mut Cluster, nodes: &[usize]) {
    let is_waiting = |cluster: &Cluster, node: usize| {
        cluster.status(node)["waiting_for"].as_str().is_some_and(|why| why.contains("cluster.replace_after"))
    };
    wait_until("the nodes say why they wait", START_TIMEOUT, || nodes.iter().all(|node| is_waiting(cluster, *node)));
    // A replacement would happen in this time.
    std::thread::sleep(3 * REPLACEMENT_DELAY);
    for &node in nodes {
        assert_eq!(cluster.status(node)["state"], "waiting");
        cluster.kill(node);
        fs::remove_dir_all(cluster[node].data()).unwrap();
        fs::rename(cluster[node].scratch().join("unmounted"), cluster[node].data()).unwrap();
    }
    nodes.iter().for_each(|node| cluster.launch(*node));
    cluster.wait_until_all_serving();
}

#[test]
fn a_node_with_a_lost_disk_is_replaced_after_the_delay() {
    let mut cluster = Cluster::start_with_settings(3, NODE_SETTINGS);
    let reader = Connect::v5("reader").persistent();
    create_offline_session(&cluster, 2, &reader, "t");
    RetryingPublisher::for_port(cluster.mqtt_port(2), "sensor").publish("t", "kept", 1);
    let (before, begin) = (cluster.status(2)["node"].clone(), Instant::now());
    restart_with_empty_data(&mut cluster, 2);
    cluster.wait_until_serving(2);
    assert!(begin.elapsed() >= REPLACEMENT_DELAY);
    assert_ne!(cluster.status(2)["node"], before);
    cluster.wait_for_voters();
    wait_until("the new node votes in the control group", START_TIMEOUT, || {
        let nodes = cluster.status(1)["nodes"].as_array().cloned().unwrap_or_default();
        nodes.len() == 3 && nodes.iter().all(|node| node["control"] != "follower")
    });
    cluster.kill(0);
    wait_for_payload(&mut cluster.connect_client(2, &reader), "kept");
}

#[test]
fn two_of_three_lost_disks_wait_for_an_operator() {
    let mut cluster = Cluster::start_with_settings(3, NODE_SETTINGS);
    cluster.kill(1);
    restart_with_empty_data(&mut cluster, 2);
    restart_with_empty_data(&mut cluster, 1);
    wait_until("the status names the command", START_TIMEOUT, || {
        cluster.status(0)["advice"].to_string().contains("nightjar store recover")
    });
    expect_no_replacement(&mut cluster, &[1, 2]);
}

/// The control group has a majority, but a replacement would make the loss of the shard permanent.
#[test]
fn the_only_voter_of_a_shard_is_not_replaced() {
    let mut cluster = Cluster::prepare_with_settings(3, &[NODE_SETTINGS, &["cluster.replicas=1"]].concat());
    cluster.launch_all();
    cluster.wait_until_all_serving();
    wait_until("each node votes in one shard and in the control group", START_TIMEOUT, || {
        let nodes = cluster.status(0)["nodes"].as_array().cloned().unwrap_or_default();
        nodes.len() == 3
            && nodes.iter().all(|node| node["votes"] == 1 && node["leads"] == 1 && node["control"] != "follower")
    });
    restart_with_empty_data(&mut cluster, 2);
    expect_no_replacement(&mut cluster, &[2]);
}
