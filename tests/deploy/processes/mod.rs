//! The Compose deployment without a container engine: its scripts and configuration files, run as processes.

mod dashboard;
mod recipes;
mod secrets;
mod stack;
mod upgrade;

use crate::deployment::{ALL_FIVE_NODES, KillOnDrop, NODE_SERVICES};
use crate::engine::run;
use crate::manual::{block_commands, find_block, recipe_commands};
use crate::support::{ms, secs, wait_until};
use crate::traffic::{Brokers as _, create_session, expect_numbers, no_message_is_lost, publish_numbers};
use serde_json::Value;
use stack::ProcessStack;
use std::fs;

const LONG_RUNNING_SERVICES: [&str; 5] = ["node1", "node2", "node3", "mosquitto", "haproxy"];

fn started_stack() -> ProcessStack {
    let stack = ProcessStack::new();
    stack.compose_up(&LONG_RUNNING_SERVICES);
    stack.wait_for_nodes(&NODE_SERVICES);
    stack
}

#[test]
fn a_fresh_clone_survives_the_loss_of_a_node() {
    let stack = started_stack();
    let config = stack.run("docker compose exec node1 nightjar check-config --effective");
    assert!(config.contains("\"/run/secrets/cluster_secret\""), "{config}");
    assert!(!stack.accepts_login("haproxy", "client", "wrong") && !stack.accepts_login("mosquitto", "client", "wrong"));
    assert_eq!(stack.run("sh deploy/compose/show.sh"), find_block("text published at").text.trim_end());

    let lost = NODE_SERVICES.into_iter().find(|node| stack.runs_the_bridge(node)).unwrap();
    no_message_is_lost(&stack, "kill", || stack.kill(lost));
    stack.compose_up(&[lost]);
    stack.wait_for_nodes(&NODE_SERVICES);

    let logs = stack.read_all_logs();
    for name in secrets::GENERATED_SECRETS {
        assert!(!logs.contains(&stack.read_credential(name)), "{name} was logged");
    }
    assert!(!logs.contains("world-readable") && !logs.contains("world readable"), "{logs}");
}

/// Waits until `condition` holds on all nodes, such as after an automatic reload. Polls slowly, to leave the CPU to the
/// nodes.
#[track_caller]
fn wait_on_all_nodes(what: &str, condition: impl Fn(&str) -> bool) {
    wait_until(what, secs(60), || {
        std::thread::sleep(ms(200));
        NODE_SERVICES.into_iter().all(&condition)
    });
}

/// Runs the manual's command, with the password on standard input instead of a terminal.
fn add_a_user(stack: &ProcessStack) {
    stack.run(&format!("echo secret | {} --stdin", recipe_commands("passwd add ann")));
    wait_on_all_nodes("ann is accepted", |node| stack.accepts_login(node, "ann", "secret"));
}

#[test]
fn users_and_bridges_can_be_added_while_the_cluster_runs() {
    let stack = started_stack();
    add_a_user(&stack);
    stack.run("docker compose run secrets passwd remove ann && docker compose exec node1 nightjar ctl reload --all");
    assert!(!NODE_SERVICES.iter().any(|node| stack.accepts_login(node, "ann", "secret")));

    // The operator's own mosquitto runs on the host.
    let hub = "listener 1883\nuser root\npassword_file hub.passwords\n";
    fs::write(stack.path("hub.conf"), hub).unwrap();
    stack.run("mosquitto_passwd -c -b hub.passwords plant7 PASSWORD");
    let _hub = KillOnDrop(stack.program_command("mosquitto").args(["-c", "hub.conf"]).spawn().unwrap());
    wait_until("the hub listens", secs(30), || stack.accepts_login("localhost", "plant7", "PASSWORD"));
    let at_hub = || stack.client_command("mosquitto_sub", "localhost", "plant7", "PASSWORD");
    create_session(at_hub(), "reader", "sensors/#");

    stack.run(&recipe_commands("hub_password"));
    let config = find_block("toml [bridges.hub]").text.replace("hub.example", "172.16.83.1");
    fs::write(stack.path("deploy/compose/hub.local.toml"), config).unwrap();
    wait_until("the bridge connects", secs(60), || {
        NODE_SERVICES
            .iter()
            .any(|node| stack.ctl(node, "bridge show hub").is_some_and(|hub| hub["state"] == "connected"))
    });
    publish_numbers(|| stack.nightjar_client("mosquitto_pub"), "sensors/1", &[0, 1, 2], || ());
    expect_numbers(at_hub(), "reader", "sensors/#", 3);

    let password = stack.read_credential("nightjar_client_password");
    stack.run("docker compose run secrets passwd remove client");
    wait_on_all_nodes("the last user is rejected", |node| !stack.accepts_login(node, "client", &password));
}

