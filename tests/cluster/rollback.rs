//! Runs the previous release, this one, the previous one and this one again on the same data.

mod leaders;

use crate::bridges::streams::{DeliveryGuarantee, MessageStreams, check_guarantee};
use crate::cluster::START_TIMEOUT;
use crate::journal::SMALL_JOURNAL_SETTINGS;
use crate::support::burst::offline_subscriber;
use crate::support::{Broker, Connect, wait_until};
use crate::upgrade::{old_program, run_successfully};
use crate::{Cluster, RetryingPublisher, expect_in_order};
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
pub(crate) struct Installation {
    pub(crate) cluster: Cluster,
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
    pub(crate) fn switch(&mut self, node: usize, end: fn(&mut Cluster, usize), release: Release) {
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
    pub(crate) fn switch_with_snapshot(&mut self, node: usize, end: fn(&mut Cluster, usize), release: Release) {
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

/// Runs `steps` on the previous release under counted traffic over a bridge. Then upgrades all nodes.
pub(crate) fn check_no_loss(node_count: usize, steps: impl FnOnce(&mut Installation)) {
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
pub(crate) fn upgrade_and_roll_back(site: &mut Installation, upgraded: usize) {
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
fn the_previous_release_restores_a_backup_of_this_one() {
    let mut source = start_old(1, |_, _| {});
    let reader = offline_subscriber(&source[0], "reader", "queued");
    install(&mut source, 0, New);
    assert_eq!(source[0].v5("writer").publish("queued", "kept", 1), 0);
    let backup = source[0].scratch().join("backup");
    run_successfully(source[0].ctl_command(&["backup"]).arg(&backup));

    let mut cluster = Cluster::prepare(3);
    let mut restore = Command::new(old_program());
    run_successfully(restore.args(["store", "restore"]).arg(&backup).arg("--data").arg(cluster[0].data()));
    select(&mut cluster, Old);
    cluster.start_all().connect_client(1, &reader).expect_payload("kept");
}
