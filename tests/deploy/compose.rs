//! `docker-compose.yml` in a container engine. With `NIGHTJAR_DOCKER_FROM_SOURCE=1`, the image is built from source.
//!
//! The test needs root, Docker, debootstrap, mosquitto's clients and many minutes, so it runs only with
//! `NIGHTJAR_DOCKER=1`.

use crate::deployment::{ComposeDeployment, KillOnDrop, NIGHTJAR_IMAGE, NODE_SERVICES};
use crate::engine::{DockerEngine, expect_success, run};
use crate::pods::pods_form_a_cluster;
use crate::prometheus::{prometheus_reports_a_missing_node, prometheus_scrapes_all_targets};
use crate::support::{secs, wait_until};
use crate::traffic::{Brokers as _, create_session, no_message_is_lost};
use crate::{image, manual};
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

const DOCKER_TESTS_VARIABLE: &str = "NIGHTJAR_DOCKER";

/// Resumes a persistent session, and reads `count` messages. Returns them sorted, because messages of two publishers
/// can arrive in any order.
#[track_caller]
fn read_queued_messages(mut client: Command, id: &str, filter: &str, count: usize) -> Vec<String> {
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

/// Publishes a retained QoS 1 message, and returns whether it was acknowledged.
fn try_publish(mut client: Command, topic: &str, message: &str) -> bool {
    let client = client.args(["-t", topic, "-m", message, "-r", "-q", "1"]).stdin(Stdio::null());
    client.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
}

#[track_caller]
fn read_retained_message(mut client: Command, topic: &str) -> String {
    run(client.args(["-t", topic, "-v", "-W", "20", "-C", "1"]))
}

fn is_set(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == "1")
}

pub(crate) fn are_docker_tests_enabled() -> bool {
    let enabled = is_set(DOCKER_TESTS_VARIABLE);
    if !enabled {
        println!("skipped: set {DOCKER_TESTS_VARIABLE}=1 to start containers");
    }
    enabled
}

#[test]
fn the_deployment_works() {
    if !are_docker_tests_enabled() {
        return;
    }
    let from_source = is_set("NIGHTJAR_DOCKER_FROM_SOURCE");
    let deployment = if from_source { ComposeDeployment::from_source() } else { ComposeDeployment::prebuilt() };
    manual::start_compose(&deployment);
    secrets_are_private_and_kept(&deployment);
    if from_source {
        image::an_edit_rebuilds_no_dependency(&deployment);
    }
    haproxy_spreads_clients_and_passes_their_addresses(&deployment);
    the_admin_apis_are_reachable(&deployment);
    prometheus_scrapes_all_targets(&deployment);
    a_killed_node_is_restarted(&deployment);
    clients_continue_without_one_node(&deployment);
    data_survives_a_restart(&deployment);
    manual::run_compose_operations(&deployment);

    if from_source {
        manual::build_the_image(&deployment);
        image::prebuilt_works_with_both_builders(&deployment);
    }
    image_works_without_compose(&deployment.engine);
    manual::run_single_container_examples(&deployment);
    pods_form_a_cluster(&deployment);

    manual::grow_and_remove_compose(&deployment);
    let filter = format!("label=com.docker.compose.project={}", deployment.project_name);
    assert_eq!(
        run(deployment.engine.docker_command().args(["ps", "-aq", "--filter", &filter])),
        "",
        "containers are left"
    );
    assert_eq!(
        run(deployment.engine.docker_command().args(["volume", "ls", "-q", "--filter", &filter])),
        "",
        "volumes are left"
    );
}

/// Without Compose, the image refuses to listen publicly without authentication, and writes only to its data directory.
fn image_works_without_compose(engine: &DockerEngine) {
    let hardened = ["run", "--rm", "--read-only", "--cap-drop", "ALL", "--security-opt", "no-new-privileges"];
    let refused = engine.docker_command().args(hardened).arg(NIGHTJAR_IMAGE).output().unwrap();
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("auth.password_file"), "{refused:?}");
    let version = run(engine.docker_command().args(hardened).args([NIGHTJAR_IMAGE, "version"]));
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
    let open = ["--anonymous", "--set", "auth.password_file=none"];
    let id = run(engine.docker_command().args(hardened).args(["-d", NIGHTJAR_IMAGE]).args(open));
    let health = || run(engine.docker_command().args(["inspect", "-f", "{{.State.Health.Status}}", &id]));
    wait_until("the image is healthy", secs(60), || health() == "healthy");
    let changed = run(engine.docker_command().args(["diff", &id]));
    run(engine.docker_command().args(["stop", &id]));
    assert_eq!(changed, "");
}

