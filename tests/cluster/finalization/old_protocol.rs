//! Until finalization, the previous release can be put back. Afterwards, it rejects the data as newer.

use crate::Cluster;
use crate::rollback::Release::{New, Old};
use crate::rollback::{check_no_loss, install, select, start_old, upgrade_and_roll_back};
use crate::support::burst::offline_subscriber;
use crate::support::command::{nightjar, stdout_and_stderr};
use crate::support::{Broker, Connect, Will};
use crate::upgrade::{expect_rejected_as_newer, finalize, old_program, run_successfully};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

fn roll_back_then_finalize(node_count: usize, upgraded: usize) {
    check_no_loss(node_count, |site| {
        upgrade_and_roll_back(site, upgraded);
        (0..node_count).for_each(|node| site.switch(node, Cluster::kill, New));
        finalize(&site.cluster, 0);
        site.cluster.kill(0);
        expect_rejected_as_newer(&mut site.cluster, 0);
        site.switch_with_snapshot(0, Cluster::kill, New);
    });
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn a_standalone_broker_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(1, 1);
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn a_mixed_cluster_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(3, 2);
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn an_upgraded_cluster_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(3, 3);
}

/// The control for the tests above. On a standalone broker, finalization only writes an operation of the new protocol.
#[test]
#[ignore = "needs the previous release: make test-upgrade"]
#[should_panic(expected = "the node ended")]
fn the_check_fails_if_a_new_operation_is_written_before_the_rollback() {
    check_no_loss(1, |site| {
        site.switch(0, Cluster::terminate, New);
        finalize(&site.cluster, 0);
        site.switch(0, Cluster::kill, Old);
    });
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn backups_restores_and_imports_keep_the_active_version() {
    let mut source = start_old(1, |_, _| {});
    let reader = offline_subscriber(&source[0], "reader", "queued");
    install(&mut source, 0, New);
    assert_eq!(source[0].v5("writer").publish("queued", "kept", 1), 0);
    let [before, after, export] = ["before", "after", "export"].map(|name| source[0].scratch().join(name));
    run_successfully(source[0].ctl_command(&["backup"]).arg(&before));
    finalize(&source, 0);
    run_successfully(source[0].ctl_command(&["backup"]).arg(&after));
    fs::write(&export, r#"{"type":"retained","topic":"imported","payload":"1"}"#).unwrap();
    let (old, new) = (old_program(), crate::support::broker::program());
    let store = |program: &str, action: &str, file: &PathBuf, node: &Broker| {
        let mut command = Command::new(program);
        command.args(["store", action]).arg(file).arg("--data").arg(node.data());
        command
    };

    for program in [&old, &new] {
        let cluster = Cluster::prepare(3);
        run_successfully(&mut store(program, "restore", &before, &cluster[0]));
        run_successfully(&mut store(&new, "import", &export, &cluster[0]));
        let mut cluster = cluster.start_all();
        (0..3).for_each(|node| install(&mut cluster, node, Old));
        cluster.connect_client(1, &reader).expect_payload("kept");
    }

    let mut cluster = Cluster::prepare(3);
    let refusal = store(&old, "restore", &after, &cluster[0]).output().unwrap();
    assert!(String::from_utf8_lossy(&refusal.stderr).contains(" or later"), "{refusal:?}");
    run_successfully(&mut store(&new, "restore", &after, &cluster[0]));
    expect_rejected_as_newer(&mut cluster, 0);
    select(&mut cluster, New);
    let cluster = cluster.start_all();
    assert_eq!(cluster.ctl(1, &["upgrade"])["finalized"], true);
    cluster.connect_client(1, &reader).expect_payload("kept");
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn the_denied_messages_of_a_bridge_are_kept_only_after_finalization() {
    let mut broker = start_old(1, |cluster, node| {
        cluster[node].write("rules", "allow everyone to publish on $SYS/#\n");
        let listener = "[listeners.mqtt]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
        cluster[node].configure(&format!("{listener}[access]\nrules = \"{{folder}}/rules\"\n"));
    });
    let publish = |broker: &Cluster| {
        let bridge = Connect::v311("site").will(Will::new("$SYS/broker/connection/site/state", "0"));
        bridge.open(&broker[0]).publish("denied", "message", 1);
        broker.ctl(0, &["dead-letters", "list"]).as_array().unwrap().len()
    };
    install(&mut broker, 0, New);
    assert_eq!(publish(&broker), 0);
    broker.terminate(0);
    let line = r#"{"type":"dead_letter","client_id":"site","reason":"publish_denied","topic":"denied","payload":"1"}"#;
    broker[0].write("export", line);
    let mut import = nightjar();
    import
        .args(["store", "import", "--merge"])
        .arg(broker[0].scratch().join("export"))
        .arg("--data")
        .arg(broker[0].data());
    let refusal = stdout_and_stderr(&import.output().unwrap());
    assert!(refusal.contains("needs a finalized upgrade"), "{refusal}");

    broker.start_again(0);
    install(&mut broker, 0, Old);
    install(&mut broker, 0, New);
    finalize(&broker, 0);
    assert_eq!(publish(&broker), 1);
}
