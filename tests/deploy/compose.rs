//! `docker-compose.yml` in a container engine, with the image built from source.
//!
//! The test needs root, Docker, debootstrap, mosquitto's clients and many minutes, so it runs only with
//! `NIGHTJAR_DOCKER=1`.

use crate::engine::{Engine, run, success};
use crate::pods::pods_form_a_cluster;
use crate::prometheus::{prometheus_reports_a_missing_node, prometheus_scrapes_all_targets};
use crate::support::{secs, wait_until};
use crate::traffic::{Brokers as _, create_session, no_message_is_lost};
use crate::up::{NIGHTJAR, NODES, Running, Up};
use crate::{image, manual};
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

const ENABLE_VARIABLE: &str = "NIGHTJAR_DOCKER";

/// Reconnects, reads `count` messages and ends the session. They are sorted, since messages of two publishers can
/// arrive in any order.
#[track_caller]
fn fetch(mut client: Command, id: &str, filter: &str, count: usize) -> Vec<String> {
    let count = count.to_string();
    let fetched = run(client.args(["-i", id, "-c", "-q", "2", "-t", filter, "-v", "-W", "30", "-C", &count]));
    let mut lines: Vec<_> = fetched.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[track_caller]
fn publish(mut client: Command, topic: &str, message: &str, more: &[&str]) {
    run(client.args(["-t", topic, "-m", message]).args(more));
}

/// Whether the message is acknowledged.
fn publishes(mut client: Command, topic: &str, message: &str) -> bool {
    let client = client.args(["-t", topic, "-m", message, "-r", "-q", "1"]).stdin(Stdio::null());
    client.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
}

#[track_caller]
fn retained(mut client: Command, topic: &str) -> String {
    run(client.args(["-t", topic, "-v", "-W", "20", "-C", "1"]))
}

fn is_enabled() -> bool {
    std::env::var(ENABLE_VARIABLE).is_ok_and(|value| value == "1")
}

#[test]
fn the_deployment_works() {
    if !is_enabled() {
        println!("skipped: {ENABLE_VARIABLE}=1 has it start containers");
        return;
    }
    let up = Up::prepare();
    manual::start_compose(&up);
    secrets_are_private_and_kept(&up);
    image::an_edit_rebuilds_no_dependency(&up);
    haproxy_spreads_clients_and_passes_their_addresses(&up);
    the_admin_apis_are_reachable(&up);
    prometheus_scrapes_all_targets(&up);
    a_killed_node_is_restarted(&up);
    clients_continue_without_one_node(&up);
    data_survives_a_restart(&up);
    manual::operate_compose(&up);

    manual::build_the_image(&up);
    image::prebuilt_works_with_both_builders(&up);
    the_image_alone(&up.engine);
    manual::one_container(&up);
    pods_form_a_cluster(&up);

    manual::grow_and_remove_compose(&up);
    let filter = format!("label=com.docker.compose.project={}", up.project);
    assert_eq!(run(up.engine.docker().args(["ps", "-aq", "--filter", &filter])), "", "containers are left");
    assert_eq!(run(up.engine.docker().args(["volume", "ls", "-q", "--filter", &filter])), "", "volumes are left");
}

/// The image alone refuses to listen publicly without authentication, says why, and only writes to its data folder.
fn the_image_alone(engine: &Engine) {
    let hardened = ["run", "--rm", "--read-only", "--cap-drop", "ALL", "--security-opt", "no-new-privileges"];
    let refused = engine.docker().args(hardened).arg(NIGHTJAR).output().unwrap();
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("auth.password_file"), "{refused:?}");
    let version = run(engine.docker().args(hardened).args([NIGHTJAR, "version"]));
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
    let open = ["--anonymous", "--set", "auth.password_file=none"];
    let id = run(engine.docker().args(hardened).args(["-d", NIGHTJAR]).args(open));
    let health = || run(engine.docker().args(["inspect", "-f", "{{.State.Health.Status}}", &id]));
    wait_until("the image is healthy", secs(60), || health() == "healthy");
    let changed = run(engine.docker().args(["diff", &id]));
    run(engine.docker().args(["stop", &id]));
    assert_eq!(changed, "");
}

