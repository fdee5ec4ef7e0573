//! Rolling restarts and upgrades under load.
//!
//! `NIGHTJAR_OLD_BIN=/path/to/nightjar cargo test --test cluster newer_program -- --ignored --nocapture` upgrades from
//! that binary to the one under test.

use crate::Cluster;
use crate::load::{Load, finish_and_check};
use crate::support::burst::offline_subscriber;
use std::process::Command;

const OLD_PROGRAM_VARIABLE: &str = "NIGHTJAR_OLD_BIN";

#[test]
fn nothing_acknowledged_is_lost_while_each_node_is_restarted() {
    rolling_restart(&mut Cluster::start(3));
}

#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name an older program"]
fn nothing_acknowledged_is_lost_while_each_node_gets_a_newer_program() {
    rolling_restart(&mut Cluster::start_with_program(3, Some(&old_program())));
}

/// Follows "Roll back" in `docs/upgrade.md`.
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
    cluster.terminate_together(&[0, 1, 2]);

    cluster.set_program(Some(&old));
    let refusal = cluster[0].command().output().expect("run the old program");
    let error = String::from_utf8_lossy(&refusal.stderr);
    assert!(!refusal.status.success() && error.contains("but this version supports formats up to"), "{error}");

    for node in 0..3 {
        run_successfully(Command::new(&old).args(["store", "quarantine", "--yes", "--data"]).arg(cluster[node].data()));
    }
    run_successfully(Command::new(&old).args(["store", "restore"]).arg(&backup).arg("--data").arg(cluster[0].data()));
    let cluster = cluster.start_all();
    let mut reader = cluster.connect_client(2, &reader);
    assert!(reader.resumed());
    reader.expect_payload("before the upgrade");
}

fn old_program() -> String {
    std::env::var(OLD_PROGRAM_VARIABLE).expect("NIGHTJAR_OLD_BIN names an older program")
}

#[track_caller]
fn run_successfully(command: &mut Command) {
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
