//! Any node reports the status of the whole cluster. Per-node figures are summed, and replicated data counts once.

use crate::nodes::{CLUSTER_TIMEOUT, Node, node_entry, start_cluster, start_cluster_with_presence, stdout_and_stderr};
use crate::support::{Connect, wait_until};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

/// Sends a GET request to a node's admin API. Returns the JSON response, or null if there is none.
pub(crate) fn get_json(node: &Node, path: &str) -> Value {
    let Ok(mut stream) = UnixStream::connect(node.data_directory().join("admin.sock")) else { return Value::Null };
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    serde_json::from_str(answer.split_once("\r\n\r\n").unwrap_or_default().1).unwrap_or_default()
}

pub(crate) fn ctl(node: &Node, arguments: &[&str]) -> String {
    stdout_and_stderr(&node.run(&[&["ctl"], arguments].concat()))
}

#[test]
fn every_node_reports_the_same_alerts_and_can_run_their_commands() {
    let nodes = start_cluster();
    let twins: Vec<_> = (0..7).map(|turn| nodes[turn % 3].connect_client(&Connect::v5("twin"))).collect();
    ctl(&nodes[0], &["bridge", "add", "hub", "--address", "mqtt://127.0.0.1:1", "--topic", "a out 1"]);
    for node in &nodes {
        wait_until("the health answer has both", CLUSTER_TIMEOUT, || {
            let reported = get_json(node, "/readyz")["attention"].to_string();
            reported.contains("a bridge is not connected") && reported.contains("two clients use the same client ID")
        });
        let alerts = get_json(node, "/api/v1/alerts")["alerts"].take();
        let of_kind =
            |kind: &str| alerts.as_array().unwrap().iter().filter(|alert| alert["kind"] == kind).collect::<Vec<_>>();
        assert_eq!((of_kind("bridge_down").len(), of_kind("client_taken_over").len()), (1, 1), "{alerts}");
        let command: Vec<&str> = of_kind("bridge_down")[0]["command"].as_str().unwrap().split(' ').skip(2).collect();
        assert!(ctl(node, &command).contains("refused"), "{command:?}");
    }
    drop(twins);
    nodes[0].cluster_ctl(&["drain", "n3"]);
    wait_until("a drained node is told", CLUSTER_TIMEOUT, || ctl(&nodes[1], &["status"]).contains("n3 is drained"));
}

#[test]
fn topics_and_their_receivers_are_aggregated_across_nodes() {
    let nodes = start_cluster();
    let subscribed = |number: usize| {
        let mut client = nodes[1].connect_client(&Connect::v5(&format!("reader-{number}")));
        client.subscribe("hall/all", 0);
        client
    };
    let _readers: Vec<_> = (0..5).map(subscribed).collect();
    let mut publishers = [0, 2].map(|at| nodes[at].connect_client(&Connect::v5(&format!("publisher-{at}"))));
    wait_until("both are counted", CLUSTER_TIMEOUT, || {
        for (number, publisher) in publishers.iter_mut().enumerate() {
            publisher.publish("hall/all", "x", 1);
            publisher.publish(&format!("hall/own-{number}"), "x", 1);
        }
        let (first, below) = (get_json(&nodes[0], "/api/v1/topics"), get_json(&nodes[0], "/api/v1/topics?under=hall"));
        first["items"][0]["topics"] == 3 && below["items"][0]["message"]["receivers"] == 5
    });
    let list =
        |more: &[&str]| ctl(&nodes[0], &[&["--json", "clients", "list"], more].concat()).matches("client_id").count();
    assert_eq!((list(&[]), list(&["--all"]), list(&["--node", "n2"])), (1, 7, 5), "scripts get the node that they ask");
    // These client identifiers exceed the size limit of one response between nodes.
    let long = |number: usize| nodes[1].connect_client(&Connect::v5(&format!("{number:02}{}", "x".repeat(60_000))));
    let _long: Vec<_> = (0..75).map(long).collect();
    let page = get_json(&nodes[0], "/api/v1/clients?nodes=all");
    assert!(page["missing"].as_array().unwrap().is_empty() && page["next"].is_string(), "{}", page["missing"]);
}

#[test]
fn incomplete_results_name_the_dead_node_and_charts_keep_its_history() {
    let [one, _two, mut three] = start_cluster();
    let clients: Vec<_> = (0..4).map(|number| three.connect_client(&Connect::v5(&format!("c{number}")))).collect();
    let has_history = |node: &Node| {
        get_json(node, "/api/v1/history")["series"]["connected"].as_array().is_some_and(|all| all.contains(&4.0.into()))
    };
    wait_until("they are in the charts", CLUSTER_TIMEOUT, || has_history(&one));
    three.kill();
    drop(clients);
    one.wait_for_status("n3 down", |seen| node_entry(seen, "n3")["up"] == false);
    assert!(has_history(&one));
    for (arguments, code) in [
        (&["clients", "list"][..], 0),
        (&["--json", "clients", "list", "--all"], 7),
        (&["subscriptions", "list", "--all"], 7),
        (&["explain", "nobody"], 5),
        (&["explain", "nobody", "a"], 5),
        (&["clients", "show", "nobody"], 5),
    ] {
        let output = one.run(&[&["ctl"], arguments].concat());
        let is_named = String::from_utf8_lossy(&output.stderr).contains("n3, which does not answer");
        assert!(is_named && output.status.code() == Some(code), "{arguments:?}: {}", stdout_and_stderr(&output));
    }
    three.launch();
    wait_until("the node has its history again", CLUSTER_TIMEOUT, || has_history(&three));
}

#[test]
fn presence_topics_remain_until_all_nodes_disable_presence() {
    let mut nodes = start_cluster_with_presence();
    let _lamp = nodes[0].connect_client(&Connect::v5("lamp"));
    let topics = |node: &Node| ctl(node, &["--json", "retained", "list", "$SYS/broker/connection/client/#"]);
    wait_until("the presence message is retained", CLUSTER_TIMEOUT, || topics(&nodes[0]).contains("lamp/state"));
    for at in [2, 1, 0] {
        assert!(topics(&nodes[0]).contains("lamp/state"));
        nodes[at].kill();
        nodes[at].publishes_presence = false;
        nodes[at].launch();
        nodes[at].wait_until_formed(3);
        wait_until("the status reports the differing setting", CLUSTER_TIMEOUT, || {
            at == 0 || ctl(&nodes[0], &["status", "--figures"]).contains("sys.presence is enabled on")
        });
    }
    wait_until("they are removed", CLUSTER_TIMEOUT, || topics(&nodes[0]).trim() == "[]");
}
