//! Elections and leadership transfers between the previous release and this one, under load.

use super::Release::{self, New, Old};
use super::{install, select};
use crate::Cluster;
use crate::cluster::START_TIMEOUT;
use crate::load::{Load, finish_and_check};
use crate::support::wait_until;
use serde_json::Value;

/// The longest election timeout. It exceeds every wait of these tests, so only the failure detector and transfers can
/// replace a leader.
const SETTINGS: [&str; 1] = ["cluster.election=60s"];

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn leaders_are_replaced_while_most_nodes_are_old() {
    replace_leaders(Old, New);
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn leaders_are_replaced_while_most_nodes_are_new() {
    replace_leaders(New, Old);
}

/// Kills a leader of each release, and transfers groups to and from the single node of the `minority` release.
fn replace_leaders(majority: Release, minority: Release) {
    let mut cluster = Cluster::prepare_with_settings(3, &SETTINGS);
    select(&mut cluster, Old);
    let mut cluster = cluster.start_all();
    // The founder is the control group's preferred leader, so that group returns to it after each restart.
    let single = cluster.control_group_leader(0).unwrap();
    let others = cluster.other_nodes(single);
    let upgraded = if minority == New { vec![single] } else { others.clone() };
    upgraded.into_iter().for_each(|node| install(&mut cluster, node, New));
    let load = Load::start(&cluster.mqtt_ports(), 1);
    wait_until_leading(&cluster, single);
    let mut leader = single;
    for release in [minority, majority] {
        load.wait_for_progress();
        cluster.kill(leader);
        let successor = wait_until_replaced(&cluster, leader);
        load.wait_for_progress();
        select(&mut cluster, release);
        cluster.start_again(leader);
        leader = successor;
    }
    // All nodes stay up from here on, so only transfers move the groups.
    let run = |action: &str| {
        wait_until(action, START_TIMEOUT, || {
            cluster.ctl_output(others[0], &["cluster", action, &name_of(single)]).status.success()
        });
    };
    wait_until_leading(&cluster, single);
    run("drain");
    wait_until_replaced(&cluster, single);
    load.wait_for_progress();
    run("resume");
    wait_until("a shard returns", START_TIMEOUT, || led_shards(&cluster.status(single), single) > 0);
    load.wait_for_progress();
    finish_and_check(load, &cluster.mqtt_ports());
}

#[track_caller]
fn wait_until_leading(cluster: &Cluster, node: usize) {
    wait_until("the node leads a shard and the control group", START_TIMEOUT, || {
        led_shards(&cluster.status(node), node) > 0 && cluster.control_group_leader(node) == Some(node)
    });
}

/// Waits until other nodes lead all groups, and returns the leader of the control group.
#[track_caller]
fn wait_until_replaced(cluster: &Cluster, node: usize) -> usize {
    let others = cluster.other_nodes(node);
    let mut successor = node;
    wait_until("the other nodes lead all groups", START_TIMEOUT, || {
        let status = cluster.status(others[0]);
        successor = cluster.control_group_leader(others[0]).unwrap_or(node);
        successor != node && status["shards"] == others.iter().map(|other| led_shards(&status, *other)).sum::<u64>()
    });
    successor
}

fn name_of(node: usize) -> String {
    format!("n{}", node + 1)
}

fn led_shards(status: &Value, node: usize) -> u64 {
    let entry = status["nodes"].as_array().into_iter().flatten().find(|entry| entry["name"] == name_of(node));
    entry.and_then(|entry| entry["leads"].as_u64()).unwrap_or(0)
}
