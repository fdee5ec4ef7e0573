//! `setup.sh`, `credentials.sh` and `secrets.sh`, with no broker running.

use super::stack::ProcessStack;
use crate::engine::succeeds;
use crate::manual::block_commands;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

pub(super) const GENERATED_SECRETS: [&str; 6] = [
    "nightjar_admin_token",
    "nightjar_client_password",
    "mosquitto_bridge_password",
    "mosquitto_client_password",
    "grafana_password",
    "cluster_secret",
];
pub(super) const SETUP_COMMAND: &str = "docker compose run --rm secrets";

/// The regular files in a service's volume.
fn delivered_secrets(stack: &ProcessStack, service: &str) -> BTreeMap<String, String> {
    let entries = fs::read_dir(stack.volume_path(&format!("{service}-secrets"))).unwrap().map(Result::unwrap);
    let files = entries.filter(|entry| entry.file_type().unwrap().is_file());
    let read = |entry: fs::DirEntry| {
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o077, 0, "{entry:?}");
        (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
    };
    files.map(read).collect()
}

fn delivered_secret_names(stack: &ProcessStack, service: &str) -> String {
    delivered_secrets(stack, service).into_keys().collect::<Vec<_>>().join(" ")
}

fn all_delivered_secrets(stack: &ProcessStack) -> [BTreeMap<String, String>; 5] {
    ["node1", "node2", "node3", "mosquitto", "grafana"].map(|service| delivered_secrets(stack, service))
}

#[track_caller]
fn assert_secrets_complete(stack: &ProcessStack) {
    let of_node =
        "cluster.toml cluster_secret compose.toml mosquitto_bridge_password nightjar_admin_token nightjar_passwords";
    assert_eq!(delivered_secret_names(stack, "node1"), of_node);
    assert_eq!(delivered_secret_names(stack, "mosquitto"), "mosquitto_bridge_password mosquitto_passwords");
    assert_eq!(delivered_secret_names(stack, "grafana"), "grafana_password");
    let [node1, node2, node3, ..] = all_delivered_secrets(stack);
    assert!(node1 == node2 && node2 == node3);
    for (service, user, secret) in [
        ("node1-secrets/nightjar", "client", "nightjar_client_password"),
        ("mosquitto-secrets/mosquitto", "client", "mosquitto_client_password"),
        ("mosquitto-secrets/mosquitto", "nightjar", "mosquitto_bridge_password"),
    ] {
        let file = stack.volume_path(&format!("{service}_passwords"));
        stack.run(&format!(
            "echo {} | nightjar passwd check --stdin {} {user}",
            stack.read_credential(secret),
            file.display()
        ));
    }
}

/// Creates a clone of the first release, runs its `secrets.sh`, and updates it to the current files.
fn upgraded_stack_with_certificates() -> ProcessStack {
    let stack = ProcessStack::of_commit("05fe04b");
    stack.run("sh deploy/compose/secrets.sh");
    stack.update_clone();
    stack
}

#[test]
fn secrets_are_random_stable_and_delivered_only_where_needed() {
    let (stack, other) = (ProcessStack::new(), ProcessStack::new());
    assert!(stack.run_failing("docker compose run --rm credentials").contains("docker compose up"));
    stack.run(SETUP_COMMAND);
    // Two concurrent runs must produce one consistent set of secrets.
    other.run(&format!("{SETUP_COMMAND} & first=$!; {SETUP_COMMAND}; wait $first"));
    assert_secrets_complete(&stack);
    assert_secrets_complete(&other);
    let values: BTreeSet<_> =
        GENERATED_SECRETS.iter().flat_map(|name| [stack.read_credential(name), other.read_credential(name)]).collect();
    assert!(values.len() == 2 * GENERATED_SECRETS.len() && values.iter().all(|value| value.len() >= 48), "{values:?}");
    assert_eq!(fs::read_dir(stack.path("deploy/compose/secrets")).unwrap().count(), 0);

    let first = all_delivered_secrets(&stack);
    stack.run(SETUP_COMMAND);
    assert_eq!(all_delivered_secrets(&stack), first);
    let printed = stack.run(block_commands("sh docker compose up -d").last().unwrap());
    assert!(printed.contains(&stack.read_credential("nightjar_client_password")), "{printed}");
    assert!(printed.contains(&stack.read_credential("nightjar_admin_token")), "{printed}");
    stack.run(&format!("echo new | {SETUP_COMMAND} passwd change --stdin client"));
    assert!(stack.run("docker compose run --rm credentials").contains("(changed or removed)"));
}