fn secrets_are_private_and_kept(deployment: &ComposeDeployment) {
    assert_eq!(run(&mut deployment.shell_command("find . -user root")), "", "root owns files in the clone");
    let logs = run(deployment.compose_command().arg("logs"));
    for name in ["nightjar_admin_token", "nightjar_client_password", "mosquitto_bridge_password", "cluster_secret"] {
        assert!(!logs.contains(&deployment.read_secret(name)), "{name} was logged");
    }
    run(&mut deployment.shell_command("sh deploy/compose/secrets.sh && docker compose up -d"));
    let exported = run(&mut deployment.shell_command("cat deploy/compose/secrets/nightjar_client_password"));
    assert_eq!(exported, deployment.read_secret("nightjar_client_password"));
}

fn check_bridge_round_trip(deployment: &ComposeDeployment, node: usize, round: &str) {
    let (out, back) = (format!("site/{round}/temperature"), format!("orders/{round}/pump"));
    create_session(deployment.mosquitto_client("mosquitto_sub"), round, &format!("plant7/{out}"));
    publish(deployment.node_client_command(node, "mosquitto_pub"), &out, "21.5", &["-q", "2"]);
    assert_eq!(
        read_queued_messages(deployment.mosquitto_client("mosquitto_sub"), round, &format!("plant7/{out}"), 1),
        [format!("plant7/{out} 21.5")]
    );
    create_session(deployment.node_client_command(node, "mosquitto_sub"), round, &back);
    publish(deployment.mosquitto_client("mosquitto_pub"), &format!("plant7/{back}"), "on", &["-q", "2"]);
    assert_eq!(
        read_queued_messages(deployment.node_client_command(node, "mosquitto_sub"), round, &back, 1),
        [format!("{back} on")]
    );
}

/// Each node gets some of the clients, with their addresses instead of HAProxy's.
fn haproxy_spreads_clients_and_passes_their_addresses(deployment: &ComposeDeployment) {
    let balancers =
        deployment.inspect_container("haproxy", "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}");
    let ids = ["watched 1", "watched 2", "watched 3"];
    let start = |id: &str| deployment.nightjar_client("mosquitto_sub").args(["-i", id, "-t", "x"]).spawn().unwrap();
    let _clients = ids.map(|id| KillOnDrop(start(id)));
    // The node and the address of each client.
    let addresses = || -> BTreeMap<&str, Vec<String>> {
        let watched = |node: &&'static str| {
            let clients = deployment.ctl(node, &["clients", "list"]);
            let clients = clients.as_array().unwrap().iter();
            let clients = clients.filter(|client| ids.contains(&client["client_id"].as_str().unwrap()));
            (*node, clients.map(|client| client["address"].as_str().unwrap().to_owned()).collect())
        };
        NODE_SERVICES.iter().map(watched).collect()
    };
    wait_until("each node has a client", secs(20), || addresses().values().all(|of_node| of_node.len() == 1));
    for address in addresses().values().flatten() {
        let address = address.rsplit_once(':').unwrap().0;
        assert!(!balancers.split(' ').any(|balancer| balancer == address), "{address} is HAProxy's");
    }
    let wrong = deployment.client_command("mosquitto_pub", deployment.ports.mqtt, "wrong");
    assert!(!try_publish(wrong, "x", "x"), "a wrong password was accepted");
}

fn the_admin_apis_are_reachable(deployment: &ComposeDeployment) {
    let token = format!("Authorization: Bearer {}", deployment.read_secret("nightjar_admin_token"));
    for admin in deployment.ports.node_ports[..NODE_SERVICES.len()]
        .iter()
        .map(|(_, admin)| *admin)
        .chain([deployment.ports.dashboard])
    {
        let api = format!("http://127.0.0.1:{admin}");
        let ready = run(deployment.engine.program_command("curl").args(["-sf", &format!("{api}/readyz")]));
        assert!(ready.contains("\"ok\":true") && ready.contains("\"cluster\""), "{ready}");
        let metrics = run(deployment.engine.program_command("curl").args(["-sf", &format!("{api}/metrics")]));
        assert!(metrics.lines().any(|line| line == "nightjar_cluster_nodes_up 3.0"), "{metrics}");
        run(deployment.engine.program_command("curl").args(["-sf", "-H", &token, &format!("{api}/api/v1/clients")]));
    }
}

