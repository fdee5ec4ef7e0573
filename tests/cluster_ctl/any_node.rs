//! `nightjar ctl` on a node that does not own the client or bridge in question.

use crate::nodes::{CLUSTER_TIMEOUT, Node, node_entry, start_cluster, stdout_and_stderr};
use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::{Connect, wait_until};
use serde_json::Value;
use std::process::{Child, Output};
use tempfile::NamedTempFile;

fn run_ctl(node: &Node, command: &str) -> Output {
    node.run(&["ctl"].into_iter().chain(command.split(' ')).collect::<Vec<_>>())
}

#[track_caller]
fn ctl(node: &Node, command: &str) -> String {
    let output = run_ctl(node, command);
    assert!(output.status.success(), "{command}: {}", stdout_and_stderr(&output));
    stdout_and_stderr(&output)
}

/// Runs a `ctl --json` command, and parses its output. Any text on standard error fails the test.
#[track_caller]
fn ctl_json(node: &Node, command: &str) -> Value {
    serde_json::from_str(&ctl(node, &format!("--json {command}"))).unwrap()
}

fn has_line(text: &str, parts: &[&str]) -> bool {
    text.lines().any(|line| parts.iter().all(|part| line.contains(part)))
}

#[track_caller]
fn assert_has_line(text: &str, parts: &[&str]) {
    assert!(has_line(text, parts), "no line with {parts:?} in:\n{text}");
}

/// A running `ctl trace`.
struct Trace {
    child: Child,
    output_file: NamedTempFile,
}

