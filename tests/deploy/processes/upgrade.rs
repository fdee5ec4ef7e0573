//! The decisions of `manage.sh upgrade` and `rollback`. Scripts around the current binary imitate the releases.

use super::LONG_RUNNING_SERVICES;
use super::stack::ProcessStack;
use crate::deployment::NODE_SERVICES;
use crate::manual::{block_commands, recipe_commands};
use crate::traffic::no_message_is_lost;

/// Has no `ctl upgrade`, and rejects the section `[admin]` in generated and local files.
const OLD_RELEASE: &str = r#"case $* in
    version) exec echo nightjar 1.0.0 ;;
    config-docs) exec echo cluster.secret_file node.watch_config ;;
    *"upgrade status") exit 2 ;;
    serve | check-config)
        ! grep -sF '[admin]' /run/secrets/compose.toml /etc/nightjar/*.local.toml | grep . || exit 2 ;;
esac"#;
const NEW_RELEASE: &str = r#"case $* in *"upgrade status") exec cat /etc/nightjar/status.json ;; esac"#;
const BROKEN_RELEASE: &str = r#"[ "$1" != serve ] || exit 1"#;

/// Returns a deployment of the old release, and the commands that upgrade it and roll it back.
fn old_stack() -> (ProcessStack, String, String) {
    let stack = ProcessStack::new();
    stack.build_image("old", OLD_RELEASE);
    stack.compose_up(&LONG_RUNNING_SERVICES);
    stack.wait_for_nodes(&NODE_SERVICES);
    stack.run(r#"echo '{"active_protocol": 5, "rollback_release": "1.0.0"}' >deploy/compose/status.json"#);
    (stack, block_commands("sh docker compose build").remove(1), recipe_commands("manage.sh rollback"))
}

fn node_images(stack: &ProcessStack) -> [String; 3] {
    NODE_SERVICES.map(|node| stack.image_of(node))
}

#[test]
fn a_failed_and_repeated_upgrade_keeps_the_way_back() {
    let (stack, upgrade, rollback) = old_stack();
    let haproxy = stack.process_ids()["haproxy"];
    no_message_is_lost(&stack, "rollback", || {
        stack.build_image("broken", BROKEN_RELEASE);
        assert!(stack.run_with_container_control(&upgrade).unwrap_err().contains("manage.sh rollback"));
        assert_eq!(node_images(&stack), ["broken", "old", "old"]);
        stack.start("node3");
        stack.wait_for_nodes(&NODE_SERVICES[1..]);

        stack.build_image("new", NEW_RELEASE);
        stack.run_with_container_control(&upgrade).unwrap();
        assert_eq!(node_images(&stack), ["new"; 3]);

        stack.build_image("broken", BROKEN_RELEASE);
        stack.run_with_container_control(&upgrade).unwrap_err();
        stack.compose_up(&["node2"]);
        stack.kill("node3");
        stack.run_with_container_control(&rollback).unwrap();
        assert_eq!(node_images(&stack), ["old"; 3]);
        stack.wait_for_nodes(&NODE_SERVICES);
    });
    assert_eq!(stack.process_ids()["haproxy"], haproxy);
}

#[test]
fn new_settings_wait_for_the_finalization_which_ends_the_rollback() {
    let (stack, upgrade, rollback) = old_stack();
    let local = "deploy/compose/new.local.toml";
    let has_new_setting = || stack.run("docker compose exec node1 cat /run/secrets/compose.toml").contains("[admin]");
    stack.expect_refusal(&rollback, "nothing to roll back");
    stack.build_image("new", NEW_RELEASE);
    stack.expect_refusal(&format!("echo '[misspelt' >{local}; {upgrade}"), "node1 would not start");
    stack.expect_refusal(&format!("echo '[admin]' >{local}; {upgrade}"), "node1 could not restart");
    stack.run_with_container_control(&format!("rm {local}; {upgrade}")).unwrap();
    assert!(!has_new_setting());
    stack.expect_refusal(&format!("echo '[admin]' >{local}; {rollback}"), "new.local.toml");

    stack.run(r#"echo '{"active_protocol": 6, "rollback_release": null}' >deploy/compose/status.json"#);
    stack.expect_refusal(&rollback, "is finalized");
    let processes = stack.process_ids();
    stack.run_with_container_control(&upgrade).unwrap();
    assert!(has_new_setting());
    assert_eq!(stack.process_ids(), processes);
    assert_eq!(stack.run("ls nightjar-backups/*/nightjar.backup").lines().count(), 1);
}

#[test]
fn a_release_before_0_4_0_is_not_upgraded_one_node_at_a_time() {
    let stack = ProcessStack::new();
    stack.build_image("old", &OLD_RELEASE.replace("1.0.0", "0.3.0"));
    stack.compose_up(&LONG_RUNNING_SERVICES);
    stack.wait_for_nodes(&NODE_SERVICES);
    stack.build_image("new", NEW_RELEASE);
    stack.expect_refusal(&block_commands("sh docker compose build")[1], "runs a release before 0.4.0");
}