fn select_five_nodes(stack: &ProcessStack) {
    stack.run(&block_commands("sh echo COMPOSE_FILE")[..2].join("\n"));
}

#[test]
fn five_nodes_keep_the_override_file() {
    let stack = ProcessStack::new();
    stack.run("echo 'services: {node1: {environment: {SITE: plant7}}}' > docker-compose.override.yml");
    select_five_nodes(&stack);
    let project = stack.resolve_project();
    assert_eq!(project.node_names(), ALL_FIVE_NODES);
    assert_eq!(project.service_definition("node1")["environment"]["SITE"].as_str(), Some("plant7"));
}

fn grow_to_five_nodes(stack: &ProcessStack) {
    select_five_nodes(stack);
    stack.compose_up(&["node4", "node5", "haproxy"]);
    stack.wait_for_nodes(&ALL_FIVE_NODES);
}

#[test]
fn five_nodes_survive_the_loss_of_two() {
    let stack = started_stack();
    grow_to_five_nodes(&stack);
    stack.run(block_commands("sh echo COMPOSE_FILE").last().unwrap());
    wait_until("every group has five voters", secs(120), || {
        let status = stack.ctl("node1", "cluster status").unwrap();
        let votes = |node: &Value| node["votes"] == status["shards"] && node["control"] != "follower";
        status["nodes"].as_array().unwrap().iter().all(votes)
    });
    no_message_is_lost(&stack, "five", || ["node1", "node2"].iter().for_each(|node| stack.kill(node)));
    dashboard::log_in(&stack);
    dashboard::wait_until_served_by(&stack, &ALL_FIVE_NODES[2..]);
}

#[test]
fn a_fresh_clone_can_start_with_five_nodes_and_shrink() {
    let stack = ProcessStack::new();
    select_five_nodes(&stack);
    stack.compose_up(&[&LONG_RUNNING_SERVICES[..], &ALL_FIVE_NODES[3..]].concat());
    stack.wait_for_nodes(&ALL_FIVE_NODES);

    no_message_is_lost(&stack, "shrink", || {
        stack.run_with_container_control(&recipe_commands("manage.sh shrink")).unwrap();
        stack.wait_for_nodes(&NODE_SERVICES);
    });
    assert_eq!(stack.resolve_project().node_names(), NODE_SERVICES);
    assert_eq!(stack.process_ids().len(), LONG_RUNNING_SERVICES.len());
    assert!(!stack.volume_path("node4-data").exists() && !stack.volume_path("node5-secrets").exists());
}

