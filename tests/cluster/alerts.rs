//! The alerts and notifications that restarts and outages cause.

use crate::Cluster;
use crate::cluster::{SHORT_GRACE_PERIOD, START_TIMEOUT};
use crate::support::{Connect, secs, wait_until};
use nightjar_base::Wall;
use serde_json::Value;

fn active_kinds(cluster: &Cluster, node: usize) -> Vec<String> {
    let alerts = cluster.ctl(node, &["alerts"])["alerts"].take();
    alerts.as_array().unwrap().iter().map(|alert| alert["kind"].as_str().unwrap().to_owned()).collect()
}

fn is_announced(cluster: &Cluster, kind: &str) -> bool {
    let logs: String = (0..cluster.node_count()).map(|node| cluster[node].log()).collect();
    logs.lines().any(|line| line.contains("alert began") && line.contains(kind))
}

#[test]
fn a_stopped_node_is_announced_later_than_an_ordinary_alert() {
    let mut cluster = Cluster::start(3);
    let mut watcher = Connect::v5("watcher").keep_alive(0).open(&cluster[0]);
    assert_eq!(watcher.subscribe("$SYS/broker/alerts/node_missing", 1), 1);
    cluster.terminate(2);
    wait_until("the lasting absence is announced", secs(120), || is_announced(&cluster, "node_missing"));
    // The notice has the exact delay. The test's clock would add up to one check interval, or miss an earlier start.
    let notice: Value = serde_json::from_slice(&watcher.expect_publish().payload).unwrap();
    let millis = |field: &str| Wall::from_date_time(notice[field].as_str().unwrap()).unwrap().0;
    assert!(millis("at") - millis("began_at") >= 19_000, "{notice}");
}

#[test]
fn a_startup_is_announced_only_if_it_does_not_complete() {
    let mut cluster = Cluster::prepare(3);
    let started = std::time::Instant::now();
    cluster.launch(0);
    wait_until("the node reports its state", secs(120), || is_announced(&cluster, "not_acknowledging"));
    assert!(started.elapsed() > secs(30), "a DNS cache can delay a routine startup for this long");
}

#[test]
fn refusals_without_a_quorum_raise_no_alert_about_the_client() {
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    (1..3).for_each(|node| cluster.kill(node));
    wait_until("the quorum is lost", START_TIMEOUT, || cluster.status(0)["has_quorum"] == false);
    (0..6).for_each(|_| assert!(Connect::v5("meter").try_open(cluster.mqtt_port(0), START_TIMEOUT).is_none()));
    (1..3).for_each(|node| cluster.launch(node));
    cluster.wait_until_all_serving();
    wait_until("the outage ends", START_TIMEOUT, || !active_kinds(&cluster, 0).contains(&"not_acknowledging".into()));
    assert!(!active_kinds(&cluster, 0).contains(&"client_refused".into()));
    assert!(cluster.ctl(0, &["explain", "meter"]).to_string().contains("no quorum"));
}
