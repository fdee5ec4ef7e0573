//! Runs the previous release, this one, the previous one and this one again on the same data, and then finalizes.

mod leaders;

use crate::Cluster;
use crate::bridges::streams::{DeliveryGuarantee, MessageStreams, check_guarantee};
use crate::cluster::START_TIMEOUT;
use crate::journal::SMALL_JOURNAL_SETTINGS;
use crate::support::burst::offline_subscriber;
use crate::support::{Broker, Connect, wait_until};
use crate::upgrade::{expect_rejected_as_newer, finalize, old_program, run_successfully};
use crate::{RetryingPublisher, expect_in_order};
use serde_json::Value;
use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Release {
    Old,
    New,
}

use Release::{New, Old};

/// Selects the binary for the next start of any node.
pub(crate) fn select(cluster: &mut Cluster, release: Release) {
    cluster.set_program((release == Old).then(old_program).as_deref());
}

/// Stops a node, and starts it with the binary of `release`.
#[track_caller]
pub(crate) fn install(cluster: &mut Cluster, node: usize, release: Release) {
    cluster.terminate(node);
    select(cluster, release);
    cluster.start_again(node);
}

/// Starts the previous release after `configure` has run for each node. A single node is a standalone broker.
pub(crate) fn start_old(count: usize, configure: impl Fn(&Cluster, usize)) -> Cluster {
    let mut cluster = Cluster::prepare_with_settings(count, &SMALL_JOURNAL_SETTINGS);
    select(&mut cluster, Old);
    if count > 1 {
        (0..count).for_each(|node| configure(&cluster, node));
        return cluster.start_all();
    }
    cluster.configure_standalone(0);
    configure(&cluster, 0);
    cluster.start_again(0);
    cluster
}

/// An installation with a backlog that grows at every step. The backlog is also recorded in a stream.
struct Installation {
    cluster: Cluster,
    reader: Connect,
    writer: RetryingPublisher,
    backlog: Vec<String>,
}

impl Installation {
    fn extend_backlog(&mut self) {
        // These sizes are stored inline, in a row of their own, and in several parts.
        for size in [10, 3_000, 30_000] {
            let text = format!("{:size$}", self.backlog.len());
            self.writer.publish("backlog", &text, 2);
            self.backlog.push(text);
        }
    }

    /// Ends a node's process with `end`, and starts `release` on its data.
    fn switch(&mut self, node: usize, end: fn(&mut Cluster, usize), release: Release) {
        println!("node {node} gets the {release:?} release");
        end(&mut self.cluster, node);
        select(&mut self.cluster, release);
        self.cluster.start_again(node);
        self.cluster.wait_for_bridge_owner(&Vec::from_iter(0..self.cluster.node_count()));
        // Leave data of this release in both the tables and the journal.
        self.extend_backlog();
        // A backup forces a checkpoint. It can be refused while leaderships move to the restarted node.
        wait_until("the node takes a backup", START_TIMEOUT, || {
            self.cluster[node].ctl_command(&["backup", "-"]).output().unwrap().status.success()
        });
        self.extend_backlog();
    }

    /// Like [`Self::switch`], but a cluster node stays down until it needs a snapshot.
    fn switch_with_snapshot(&mut self, node: usize, end: fn(&mut Cluster, usize), release: Release) {
        if self.cluster.node_count() == 1 {
            return self.switch(node, end, release);
        }
        end(&mut self.cluster, node);
        self.extend_backlog();
        let segments: Vec<_> =
            self.cluster.other_nodes(node).into_iter().flat_map(|other| journal_files(&self.cluster[other])).collect();
        wait_until("the other nodes have purged the missed entries", START_TIMEOUT, || {
            self.extend_backlog();
            !segments.iter().any(|segment| segment.exists())
        });
        // A node overwrites such a file when it receives a snapshot, and removes it after the installation.
        let markers = [0, 1, 2].map(|shard| self.cluster[node].data().join(format!("snapshot-{shard:04x}")));
        markers.iter().for_each(|marker| fs::write(marker, "").unwrap());
        self.switch(node, |_, _| {}, release);
        wait_until("a snapshot is installed", START_TIMEOUT, || markers.iter().any(|marker| !marker.exists()));
    }

    /// A node gets a new ID if its directory is erased or quarantined.
    fn node_ids(&self) -> Vec<[Value; 2]> {
        let ids =
            |node| [self.cluster.ctl(node, &["status"])["node_id"].take(), self.cluster.status(node)["node"].take()];
        (0..self.cluster.node_count()).map(ids).collect()
    }
}