/// The restart policy restarts a killed node, and the node rejoins its cluster.
fn a_killed_node_is_restarted(deployment: &ComposeDeployment) {
    let (pid, since) = (
        deployment.inspect_container("node1", "{{.State.Pid}}"),
        deployment.inspect_container("node1", "{{.State.StartedAt}}"),
    );
    run(Command::new("kill").args(["-KILL", &pid]));
    wait_until("another process", secs(60), || deployment.inspect_container("node1", "{{.State.StartedAt}}") != since);
    deployment.wait_until_ready();
}

/// Kills the node that runs the bridge. Queued messages are still delivered, clients continue through HAProxy, and
/// another node runs the bridge.
fn clients_continue_without_one_node(deployment: &ComposeDeployment) {
    create_session(deployment.nightjar_client("mosquitto_sub"), "survivor", "site/before/#");
    publish(deployment.nightjar_client("mosquitto_pub"), "site/before/1", "once", &["-q", "1"]);
    publish(deployment.nightjar_client("mosquitto_pub"), "site/before/2", "exactly once", &["-q", "2"]);
    let lost = NODE_SERVICES.into_iter().find(|node| deployment.runs_the_bridge(node)).unwrap();
    no_message_is_lost(deployment, "kill", || {
        drop(run(deployment.engine.docker_command().args(["kill", &deployment.container_id(lost)])))
    });
    wait_until("a message is acknowledged without it", secs(30), || {
        try_publish(deployment.nightjar_client("mosquitto_pub"), "site/without", lost)
    });
    let survivors: Vec<_> = NODE_SERVICES.into_iter().filter(|node| *node != lost).collect();
    deployment.wait_for_nodes(&survivors);
    assert_eq!(
        read_retained_message(deployment.nightjar_client("mosquitto_sub"), "site/without"),
        format!("site/without {lost}")
    );
    let queued = read_queued_messages(deployment.nightjar_client("mosquitto_sub"), "survivor", "site/before/#", 2);
    assert_eq!(queued, ["site/before/1 once", "site/before/2 exactly once"]);
    prometheus_reports_a_missing_node(deployment);
    let other = NODE_SERVICES.iter().position(|node| *node == survivors[1]).unwrap();
    check_bridge_round_trip(deployment, other, "without");
    assert_eq!(deployment.inspect_container(lost, "{{.State.Running}}"), "false", "the node was restarted");
    deployment.start_services();
}

fn data_survives_a_restart(deployment: &ComposeDeployment) {
    create_session(deployment.nightjar_client("mosquitto_sub"), "offline", "site/queued/#");
    publish(deployment.nightjar_client("mosquitto_pub"), "site/state", "kept", &["-q", "1", "-r"]);
    publish(deployment.nightjar_client("mosquitto_pub"), "site/queued/1", "once", &["-q", "1"]);
    publish(deployment.nightjar_client("mosquitto_pub"), "site/queued/2", "exactly once", &["-q", "2"]);
    let starts = || NODE_SERVICES.map(|node| deployment.inspect_container(node, "{{.State.StartedAt}}"));
    let before = starts();
    // Kill instead of stopping, so that only data that was already written survives.
    run(deployment.compose_command().args(["kill"]));
    deployment.start_services();
    assert!(before.iter().zip(starts()).all(|(before, after)| *before != after));
    // This also removes the containers, so only the volumes remain.
    run(deployment.compose_command().args(["down", "-t", "10"]));
    deployment.start_services();
    let queued = read_queued_messages(deployment.nightjar_client("mosquitto_sub"), "offline", "site/queued/#", 2);
    assert_eq!(queued, ["site/queued/1 once", "site/queued/2 exactly once"]);
    // Nothing is delivered again: the next message is the next one published.
    publish(deployment.nightjar_client("mosquitto_pub"), "site/queued/3", "later", &["-q", "2"]);
    assert_eq!(
        read_queued_messages(deployment.nightjar_client("mosquitto_sub"), "offline", "site/queued/#", 1),
        ["site/queued/3 later"]
    );
    for node in 0..NODE_SERVICES.len() {
        assert_eq!(
            read_retained_message(deployment.node_client_command(node, "mosquitto_sub"), "site/state"),
            "site/state kept"
        );
    }
    check_bridge_round_trip(deployment, 1, "second");
    let output = deployment.compose_command().args(["exec", "-T", "node2", "nightjar", "health"]).output().unwrap();
    expect_success("nightjar health", &output);
}
