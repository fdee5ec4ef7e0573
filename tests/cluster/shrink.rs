//! `nightjar ctl cluster shrink`.

use crate::Cluster;
use crate::cluster::START_TIMEOUT;
use crate::load::{Load, finish_and_check};
use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::{Broker, wait_until};
use serde_json::Value;

fn sorted_node_names(status: &Value) -> Vec<&str> {
    let mut names: Vec<&str> =
        status["nodes"].as_array().unwrap().iter().filter_map(|node| node["name"].as_str()).collect();
    names.sort_unstable();
    names
}

#[test]
fn five_nodes_shrink_to_three_under_load() {
    let mut cluster = Cluster::start_with_settings(5, &["cluster.drain_delay=0s"]);
    let load = Load::start(&cluster.mqtt_ports(), 1);
    load.wait_for_progress();
    assert_eq!(sorted_node_names(&cluster.ctl(0, &["cluster", "shrink", "3"])), ["n1", "n2", "n3"]);
    wait_until("the removed nodes exit", START_TIMEOUT, || !cluster.is_running(3) && !cluster.is_running(4));
    cluster.wait_for_voters_on(3);
    cluster.kill(0);
    load.wait_for_progress();
    finish_and_check(load, &cluster.mqtt_ports()[1..3]);

    // The command must also succeed without a quorum, so that it does not block the upgrade of a broken cluster.
    cluster.kill(1);
    wait_until("the quorum is lost", START_TIMEOUT, || !cluster.is_ready(2));
    assert_eq!(sorted_node_names(&cluster.ctl(2, &["cluster", "shrink", "3"])), ["n1", "n2", "n3"]);
}

#[test]
fn shrinking_resumes_a_drain_and_removes_a_node_that_is_down() {
    let mut cluster = Cluster::start_with_settings(5, &["cluster.drain_delay=0s"]);
    cluster.kill(1);
    wait_until("the node is down", START_TIMEOUT, || cluster.status(0)["advice"].to_string().contains("n2 is down"));
    let refused = cluster.ctl_output(0, &["cluster", "shrink", "3"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("n2 would stay in the cluster"), "{refused:?}");
    cluster.start_again(1);
    cluster.wait_for_contact();

    assert!(cluster.ctl_output(0, &["cluster", "drain", "n4"]).status.success());
    cluster.kill(4);
    assert_eq!(sorted_node_names(&cluster.ctl(0, &["cluster", "shrink", "3"])), ["n1", "n2", "n3"]);
    cluster.wait_for_voters_on(3);
}

#[test]
fn the_queried_node_is_removed_last() {
    let cluster = Cluster::start_with_settings(5, &["cluster.drain_delay=0s"]);
    assert_eq!(cluster.ctl_output(0, &["--node", "n9", "cluster", "shrink", "3"]).status.code(), Some(5));
    let output = cluster.ctl_output(4, &["cluster", "shrink", "3"]);
    assert!(output.status.success(), "{output:?}");
    wait_until("three nodes remain", START_TIMEOUT, || sorted_node_names(&cluster.status(0)) == ["n1", "n2", "n3"]);
}

#[test]
fn shrinking_succeeds_where_there_is_no_cluster() {
    let standalone = Broker::start();
    assert!(standalone.ctl_command(&["cluster", "shrink", "1"]).status().unwrap().success());

    let mut unformed = Cluster::prepare(3);
    unformed.launch(0);
    wait_until("the node waits", START_TIMEOUT, || unformed.status(0)["state"] == "waiting");
    assert!(unformed.ctl_output(0, &["cluster", "shrink", "1"]).status.success());

    let url = format!("http://127.0.0.1:{}", free_port());
    let exit_code = |flags: &[&str]| {
        let mut command = nightjar();
        command.args(["ctl", "--url", &url, "cluster", "shrink", "3"]).args(flags).status().unwrap().code()
    };
    assert_eq!((exit_code(&[]), exit_code(&["--if-running"])), (Some(7), Some(0)));
}
