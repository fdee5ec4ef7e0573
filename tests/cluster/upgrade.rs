//! Rolling restarts and upgrades under load.
//!
//! `NIGHTJAR_OLD_BIN=/path/to/nightjar cargo test --test cluster newer_program -- --ignored --nocapture` upgrades from
//! that binary to the one under test.

use crate::Cluster;
use crate::cluster::START_TIMEOUT;
use crate::load::{Load, finish_and_check};
use crate::support::burst::offline_subscriber;
use crate::support::wait_until;
use serde_json::{Value, json};
use std::process::Command;

const OLD_PROGRAM_VARIABLE: &str = "NIGHTJAR_OLD_BIN";

#[test]
fn nothing_acknowledged_is_lost_while_each_node_is_restarted() {
    rolling_restart(&mut Cluster::start(3));
}

#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name an older program"]
fn nothing_acknowledged_is_lost_while_each_node_gets_a_newer_program() {
    let mut cluster = Cluster::start_with_program(3, Some(&old_program()));
    rolling_restart(&mut cluster);
    finalize(&cluster, 0);
}

/// Follows "Roll back with a backup" in `docs/upgrade.md`.
#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name an older program that has backups"]
fn an_upgrade_is_rolled_back_with_the_backup_from_before_it() {
    let old = old_program();
    let mut cluster = Cluster::start_with_program(3, Some(&old));
    let reader = offline_subscriber(&cluster[0], "reader", "rollback/#");
    assert_eq!(cluster[1].v5("writer").publish("rollback/queued", "before the upgrade", 1), 0);
    let backup = cluster[1].scratch().join("backup");
    run_successfully(Command::new(&old).args(["ctl", "--data"]).arg(cluster[1].data()).arg("backup").arg(&backup));

    rolling_restart(&mut cluster);
    finalize(&cluster, 0);
    cluster.terminate_together(&[0, 1, 2]);

    expect_rejected_as_newer(&mut cluster, 0);

    for node in 0..3 {
        run_successfully(Command::new(&old).args(["store", "quarantine", "--yes", "--data"]).arg(cluster[node].data()));
    }
    run_successfully(Command::new(&old).args(["store", "restore"]).arg(&backup).arg("--data").arg(cluster[0].data()));
    let cluster = cluster.start_all();
    let mut reader = cluster.connect_client(2, &reader);
    assert!(reader.resumed());
    reader.expect_payload("before the upgrade");
}

pub(crate) fn old_program() -> String {
    std::env::var(OLD_PROGRAM_VARIABLE).expect("NIGHTJAR_OLD_BIN names an older program")
}

#[track_caller]
pub(crate) fn run_successfully(command: &mut Command) {
    let output = command.output().expect("run a command");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Restarts each node with the program under test, and checks that no acknowledged message is lost.
fn rolling_restart(cluster: &mut Cluster) {
    let load = Load::start(&cluster.mqtt_ports(), 1);
    load.wait_for_progress();
    cluster.set_program(None);
    for node in 0..cluster.node_count() {
        cluster.terminate(node);
        load.wait_for_progress();
        cluster.start_again(node);
        load.wait_for_progress();
    }
    finish_and_check(load, &cluster.mqtt_ports());
}

/// Waits until nothing blocks the finalization, and returns the state of the upgrade.
#[track_caller]
pub(crate) fn wait_until_unblocked(cluster: &Cluster, node: usize) -> Value {
    let mut status = Value::Null;
    wait_until("nothing blocks the finalization", START_TIMEOUT, || {
        status = cluster.ctl(node, &["upgrade"]);
        status["blocked_by"] == json!([])
    });
    status
}

/// Finalizes the upgrade with a command at `node`.
#[track_caller]
pub(crate) fn finalize(cluster: &Cluster, node: usize) {
    assert_eq!(wait_until_unblocked(cluster, node)["finalized"], false);
    run_successfully(&mut cluster[node].ctl_command(&["upgrade", "finalize"]));
    wait_until_finalized(cluster);
}

#[track_caller]
pub(crate) fn wait_until_finalized(cluster: &Cluster) {
    wait_until("the upgrade is finalized", START_TIMEOUT, || {
        (0..cluster.node_count()).all(|node| cluster.ctl(node, &["upgrade"])["finalized"] == true)
    });
}

/// Selects the old program, and asserts that it rejects the directory of a stopped node as newer.
#[track_caller]
pub(crate) fn expect_rejected_as_newer(cluster: &mut Cluster, node: usize) {
    cluster.set_program(Some(&old_program()));
    let earlier = cluster[node].log().len();
    cluster.launch(node);
    let status = cluster.wait_exit(node);
    let log = cluster[node].log().split_off(earlier);
    assert!(log.contains("but this version supports formats up to"), "{log}");
    assert_eq!(status.code(), Some(1), "{log}");
}
