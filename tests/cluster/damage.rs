//! A node with corrupt data quarantines it, and recovers everything from the other nodes.

use crate::cluster::SHORT_GRACE_PERIOD;
use crate::support::burst::publish_all;
use crate::support::{Connect, Publish, secs, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, expect_in_order};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// Selects the file to corrupt in a data directory.
type FileSelector = fn(&Path) -> PathBuf;

/// The newest segment of the journal.
fn newest_segment(data: &Path) -> PathBuf {
    let files = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.to_string_lossy().contains("/journal-")).max().unwrap()
}

/// The database's configuration file, without which no table can be read.
fn database_config_path(data: &Path) -> PathBuf {
    data.join("sled/conf")
}

/// Fills a file with zeros. Returns the old content.
fn zero_file(path: &Path) -> Vec<u8> {
    let before = fs::read(path).unwrap();
    fs::write(path, vec![0; before.len()]).unwrap();
    before
}

/// Restores the quarantined data, as `docs/cluster.md` describes.
fn restore_quarantined_data(data: &Path) {
    for entry in fs::read_dir(data).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if name == "sled" {
            fs::remove_dir_all(entry.path()).unwrap();
        } else if name == "cluster" || name.starts_with("journal-") || name.starts_with("snapshot-") {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    let quarantine = data.join("damaged");
    for entry in fs::read_dir(&quarantine).unwrap().map(Result::unwrap) {
        fs::rename(entry.path(), data.join(entry.file_name())).unwrap();
    }
    fs::remove_dir(quarantine).unwrap();
}

/// Waits until every node reports three active nodes that vote in all Raft groups. Asking only the leader is not
/// enough, because its latest membership change may not be committed yet.
#[track_caller]
fn wait_for_three_voters(cluster: &Cluster) {
    wait_until("three nodes vote for everything", secs(60), || {
        (0..3).all(|asked| {
            let status = cluster.status(asked);
            let votes = |node: &Value| node["votes"] == status["shards"] && node["control"] != "follower";
            let is_active = |node: &Value| node["stage"] == "active" && node["up"] == true;
            let nodes = status["nodes"].as_array();
            nodes.is_some_and(|nodes| nodes.len() == 3 && nodes.iter().all(|node| is_active(node) && votes(node)))
        })
    });
}

#[test]
fn a_node_with_damaged_data_recovers_it_from_the_others() {
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    let readers: Vec<Connect> = (0..2).map(|round| Connect::v5(&format!("reader {round}")).persistent()).collect();
    readers.iter().enumerate().for_each(|(node, reader)| create_offline_session(&cluster, node, reader, "t"));
    let mut wanted = Vec::new();
    let damages: [(FileSelector, &str, usize, usize); 2] =
        [(newest_segment, "/journal-", 1, 2), (database_config_path, "/sled", 2, 0)];
    for (round, (file, place, damaged_node, lost)) in damages.into_iter().enumerate() {
        let mut client = cluster[damaged_node].v5("publishes");
        for number in 0..20 {
            wanted.push(format!("{round}: {number} before"));
            assert_eq!(client.publish("t", wanted.last().unwrap(), 1 + number % 2), 0);
        }
        client.retain(&format!("kept/{round}"), "kept", 1);
        cluster.kill(damaged_node);
        zero_file(&file(&cluster[damaged_node].data()));
        cluster.launch(damaged_node);
        let mut retrying_publisher = RetryingPublisher::for_port(cluster.mqtt_port(lost), &format!("pen {round}"));
        for number in 0..20 {
            wanted.push(format!("{round}: {number} meanwhile"));
            retrying_publisher.publish("t", wanted.last().unwrap(), 1 + number % 2);
        }
        cluster.wait_until_serving(damaged_node);
        wait_for_three_voters(&cluster);
        let quarantine = cluster[damaged_node].data().join("damaged");
        cluster[damaged_node].wait_log(&["damaged data was quarantined", place, quarantine.to_str().unwrap()]);
        assert!(file(&quarantine).exists() && quarantine.join("cluster").exists());

        cluster.kill(lost);
        let mut client = cluster.connect_client(damaged_node, &readers[round]);
        assert!(client.session_present);
        expect_in_order(&mut client, &wanted);
        client.expect_nothing();
        client.subscribe("kept/#", 1);
        (0..=round).for_each(|_| drop(client.expect_payload("kept")));
        client.disconnect();
        cluster.start_again(lost);
    }
}

#[test]
fn restored_quarantined_data_cannot_rejoin_after_the_node_was_replaced() {
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    cluster.kill(2);
    let data = cluster[2].data();
    let file = database_config_path(&data);
    let before = zero_file(&file);
    cluster.start_again(2);
    wait_for_three_voters(&cluster);
    cluster.kill(2);
    restore_quarantined_data(&data);
    fs::write(&file, before).unwrap();
    cluster.launch(2);
    wait_until("the node ends", secs(60), || !cluster.is_running(2));
    cluster[2].wait_log(&["has left the cluster or was replaced"]);
}

#[test]
fn nodes_with_only_damaged_data_do_not_form_a_new_cluster() {
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    let reader = Connect::v5("reader").persistent();
    create_offline_session(&cluster, 0, &reader, "t");
    assert_eq!(cluster[1].v5("publishes").publish("t", "kept", 1), 0);
    (0..3).for_each(|node| cluster.kill(node));
    let originals: Vec<(PathBuf, Vec<u8>)> = (0..3)
        .map(|node| {
            let file = database_config_path(&cluster[node].data());
            let before = zero_file(&file);
            (file, before)
        })
        .collect();
    cluster.launch_all();
    for node in 0..3 {
        cluster[node].wait_log(&["waiting for another node of the cluster"]);
    }
    // Once a majority of the nodes have their data back, the third node recovers its data from them.
    for (node, (file, before)) in originals.iter().enumerate().take(2) {
        cluster.kill(node);
        restore_quarantined_data(&cluster[node].data());
        fs::write(file, before).unwrap();
        cluster.launch(node);
    }
    cluster.wait_until_all_serving();
    wait_for_three_voters(&cluster);
    cluster.kill(0);
    let mut client = cluster.connect_client(2, &reader);
    assert!(client.session_present);
    client.expect_payload("kept");
}

#[test]
fn a_node_that_finds_a_damaged_payload_repairs_it_at_the_next_start() {
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    let reader = Connect::v5("reader").persistent();
    create_offline_session(&cluster, 0, &reader, "t");
    // Fill several database segments, because startup reads only the last one.
    let texts: Vec<_> = (0..200).map(|number| format!("<message {number}>{}", "x".repeat(100_000))).collect();
    assert_eq!(publish_all(&mut cluster[0].v5("writer"), texts.iter().map(|text| Publish::new("t", text))), 0);
    cluster[0].checkpoint();
    cluster.terminate(0);
    cluster.start_again(0);
    cluster.terminate(0);
    let path = cluster[0].data().join("sled/db");
    let mut bytes = fs::read(&path).unwrap();
    for at in 0..bytes.len() {
        if bytes[at] == b'<' && bytes[at..].starts_with(b"<message 20>") {
            bytes[at] = b'?';
        }
    }
    fs::write(path, bytes).unwrap();

    cluster.start_again(0);
    let mut client = cluster.connect_client(0, &reader.clone().manual());
    wait_until("the damage is found", secs(30), || {
        client.read_packet(secs(1));
        cluster[0].log().contains("cannot read queued messages")
    });
    cluster.kill(0);
    cluster.start_again(0);
    cluster[0].wait_log(&["damaged data was quarantined"]);
    assert!(crate::read_payloads(&mut cluster.connect_client(0, &reader), texts.len()) == texts);
}
