//! Runs a real Prometheus with the shipped configuration, and checks its targets, its rules and which alerts fire.

use crate::deployment::{ComposeDeployment, NODE_SERVICES};
use crate::engine::run;
use crate::read_source_file;
use crate::support::{secs, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;

/// Starts Prometheus, and waits until it has scraped HAProxy and this many nodes.
pub(crate) fn start_prometheus(deployment: &ComposeDeployment, nodes: usize) {
    run(deployment.compose_command().args(["up", "-d", "prometheus"]));
    wait_until("Prometheus is healthy", secs(60), || {
        deployment.inspect_container("prometheus", "{{.State.Health.Status}}") == "healthy"
    });
    let reached = || {
        let targets = deployment.query_prometheus("targets", &[]);
        let targets = targets["activeTargets"].as_array().unwrap().clone();
        targets.len() == nodes + 1 && targets.iter().all(|target| target["health"] == "up")
    };
    wait_until("Prometheus reaches the nodes and HAProxy", secs(60), reached);
}

/// Starts Prometheus and checks its targets and alerts while everything works.
pub(crate) fn prometheus_scrapes_all_targets(deployment: &ComposeDeployment) {
    start_prometheus(deployment, NODE_SERVICES.len());
    let rules = || -> Vec<Value> {
        let rules = deployment.query_prometheus("rules", &[]);
        rules["groups"]
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|group| group["rules"].as_array().unwrap().clone())
            .collect()
    };
    wait_until("every rule was evaluated", secs(60), || rules().iter().all(|rule| rule["health"] == "ok"));
    assert!(rules().len() > 20, "{:?}", rules());
    // Alerts that compare with earlier samples can be pending until there is some history.
    wait_until("nothing alerts", secs(60), || active_alerts(deployment).is_empty());
    the_dashboard_queries_return_data(deployment);
}

/// Every query of the dashboard is valid, and values that all nodes report are counted once.
fn the_dashboard_queries_return_data(deployment: &ComposeDeployment) {
    let ask = |query: &str| -> Vec<f64> {
        let query = query.replace("$job", "nightjar").replace("$instance", ".*").replace("$__rate_interval", "1m");
        let answer = deployment.query_prometheus("query", &["--data-urlencode", &format!("query={query}")]);
        let results = answer["result"].as_array().unwrap().iter();
        results.map(|result| result["value"][1].as_str().unwrap().parse().unwrap()).collect()
    };
    let dashboard: Value = serde_json::from_str(&read_source_file("deploy/grafana/nightjar.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let queries: Vec<&str> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    assert!(queries.len() > 30, "{queries:?}");
    for query in queries {
        let found = ask(query);
        if query.contains("nightjar_retained_messages") {
            assert_eq!(found, ask("max(nightjar_retained_messages)"), "{query}");
            assert!(found[0] >= 1.0, "the bridge publishes its state as a retained message");
        }
    }
}

/// After a node is lost there is an alert for it. There is none for the bridge, which another node runs.
pub(crate) fn prometheus_reports_a_missing_node(deployment: &ComposeDeployment) {
    wait_until("alerts report the missing node", secs(90), || {
        let alerts = active_alerts(deployment);
        alerts.contains("NightjarDown") && alerts.contains("NightjarNodesDown")
    });
    // A scrape between the node's loss and the bridge's failover leaves these alerts pending until the next scrape.
    wait_until("no bridge or quorum alert is active", secs(45), || {
        !active_alerts(deployment).iter().any(|name| name.contains("Bridge") || name.contains("OutOfTouch"))
    });
}

/// Firing and pending alerts, without those about this machine's disk.
fn active_alerts(deployment: &ComposeDeployment) -> BTreeSet<String> {
    let alerts = deployment.query_prometheus("alerts", &[]);
    let names = alerts["alerts"].as_array().unwrap().iter().map(|alert| alert["labels"]["alertname"].as_str().unwrap());
    names.filter(|name| !name.contains("Disk")).map(str::to_owned).collect()
}