fn journal_files(node: &Broker) -> Vec<PathBuf> {
    let files = fs::read_dir(node.data()).unwrap().flatten();
    files.filter(|file| file.file_name().to_string_lossy().starts_with("journal-")).map(|file| file.path()).collect()
}

/// Runs `steps` on the previous release under counted traffic over a bridge. Then upgrades all nodes and finalizes.
fn check_no_loss(node_count: usize, steps: impl FnOnce(&mut Installation)) {
    let remote = Broker::start();
    let cluster = start_old(node_count, |cluster, node| {
        let stream = "[streams.history]\ntopics = [\"backlog\"]\n";
        cluster.add_bridge(node, remote.port(), r##"["out/# out 2", "in/# in 2"]"##, stream);
    });
    cluster.wait_for_bridge_owner(&Vec::from_iter(0..node_count));
    let (ports, reader) = (cluster.mqtt_ports(), Connect::v5("reader").persistent());
    crate::create_offline_session(&cluster, 0, &reader, "backlog");
    let writer = RetryingPublisher::for_ports(ports.clone(), "writer");
    let mut site = Installation { cluster, reader, writer, backlog: Vec::new() };
    let ids = site.node_ids();
    let streams = MessageStreams::run(&ports, &[remote.port()], || {
        site.extend_backlog();
        steps(&mut site);
        (0..node_count).for_each(|node| site.switch(node, Cluster::kill, New));
        assert!(!site.cluster.ctl_output(0, &["erase", "backlog", "--yes"]).status.success());
        finalize(&site.cluster, 0);
        site.cluster.kill(0);
        expect_rejected_as_newer(&mut site.cluster, 0);
        site.switch_with_snapshot(0, Cluster::kill, New);
    });
    for stream in streams.outbound.iter().chain(&streams.inbound) {
        check_guarantee(stream, DeliveryGuarantee::InOrder, &HashSet::new());
    }
    streams.check_retained_values(&[&ports[..], &[remote.port()]].concat());
    expect_in_order(&mut site.cluster.connect_client(0, &site.reader), &site.backlog);
    assert_eq!(site.cluster.ctl(0, &["stream", "show", "history"])["messages"], site.backlog.len());
    // Old and new pages are erased alike.
    assert_eq!(site.cluster.ctl(0, &["erase", "backlog", "--yes"])["streams"]["history"], site.backlog.len());
    assert_eq!(site.node_ids(), ids);
}

/// Upgrades the first `upgraded` nodes and rolls them back, once with stops and snapshots, and once with kills.
fn upgrade_and_roll_back(site: &mut Installation, upgraded: usize) {
    for release in [New, Old] {
        site.switch_with_snapshot(0, Cluster::terminate, release);
        (1..upgraded).for_each(|node| site.switch(node, Cluster::terminate, release));
    }
    (0..upgraded).for_each(|node| site.switch(node, Cluster::kill, New));
    // All upgraded nodes fail together, so the previous release cannot get their data from an upgraded node.
    (0..upgraded).for_each(|node| site.cluster.kill(node));
    select(&mut site.cluster, Old);
    (0..upgraded).for_each(|node| site.cluster.launch(node));
    site.cluster.wait_until_all_serving();
    site.extend_backlog();
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn a_standalone_broker_is_rolled_back() {
    check_no_loss(1, |site| upgrade_and_roll_back(site, 1));
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn one_upgraded_node_is_rolled_back() {
    check_no_loss(3, |site| upgrade_and_roll_back(site, 1));
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn two_upgraded_nodes_are_rolled_back() {
    check_no_loss(3, |site| upgrade_and_roll_back(site, 2));
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn three_upgraded_nodes_are_rolled_back() {
    check_no_loss(3, |site| upgrade_and_roll_back(site, 3));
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
fn a_node_that_joins_during_the_upgrade_is_rolled_back() {
    let mut cluster = start_old(3, |_, _| {});
    let reader = offline_subscriber(&cluster[0], "reader", "queued");
    cluster.terminate(2);
    select(&mut cluster, New);
    cluster.replace_node(2, 0);
    RetryingPublisher::for_port(cluster.mqtt_port(2), "writer").publish("queued", "kept", 1);
    install(&mut cluster, 2, Old);
    cluster.connect_client(2, &reader).expect_payload("kept");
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
#[ignore = "needs the previous release: make test-upgrade"]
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
#[ignore = "needs the previous release: make test-upgrade"]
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
#[ignore = "needs the previous release: make test-upgrade"]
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