#[test]
fn interrupted_generation_is_completed_by_the_next_run() {
    let stack = ProcessStack::new();
    // Stub the program, because starting the real one in this many runs is slow.
    stack.replace_program("nightjar", "echo cluster.secret_file");
    // Each run puts one file in place, and then stops with a truncated temporary file.
    stack.replace_program("mv", r#"[ ! -e /tmp/moved ] || { : >"$2"; exit 1; }; : >/tmp/moved; exec /bin/mv "$@""#);
    let runs = (1..60).find(|_| succeeds(&mut stack.shell_command(SETUP_COMMAND))).expect("the runs make no progress");
    assert!(runs > 20, "{runs}");
    assert_secrets_complete(&stack);
}

/// The secret files are readable by all users, so only their directory protects them.
#[track_caller]
fn assert_directory_is_private(stack: &ProcessStack) {
    assert_eq!(stack.run("stat -c %a deploy/compose/secrets"), "700");
}

#[test]
fn secrets_sh_copies_the_secrets_in_use() {
    for has_started in [false, true] {
        let stack = ProcessStack::new();
        let before = has_started.then(|| {
            stack.run(&format!("echo secret | {SETUP_COMMAND} passwd add --stdin ann"));
            assert_directory_is_private(&stack);
            all_delivered_secrets(&stack)
        });
        stack.run(&format!("sh deploy/compose/secrets.sh && sh deploy/compose/secrets.sh && {SETUP_COMMAND}"));
        assert_secrets_complete(&stack);
        assert_directory_is_private(&stack);
        assert!(before.is_none_or(|before| before == all_delivered_secrets(&stack)));
        for name in GENERATED_SECRETS {
            assert_eq!(stack.run(&format!("cat deploy/compose/secrets/{name}")), stack.read_credential(name));
        }
    }
}

#[test]
fn secrets_sh_renews_certificates_and_fills_other_directories() {
    let stack = upgraded_stack_with_certificates();
    stack.run(SETUP_COMMAND);
    let of_node = "cluster_ca compose.toml mosquitto_bridge_password nightjar_admin_token nightjar_passwords";
    assert_eq!(delivered_secret_names(&stack, "node2"), format!("{of_node} node2_certificate node2_key"));
    let old = delivered_secrets(&stack, "node2");
    block_commands("sh rm deploy/compose").iter().for_each(|command| drop(stack.run(command)));
    let new = delivered_secrets(&stack, "node2");
    let changed: Vec<_> = new.keys().filter(|name| old.get(*name) != new.get(*name)).collect();
    assert_eq!(changed, ["cluster_ca", "node2_certificate", "node2_key"]);

    let token =
        stack.run("sh deploy/compose/secrets.sh other && test -s other/node3_key && cat other/nightjar_admin_token");
    assert_ne!(token, stack.read_credential("nightjar_admin_token"));
}

#[test]
fn the_operators_files_reach_the_nodes_and_can_be_removed() {
    let stack = ProcessStack::new();
    stack.run(
        "mkdir -p deploy/compose/secrets/mount-{shared/tls,node2} && cd deploy/compose/secrets && \
        echo all >mount-shared/tls/server.key && echo one >mount-node2/own",
    );
    stack.compose_up(&[]);
    stack.create_containers(&["node1", "node2"]);
    assert_eq!(stack.run("docker compose exec node1 cat /run/secrets/shared/tls/server.key"), "all");
    assert_eq!(stack.run("docker compose exec node2 cat /run/secrets/node/own"), "one");
    stack.run_failing("docker compose exec node1 cat /run/secrets/own");
    stack.run(&format!("rm deploy/compose/secrets/mount-node2/own && {SETUP_COMMAND}"));
    assert_secrets_complete(&stack);
}

#[test]
fn unusable_secrets_give_an_error_that_names_the_fix() {
    let stack = upgraded_stack_with_certificates();
    let token = "deploy/compose/secrets/nightjar_admin_token";
    for damage in ["touch", "mkdir", "ln -s /elsewhere"] {
        let error = stack.run_failing(&format!("rm -rf {token} && {damage} {token} && {SETUP_COMMAND}"));
        assert!(error.contains(token) && error.contains("replace it with a file"), "{error}");
    }
    stack.run(&format!("rm {token} deploy/compose/secrets/{{node3_*,cluster_ca_key}}"));
    let error = stack.run_failing(SETUP_COMMAND);
    assert!(error.contains("node3 has no certificate; put cluster_ca_key"), "{error}");
    assert!(stack.run_failing(&format!("{SETUP_COMMAND} password")).contains("passwd add"));

    let stack = ProcessStack::new();
    stack.replace_program("nightjar", "echo auth.jwt_secret_file");
    assert!(stack.run_failing(SETUP_COMMAND).contains("docker compose build"));
}

/// Runs a command in the directory that contains the volumes.
fn run_in_volumes_directory(stack: &ProcessStack, line: &str) {
    stack.run(&format!("cd {}; shopt -s dotglob; {line}", stack.volume_path("").display()));
}

fn stack_with_user() -> ProcessStack {
    let stack = ProcessStack::new();
    stack.run(&format!("echo secret | {SETUP_COMMAND} passwd add --stdin ann"));
    stack
}

#[test]
fn lost_volumes_and_files_are_refilled_from_the_other_copies() {
    for stack in [stack_with_user(), upgraded_stack_with_certificates()] {
        // The list of users returns to a value that it had before.
        stack
            .run(&format!("echo secret | {SETUP_COMMAND} passwd add --stdin bob && {SETUP_COMMAND} passwd remove bob"));
        let state = || (all_delivered_secrets(&stack), stack.run("docker compose run credentials"));
        let before = state();
        stack.run("rm -r deploy/compose/secrets");
        for loss in [
            "truncate -s 0 secrets/{gener,import}*/* -c",
            "rm -r secrets/*",
            "rm -r node?-secrets/*",
            "rm -r {secrets,mosquitto-secrets,grafana-secrets}/*",
            "rm secrets/*/nightjar_* node[12]-secrets/nightjar_*",
            "truncate -s 0 node1-secrets/nightjar_*; rm -r secrets/*",
        ] {
            run_in_volumes_directory(&stack, loss);
            stack.run(SETUP_COMMAND);
            assert_eq!(state(), before, "{loss}");
        }
    }
}

#[test]
fn copies_that_differ_stop_the_setup_until_one_is_chosen() {
    let stack = stack_with_user();
    run_in_volumes_directory(&stack, "cp -a secrets snapshot");
    stack.run(&format!("echo secret | {SETUP_COMMAND} passwd add --stdin bob"));
    let intact = all_delivered_secrets(&stack);
    for (damage, name, source) in [
        ("rm -r secrets; mv snapshot secrets", "nightjar_passwords", "node2"),
        ("truncate -s 40 secrets/generated/cluster_secret", "cluster_secret", "node1"),
        ("rm -r secrets/*; echo other > node1-secrets/nightjar_admin_token", "nightjar_admin_token", "node3"),
        ("echo other > grafana-secrets/grafana_password", "grafana_password", "store"),
    ] {
        run_in_volumes_directory(&stack, damage);
        let damaged = all_delivered_secrets(&stack);
        for arguments in ["", "regenerate", "adopt mosquitto"] {
            let error = stack.run_failing(&format!("{SETUP_COMMAND} {arguments}"));
            assert!(error.contains(&format!("copies of {name} differ")) && error.contains(source), "{error}");
            assert_eq!(all_delivered_secrets(&stack), damaged, "{damage}");
        }
        stack.run(&format!("{SETUP_COMMAND} adopt {source}"));
        assert_eq!(all_delivered_secrets(&stack), intact, "{damage}");
    }
}

#[test]
fn an_interrupted_change_is_not_a_conflict() {
    let stack = stack_with_user();
    stack.replace_program("mv", r#"case $3 in /secrets/node2/*) exit 1 ;; esac; exec /bin/mv "$@""#);
    stack.run_failing(&format!("{SETUP_COMMAND} passwd remove ann"));
    assert_ne!(delivered_secrets(&stack, "node1"), delivered_secrets(&stack, "node2"));
    stack.replace_program("mv", r#"exec /bin/mv "$@""#);
    assert_eq!(
        stack.run(&format!("{SETUP_COMMAND} passwd list")).lines().filter(|line| line.starts_with("ann")).count(),
        0
    );
    assert_secrets_complete(&stack);
}

#[test]
fn a_secret_without_any_copy_is_regenerated_only_on_request() {
    let stack = stack_with_user();
    for name in ["nightjar_passwords", "cluster_secret", "mosquitto_bridge_password"] {
        run_in_volumes_directory(&stack, &format!("find . -name {name} -delete"));
        assert!(stack.run_failing(SETUP_COMMAND).contains(&format!("no copy is left of: {name};")));
        stack.run(&format!("{SETUP_COMMAND} regenerate"));
        assert_secrets_complete(&stack);
    }
}

#[test]
fn a_volume_that_was_pruned_before_the_upgrade_loses_no_user() {
    let stack = ProcessStack::of_commit("d1a37bf");
    stack.compose_up(&[]);
    let before = all_delivered_secrets(&stack);
    run_in_volumes_directory(&stack, "rm -r secrets/*");
    stack.update_clone();
    stack.run(SETUP_COMMAND);
    let mut after = all_delivered_secrets(&stack);
    after.iter_mut().for_each(|files| drop(files.remove("compose.toml")));
    assert_eq!(after, before);
    assert_eq!(stack.run("docker compose run credentials").matches("(unknown)").count(), 2);
}

#[test]
fn a_lost_host_directory_is_recovered_from_the_nodes() {
    let stack = stack_with_user();
    stack.run(
        "sh deploy/compose/secrets.sh && cd deploy/compose/secrets && mkdir mount-node2 && \
        echo all >'mount-shared/a token' && echo one >mount-node2/own",
    );
    stack.run(SETUP_COMMAND);
    let before = all_delivered_secrets(&stack);
    stack.run(&format!("rm -r deploy/compose/secrets && sh deploy/compose/secrets.sh && {SETUP_COMMAND}"));
    assert_eq!(all_delivered_secrets(&stack), before);
    assert_eq!(stack.run("cat deploy/compose/secrets/{'mount-shared/a token',mount-node2/own}"), "all\none");
    assert_directory_is_private(&stack);
}

#[test]
fn a_replaced_password_file_changes_the_hash_of_an_existing_user() {
    let stack = ProcessStack::new();
    let renew = format!("rm deploy/compose/secrets/*_password && sh deploy/compose/secrets.sh && {SETUP_COMMAND}");
    stack.run("sh deploy/compose/secrets.sh");
    let old = stack.read_credential("nightjar_client_password");
    stack.run(&renew);
    assert_ne!(stack.read_credential("nightjar_client_password"), old);
    assert_secrets_complete(&stack);

    stack.run(&format!("echo own | {SETUP_COMMAND} passwd change --stdin client"));
    stack.run(&format!("echo own | {SETUP_COMMAND} passwd check --stdin client"));
    stack.run(&format!("{SETUP_COMMAND} passwd remove client && {renew}"));
    assert!(stack.run_failing(&format!("{SETUP_COMMAND} rotate nightjar_client_password")).contains("no user named"));
    assert!(stack.run_failing(&format!("{SETUP_COMMAND} rotate grafana_password")).contains("expected one of"));
}

#[test]
fn invalid_cluster_credentials_are_not_delivered() {
    let stack = upgraded_stack_with_certificates();
    stack.run(SETUP_COMMAND);
    let before = all_delivered_secrets(&stack);
    for (damage, name) in [("cp -f node1_key", "node3_key"), ("echo short >", "cluster_secret")] {
        let error = stack.run_failing(&format!("(cd deploy/compose/secrets && {damage} {name}) && {SETUP_COMMAND}"));
        assert!(error.contains(&format!("{name}; the nodes keep their files")), "{error}");
        assert_eq!(all_delivered_secrets(&stack), before);
    }
}