fn secrets_are_private_and_kept(up: &Up) {
    assert_eq!(run(&mut up.shell("find . -user root")), "", "root owns files in the clone");
    let logs = run(up.compose().arg("logs"));
    for name in ["nightjar_admin_token", "nightjar_client_password", "mosquitto_bridge_password", "cluster_secret"] {
        assert!(!logs.contains(&up.secret(name)), "{name} was logged");
    }
    run(&mut up.shell("sh deploy/compose/secrets.sh && docker compose up -d"));
    let exported = run(&mut up.shell("cat deploy/compose/secrets/nightjar_client_password"));
    assert_eq!(exported, up.secret("nightjar_client_password"));
}

fn through_a_node_to_mosquitto_and_back(up: &Up, node: usize, round: &str) {
    let (out, back) = (format!("site/{round}/temperature"), format!("orders/{round}/pump"));
    create_session(up.there("mosquitto_sub"), round, &format!("plant7/{out}"));
    publish(up.node(node, "mosquitto_pub"), &out, "21.5", &["-q", "2"]);
    assert_eq!(fetch(up.there("mosquitto_sub"), round, &format!("plant7/{out}"), 1), [format!("plant7/{out} 21.5")]);
    create_session(up.node(node, "mosquitto_sub"), round, &back);
    publish(up.there("mosquitto_pub"), &format!("plant7/{back}"), "on", &["-q", "2"]);
    assert_eq!(fetch(up.node(node, "mosquitto_sub"), round, &back, 1), [format!("{back} on")]);
}

/// Each node gets some of the clients, with their addresses instead of HAProxy's.
fn haproxy_spreads_clients_and_passes_their_addresses(up: &Up) {
    let balancers = up.inspect("haproxy", "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}");
    let ids = ["watched 1", "watched 2", "watched 3"];
    let start = |id: &str| up.here("mosquitto_sub").args(["-i", id, "-t", "x"]).spawn().unwrap();
    let _clients = ids.map(|id| Running(start(id)));
    // The node and the address of each client.
    let addresses = || -> BTreeMap<&str, Vec<String>> {
        let watched = |node: &&'static str| {
            let clients = up.ctl(node, &["clients", "list"]);
            let clients = clients.as_array().unwrap().iter();
            let clients = clients.filter(|client| ids.contains(&client["client_id"].as_str().unwrap()));
            (*node, clients.map(|client| client["address"].as_str().unwrap().to_owned()).collect())
        };
        NODES.iter().map(watched).collect()
    };
    wait_until("each node has a client", secs(20), || addresses().values().all(|of_node| of_node.len() == 1));
    for address in addresses().values().flatten() {
        let address = address.rsplit_once(':').unwrap().0;
        assert!(!balancers.split(' ').any(|balancer| balancer == address), "{address} is HAProxy's");
    }
    let wrong = up.client("mosquitto_pub", up.ports.mqtt, "wrong");
    assert!(!publishes(wrong, "x", "x"), "a wrong password came in");
}

fn the_admin_apis_are_reachable(up: &Up) {
    let token = format!("Authorization: Bearer {}", up.secret("nightjar_admin_token"));
    for admin in up.ports.nodes[..NODES.len()].iter().map(|(_, admin)| *admin).chain([up.ports.dashboard]) {
        let api = format!("http://127.0.0.1:{admin}");
        let ready = run(up.engine.program("curl").args(["-sf", &format!("{api}/readyz")]));
        assert!(ready.contains("\"ok\":true") && ready.contains("\"cluster\""), "{ready}");
        let metrics = run(up.engine.program("curl").args(["-sf", &format!("{api}/metrics")]));
        assert!(metrics.lines().any(|line| line == "nightjar_cluster_nodes_up 3.0"), "{metrics}");
        run(up.engine.program("curl").args(["-sf", "-H", &token, &format!("{api}/api/v1/clients")]));
    }
}

