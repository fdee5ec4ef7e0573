//! The upgrade from the real previous release and its rollback, in containers.

use crate::compose::are_docker_tests_enabled;
use crate::deployment::{ComposeDeployment, KillOnDrop, NODE_SERVICES};
use crate::engine::run;
use crate::manual::{block_commands, recipe_commands};
use crate::source_path;
use crate::support::broker::program;
use crate::support::{ms, secs, wait_until};
use crate::traffic::no_message_is_lost;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// The commit of release 0.4.0.
const PREVIOUS_RELEASE: &str = "c610e0aa";

/// A release that passes the checks and then cannot start.
const BUILD_BROKEN_RELEASE: &str = r#"printf '%s\n' "FROM $NIGHTJAR_IMAGE" 'CMD ["serve", "--broken"]' |
    docker build -t "$NIGHTJAR_IMAGE" -"#;

fn node_images(deployment: &ComposeDeployment) -> [String; 3] {
    NODE_SERVICES.map(|node| deployment.inspect_container(node, "{{.Image}}"))
}

/// Kills the command and its children after it has upgraded the first node.
fn interrupt_upgrade(deployment: &ComposeDeployment, upgrade: &str) {
    let command = KillOnDrop(deployment.shell_command(upgrade).process_group(0).spawn().unwrap());
    let upgraded = "docker ps -q --filter label=com.docker.compose.service=node1 \
        --filter label=com.docker.compose.oneoff=False --filter ancestor=$NIGHTJAR_IMAGE";
    wait_until("node1 has the new image", secs(300), || {
        std::thread::sleep(ms(100));
        !deployment.run(upgraded).is_empty()
    });
    deployment.run(&format!("kill -KILL -- -{}", command.0.id()));
}

#[test]
fn an_upgrade_can_be_rolled_back_until_it_is_finalized() {
    if !are_docker_tests_enabled() {
        return;
    }
    let [build, upgrade] = &block_commands("sh docker compose build")[..] else { panic!("other commands") };
    let rollback = &recipe_commands("manage.sh rollback");
    let deployment = &ComposeDeployment::prebuilt();
    deployment.install_binary(&run(Command::new(source_path("tests/release-binary.sh")).arg(PREVIOUS_RELEASE)));
    deployment.check_out(PREVIOUS_RELEASE);
    deployment.start_services();
    let (old, first_haproxy) = (node_images(deployment), deployment.start_time("haproxy"));

    deployment.update_clone();
    deployment.install_binary(&program());
    deployment.run(build);
    deployment.expect_refusal(rollback, "nothing to roll back");
    let new_setting = "echo 'access.unverified_names = true' >deploy/compose/new.local.toml";
    deployment.expect_refusal(&format!("{new_setting}; {upgrade}"), "could not restart with its present release");
    deployment.run("rm deploy/compose/new.local.toml");

    no_message_is_lost(deployment, "interrupted", || {
        interrupt_upgrade(deployment, upgrade);
        assert_eq!(deployment.inspect_container("node3", "{{.Image}}"), old[2]);
        deployment.run("docker compose exec node3 nightjar ctl reload && docker compose restart node3");
    });
    deployment.run_with_traffic("upgrade", upgrade);
    assert!(node_images(deployment).iter().all(|image| !old.contains(image)));
    deployment.run("ls nightjar-backups/*/nightjar.backup");
    let haproxy = deployment.start_time("haproxy");
    // For Compose 1, the removal of HAProxy's depends_on is a change.
    assert!(haproxy == first_haproxy || !deployment.engine.has_compose_plugin());
    deployment.expect_no_restart(|| drop(deployment.run(upgrade)));

    deployment.expect_refusal(&format!("{new_setting}; {rollback}"), "new.local.toml");
    deployment.run("rm deploy/compose/new.local.toml && docker image prune -f");
    deployment.run_with_traffic("rollback", rollback);
    assert_eq!(node_images(deployment), old);
    deployment.expect_no_restart(|| drop(deployment.run(&format!("{rollback}; docker compose up -d"))));

    no_message_is_lost(deployment, "broken", || {
        deployment.run(&format!("{build}; {BUILD_BROKEN_RELEASE}"));
        assert!(deployment.run_failing(upgrade).contains("manage.sh rollback"));
        deployment.wait_for_nodes(&NODE_SERVICES[1..]);
        deployment.run(&format!("docker compose up -d node2 node3; {rollback}"));
    });
    assert_eq!(node_images(deployment), old);

    deployment.run(build);
    deployment.run_with_traffic("again", upgrade);
    deployment.run_with_traffic("finalize", &recipe_commands("upgrade finalize"));
    assert_eq!(deployment.ctl("node1", &["upgrade", "status"])["finalized"], true);
    deployment.expect_refusal(rollback, "is finalized");
    assert_eq!(deployment.start_time("haproxy"), haproxy);
    assert!(deployment.run_failing(&format!("docker compose stop; {rollback}")).contains("docker compose start"));
}