impl Trace {
    fn start(node: &Node, arguments: &str) -> Self {
        let file = NamedTempFile::new().unwrap();
        let output = || file.as_file().try_clone().unwrap();
        let mut command = nightjar();
        command.args(["ctl", "trace"]).args(arguments.split(' ')).arg("--data").arg(node.data_directory());
        Self { child: command.stdout(output()).stderr(output()).spawn().unwrap(), output_file: file }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.output_file.path()).unwrap()
    }

    #[track_caller]
    fn wait_for_line(&self, parts: &[&str]) {
        wait_until(&format!("the trace has {parts:?}"), CLUSTER_TIMEOUT, || has_line(&self.output(), parts));
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_trace_follows_a_client_across_nodes() {
    let [one, two, mut three] = start_cluster();
    let (all, only) = (Trace::start(&one, "--client a&b"), Trace::start(&one, "--client a&b --node n2 --json"));
    all.wait_for_line(&["tracing on node n2"]);
    all.wait_for_line(&["tracing on node n3"]);
    only.wait_for_line(&["tracing", "n2"]);
    three.connect_client(&Connect::v5("other")).publish("unrelated", "x", 1);
    three.connect_client(&Connect::v5("a&b")).publish("first", "x", 1);
    all.wait_for_line(&["node=n3", "topic=first"]);
    two.connect_client(&Connect::v5("a&b")).publish("second", "x", 1);
    all.wait_for_line(&["node=n2", "topic=second"]);
    only.wait_for_line(&[r#""node":"n2""#, r#""topic":"second""#]);
    assert!(!all.output().contains("unrelated") && !only.output().contains("first"));

    three.kill();
    all.wait_for_line(&["not tracing on node n3"]);
    for (option, code, expected) in [
        ("--topic a", 0, "not tracing on node n3"),
        ("--all", 7, "not tracing on node n3"),
        ("--node n3", 7, "not tracing on node n3"),
        ("--node n4", 5, "n2"),
        ("--json", 0, "node n1 only"),
    ] {
        let output = run_ctl(&one, &format!("trace --client a --for 1s {option}"));
        assert_eq!(output.status.code(), Some(code), "{option}: {}", stdout_and_stderr(&output));
        assert_has_line(&stdout_and_stderr(&output), &[expected]);
    }
    three.launch();
    wait_until("the trace resumes", CLUSTER_TIMEOUT, || all.output().matches("note: tracing on node n3").count() > 1);
}

#[test]
fn every_node_shows_a_bridge_as_its_owner_sees_it() {
    let nodes = start_cluster();
    ctl(&nodes[0], &format!("bridge add hub --address mqtt://127.0.0.1:{} --topic a", free_port()));
    for node in &nodes {
        wait_until("the error is listed", CLUSTER_TIMEOUT, || ctl(node, "bridge").contains("refused"));
    }
    let status = ctl_json(&nodes[0], "bridge show hub --all");
    let owner = status["node"].as_str().unwrap();
    let other = nodes.iter().find(|node| node.name != owner).unwrap();
    assert_has_line(&ctl(other, "bridge"), &["hub", owner]);
    assert_has_line(&ctl(other, "bridge show hub"), &["last_error", "refused"]);
    assert_has_line(&ctl(other, &format!("bridge show hub --node {}", other.name)), &["runs on node", owner]);
    assert_eq!(ctl_json(other, "bridge")[0]["state"], "elsewhere");
    assert_eq!(ctl_json(other, "bridge list --all")[0]["node"], owner);
    assert_has_line(&ctl(other, "bridge pause hub"), &["paused", owner]);
}

#[test]
fn answers_name_the_nodes_that_they_cover() {
    let [one, mut two, mut three] = start_cluster();
    for node in [&one, &two] {
        wait_until("the node is ready", CLUSTER_TIMEOUT, || node.run(&["health"]).status.success());
    }
    for command in
        ["log get", "log set info", "config", "store", "status --figures", "acl test - c publish a", "reload --local"]
    {
        assert_has_line(&ctl(&one, command), &["of node n1 only"]);
        assert_has_line(&ctl(&one, &format!("{command} --node n2")), &["of node n2 only"]);
    }
    let config = two.data_directory().with_file_name("nightjar.toml");
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + "grace_period = \"20s\"\n").unwrap();
    assert_has_line(&ctl(&one, "reload --all"), &["node n2: cluster.grace_period takes effect after a restart"]);
    assert_eq!(run_ctl(&one, "log get").stdout, b"info\n");
    assert_has_line(&ctl(&one, "listeners"), &["n2", &two.mqtt_port.to_string()]);
    assert_eq!(ctl_json(&one, "listeners").as_array().unwrap().len(), 1);

    three.kill();
    one.wait_for_status("n3 down", |seen| node_entry(seen, "n3")["up"] == false);
    wait_until("leader and shards are readable", CLUSTER_TIMEOUT, || {
        let status = ctl(&one, "cluster status");
        has_line(&status, &["control_leader", " n"]) && has_line(&status, &["missing_replicas", "1 of 1 (shard 0)"])
    });
    assert_has_line(&ctl(&one, "listeners"), &["n3, which does not answer"]);
    assert_eq!(run_ctl(&one, "bridge list --all").status.code(), Some(7));

    two.kill();
    one.wait_for_status("no quorum", |seen| seen["has_quorum"] == false);
    for command in ["sessions", "retained"] {
        assert_has_line(&ctl(&one, command), &["node n1 has no quorum"]);
    }
}

#[test]
fn a_change_that_fails_without_a_majority_is_not_applied_later() {
    let mut nodes = start_cluster();
    let status = nodes[0].wait_for_status("a leader", |seen| seen["control_leader"].is_string());
    nodes.sort_by_key(|candidate| node_entry(&status, &candidate.name)["control"] != "leader");
    let [leader, followers @ ..] = &mut nodes;
    followers.iter_mut().for_each(Node::kill);
    assert_has_line(&stdout_and_stderr(&run_ctl(leader, "cluster drain n2")), &["no majority"]);
    followers.iter_mut().for_each(Node::launch);
    followers[0].connect_client(&Connect::v5("client")).ping();
    assert_eq!(node_entry(&followers[0].cluster_status(), "n2")["stage"], "active");
}

#[test]
fn a_drained_node_restarts_without_a_critical_alert() {
    let [one, _two, mut three] = start_cluster();
    ctl(&one, "cluster drain n3 --wait");
    three.kill();
    three.launch();
    three.wait_for_status("it has rejoined", |seen| seen["state"] == "draining");
    // A node caches its alerts for a second, so the first response can describe its startup. The listeners stay closed,
    // so a wrong `not_serving` would never clear.
    wait_until("the node reports node_drained without not_serving", CLUSTER_TIMEOUT, || {
        let alerts = three.alerts();
        let has_alert = |kind: &str| alerts.iter().any(|alert| alert["kind"] == kind);
        has_alert("node_drained") && !has_alert("not_serving")
    });
}

#[test]
fn explain_names_a_silent_node_and_a_lost_quorum() {
    let [one, two, three] = start_cluster();
    let _remote = three.connect_client(&Connect::v5("remote"));
    let mut local = one.connect_client(&Connect::v5("local"));
    local.subscribe("topic", 0);
    // Without a majority no node is fenced, however long the test takes.
    two.pause();
    three.pause();
    one.wait_for_status("it is alone", |seen| seen["has_quorum"] == false && node_entry(seen, "n3")["up"] == false);
    assert_has_line(&stdout_and_stderr(&run_ctl(&one, "explain remote")), &["remote", "connected to n3"]);
    assert_has_line(
        &stdout_and_stderr(&run_ctl(&one, "explain remote topic")),
        &["connected to node n3, which does not answer"],
    );
    assert_has_line(&stdout_and_stderr(&run_ctl(&one, "explain local topic")), &["node n1 has no quorum"]);
}
