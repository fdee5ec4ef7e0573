//! Restores a backup after `store quarantine` on mount points, where the old data stays within the data directory.

use crate::support::broker::program;
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, need, wait_until};
use crate::{Cluster, create_offline_session};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const WAITING_MESSAGE: &str = "waiting for another node of the cluster";

#[track_caller]
fn assert_success(output: &Output) {
    assert!(output.status.success(), "{output:?}");
}

fn reader() -> Connect {
    Connect::v5("reader").persistent()
}

/// Queues a message, and returns the path of a backup that contains it.
fn back_up_a_message(cluster: &Cluster) -> PathBuf {
    create_offline_session(cluster, 0, &reader(), "t");
    assert_eq!(cluster[0].v5("writer").publish("t", "kept", 1), 0);
    let backup = cluster[0].scratch().join("backup");
    assert_success(&cluster.ctl_output(0, &["backup", backup.to_str().unwrap()]));
    backup
}

fn quarantine_as_mount_point(cluster: &mut Cluster, node: usize) {
    need("unshare", Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|status| status.success()));
    cluster.kill(node);
    let script = r#"mount --bind "$1" "$1" && exec "$0" store quarantine --yes --data "$1""#;
    let data = cluster[node].data();
    assert_success(&Command::new("unshare").args(["-rm", "sh", "-c", script, &program()]).arg(&data).output().unwrap());
    assert!(data.join("damaged/cluster").exists());
}

fn restore(broker: &Broker, backup: &Path) -> Output {
    nightjar().args(["store", "restore"]).arg(backup).arg("--data").arg(broker.data()).output().unwrap()
}

/// Starts a node without initial members, and runs a `cluster` command there.
fn launch_with_command(cluster: &mut Cluster, node: usize, command: &[&str]) -> Output {
    let port = cluster.advertised_port(node);
    cluster.write_config_with_ports(node, port, port, &[]);
    cluster.launch(node);
    wait_until("the node waits", WAIT_TIMEOUT, || cluster.status(node)["state"] == "waiting");
    cluster.ctl_output(node, &[&["cluster"], command].concat())
}

#[test]
fn quarantined_nodes_wait_until_one_has_restored_a_backup() {
    // The backup need not come from the quarantined cluster.
    let other = Cluster::start(1);
    let backup = back_up_a_message(&other);
    let mut cluster = Cluster::start(3);
    (0..3).for_each(|node| quarantine_as_mount_point(&mut cluster, node));
    cluster.launch_all();
    (0..3).for_each(|node| drop(cluster[node].wait_log(&[WAITING_MESSAGE])));
    cluster.kill(1);
    assert_success(&restore(&cluster[1], &backup));
    cluster.launch(1);
    cluster.wait_until_all_serving();
    cluster.wait_for_voters();
    cluster.connect_client(2, &reader()).expect_payload("kept");
}

#[test]
fn a_cluster_forms_from_its_own_backup_without_sessions_or_messages() {
    let mut cluster = Cluster::start(3);
    let backup = cluster[0].scratch().join("backup");
    assert_success(&cluster.ctl_output(0, &["backup", backup.to_str().unwrap()]));
    (0..3).for_each(|node| quarantine_as_mount_point(&mut cluster, node));
    assert_success(&restore(&cluster[1], &backup));
    assert_eq!(cluster.start_all()[2].v5("writer").retain("t", "stored", 1), 0);
}

#[test]
fn a_restored_cluster_can_be_formed_by_commands() {
    let mut cluster = Cluster::start(3);
    let backup = back_up_a_message(&cluster);
    (0..3).for_each(|node| quarantine_as_mount_point(&mut cluster, node));
    assert_success(&restore(&cluster[0], &backup));
    assert!(!launch_with_command(&mut cluster, 2, &["form"]).status.success(), "that node has no data");
    assert_success(&launch_with_command(&mut cluster, 0, &["form"]));
    // After a restart, only the cluster ID shows that the founder was restored.
    cluster.wait_until_serving(0);
    cluster.terminate(0);
    cluster.start_again(0);
    let founder = format!("127.0.0.1:{}", cluster.advertised_port(0));
    assert_success(&launch_with_command(&mut cluster, 1, &["join", &founder]));
    cluster.connect_client(1, &reader()).expect_payload("kept");
    assert_eq!(cluster.status(2)["state"], "waiting", "that node was not told to join");
}

#[test]
fn a_quarantined_node_does_not_join_an_empty_cluster() {
    let mut cluster = Cluster::start(3);
    (0..3).for_each(|node| quarantine_as_mount_point(&mut cluster, node));
    std::fs::remove_dir_all(cluster[0].data()).unwrap();
    assert_success(&launch_with_command(&mut cluster, 0, &["form"]));
    cluster.launch(1);
    cluster[1].wait_log(&["quarantined data of another cluster"]);
}

#[test]
fn a_restore_does_not_replace_a_store_with_only_dynamic_security_settings() {
    let mut broker = Broker::start();
    let backup = broker.scratch().join("backup");
    assert_success(&broker.ctl_command(&["backup", backup.to_str().unwrap()]).output().unwrap());
    broker.write("password", "a long password");
    let mut enable = broker.ctl_command(&["user", "init", "admin"]);
    assert_success(&enable.arg("--password-file").arg(broker.scratch().join("password")).output().unwrap());
    for command in [&["user", "off"][..], &["user", "remove", "admin"], &["role", "remove", "admin"]] {
        assert_success(&broker.ctl_command(command).output().unwrap());
    }
    broker.terminate();
    let refusal = restore(&broker, &backup);
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("dynamic security settings"), "{refusal:?}");
}