/// The restart policy starts it again, and it rejoins its cluster.
fn a_killed_node_is_restarted(up: &Up) {
    let (pid, since) = (up.inspect("node1", "{{.State.Pid}}"), up.inspect("node1", "{{.State.StartedAt}}"));
    run(Command::new("kill").args(["-KILL", &pid]));
    wait_until("another process", secs(60), || up.inspect("node1", "{{.State.StartedAt}}") != since);
    up.wait();
}

/// Kills the node that runs the bridge. Queued messages are still delivered, clients continue through HAProxy, and
/// another node runs the bridge.
fn clients_continue_without_one_node(up: &Up) {
    create_session(up.here("mosquitto_sub"), "survivor", "site/before/#");
    publish(up.here("mosquitto_pub"), "site/before/1", "once", &["-q", "1"]);
    publish(up.here("mosquitto_pub"), "site/before/2", "exactly once", &["-q", "2"]);
    let lost = NODES.into_iter().find(|node| up.runs_the_bridge(node)).unwrap();
    no_message_is_lost(up, "kill", || drop(run(up.engine.docker().args(["kill", &up.container(lost)]))));
    wait_until("a message is acknowledged without it", secs(30), || {
        publishes(up.here("mosquitto_pub"), "site/without", lost)
    });
    let left: Vec<_> = NODES.into_iter().filter(|node| *node != lost).collect();
    up.wait_for_nodes(&left);
    assert_eq!(retained(up.here("mosquitto_sub"), "site/without"), format!("site/without {lost}"));
    let waited = fetch(up.here("mosquitto_sub"), "survivor", "site/before/#", 2);
    assert_eq!(waited, ["site/before/1 once", "site/before/2 exactly once"]);
    prometheus_reports_a_missing_node(up);
    let other = NODES.iter().position(|node| *node == left[1]).unwrap();
    through_a_node_to_mosquitto_and_back(up, other, "without");
    assert_eq!(up.inspect(lost, "{{.State.Running}}"), "false", "the node was restarted");
    up.up();
}

fn data_survives_a_restart(up: &Up) {
    create_session(up.here("mosquitto_sub"), "offline", "site/queued/#");
    publish(up.here("mosquitto_pub"), "site/state", "kept", &["-q", "1", "-r"]);
    publish(up.here("mosquitto_pub"), "site/queued/1", "once", &["-q", "1"]);
    publish(up.here("mosquitto_pub"), "site/queued/2", "exactly once", &["-q", "2"]);
    let starts = || NODES.map(|node| up.inspect(node, "{{.State.StartedAt}}"));
    let before = starts();
    // Without a clean stop: everything that is there afterwards was on the disks.
    run(up.compose().args(["kill"]));
    up.up();
    assert!(before.iter().zip(starts()).all(|(before, after)| *before != after));
    // This also removes the containers, so only the volumes remain.
    run(up.compose().args(["down", "-t", "10"]));
    up.up();
    let waited = fetch(up.here("mosquitto_sub"), "offline", "site/queued/#", 2);
    assert_eq!(waited, ["site/queued/1 once", "site/queued/2 exactly once"]);
    // Nothing is delivered again: the next message is the next one published.
    publish(up.here("mosquitto_pub"), "site/queued/3", "later", &["-q", "2"]);
    assert_eq!(fetch(up.here("mosquitto_sub"), "offline", "site/queued/#", 1), ["site/queued/3 later"]);
    for node in 0..NODES.len() {
        assert_eq!(retained(up.node(node, "mosquitto_sub"), "site/state"), "site/state kept");
    }
    through_a_node_to_mosquitto_and_back(up, 1, "second");
    let output = up.compose().args(["exec", "-T", "node2", "nightjar", "health"]).output().unwrap();
    success("nightjar health", &output);
}
