//! Upgrades that skip the previous release. `tests/released` covers the data of every release.

use crate::cluster::START_TIMEOUT;
use crate::rollback::Release::{New, Old};
use crate::rollback::{install, select};
use crate::support::burst::offline_subscriber;
use crate::support::{Connect, wait_until};
use crate::upgrade::{finalize, wait_until_unblocked};
use crate::{Cluster, RetryingPublisher, expect_in_order};

const ADVICE: &str = "runs a release before 0.4.0: put that release back on this node, or stop all nodes and start them \
                      with this release";

fn older_program() -> String {
    std::env::var("NIGHTJAR_OLDER_BIN").expect("NIGHTJAR_OLDER_BIN names the release before the previous one")
}

/// A cluster of the release before the previous one, with one queued message.
fn start_older() -> (Cluster, Connect) {
    let cluster = Cluster::start_with_program(3, Some(&older_program()));
    let reader = offline_subscriber(&cluster[0], "reader", "queued");
    publish(&cluster, "older");
    (cluster, reader)
}

fn publish(cluster: &Cluster, text: &str) {
    RetryingPublisher::for_port(cluster.mqtt_port(0), text).publish("queued", text, 2);
}

fn expect_queue(cluster: &Cluster, node: usize, reader: &Connect, texts: &[&str]) {
    let texts: Vec<_> = texts.iter().map(|text| (*text).to_owned()).collect();
    expect_in_order(&mut cluster.connect_client(node, reader), &texts);
}

/// Kills the first two nodes, and starts them with the program under test.
fn migrate_without_third_node(cluster: &mut Cluster) {
    (0..2).for_each(|node| cluster.kill(node));
    select(cluster, New);
    (0..2).for_each(|node| cluster.launch(node));
    publish(cluster, "migrated");
    let status = cluster.ctl(0, &["upgrade"]);
    assert_eq!((&status["active_protocol"], &status["rollback_release"]), (&6.into(), &"0.4.0".into()));
}

#[test]
#[ignore = "needs two earlier releases: make test-upgrade"]
fn a_node_beside_older_ones_says_what_to_do_and_can_go_back() {
    let (mut cluster, reader) = start_older();
    cluster.terminate(2);
    select(&mut cluster, New);
    cluster.launch(2);
    wait_until("the node names the cause", START_TIMEOUT, || {
        cluster[2].log().contains(&format!("{ADVICE}; not accepting clients yet"))
    });
    assert!(cluster.ctl(2, &["upgrade"])["blocked_by"][0].as_str().unwrap().ends_with(ADVICE));
    assert_eq!(cluster.status(2)["has_quorum"], false);
    publish(&cluster, "mixed");
    assert!(!cluster[2].log().contains("migrated the data"));
    assert_eq!(cluster.status(0)["protocol"], 5);

    cluster.terminate(2);
    cluster.set_program(Some(&older_program()));
    cluster.start_again(2);
    expect_queue(&cluster, 2, &reader, &["older", "mixed"]);
}

#[test]
#[ignore = "needs two earlier releases: make test-upgrade"]
fn the_previous_release_opens_what_a_majority_has_migrated() {
    let (mut cluster, reader) = start_older();
    cluster.kill(2);
    migrate_without_third_node(&mut cluster);
    (0..2).for_each(|node| cluster.kill(node));
    select(&mut cluster, Old);
    (0..3).for_each(|node| cluster.launch(node));
    cluster.wait_until_all_serving();
    publish(&cluster, "previous");
    (0..3).for_each(|node| install(&mut cluster, node, New));
    finalize(&cluster, 2);
    expect_queue(&cluster, 2, &reader, &["older", "migrated", "previous"]);
}

#[test]
#[ignore = "needs two earlier releases: make test-upgrade"]
fn a_node_that_missed_the_migration_returns_only_with_a_newer_release() {
    let (mut cluster, reader) = start_older();
    let third = |cluster: &Cluster| {
        cluster.status(0)["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n3").unwrap().clone()
    };
    cluster.terminate(2);
    wait_until("the third node is down", START_TIMEOUT, || third(&cluster)["up"] == false);
    let down_since = third(&cluster)["since"].take();
    migrate_without_third_node(&mut cluster);
    assert!(!down_since.is_null() && third(&cluster)["since"] == down_since);
    cluster.set_program(Some(&older_program()));
    cluster.launch(2);
    assert!(!cluster.wait_exit(2).success());

    select(&mut cluster, New);
    cluster.start_again(2);
    assert_eq!(wait_until_unblocked(&cluster, 2)["finalized"], false);
    expect_queue(&cluster, 2, &reader, &["older", "migrated"]);
}
