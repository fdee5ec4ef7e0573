//! Until finalization, a release with an older protocol can be put back, and the features that it lacks are refused.

use crate::Cluster;
use crate::rollback::Release::{New, Old};
use crate::rollback::{check_no_loss, install, select, start_old, upgrade_and_roll_back};
use crate::support::Broker;
use crate::support::burst::offline_subscriber;
use crate::upgrade::{expect_rejected_as_newer, finalize, old_program, run_successfully};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

fn roll_back_then_finalize(node_count: usize, upgraded: usize) {
    check_no_loss(node_count, |site| {
        upgrade_and_roll_back(site, upgraded);
        (0..node_count).for_each(|node| site.switch(node, Cluster::kill, New));
        assert!(!site.cluster.ctl_output(0, &["erase", "backlog", "--yes"]).status.success());
        finalize(&site.cluster, 0);
        site.cluster.kill(0);
        expect_rejected_as_newer(&mut site.cluster, 0);
        site.switch_with_snapshot(0, Cluster::kill, New);
    });
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn a_standalone_broker_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(1, 1);
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn a_mixed_cluster_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(3, 2);
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn an_upgraded_cluster_is_rolled_back_and_then_finalized() {
    roll_back_then_finalize(3, 3);
}

/// The control for the tests above. On a standalone broker, finalization only writes an operation of the new protocol.
#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
#[should_panic(expected = "the node ended")]
fn the_check_fails_if_a_new_operation_is_written_before_the_rollback() {
    check_no_loss(1, |site| {
        site.switch(0, Cluster::terminate, New);
        finalize(&site.cluster, 0);
        site.switch(0, Cluster::kill, Old);
    });
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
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
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn a_new_bridge_setting_waits_for_the_finalization() {
    let remote = Broker::start();
    let mut site = start_old(1, |site, node| site.add_bridge(node, remote.port(), "['out/# out 1']", ""));
    let change = ["bridge", "set", "hub", "catch_up_rate=500"];
    install(&mut site, 0, New);
    let refusal = site.ctl_output(0, &change);
    assert!(crate::support::command::stdout_and_stderr(&refusal).contains("not finalized"), "{refusal:?}");
    install(&mut site, 0, Old);
    install(&mut site, 0, New);
    finalize(&site, 0);
    site.ctl(0, &change);
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn a_replay_into_a_session_waits_for_the_finalization() {
    let remote = Broker::start();
    let stream = "[streams.history]\ntopics = ['out/#']\n";
    let mut site = start_old(1, |site, node| site.add_bridge(node, remote.port(), "['out/# out 1']", stream));
    assert_eq!(site[0].v5("writer").publish("out/a", "recorded", 1), 0);
    let reader = offline_subscriber(&site[0], "reader", "out/#");
    let replay = ["replay", "start", "--session", "reader", "out/#"];
    install(&mut site, 0, New);
    let refusal = site.ctl_output(0, &replay);
    assert!(crate::support::command::stdout_and_stderr(&refusal).contains("not finalized"), "{refusal:?}");
    let id = site.ctl(0, &["replay", "start", "hub", "out/#"])["id"].take();
    install(&mut site, 0, Old);
    assert_eq!(site.ctl(0, &["replay", "list"])[0]["id"], id);
    install(&mut site, 0, New);
    finalize(&site, 0);
    site.ctl(0, &replay);
    site.connect_client(0, &reader).expect_payload("recorded");
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn a_webhook_body_waits_for_the_finalization() {
    let mut site = start_old(1, |_, _| {});
    let url = crate::support::http_server::HttpServer::start(None).origin;
    let change = ["alerts", "webhook", "set", "chat", &url, "--no-test", "--body", "payload.text"];
    install(&mut site, 0, New);
    site.ctl(0, &change[..6]);
    let refusal = site.ctl_output(0, &change);
    assert!(crate::support::command::stdout_and_stderr(&refusal).contains("not finalized"), "{refusal:?}");
    finalize(&site, 0);
    site.ctl(0, &change);
}

#[test]
#[ignore = "needs a release with an older protocol: make test-upgrade"]
fn bans_and_imports_of_users_wait_for_the_finalization() {
    let mut site = start_old(1, |_, _| {});
    install(&mut site, 0, New);
    site[0].write("password", "secret");
    site.ctl(0, &["user", "init", "admin", "--password-file", site[0].scratch().join("password").to_str().unwrap()]);
    site[0].write("devices.csv", "username,password\npump,secret\n");
    let file = site[0].scratch().join("devices.csv");
    let changes: [&[&str]; 2] = [
        &["ban", "add", "user", "meter", "--reason", "floods", "--yes"],
        &["user", "import-csv", file.to_str().unwrap(), "--yes"],
    ];
    for change in changes {
        let refusal = site.ctl_output(0, change);
        assert!(crate::support::command::stdout_and_stderr(&refusal).contains("not finalized"), "{refusal:?}");
    }
    install(&mut site, 0, Old);
    install(&mut site, 0, New);
    finalize(&site, 0);
    for change in changes {
        site.ctl(0, change);
    }
}
