//! The manual's recipes in containers, where Compose itself decides what to stop.

use crate::compose::are_docker_tests_enabled;
use crate::deployment::{ALL_FIVE_NODES, ComposeDeployment, NODE_SERVICES};
use crate::engine::succeeds;
use crate::manual::{block_commands, recipe_commands};
use crate::support::broker::{free_port, program};
use crate::support::{secs, wait_until};
use crate::traffic::{Brokers as _, create_session, expect_numbers, no_message_is_lost, publish_numbers};

const APPLY: &str = "sh deploy/compose/manage.sh apply";
const MESSAGE: [&str; 5] = ["-q", "1", "-t", "login", "-n"];

#[test]
fn the_recipes_work() {
    if !are_docker_tests_enabled() {
        return;
    }
    let deployment = &ComposeDeployment::prebuilt();
    deployment.run(APPLY);
    deployment.wait_until_ready();
    invalid_changes_stop_nothing(deployment);
    enable_tls(deployment);
    deployment.run_with_traffic("secret", &recipe_commands("manage.sh rotate-secret"));
    deployment.run_with_traffic("replace", &recipe_commands("manage.sh replace"));
    back_up_and_restore(deployment);
    grow_and_shrink(deployment);
    rotate_passwords(deployment);
}

fn invalid_changes_stop_nothing(deployment: &ComposeDeployment) {
    deployment.run("echo 'node.misspelt = 1' >deploy/compose/typo.local.toml");
    deployment.expect_refusal(APPLY, "typo.local.toml");
    deployment.expect_refusal(&recipe_commands("manage.sh replace"), "typo.local.toml");
    deployment.run("rm deploy/compose/typo.local.toml");
    deployment.expect_refusal(&format!("FRONT_SUBNET=172.16.84.0/24 {APPLY}"), "cannot change its range");

    let config = "deploy/compose/haproxy.cfg";
    deployment.expect_refusal(&format!("sed -i '$a misspelt' {config}; {APPLY}"), "HAProxy would not start");
    deployment.run(&format!("sed -i 's/^misspelt/# edited/' {config}; {APPLY}"));
    deployment.run("docker compose exec haproxy grep '# edited' /etc/nightjar/haproxy.cfg");
}

fn enable_tls(deployment: &ComposeDeployment) {
    let (recipe, port, nightjar) = (recipe_commands("mqtts.crt"), free_port(), program());
    deployment.run(&format!("{nightjar} cert dev right; {nightjar} cert dev wrong; echo MQTTS_PORT={port} >>.env"));
    deployment.run("cp right/server.crt mqtts.crt; cp wrong/server.key mqtts.key");
    deployment.expect_refusal(&recipe, "cannot use mqtts.crt and mqtts.key");
    // A plain start must not take the plaintext port down either.
    deployment.run_failing("docker compose up -d");
    wait_until("the plaintext port works", secs(60), || {
        succeeds(deployment.nightjar_client("mosquitto_pub").args(MESSAGE))
    });

    deployment.run(&format!("cp right/server.key mqtts.key; {recipe}"));
    let (ca, password) = (deployment.run("realpath right/ca.crt"), deployment.read_secret("nightjar_client_password"));
    wait_until("TLS works", secs(60), || {
        succeeds(deployment.client_command("mosquitto_pub", port, &password).args(["--cafile", &ca]).args(MESSAGE))
    });
    deployment.wait_until_ready();
}

fn back_up_and_restore(deployment: &ComposeDeployment) {
    create_session(deployment.nightjar_client("mosquitto_sub"), "restored", "restored");
    publish_numbers(|| deployment.nightjar_client("mosquitto_pub"), "restored", &[0, 1, 2], || ());
    deployment.run(&recipe_commands("manage.sh backup"));
    deployment.run("docker compose down -v && rm -r deploy/compose/secrets .env");
    deployment.run(&recipe_commands("manage.sh restore"));
    deployment.wait_until_ready();
    expect_numbers(deployment.nightjar_client("mosquitto_sub"), "restored", "restored", 3);
}

fn grow_and_shrink(deployment: &ComposeDeployment) {
    let (grow, shrink) = (block_commands("sh echo COMPOSE_FILE").join("\n"), recipe_commands("manage.sh shrink"));
    deployment.run_with_traffic("grow", &grow);
    deployment.wait_for_nodes(&ALL_FIVE_NODES);

    // An image of the same release can be rolled back, although the cluster has nothing to finalize.
    let images = || ALL_FIVE_NODES.map(|node| deployment.inspect_container(node, "{{.Image}}"));
    let before = images();
    deployment.run("docker compose build --build-arg VERSION=rebuilt");
    deployment.run_with_traffic("upgrade", &block_commands("sh docker compose build")[1]);
    assert!(images().iter().all(|image| !before.contains(image)));
    deployment.run_with_traffic("rollback", &recipe_commands("manage.sh rollback"));
    assert_eq!(images(), before);

    deployment.run("sed -i.saved 's/services: {/&node4: {cpu_shares: 512}, /' docker-compose.override.yml");
    deployment.expect_refusal(&shrink, "valid without node4");
    deployment.run("mv docker-compose.override.yml.saved docker-compose.override.yml");
    deployment.run_with_traffic("shrink", &shrink);
    deployment.wait_until_ready();
    let left = deployment.run("docker ps -a; docker volume ls");
    assert!(!left.contains("node4") && !left.contains("node5"), "{left}");
    assert_eq!(deployment.ctl("node1", &["cluster", "status"])["nodes"].as_array().unwrap().len(), NODE_SERVICES.len());
    deployment.expect_no_restart(|| drop(deployment.run(&shrink)));

    deployment.run(&grow);
    deployment.wait_for_nodes(&ALL_FIVE_NODES);
}

/// This step comes last, because the deployment caches the clients' passwords.
fn rotate_passwords(deployment: &ComposeDeployment) {
    let rotate = |name: &str, port: u16, user: &str| {
        let read = || deployment.run(&format!("docker compose run --rm -T credentials {name}"));
        let accepts = |password: &str| {
            succeeds(deployment.client_command("mosquitto_pub", port, password).args(["-u", user]).args(MESSAGE))
        };
        let old = read();
        deployment.run(&recipe_commands("secrets rotate").replace("nightjar_client_password", name));
        let new = read();
        wait_until(&format!("the new {name} is accepted"), secs(60), || accepts(&new));
        assert!(!accepts(&old), "the old {name} is accepted");
    };
    let ports = &deployment.ports;
    no_message_is_lost(deployment, "password", || rotate("mosquitto_bridge_password", ports.mosquitto, "nightjar"));
    rotate("mosquitto_client_password", ports.mosquitto, "client");
    rotate("nightjar_client_password", ports.node_ports[0].0, "client");
}
