//! A node that has lost acknowledged entries notices it, helps no majority, and catches up under its own ID.

use crate::support::{Connect, secs, wait_until};
use crate::{Cluster, create_offline_session, expect_in_order, is_publish_acknowledged};
use std::fs;
use std::path::Path;
use std::process::Command;

fn copy_directory(from: &Path, to: &Path) {
    fs::remove_dir_all(to).ok();
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Only nodes 0 and 1 store the messages. Node 1 then loses them, and node 0 is killed. Nodes 1 and 2 must wait for it.
fn check_loss(mut cluster: Cluster, lose: impl FnOnce(&Path)) {
    let consumer = Connect::v5("consumer").persistent();
    create_offline_session(&cluster, 0, &consumer, "t");
    let id = cluster.status(1)["node"].clone();
    cluster.terminate(2);
    let wanted: Vec<String> = (0..5).map(|number| format!("message {number}")).collect();
    let mut publisher = cluster.connect_client(0, &Connect::v5("publisher"));
    wanted.iter().for_each(|payload| assert_eq!(publisher.publish("t", payload, 1), 0));
    cluster.kill(1);
    cluster.kill(0);
    lose(&cluster[1].data());

    cluster.launch(2);
    cluster.launch(1);
    cluster[1].wait_log(&["has lost data", "start the node at"]);
    assert!(cluster.status(1)["waiting_for"].as_str().unwrap().contains("has lost data"));
    // The loss is remembered, although the damaged record is gone.
    cluster.kill(1);
    cluster.launch(1);
    assert!(!is_publish_acknowledged(cluster.mqtt_port(2), "t", secs(5)) && !cluster.is_ready(2));

    cluster.launch(0);
    cluster.wait_until_all_serving();
    assert_eq!(cluster.status(1)["node"], id);
    cluster.kill(0);
    wait_until("the other two serve", secs(30), || is_publish_acknowledged(cluster.mqtt_port(1), "other", secs(2)));
    expect_in_order(&mut cluster.connect_client(1, &consumer), &wanted);
}

fn cluster_of_three_voters() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.wait_for_voters();
    cluster
}

#[test]
fn a_damaged_last_record_is_fetched_from_the_other_nodes() {
    check_loss(cluster_of_three_voters(), |data| {
        let files = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
        let segment = files.filter(|path| path.to_string_lossy().contains("/journal-")).max().unwrap();
        let mut bytes = fs::read(&segment).unwrap();
        // The segment is new, so only zeros follow the last record.
        *bytes.iter_mut().rfind(|byte| **byte != 0).unwrap() ^= 1;
        fs::write(segment, bytes).unwrap();
    });
}

#[test]
fn an_older_copy_of_a_node_catches_up() {
    let mut cluster = cluster_of_three_voters();
    let copy = cluster[1].scratch().join("copy");
    cluster.kill(1);
    copy_directory(&cluster[1].data(), &copy);
    cluster.start_again(1);
    cluster.wait_for_contact();
    check_loss(cluster, |data| copy_directory(&copy, data));
}
