//! When an upgrade is finalized, and what operators see until then.

mod old_protocol;

use crate::Cluster;
use crate::cluster::START_TIMEOUT;
use crate::fake_clocks::{set_clock_offset, use_fake_clocks};
use crate::rollback::Release::{New, Old};
use crate::rollback::{install, select, start_old};
use crate::support::{Broker, wait_until};
use crate::upgrade::{finalize, wait_until_finalized, wait_until_unblocked};
use crate::witness::{SERVER_NODES, WITNESS_NODE, assign_roles, start_witness_first};
use serde_json::Value;
use std::fs;

/// The standard output and standard error of a `ctl` command.
fn ctl_text(node: &Broker, arguments: &[&str]) -> String {
    let output = node.ctl_command(arguments).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn set_period(node: &Broker, period: &str) {
    let config = fs::read_to_string(node.config_path()).unwrap();
    node.configure(&format!("{}[upgrade]\nfinalize_after = \"{period}\"\n", config.split("[upgrade]").next().unwrap()));
    assert!(!node.reload().contains("not reloaded"));
}

/// The saved part of a node's rollback period.
fn saved_seconds(node: &Broker) -> u64 {
    let text = fs::read_to_string(node.data().join("rollback-period")).unwrap_or_default();
    text.split_whitespace().last().map_or(0, |seconds| seconds.parse().unwrap())
}

#[test]
fn new_directories_start_finalized() {
    let (cluster, standalone, memory) =
        (Cluster::start(3), Broker::start(), Broker::with(&["store.durability=memory"]));
    for node in [&cluster[0], &cluster[1], &cluster[2], &standalone] {
        assert!(ctl_text(node, &["upgrade"]).starts_with("The upgrade is finalized"));
        assert!(ctl_text(node, &["upgrade", "finalize"]).starts_with("The upgrade is finalized"));
        assert!(!ctl_text(node, &["status"]).contains("upgrade"));
        assert!(!node.log().contains("not finalized"));
    }
    assert!(!memory.log().contains("not finalized"));
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn the_period_survives_a_restart_and_a_wrong_clock_but_not_a_rollback() {
    let mut broker = start_old(1, |_, _| {});
    install(&mut broker, 0, New);
    let status = ctl_text(&broker[0], &["status"]);
    assert!(status.contains("you can roll back to 0.4.0. Automatic finalization: 2"), "{status}");
    wait_until("the broker has run for a while", START_TIMEOUT, || {
        broker.ctl(0, &["status"])["uptime_seconds"].as_u64() > Some(3)
    });
    broker.terminate(0);
    let counted = saved_seconds(&broker[0]);
    assert!(counted > 0);

    use_fake_clocks(&mut broker);
    set_clock_offset(&broker, 0, 365 * 24);
    broker.start_again(0);
    broker.kill(0);
    broker.start_again(0);
    assert_eq!(saved_seconds(&broker[0]), counted);

    install(&mut broker, 0, Old);
    install(&mut broker, 0, New);
    assert_eq!(saved_seconds(&broker[0]), 0);

    set_period(&broker[0], "2s");
    wait_until_finalized(&broker);
    wait_until("the finalization is audited", START_TIMEOUT, || {
        ctl_text(&broker[0], &["audit"]).contains("upgrade.finalize_after")
    });
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn every_node_must_be_upgraded_up_and_past_its_period() {
    let mut cluster = start_old(3, |_, _| {});
    for node in [0, 1] {
        install(&mut cluster, node, New);
        set_period(&cluster[node], "1s");
    }
    cluster.wait_for_contact();
    assert!(ctl_text(&cluster[0], &["upgrade", "finalize"]).contains("node n3 is not upgraded yet"));
    wait_until("the node has run for longer than its period", START_TIMEOUT, || {
        cluster.ctl(1, &["status"])["uptime_seconds"].as_u64() > Some(5)
    });
    assert_eq!(saved_seconds(&cluster[0]), 0, "the period runs beside an old node");

    install(&mut cluster, 2, New);
    wait_until("the first node's period has ended", START_TIMEOUT, || saved_seconds(&cluster[0]) == 1);
    assert!(wait_until_unblocked(&cluster, 0)["finalizes_at"].is_string());
    set_period(&cluster[2], "never");
    cluster.kill(2);
    let refusal = ctl_text(&cluster[0], &["upgrade", "finalize"]);
    assert!(refusal.contains("was not finalized") && refusal.contains("node n3"), "{refusal}");
    cluster.start_again(2);
    let status = wait_until_unblocked(&cluster, 0);
    assert_eq!((&status["finalized"], &status["finalizes_at"]), (&Value::Bool(false), &Value::Null));

    set_period(&cluster[2], "1s");
    wait_until_finalized(&cluster);
}

#[test]
#[ignore = "needs the previous release: make test-upgrade"]
fn a_witness_counts_its_period_and_can_finalize() {
    let mut cluster = Cluster::prepare(3);
    assign_roles(&cluster);
    select(&mut cluster, Old);
    let mut cluster = start_witness_first(cluster);
    SERVER_NODES.into_iter().for_each(|node| install(&mut cluster, node, New));
    cluster.terminate(WITNESS_NODE);
    cluster.append_config(WITNESS_NODE, "[upgrade]\nfinalize_after = \"1s\"\n");
    cluster.launch(WITNESS_NODE);
    wait_until("the witness's period has ended", START_TIMEOUT, || saved_seconds(&cluster[WITNESS_NODE]) == 1);
    finalize(&cluster, WITNESS_NODE);
}