/// Starts the deployment of an earlier commit, and upgrades it one node at a time between two halves of the messages.
fn upgrade_from_commit(commit: &str) -> ProcessStack {
    let stack = ProcessStack::of_commit(commit);
    stack.run("sh deploy/compose/secrets.sh");
    stack.run("echo old | nightjar passwd add --stdin deploy/compose/secrets/nightjar_passwords bob");
    let on_host = |name: &str| stack.run(&format!("cat deploy/compose/secrets/{name}"));
    stack.cached_passwords(on_host);
    let token = on_host("nightjar_admin_token");
    stack.create_containers(&LONG_RUNNING_SERVICES);
    LONG_RUNNING_SERVICES.iter().for_each(|service| stack.start(service));
    stack.wait_for_nodes(&NODE_SERVICES);

    no_message_is_lost(&stack, "upgrade", || {
        stack.update_clone();
        // A container of the old definition may restart before its turn, and then reads the new nightjar.toml.
        stack.start("node3");
        stack.wait_for_nodes(&NODE_SERVICES);
        // Upgrade without manage.sh, so the nodes have the new default address range while the network keeps the old
        // one.
        for node in NODE_SERVICES {
            stack.compose_up(&[node]);
            stack.wait_for_nodes(&NODE_SERVICES);
        }
    });
    stack.compose_up(&["mosquitto", "haproxy"]);
    stack.wait_for_nodes(&NODE_SERVICES);
    run(stack.mosquitto_client("mosquitto_pub").args(["-q", "1", "-t", "login", "-n"]));
    assert!(NODE_SERVICES.iter().all(|node| stack.accepts_login(node, "bob", "old")));
    stack.run(&format!("curl -f -H 'Authorization: Bearer {token}' http://node1:9883/api/v1/clients"));
    assert_eq!(stack.read_credential("grafana_password"), on_host("grafana_password"));
    assert_eq!(stack.run("docker compose exec node1 ls -A /etc/nightjar/secrets"), "");
    add_a_user(&stack);
    assert!(on_host("nightjar_passwords").contains("ann:"));
    stack
}

/// This test also covers the commits 5e8adba and 99f6467, which have the same Compose files as 05fe04b.
#[test]
fn a_deployment_with_single_file_mounts_upgrades_and_grows() {
    grow_to_five_nodes(&upgrade_from_commit("05fe04b"));
}

#[test]
fn a_deployment_with_directory_mounts_upgrades_and_switches_to_a_shared_secret() {
    let stack = upgrade_from_commit("ae1fd67");
    block_commands("sh openssl rand").iter().for_each(|command| drop(stack.run(command)));
    for node in NODE_SERVICES {
        stack.start(node);
        stack.wait_for_nodes(&NODE_SERVICES);
    }
    assert!(!stack.volume_path("node1-secrets/node1_key").exists());
}

#[test]
fn a_deployment_with_secrets_in_volumes_upgrades_and_keeps_its_network() {
    let stack = ProcessStack::of_commit("d1a37bf");
    stack.create_containers(&["secrets", "credentials"]);
    stack.run("echo old | docker compose run secrets passwd add --stdin bob");
    stack.compose_up(&LONG_RUNNING_SERVICES);
    stack.wait_for_nodes(&NODE_SERVICES);
    let (before, credentials) =
        (stack.resolve_project(), secrets::GENERATED_SECRETS.map(|name| stack.read_credential(name)));

    no_message_is_lost(&stack, "upgrade", || {
        stack.update_clone();
        stack.start("node3");
        stack.run_with_container_control(&block_commands("sh docker compose build")[1]).unwrap();
        stack.wait_for_nodes(&NODE_SERVICES);
    });
    let after = stack.resolve_project();
    assert_eq!((&after.0["networks"], &after.0["volumes"]), (&before.0["networks"], &before.0["volumes"]));
    assert_eq!(secrets::GENERATED_SECRETS.map(|name| stack.read_credential(name)), credentials);
    add_a_user(&stack);
    for node in NODE_SERVICES {
        assert!(stack.accepts_login(node, "bob", "old"));
        let token = &credentials[0];
        let alerts = stack.run(&format!("curl -f -H 'Authorization: Bearer {token}' http://{node}:9883/api/v1/alerts"));
        for alert in ["config_drift", "config_not_applied", "reload_failed", "restart_pending", "credentials_stale"] {
            assert!(!alerts.contains(alert), "{node}: {alerts}");
        }
    }
}
